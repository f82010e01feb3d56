#include "services/admin/state/user_store.h"

#include "common/base/alloc.h"
#include "common/registry/users.h"

#define USERS_KEY_SINCE_VERSION ((uint32_t)0x000700)

/* The migration step that is waiting for its read or write to complete. */
enum migration_step {
    MIGRATION_IDLE,
    MIGRATION_READING_KEY,
    MIGRATION_CHECKING_STATE,
    MIGRATION_COPYING,
    MIGRATION_COMMITTING,
};

struct user_store {
    const struct admin *admin;
    struct system_record *record;
    enum migration_step step;
    uint64_t ticket;

    /* The epochs of the admin state and of `record` when the users were copied. */
    uint64_t state_epoch;
    uint64_t record_epoch;
};

static void stamp_user_list(void *value, uint64_t writer)
{
    Norikv__Internal__V1__UserList *list = value;
    list->writer = writer;
    list->serial++;
}

struct user_store *user_store_new(const struct admin *admin)
{
    static const struct system_record_type type = {
        .key = NK_USERS_KEY,
        .descriptor = &norikv__internal__v1__user_list__descriptor,
        .stamp = stamp_user_list,
    };
    struct user_store *store = nk_alloc_zero(1, sizeof *store);
    store->admin = admin;
    store->record = system_record_new(admin, &type);
    return store;
}

void user_store_free(struct user_store **store)
{
    if (*store != NULL) {
        system_record_free(&(*store)->record);
        nk_free(*store);
        *store = NULL;
    }
}

void user_store_unload(struct user_store *store)
{
    system_record_unload(store->record);
    store->step = MIGRATION_IDLE;
}

struct system_record *user_store_record(const struct user_store *store)
{
    const Norikv__Internal__V1__AdminState *state = admin_state(store->admin);
    if (state == NULL || store->step != MIGRATION_IDLE) {
        return NULL;
    }
    return state->users_moved ? store->record : store->admin->state;
}

struct user_list user_store_list(const struct user_store *store)
{
    Norikv__Internal__V1__AdminState *state = admin_state(store->admin);
    if (!state->users_moved) {
        return (struct user_list){&state->users, &state->n_users};
    }
    Norikv__Internal__V1__UserList *list = system_record_value(store->record);
    return (struct user_list){&list->users, &list->n_users};
}

static void clear_users(Norikv__V1__User ***users, size_t *count)
{
    while (*count > 0) {
        message_remove(users, count, *count - 1);
    }
}

/* Copies the users to the users key, overwriting any value from an interrupted migration. */
static void copy_users(struct user_store *store, const Norikv__Internal__V1__AdminState *state)
{
    Norikv__Internal__V1__UserList *list = system_record_value(store->record);
    clear_users(&list->users, &list->n_users);
    for (size_t i = 0; i < state->n_users; i++) {
        message_append(&list->users, &list->n_users, message_copy(&state->users[i]->base));
    }
    store->state_epoch = system_record_epoch(store->admin->state);
    store->record_epoch = system_record_epoch(store->record);
    store->ticket = system_record_save(store->record);
    store->step = MIGRATION_COPYING;
}

/* A 0.5.0 gateway treats an empty list as a cluster without access control. The admin state
 * therefore keeps an anonymous user without permissions, in case such a gateway still reads it. */
static void commit_migration(struct user_store *store, Norikv__Internal__V1__AdminState *state)
{
    Norikv__V1__User anonymous = NORIKV__V1__USER__INIT;
    anonymous.name = (char *)NK_USER_ANONYMOUS;
    clear_users(&state->users, &state->n_users);
    message_append(&state->users, &state->n_users, message_copy(&anonymous.base));
    state->users_moved = true;
    store->ticket = system_record_save(store->admin->state);
    store->step = MIGRATION_COMMITTING;
}

static void advance_migration(struct user_store *store, uint32_t cluster_version)
{
    const struct admin *admin = store->admin;
    Norikv__Internal__V1__AdminState *state = admin_state(admin);
    bool awaits_key = store->step == MIGRATION_READING_KEY || store->step == MIGRATION_COPYING;
    if (store->step != MIGRATION_IDLE &&
        !system_record_is_complete(awaits_key ? store->record : admin->state, store->ticket)) {
        return;
    }
    if (store->step == MIGRATION_READING_KEY) {
        store->ticket = system_record_refresh(admin->state);
        store->step = MIGRATION_CHECKING_STATE;
    } else if (store->step == MIGRATION_CHECKING_STATE && !state->users_moved) {
        copy_users(store, state);
    } else if (store->step == MIGRATION_COPYING &&
               store->state_epoch == system_record_epoch(admin->state) &&
               store->record_epoch == system_record_epoch(store->record)) {
        commit_migration(store, state);
    } else if (!state->users_moved && cluster_version >= USERS_KEY_SINCE_VERSION &&
               admin->context->secret != NULL) {
        /* Without a cluster secret, gateways do not read the user list, so there is no need to
         * migrate it. */
        store->ticket = system_record_refresh(store->record);
        store->step = MIGRATION_READING_KEY;
    } else {
        if (store->step == MIGRATION_COMMITTING && state->users_moved) {
            nk_log_info(&admin->env->log, "admin.users", "migrated the user list to a separate key",
                        NK_LOG_TEXT("key", NK_USERS_KEY));
        }
        store->step = MIGRATION_IDLE;
    }
}

uint64_t user_store_tick(struct user_store *store, uint32_t cluster_version)
{
    if (admin_state(store->admin) != NULL) {
        advance_migration(store, cluster_version);
    }
    return system_record_tick(store->record);
}
