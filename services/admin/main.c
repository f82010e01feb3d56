/* The norikv-admin program, which runs the admin role on ZeroMQ, LMDB and a backup target. */
#include "common/secret/secret.h"
#include "services/admin/admin.h"
#include "services/admin/backup/target/target.h"
#include "services/program/program.h"

/* Most worker threads spend their time waiting for the backup target. */
#define BACKGROUND_THREADS 16

static struct env_posix_fs *root;
static struct admin_target_system target_system;
static struct admin_target *target;
static struct nk_secret backup_keys;

static enum nk_err open_target(const struct nk_config *config, struct nk_env *env,
                               struct nk_text *reason)
{
    if (config->backup.target[0] == '\0') {
        return NK_OK;
    }
    enum nk_err err = env_posix_fs_open("/", &root, reason);
    if (err == NK_OK) {
        target_system =
            (struct admin_target_system){env_posix_fs(root), env_posix_read_file, env->random_seed,
                                         env->clock, env_posix_free_bytes};
        err = admin_target_open(config, &target_system, &target, reason);
    }
    if (err == NK_OK) {
        env->target = admin_target(target);
    }
    return err;
}

static enum nk_err load_backup_keys(const struct nk_config *config, struct nk_env *env,
                                    struct nk_text *reason)
{
    if (config->backup.key_file[0] == '\0') {
        return NK_OK;
    }
    char memory[1024];
    struct nk_text error;
    nk_text_init(&error, memory, sizeof memory);
    enum nk_err err =
        nk_secret_load(env_posix_read_file, config->backup.key_file, &backup_keys, &error);
    if (err == NK_OK) {
        env->target.keys = &backup_keys;
    } else {
        nk_text_printf(reason, "backup.key_file %s", memory);
    }
    return err;
}

static enum nk_err open_target_and_keys(const struct nk_config *config, struct nk_env *env,
                                        struct nk_text *reason)
{
    enum nk_err err = open_target(config, env, reason);
    return err == NK_OK ? load_backup_keys(config, env, reason) : err;
}

static void close_target(void)
{
    admin_target_close(&target);
    env_posix_fs_close(&root);
}

int main(int argc, char **argv)
{
    static const struct program program = {
        .name = "norikv-admin",
        .role = &admin_role_ops,
        .has_bus = true,
        .bus_port_offset = 2,
        .background_threads = BACKGROUND_THREADS,
        .open_env = open_target_and_keys,
        .close_env = close_target,
    };

    /* Each worker thread allocates buffers for backup objects, and is idle between backups. */
    env_posix_unmap_large_blocks();
    return program_main(&program, argc, argv);
}
