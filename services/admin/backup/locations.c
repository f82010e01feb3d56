#include "services/admin/backup/locations.h"

#include "common/base/limits.h"
#include "common/base/map.h"

#include <stdio.h>

/* These limits bound the size of the admin state. The oldest records are dropped first. */
#define RECORDS_MAX              ((size_t)256)
#define TOTAL_LOCATION_BYTES_MAX ((size_t)(64 * NK_KIB))

#define LOCATION_SIZE            NK_PATH_BYTES_MAX

static void format_own_location(const struct admin *admin, char out[LOCATION_SIZE])
{
    const struct nk_config *config = admin->config;
    if (strncmp(config->backup.target, "s3://", 5) == 0) {
        (void)snprintf(out, LOCATION_SIZE, "%s", config->backup.target);
        return;
    }
    bool is_default = config->backup.target[0] == '\0';
    (void)snprintf(out, LOCATION_SIZE, "%s:%s%s", config->node_id,
                   is_default ? config->data_dir : config->backup.target,
                   is_default ? "/backups" : "");
}

/* Failed nodes are included, because they may recover and take over as the active admin. */
static bool has_other_nodes(const struct admin *admin)
{
    const struct nk_cluster *cluster = nk_gossip_client_cluster(admin->gossip_client);
    for (size_t i = 0; i < nk_cluster_member_count(cluster); i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        if ((strcmp(member->role, "admin") == 0 || strcmp(member->role, "shardhost") == 0) &&
            strcmp(member->node_id, admin->config->node_id) != 0) {
            return true;
        }
    }
    return false;
}

/* SnapshotShard is part of the public protocol and must work with the default configuration. It is
 * allowed under norikv-server, where data_dir also holds the node's data and is therefore durable.
 * A standalone admin process often has a temporary data_dir. */
enum nk_err locations_check_target(const struct admin *admin, bool one_shard,
                                   struct nk_text *reason)
{
    if (admin->config->backup.target[0] != '\0' || !has_other_nodes(admin) ||
        (one_shard && admin->config->server.supervised)) {
        return NK_OK;
    }
    nk_text_add(reason, "backup.target is not set, so the other nodes could not read the backup; "
                        "set backup.target on every node to a shared directory or to "
                        "s3://BUCKET/PREFIX, and restart the nodes one at a time");
    return NK_CONFLICT;
}

static size_t find_backup(Norikv__V1__Backup *const *backups, size_t count, const char *id)
{
    size_t index = 0;
    while (index < count && strcmp(backups[index]->id, id) != 0) {
        index++;
    }
    return index;
}

static bool exceeds_record_limits(const Norikv__Internal__V1__AdminState *state)
{
    size_t bytes = 0;
    for (size_t i = 0; i < state->n_located_backups; i++) {
        bytes += strlen(state->located_backups[i]->location);
    }
    return state->n_located_backups > RECORDS_MAX || bytes > TOTAL_LOCATION_BYTES_MAX;
}

void locations_add(struct admin *admin, const Norikv__Internal__V1__JobRecord *entry,
                   const char *cluster_id)
{
    Norikv__Internal__V1__AdminState *state = admin_state(admin);
    const Norikv__V1__Operation *operation = entry->operation;
    char location[LOCATION_SIZE];
    format_own_location(admin, location);
    Norikv__V1__Backup backup = NORIKV__V1__BACKUP__INIT;
    backup.id = operation->backup_id;
    backup.cluster_id = (char *)cluster_id;
    backup.whole = !entry->one_shard;
    backup.schedule = operation->schedule;
    backup.began_ms = operation->created_ms;
    backup.location = location;
    message_append(&state->located_backups, &state->n_located_backups, message_copy(&backup.base));
    while (exceeds_record_limits(state)) {
        message_remove(&state->located_backups, &state->n_located_backups, 0);
    }
    (void)system_record_save(admin->state);
}

void locations_remove(struct admin *admin, const char *backup_id)
{
    Norikv__Internal__V1__AdminState *state = admin_state(admin);
    size_t index = find_backup(state->located_backups, state->n_located_backups, backup_id);
    if (index < state->n_located_backups) {
        message_remove(&state->located_backups, &state->n_located_backups, index);
        (void)system_record_save(admin->state);
    }
}

const char *locations_find_foreign(const struct admin *admin, const char *backup_id)
{
    const Norikv__Internal__V1__AdminState *state = admin_state(admin);
    size_t index = find_backup(state->located_backups, state->n_located_backups, backup_id);
    if (index == state->n_located_backups) {
        return NULL;
    }
    char own_location[LOCATION_SIZE];
    format_own_location(admin, own_location);
    const char *location = state->located_backups[index]->location;
    return strcmp(location, own_location) != 0 ? location : NULL;
}

/* A location is considered visible if it is this process's own location, or if the target contains
 * at least one backup recorded for that location. A backup that is missing from a visible location
 * may have been deleted since `list` was read, so it is listed only if an inspection has found it
 * to be missing. */
void locations_append_unreachable(const struct admin *admin, const char *directory,
                                  Norikv__V1__ListBackupsResponse *list)
{
    const Norikv__Internal__V1__AdminState *state = admin_state(admin);
    char own_location[LOCATION_SIZE];
    format_own_location(admin, own_location);
    struct nk_map visible;
    nk_map_init(&visible);
    (void)nk_map_put(&visible, nk_bytes_of_string(own_location), list);
    for (size_t i = 0; i < state->n_located_backups; i++) {
        const Norikv__V1__Backup *backup = state->located_backups[i];
        struct nk_bytes location = nk_bytes_of_string(backup->location);
        if (nk_map_get(&visible, location) == NULL &&
            find_backup(list->backups, list->n_backups, backup->id) < list->n_backups) {
            (void)nk_map_put(&visible, location, list);
        }
    }
    for (size_t i = 0; i < state->n_located_backups; i++) {
        const Norikv__V1__Backup *backup = state->located_backups[i];
        if (nk_map_get(&visible, nk_bytes_of_string(backup->location)) == NULL) {
            Norikv__V1__Backup *copy = message_copy(&backup->base);
            copy->state = NORIKV__V1__BACKUP__STATE__UNREACHABLE;
            message_append(&list->backups, &list->n_backups, copy);
        }
    }
    nk_map_deinit(&visible);
    for (size_t i = 0; state->ownership != NULL && i < state->ownership->n_missing_backups; i++) {
        char *id = state->ownership->missing_backups[i];
        if (find_backup(list->backups, list->n_backups, id) < list->n_backups) {
            continue;
        }
        Norikv__V1__Backup backup = NORIKV__V1__BACKUP__INIT;
        size_t index = find_backup(state->located_backups, state->n_located_backups, id);
        backup = index < state->n_located_backups ? *state->located_backups[index] : backup;
        backup.id = id;
        backup.cluster_id = (char *)directory;
        backup.state = NORIKV__V1__BACKUP__STATE__UNREACHABLE;
        message_append(&list->backups, &list->n_backups, message_copy(&backup.base));
    }
}
