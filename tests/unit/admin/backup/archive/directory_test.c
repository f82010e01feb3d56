/* Tests a directory target on a file system that behaves like an NFS client. */

#include <criterion/criterion.h>

#include "services/admin/backup/archive/archive.h"
#include "tests/sim/env/fs.h"

static struct sim_fs *server;
static struct nk_fs_ops client_ops;
static struct archive_directory directory;
static struct nk_target target;
static struct nk_text reason;
static char reason_memory[512];

/* The client reports that this name and everything below it is missing, until it has opened the
 * parent directory. NULL if the client has no such cache entry. */
static const char *cached_as_missing;

static const struct nk_fs_ops *server_ops(void)
{
    return sim_fs_handle(server).ops;
}

static bool is_cached_as_missing(const char *name)
{
    return cached_as_missing != NULL &&
           nk_bytes_starts_with(nk_bytes_of_string(name), nk_bytes_of_string(cached_as_missing));
}

static void revalidate(const char *name)
{
    if (cached_as_missing != NULL &&
        strrchr(cached_as_missing, '/') == cached_as_missing + strlen(name) &&
        strncmp(name, cached_as_missing, strlen(name)) == 0) {
        cached_as_missing = NULL;
    }
}

static enum nk_err open_cached(void *ctx, const char *name, enum nk_fs_open mode,
                               struct nk_file **out_file)
{
    revalidate(name);
    return is_cached_as_missing(name) ? NK_NOT_FOUND
                                      : server_ops()->open(ctx, name, mode, out_file);
}

static enum nk_err list_cached(void *ctx, const char *name, void (*visit)(void *, const char *),
                               void *visitor)
{
    revalidate(name);
    return is_cached_as_missing(name) ? NK_NOT_FOUND
                                      : server_ops()->list(ctx, name, visit, visitor);
}

static enum nk_err remove_cached(void *ctx, const char *name)
{
    return is_cached_as_missing(name) ? NK_NOT_FOUND : server_ops()->remove(ctx, name);
}

static void mount_target(void)
{
    server = sim_fs_new(1);
    sim_fs_put(server, "target/cluster/backups/first", nk_bytes_of_string("manifest"));
    client_ops = *server_ops();
    client_ops.open = open_cached;
    client_ops.list = list_cached;
    client_ops.remove = remove_cached;
    directory.fs = (struct nk_fs){&client_ops, sim_fs_handle(server).ctx};
    directory.path = directory.display_name = "target";
    target = archive_directory_target(&directory);
    nk_text_init(&reason, reason_memory, sizeof reason_memory);
}

static void unmount_target(void)
{
    sim_fs_free(&server);
}

TestSuite(admin_directory, .init = mount_target, .fini = unmount_target, .timeout = 30);

static enum nk_err get(const char *name)
{
    struct nk_buf data = {0};
    enum nk_err err = target.ops->get(target.ctx, name, 100, &data, NULL, &reason);
    nk_buf_deinit(&data);
    return err;
}

static enum nk_err put(const char *name)
{
    return target.ops->put(target.ctx, name, nk_bytes_of_string("manifest"), NULL, &reason);
}

static void count_entry(void *count, const struct nk_target_entry *)
{
    ++*(size_t *)count;
}

static size_t count_backups(void)
{
    size_t count = 0;
    cr_assert_eq(target.ops->list(target.ctx, "cluster/backups", count_entry, &count, &reason),
                 NK_OK);
    return count;
}

Test(admin_directory, finds_what_another_client_has_created)
{
    static const char *const names[] = {"target/cluster", "target/cluster/backups",
                                        "target/cluster/backups/first"};
    for (size_t i = 0; i < NK_COUNT_OF(names); i++) {
        sim_fs_put(server, "target/cluster/backups/first", nk_bytes_of_string("manifest"));
        cached_as_missing = names[i];
        cr_expect_eq(get("cluster/backups/first"), NK_OK, "%s", names[i]);
        cached_as_missing = names[i];
        cr_expect_eq(count_backups(), 1, "%s", names[i]);
        cached_as_missing = names[i];
        cr_expect_eq(target.ops->remove(target.ctx, "cluster/backups/first", &reason), NK_OK);
        cr_expect_not(sim_fs_exists(server, "target/cluster/backups/first"), "%s", names[i]);
    }
    cr_expect_eq(get("cluster/backups/first"), NK_NOT_FOUND);
}

static enum nk_err list_unreachable(void *, const char *, void (*)(void *, const char *), void *)
{
    return NK_IO;
}

Test(admin_directory, an_object_is_not_missing_while_the_server_is_unreachable)
{
    client_ops.list = list_unreachable;
    cr_expect_eq(get("cluster/backups/second"), NK_IO);
}

/* The client repeats a request whose response was lost, and the server executes it again. */
static enum nk_err rename_twice(void *ctx, const char *from, const char *to)
{
    cr_assert_eq(server_ops()->rename(ctx, from, to), NK_OK);
    return server_ops()->rename(ctx, from, to);
}

static enum nk_err mkdir_twice(void *ctx, const char *name)
{
    (void)!server_ops()->mkdir(ctx, name);
    return server_ops()->mkdir(ctx, name);
}

static enum nk_err remove_twice(void *ctx, const char *name)
{
    (void)!server_ops()->remove(ctx, name);
    return server_ops()->remove(ctx, name);
}

Test(admin_directory, a_repeated_rename_is_a_transient_error)
{
    client_ops.rename = rename_twice;
    cr_expect_eq(put("cluster/backups/second"), NK_IO);
    client_ops.rename = server_ops()->rename;
    cr_expect_eq(put("cluster/backups/second"), NK_OK);
    cr_expect_eq(get("cluster/backups/second"), NK_OK);
    cr_expect_eq(count_backups(), 2);
}

Test(admin_directory, a_repeated_mkdir_or_remove_succeeds)
{
    client_ops.mkdir = mkdir_twice;
    client_ops.remove = remove_twice;
    cr_expect_eq(put("other/backups/first"), NK_OK);
    cr_expect_eq(get("other/backups/first"), NK_OK);
    cr_expect_eq(target.ops->remove(target.ctx, "other/backups/first", &reason), NK_OK);
    cr_expect_eq(get("other/backups/first"), NK_NOT_FOUND);
}
