#include "services/admin/state/keyspaces.h"

#include "common/base/keyspace_instance.h"
#include "common/base/map.h"
#include "common/registry/user_list.h"
#include "common/registry/users.h"
#include "common/service/schema.h"

#define ACTION(name)    NORIKV__INTERNAL__V1__KEYSPACE_CHANGE__ACTION__##name

/* The value of quota_bytes in a request that removes the quota. */
#define QUOTA_UNLIMITED UINT64_MAX

typedef Norikv__Internal__V1__UserList user_list;

static bool is_default(const char *name)
{
    return strcmp(name, NK_DEFAULT_KEYSPACE) == 0;
}

bool keyspaces_are_enabled(const struct admin *admin)
{
    return nk_schema_has(nk_cluster_version(nk_gossip_client_cluster(admin->gossip_client)),
                         NK_SCHEMA_KEYSPACE_RECORDS);
}

const keyspace_record *keyspaces_find(const struct admin *admin, const char *name)
{
    return user_index_find_record(system_record_index(admin->users), name);
}

bool keyspaces_add(struct admin *admin, const keyspace_record *record)
{
    user_list *list = system_record_value(admin->users);
    NK_ASSERT(list->has_records);
    if (keyspaces_find(admin, record->name) != NULL) {
        return true;
    }
    if (!nk_cluster_node_id_valid(record->name) || record->id == NK_KEYSPACE_DELETED ||
        (is_default(record->name) && record->id != 0) || list->n_keyspaces >= NK_KEYSPACES_MAX) {
        return false;
    }
    keyspace_record known = *record;
    known.base.n_unknown_fields = 0;
    user_index_put_record(system_record_index(admin->users), &known);
    return true;
}

/* ---- The users of earlier releases ---- */

/* Appends a record for each keyspace of the users. The names are borrowed. */
static void derive_records(Norikv__V1__User *const *users, size_t count, struct nk_buf *out_records)
{
    /* The map points into the array, which therefore must not move. */
    nk_buf_reserve(out_records, count * sizeof(keyspace_record));
    struct nk_map by_name;
    nk_map_init(&by_name);
    for (size_t i = 0; i < count; i++) {
        const Norikv__V1__KeyspaceAccess *access = users[i]->keyspace;
        if (access == NULL) {
            continue;
        }
        keyspace_record *record = nk_map_get(&by_name, nk_bytes_of_string(access->name));
        if (record == NULL) {
            record = (void *)nk_buf_extend(out_records, sizeof *record);
            norikv__internal__v1__keyspace_record__init(record);
            record->name = access->name;
            (void)nk_map_put(&by_name, nk_bytes_of_string(access->name), record);
        }
        if (access->quota_bytes != 0 &&
            (record->quota_bytes == 0 || access->quota_bytes < record->quota_bytes)) {
            record->quota_bytes = access->quota_bytes;
        }
    }
    nk_map_deinit(&by_name);
}

/* Moves the mark of a recovery from the list to its users, so that it applies to no later user. */
static void mark_recovered_users(struct admin *admin, user_list *list)
{
    for (size_t i = 0; i < list->n_users; i++) {
        if (nk_user_list_is_unconfirmed(list, list->users[i])) {
            list->users[i]->keyspace->unconfirmed = true;
        }
    }
    list->is_recovered = false;
    (void)system_record_save(admin->users);
}

void keyspaces_migrate(struct admin *admin)
{
    user_list *list = system_record_value(admin->users);
    if (list->is_recovered && !list->has_records) {
        mark_recovered_users(admin, list);
    }
    if (list->has_records || !keyspaces_are_enabled(admin)) {
        return;
    }

    /* A list that has an entry but has never been written replaces one that a recovery has lost.
     * The operator must then adopt the keyspaces, because their quotas are unknown. */
    list->needs_survey = list->serial > 0 || list->n_users == 0;

    /* A list with records counts as new unless it has an entry. */
    struct user_index *index = system_record_index(admin->users);
    if (list->n_users == 0 && !nk_user_list_is_new(list)) {
        Norikv__V1__User anonymous = nk_user_list_anonymous(list);
        user_index_put_user(index, &anonymous);
    }
    list->has_records = true;
    struct nk_buf records = {0};
    derive_records(list->users, list->n_users, &records);
    for (size_t i = 0; i < records.size / sizeof(keyspace_record); i++) {
        (void)keyspaces_add(admin, (keyspace_record *)records.data + i);
    }
    nk_buf_deinit(&records);
    for (size_t i = 0; i < list->n_users; i++) {
        if (list->users[i]->keyspace != NULL) {
            list->users[i]->keyspace->quota_bytes = 0;
        }
    }
    (void)system_record_save(admin->users);
}

void keyspaces_of_backup(const Norikv__Internal__V1__Manifest *manifest, struct nk_buf *out_records)
{
    if (!manifest->has_records) {
        derive_records(manifest->users, manifest->n_users, out_records);
    }
    for (size_t i = 0; i < manifest->n_keyspaces; i++) {
        nk_buf_append(out_records, nk_bytes_of(manifest->keyspaces[i], sizeof(keyspace_record)));
    }
}

/* ---- Changes ---- */

static enum nk_err reject_missing_keyspace(const char *name, enum nk_err err,
                                           struct nk_text *reason)
{
    nk_text_printf(reason,
                   "there is no keyspace %s; \"keyspace list\" shows the keyspaces, and "
                   "\"keyspace create\" adds one",
                   name);
    return err;
}

