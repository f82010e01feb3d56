/* norikv-admin: services/admin on ZeroMQ, LMDB and the target of its backups. */
#include "services/admin/admin.h"
#include "services/admin/target/target.h"
#include "services/program/program.h"

/* Most of them wait for the target. */
#define BACKGROUND_THREADS 4

static struct env_posix_fs *root;
static struct admin_target_system system_of_target;
static struct admin_target *target;

static enum nk_err open_target(const struct nk_config *config, struct nk_env *env,
                               struct nk_text *reason)
{
    if (config->backup.target[0] == '\0') {
        return NK_OK;
    }
    enum nk_err err = env_posix_fs_open("/", &root, reason);
    if (err == NK_OK) {
        system_of_target =
            (struct admin_target_system){env_posix_fs(root), env_posix_read_file, env->random_seed};
        err = admin_target_open(config, &system_of_target, &target, reason);
    }
    if (err == NK_OK) {
        env->target = admin_target(target);
        env->target.on_data_disk = config->backup.target[0] == '/' &&
                                   env_posix_same_disk(config->backup.target, config->data_dir);
    }
    return err;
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
        .meets_nodes = true,
        .bus_port_step = 2,
        .remembers = true,
        .background_threads = BACKGROUND_THREADS,
        .open_env = open_target,
        .close_env = close_target,
    };
    return program_main(&program, argc, argv);
}
