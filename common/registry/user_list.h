#pragma once

/* Derives the access of anonymous clients from the user list. The gateways and the admin processes
 * share these rules. The rules do not rely on the entry for anonymous or on the recorded history
 * alone, because version 0.12.0 adds users without writing either. They also apply to the head of a
 * list that has pages (user_pages.h), because its writer records both. */

#include "proto/norikv/internal/v1/backup.pb-c.h"

/* Returns whether no user has ever been changed. Only then is anonymous an administrator without
 * a grant. */
bool nk_user_list_is_new(const Norikv__Internal__V1__UserList *list);

/* Returns whether the list or one of its pages has a user other than anonymous. */
bool nk_user_list_has_users(const Norikv__Internal__V1__UserList *list);

/* Returns whether any user has or has had a keyspace. */
bool nk_user_list_has_had_tenants(const Norikv__Internal__V1__UserList *list);

/* Returns whether any user logs in or has logged in with a certificate. */
bool nk_user_list_has_had_certificates(const Norikv__Internal__V1__UserList *list);

/* Returns a user other than anonymous that is bound to `keyspace`, or NULL if there is none. */
const Norikv__V1__User *nk_user_list_find_tenant(const Norikv__Internal__V1__UserList *list,
                                                 const char *keyspace);

/* Returns the permissions of anonymous, which never include the keyspace of another user. The
 * result points into the list. */
Norikv__V1__User nk_user_list_anonymous(const Norikv__Internal__V1__UserList *list);

/* Returns whether a certificate user of the list has no issuer. Pages are not examined. */
bool nk_user_list_has_unbound_users(const Norikv__Internal__V1__UserList *list);

/* Returns whether a user of the list has no access to its keyspace until an administrator confirms
 * it. A list without records predates the instances of keyspaces, so after a recovery, any of its
 * users may belong to an earlier keyspace of the same name. */
bool nk_user_list_is_unconfirmed(const Norikv__Internal__V1__UserList *list,
                                 const Norikv__V1__User *user);
