/* The norikv-admin program, which runs the admin role on ZeroMQ, LMDB and a backup target. */
#include "common/secret/secret.h"
#include "services/admin/admin.h"
#include "services/admin/backup/target/target.h"
#include "services/program/program.h"

/* Most worker threads spend their time waiting for the backup target. */
#define BACKGROUND_THREADS    16

#define DISK_CHECK_TIMEOUT_US UINT64_C(3000000)

static struct env_posix_fs *root;
static struct admin_target_system target_system;
static struct admin_target *target;
static struct nk_secret backup_keys;

struct disk_check {
    struct nk_detached_call call;
    const struct nk_config *config;
    bool same_disk;
};

static void run_disk_check(struct nk_detached_call *call)
{
    struct disk_check *check = NK_CONTAINER_OF(call, struct disk_check, call);
    check->same_disk = env_posix_same_disk(check->config->backup.target, check->config->data_dir);
}

/* Returns whether the target is a directory on the same file system as data_dir. A hung mount must
 * not prevent startup. Such a mount is assumed to be a different file system, because this process
 * has just read data_dir successfully. */
static bool is_on_data_disk(const struct nk_config *config, const struct nk_env *env)
{
    static struct disk_check check = {.call.run = run_disk_check};
    check.config = config;
    return config->backup.target[0] == '/' &&
           nk_detached_start(&env->detached, &check.call) == NK_OK &&
           nk_detached_wait(&env->detached, &check.call, DISK_CHECK_TIMEOUT_US) && check.same_disk;
}

static enum nk_err open_target(const struct nk_config *config, struct nk_env *env,
                               struct nk_text *reason)
{
    if (config->backup.target[0] == '\0') {
        return NK_OK;
    }
    enum nk_err err = env_posix_fs_open("/", &root, reason);
    if (err == NK_OK) {
        target_system = (struct admin_target_system){env_posix_fs(root), env_posix_read_file,
                                                     env->random_seed, env->clock};
        err = admin_target_open(config, &target_system, &target, reason);
    }
    if (err == NK_OK) {
        env->target = admin_target(target);
        env->target.on_data_disk = is_on_data_disk(config, env);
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
