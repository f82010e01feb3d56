#include "services/admin/state/user_index.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/registry/user_list.h"
#include "common/registry/users.h"
#include "services/admin/state/messages.h"
#include "services/admin/state/user_claims.h"

typedef Norikv__V1__User user_message;
typedef Norikv__Internal__V1__UserList user_list;

struct user_index {
    user_list *list;
    struct user_pager *pager;

    /* The entries of the list by name. An entry keeps its address when it is replaced. */
    struct nk_map users;
    struct nk_map records;

    /* The remaining fields are derived from all users. */
    struct user_claims claims;
    struct user_totals totals;
    size_t keyspace_user_count;
    size_t certificate_user_count;
};

static bool is_anonymous(const user_message *user)
{
    return strcmp(user->name, NK_USER_ANONYMOUS) == 0;
}

static void count_user(struct user_index *index, const user_message *user)
{
    user_claims_add(&index->claims, user);
    user_totals_add_user(&index->totals, user);
    index->keyspace_user_count += user->keyspace != NULL;
    index->certificate_user_count += user->certificate != 0;
}

static void discount_user(struct user_index *index, const user_message *user)
{
    user_claims_remove(&index->claims, user);
    user_totals_remove_user(&index->totals, user);
    index->keyspace_user_count -= user->keyspace != NULL;
    index->certificate_user_count -= user->certificate != 0;
}

struct user_index *user_index_new(user_list *list, struct user_pager *pager)
{
    struct user_index *index = nk_alloc(sizeof *index);
    *index = (struct user_index){.list = list, .pager = pager};
    nk_map_init(&index->users);
    nk_map_init(&index->records);
    user_claims_init(&index->claims);

    /* The loops run backward, so that the first entry of a name applies. */
    for (size_t i = list->n_users; i-- > 0;) {
        (void)nk_map_put(&index->users, nk_bytes_of_string(list->users[i]->name), list->users[i]);
        count_user(index, list->users[i]);
    }
    for (size_t i = list->n_keyspaces; i-- > 0;) {
        (void)nk_map_put(&index->records, nk_bytes_of_string(list->keyspaces[i]->name),
                         list->keyspaces[i]);
    }
    return index;
}

void user_index_free(struct user_index **index)
{
    if (*index != NULL) {
        nk_map_deinit(&(*index)->users);
        nk_map_deinit(&(*index)->records);
        user_claims_deinit(&(*index)->claims);
        nk_free(*index);
        *index = NULL;
    }
}

/* ---- Users ---- */

const user_message *user_index_find_user(const struct user_index *index, const char *name)
{
    return nk_map_get(&index->users, nk_bytes_of_string(name));
}

bool user_index_has_tenant(const struct user_index *index, const char *keyspace)
{
    return user_claims_has_keyspace(&index->claims, keyspace);
}

bool user_index_has_conflict(struct user_index *index, const user_message *user)
{
    const user_message *replaced = user_index_find_user(index, user->name);
    if (replaced != NULL) {
        user_claims_remove(&index->claims, replaced);
    }
    bool has_conflict = user_claims_conflict(&index->claims, user);
    if (replaced != NULL) {
        user_claims_add(&index->claims, replaced);
    }
    return has_conflict;
}

struct user_totals user_index_totals_with(const struct user_index *index, const user_message *user)
{
    struct user_totals totals = index->totals;
    const user_message *replaced = user_index_find_user(index, user->name);
    if (replaced != NULL) {
        user_totals_remove_user(&totals, replaced);
    }
    user_totals_add_user(&totals, user);
    return totals;
}

struct user_restrictions user_index_restrictions(const struct user_index *index)
{
    struct user_restrictions restrictions = {
        .anonymous = NORIKV__V1__USER__INIT,
        .has_had_tenants = index->list->has_had_tenants || index->keyspace_user_count > 0,
        .has_had_certificates =
            index->list->has_had_certificates || index->certificate_user_count > 0,
    };
    const user_message *entry = user_index_find_user(index, NK_USER_ANONYMOUS);
    if (entry == NULL) {
        restrictions.anonymous.name = (char *)NK_USER_ANONYMOUS;
        restrictions.anonymous.admin = nk_user_list_is_new(index->list);
        return restrictions;
    }
    restrictions.anonymous = *entry;
    if (entry->keyspace != NULL && user_index_has_tenant(index, entry->keyspace->name)) {
        restrictions.anonymous.keyspace = NULL;
    }
    return restrictions;
}

void user_index_put_user(struct user_index *index, const user_message *user)
{
    user_message *copy = message_copy(&user->base);
    count_user(index, copy);
    user_message *entry = nk_map_get(&index->users, nk_bytes_of_string(copy->name));
    if (entry == NULL) {
        message_append(&index->list->users, &index->list->n_users, copy);
        (void)nk_map_put(&index->users, nk_bytes_of_string(copy->name), copy);
        return;
    }
    discount_user(index, entry);
    user_pager_invalidate_entry(index->pager, entry);
    user_message replaced = *entry;
    *entry = *copy;
    *copy = replaced;
    message_free(copy);
}

void user_index_remove_user(struct user_index *index, const char *name)
{
    user_message *entry = nk_map_remove(&index->users, nk_bytes_of_string(name));
    NK_ASSERT(entry != NULL && !is_anonymous(entry));
    discount_user(index, entry);
    user_pager_invalidate_entry(index->pager, entry);
    size_t at = 0;
    while (index->list->users[at] != entry) {
        at++;
    }
    message_remove(&index->list->users, &index->list->n_users, at);
}

/* ---- Records ---- */

const keyspace_record *user_index_find_record(const struct user_index *index, const char *name)
{
    return nk_map_get(&index->records, nk_bytes_of_string(name));
}

void user_index_put_record(struct user_index *index, const keyspace_record *record)
{
    keyspace_record *copy = message_copy(&record->base);
    keyspace_record *entry = nk_map_get(&index->records, nk_bytes_of_string(copy->name));
    if (entry == NULL) {
        message_append(&index->list->keyspaces, &index->list->n_keyspaces, copy);
        (void)nk_map_put(&index->records, nk_bytes_of_string(copy->name), copy);
        return;
    }
    user_pager_invalidate_entry(index->pager, entry);
    keyspace_record replaced = *entry;
    *entry = *copy;
    *copy = replaced;
    message_free(copy);
}

void user_index_remove_record(struct user_index *index, const char *name)
{
    keyspace_record *entry = nk_map_remove(&index->records, nk_bytes_of_string(name));
    NK_ASSERT(entry != NULL);
    user_pager_invalidate_entry(index->pager, entry);
    size_t at = 0;
    while (index->list->keyspaces[at] != entry) {
        at++;
    }
    message_remove(&index->list->keyspaces, &index->list->n_keyspaces, at);
}