/* Returns the name of a user that prevents the removal of a keyspace, or NULL. The default keyspace
 * may be emptied while anonymous has it. */
static const char *find_user_of_keyspace(const struct admin *admin, const char *name)
{
    const struct user_index *index = system_record_index(admin->users);
    if (user_index_has_tenant(index, name)) {
        return nk_user_list_find_tenant(system_record_value(admin->users), name)->name;
    }
    const Norikv__V1__KeyspaceAccess *access = user_index_restrictions(index).anonymous.keyspace;
    bool is_granted = access != NULL && strcmp(access->name, name) == 0;
    return is_granted && !is_default(name) ? NK_USER_ANONYMOUS : NULL;
}

/* The default keyspace keeps its record. */
static enum nk_err remove_record(struct admin *admin, const char *name, struct nk_buf *response,
                                 struct nk_text *reason)
{
    const char *user = find_user_of_keyspace(admin, name);
    if (user != NULL) {
        nk_text_printf(reason, "the keyspace %s has the user %s; remove its users first", name,
                       user);
        return NK_CONFLICT;
    }
    const keyspace_record *record = keyspaces_find(admin, name);
    if (record != NULL && !is_default(name)) {
        nk_pack(&record->base, response);
        user_index_remove_record(system_record_index(admin->users), name);
        (void)system_record_save_indexed(admin->users);
    }
    return NK_OK;
}

enum nk_err keyspaces_change(struct admin *admin,
                             const Norikv__Internal__V1__KeyspaceChange *change,
                             struct nk_buf *response, struct nk_text *reason)
{
    const Norikv__V1__KeyspaceSettings *settings = change->settings;
    user_list *list = system_record_value(admin->users);
    keyspaces_migrate(admin);
    if (settings == NULL || !nk_cluster_node_id_valid(settings->name)) {
        nk_text_add(reason, NK_KEYSPACE_NAME_TEXT);
        return NK_INVALID;
    }
    if (!list->has_records) {
        nk_text_add(reason, NK_KEYSPACE_VERSION_TEXT);
        return NK_CONFLICT;
    }
    if (change->action == ACTION(REMOVE)) {
        return remove_record(admin, settings->name, response, reason);
    }
    const keyspace_record *existing = keyspaces_find(admin, settings->name);
    bool exists = existing != NULL;
    bool is_repeated = exists && change->action == ACTION(CREATE) && existing->id == settings->id;
    if (exists && change->action == ACTION(CREATE) && !is_repeated &&
        !(settings->adopt_data && find_user_of_keyspace(admin, settings->name) == NULL)) {
        nk_text_add(reason, NK_KEYSPACE_EXISTS_TEXT);
        return NK_EXISTS;
    }
    if (!exists && change->action == ACTION(UPDATE)) {
        return reject_missing_keyspace(settings->name, NK_NOT_FOUND, reason);
    }
    keyspace_record added = NORIKV__INTERNAL__V1__KEYSPACE_RECORD__INIT;
    added.name = settings->name;
    added.id = settings->id;
    if (!keyspaces_add(admin, &added)) {
        nk_text_printf(reason, "a cluster can have at most %zu keyspaces", NK_KEYSPACES_MAX);
        return NK_CONFLICT;
    }

    /* A repeated creation does not undo a later change of the quota. */
    keyspace_record record = *keyspaces_find(admin, settings->name);
    if (settings->quota_bytes != 0 && !is_repeated) {
        record.quota_bytes = settings->quota_bytes != QUOTA_UNLIMITED ? settings->quota_bytes : 0;
    }
    nk_pack(&record.base, response);
    user_index_put_record(system_record_index(admin->users), &record);
    (void)system_record_save_indexed(admin->users);
    return NK_OK;
}

/* ---- Users ---- */

enum nk_err keyspaces_bind_access(const struct admin *admin, Norikv__V1__KeyspaceAccess *access,
                                  struct nk_text *reason)
{
    const user_list *list = system_record_value(admin->users);
    const keyspace_record *record = keyspaces_find(admin, access->name);
    access->id = record != NULL ? record->id : 0;
    if (!list->has_records || !nk_cluster_node_id_valid(access->name)) {
        return NK_OK;
    }
    if (record == NULL && !is_default(access->name)) {
        return reject_missing_keyspace(access->name, NK_CONFLICT, reason);
    }
    uint64_t quota_bytes = record != NULL ? record->quota_bytes : 0;
    if (access->quota_bytes != 0 &&
        access->quota_bytes != (quota_bytes != 0 ? quota_bytes : QUOTA_UNLIMITED)) {
        nk_text_printf(reason,
                       "the quota belongs to the keyspace; change it with \"keyspace set %s "
                       "--quota\"",
                       access->name);
        return NK_INVALID;
    }
    access->quota_bytes = 0;
    return NK_OK;
}

void keyspaces_show_quotas(const struct admin *admin, Norikv__V1__User *const *users, size_t count)
{
    for (size_t i = 0; i < count; i++) {
        Norikv__V1__KeyspaceAccess *access = users[i]->keyspace;
        const keyspace_record *record = access != NULL ? keyspaces_find(admin, access->name) : NULL;
        if (record != NULL) {
            access->quota_bytes = record->quota_bytes;
        }
    }
}
