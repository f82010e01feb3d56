#include "services/admin/backup/manager.h"

#include <stdio.h>

#include "common/base/alloc.h"

struct backup_manager {
    struct admin *admin;

    /* The fallback directory that is used if backup.target is not set, and its display name. */
    struct archive_directory local_directory;
    char local_name[NK_PATH_BYTES_MAX];

    struct retrying_target *wrapper;
    struct nk_target target;
    struct nk_target request_target;
    enum target_health health;

    struct nk_counter copied_bytes;
    struct nk_gauge deletion_suspended;
    struct nk_gauge missing;
    struct nk_gauge lifecycle_rule;

    /* These series are exported only while the cluster has a good backup. */
    struct nk_gauge age_seconds;
    struct nk_gauge size_bytes;
    struct nk_series *age_series;
    struct nk_series *size_series;
};

static void open_target(struct backup_manager *manager)
{
    const struct admin *admin = manager->admin;
    (void)snprintf(manager->local_name, sizeof manager->local_name, "%s/backups of %s",
                   admin->config->data_dir, admin->config->node_id);
    manager->local_directory.fs = admin->env->fs;
    manager->local_directory.path = "backups";
    manager->local_directory.display_name = manager->local_name;
    manager->local_directory.create_if_missing = true;
    manager->local_directory.nonce = admin->env->random_seed;
    struct nk_target underlying = admin->env->target;
    if (underlying.ops == NULL) {
        underlying = archive_directory_target(&manager->local_directory);
        underlying.on_data_disk = true;
        underlying.keys = admin->env->target.keys;
    }
    manager->wrapper = retrying_target_open(admin->context, &underlying);
    manager->target = retrying_target_interface(manager->wrapper, TARGET_CALLER_OPERATION);
    manager->request_target = retrying_target_interface(manager->wrapper, TARGET_CALLER_REQUEST);
}

static void register_backup_metrics(struct backup_manager *manager)
{
    struct nk_registry *registry = manager->admin->context->metrics;
    nk_registry_counter(registry, "backup_copied_bytes_total",
                        "Total number of bytes written to the backup location by backups.",
                        &manager->copied_bytes);
    nk_registry_gauge(registry, "backup_deletion_suspended",
                      "Whether the deletion of backups is suspended because another cluster "
                      "appears to be writing to the same backup directory, or because a recovery "
                      "or salvage has restarted the system shard (1 if so, 0 otherwise).",
                      &manager->deletion_suspended);
    nk_registry_gauge(registry, "backup_missing",
                      "Number of the cluster's backups that the last operation did not find at the "
                      "backup location. No backups are deleted while it is not 0.",
                      &manager->missing);
    nk_registry_gauge(registry, "backup_lifecycle_rule",
                      "Whether the last backup found that the backup location expires or archives "
                      "files (1 if so, 0 otherwise).",
                      &manager->lifecycle_rule);
    struct nk_metric age = {.name = "backup_age_seconds",
                            .help = "Number of seconds since the most recent good backup started. "
                                    "Only backups that include all shards are considered."};
    struct nk_metric size = {.name = "backup_size_bytes",
                             .help =
                                 "Total size in bytes of the files in the most recent good backup. "
                                 "Only backups that include all shards are considered."};
    manager->age_series = nk_registry_add_gauge(registry, &age, &manager->age_seconds);
    manager->size_series = nk_registry_add_gauge(registry, &size, &manager->size_bytes);
    nk_series_show(manager->age_series, false);
    nk_series_show(manager->size_series, false);
}

struct backup_manager *backup_manager_new(struct admin *admin)
{
    struct backup_manager *manager = nk_alloc_zero(1, sizeof *manager);
    manager->admin = admin;
    open_target(manager);
    register_backup_metrics(manager);
    return manager;
}

void backup_manager_free(struct backup_manager **manager)
{
    if (*manager != NULL) {
        retrying_target_close(&(*manager)->wrapper);
        nk_free(*manager);
        *manager = NULL;
    }
}

void backup_manager_tick(struct backup_manager *manager)
{
    const struct admin *admin = manager->admin;
    bool probe = admin->active && admin->config->backup.target[0] != '\0';
    manager->health = retrying_target_tick(manager->wrapper, probe);

    const Norikv__Internal__V1__AdminState *state = admin_state(admin);
    bool has_good_backup = state != NULL && state->good_backup_ms != 0;
    if (has_good_backup) {
        uint64_t wall_ms = nk_max_u64(nk_wall_ms(&admin->env->clock), state->good_backup_ms);
        nk_gauge_set(&manager->age_seconds,
                     (int64_t)((wall_ms - state->good_backup_ms) / NK_MS_PER_SEC));
        nk_gauge_set(&manager->size_bytes, (int64_t)state->good_backup_bytes);
    }
    nk_series_show(manager->age_series, has_good_backup);
    nk_series_show(manager->size_series, has_good_backup);
    nk_gauge_set(&manager->deletion_suspended, state != NULL && state->deletion_suspended);
    const Norikv__Internal__V1__BackupOwnership *record = state != NULL ? state->ownership : NULL;
    nk_gauge_set(&manager->missing, record != NULL ? (int64_t)record->n_missing_backups : 0);
    nk_gauge_set(&manager->lifecycle_rule, record != NULL && record->lifecycle_rule);
}

enum target_health backup_target_health(const struct admin *admin)
{
    return admin->backups->health;
}

struct retrying_target *backup_retrying_target(const struct admin *admin)
{
    return admin->backups->wrapper;
}

const struct nk_target *backup_target(const struct admin *admin)
{
    return &admin->backups->target;
}

const struct nk_target *backup_request_target(const struct admin *admin)
{
    return &admin->backups->request_target;
}

void backup_count_copied_bytes(const struct admin *admin, uint64_t bytes)
{
    nk_counter_add(&admin->backups->copied_bytes, bytes);
}
