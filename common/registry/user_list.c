#include "common/registry/user_list.h"

#include <string.h>

#include "common/registry/issuers.h"
#include "common/registry/users.h"

static bool is_anonymous(const Norikv__V1__User *user)
{
    return strcmp(user->name, NK_USER_ANONYMOUS) == 0;
}

bool nk_user_list_is_new(const Norikv__Internal__V1__UserList *list)
{
    return list->n_users == 0 && (list->serial == 0 || list->has_records);
}

bool nk_user_list_has_users(const Norikv__Internal__V1__UserList *list)
{
    bool found = false;
    for (size_t i = 0; i < list->n_pages && !found; i++) {
        found = list->pages[i]->has_users;
    }
    for (size_t i = 0; i < list->n_users && !found; i++) {
        found = !is_anonymous(list->users[i]);
    }
    return found;
}

bool nk_user_list_has_had_tenants(const Norikv__Internal__V1__UserList *list)
{
    bool found = list->has_had_tenants;
    for (size_t i = 0; i < list->n_users && !found; i++) {
        found = list->users[i]->keyspace != NULL;
    }
    return found;
}

bool nk_user_list_has_had_certificates(const Norikv__Internal__V1__UserList *list)
{
    bool found = list->has_had_certificates;
    for (size_t i = 0; i < list->n_users && !found; i++) {
        found = list->users[i]->certificate;
    }
    return found;
}

bool nk_user_list_has_unbound_users(const Norikv__Internal__V1__UserList *list)
{
    bool found = false;
    for (size_t i = 0; i < list->n_users && !found; i++) {
        found = nk_user_is_unbound(list->users[i]);
    }
    return found;
}

bool nk_user_list_is_unconfirmed(const Norikv__Internal__V1__UserList *list,
                                 const Norikv__V1__User *user)
{
    return user->keyspace != NULL &&
           (user->keyspace->unconfirmed ||
            (list->is_recovered && !list->has_records && !is_anonymous(user)));
}

const Norikv__V1__User *nk_user_list_find_tenant(const Norikv__Internal__V1__UserList *list,
                                                 const char *keyspace)
{
    for (size_t i = 0; i < list->n_users; i++) {
        const Norikv__V1__User *user = list->users[i];
        if (user->keyspace != NULL && strcmp(user->keyspace->name, keyspace) == 0 &&
            !is_anonymous(user)) {
            return user;
        }
    }
    return NULL;
}

Norikv__V1__User nk_user_list_anonymous(const Norikv__Internal__V1__UserList *list)
{
    /* Only the first entry applies, because a recovery prepends its own entry. */
    for (size_t i = 0; i < list->n_users; i++) {
        if (is_anonymous(list->users[i])) {
            Norikv__V1__User user = *list->users[i];
            if (user.keyspace != NULL &&
                nk_user_list_find_tenant(list, user.keyspace->name) != NULL) {
                user.keyspace = NULL;
            }
            return user;
        }
    }
    Norikv__V1__User user = NORIKV__V1__USER__INIT;
    user.name = (char *)NK_USER_ANONYMOUS;
    user.admin = nk_user_list_is_new(list);
    return user;
}
