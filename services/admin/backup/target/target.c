#include "services/admin/backup/target/target.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/limits.h"
#include "common/base/list.h"
#include "services/admin/backup/archive/archive.h"

#include "s3.h"

struct admin_target {
    /* NULL if the target is a directory. */
    struct s3 *s3;
    const struct admin_target_system *system;
    struct archive_directory directory;
    struct nk_target_ops directory_ops;
    char path[NK_PATH_BYTES_MAX];
};

enum nk_err admin_target_open(const struct nk_config *config,
                              const struct admin_target_system *system,
                              struct admin_target **out_target, struct nk_text *reason)
{
    const char *name = config->backup.target;
    struct admin_target *target = nk_alloc_zero(1, sizeof *target);
    *out_target = target;
    if (strncmp(name, "s3://", 5) == 0) {
        return s3_open(config, system, &target->s3, reason);
    }
    size_t size = strlen(name);
    size -= size > 1 && name[size - 1] == '/';
    (void)snprintf(target->path, sizeof target->path, "%.*s/", (int)size, name);
    if (name[0] != '/' || strstr(target->path, "//") != NULL ||
        strstr(target->path, "/../") != NULL) {
        /* The value is not quoted, because it may be a URL with a secret key. */
        nk_text_add(reason, "backup.target: must be s3://BUCKET/PREFIX, or an absolute path "
                            "without // and ..");
        return NK_INVALID;
    }
    target->path[size] = '\0';
    target->system = system;
    target->directory.fs = system->root;
    target->directory.path = target->path + 1;
    target->directory.display_name = name;
    target->directory.nonce = system->random_seed;
    return NK_OK;
}

void admin_target_close(struct admin_target **target)
{
    if (*target != NULL) {
        s3_close(&(*target)->s3);
        nk_free(*target);
        *target = NULL;
    }
}

static enum nk_err measure_directory(void *ctx, uint64_t *out_bytes, struct nk_text *reason)
{
    const struct admin_target *target = NK_CONTAINER_OF(ctx, struct admin_target, directory);
    return target->system->free_bytes(target->path, out_bytes, reason);
}

struct nk_target admin_target(struct admin_target *target)
{
    if (target->s3 != NULL) {
        return s3_target(target->s3);
    }
    struct nk_target directory = archive_directory_target(&target->directory);
    target->directory_ops = *directory.ops;
    target->directory_ops.free_bytes = measure_directory;
    directory.ops = &target->directory_ops;
    return directory;
}
