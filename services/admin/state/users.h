#pragma once

/* Implements the user methods of admin.proto. Each function encodes its result into `response`, or
 * appends an error message to `reason`. The record admin->users must be loaded. */

#include "services/admin/state/admin_state.h"
#include "services/admin/state/user_views.h"

/* The users have their own key in the system shard, so that gateways need not poll the much larger
 * admin state. */
extern const struct system_record_type users_record_type;

/* Returns the value of admin->users. */
Norikv__Internal__V1__UserList *users_stored(const struct admin *admin);

typedef enum nk_err users_method(struct admin *admin, const Norikv__V1__User *parameters,
                                 struct nk_buf *response, struct nk_text *reason);

users_method users_add;
users_method users_set;
users_method users_rotate;
users_method users_remove;
void users_list(const struct admin *admin, struct nk_buf *response);

/* Returns the permissions of anonymous clients, taking into account the settings of this process.
 * The result points into the user list. */
Norikv__V1__User users_effective_anonymous(const struct admin *admin);

/* Returns the permissions that anonymous clients had in the cluster that made a backup. If the
 * manifest lacks the field `anonymous`, the result is only an upper bound, because auth.required
 * may have been set. The result points into the manifest. */
Norikv__V1__User users_anonymous_of_backup(const Norikv__Internal__V1__Manifest *manifest);

/* Returns the permissions that a full restore of a trusted backup gives to anonymous. They omit
 * the access that only versions before 0.13.0 allowed, which is the role of an administrator
 * without a grant beside other users, and another user's keyspace. */
Norikv__V1__User users_anonymous_to_restore(const Norikv__Internal__V1__Manifest *manifest);

/* Returns whether any user of the cluster that made a backup has had a keyspace. */
bool users_backup_has_had_tenants(const Norikv__Internal__V1__Manifest *manifest);

/* Adds the users of a backup, without their previous tokens, in linear time. Skips anonymous, and
 * any user that is invalid, exceeds a limit, has the name or a credential of another user, or whose
 * keyspace has no record with the same ID. The caller must save the list. */
void users_restore(struct admin *admin, Norikv__V1__User *const *users, size_t count);

/* Replaces the entry for anonymous with one from a backup, unless that entry is invalid or its
 * keyspace has no record with the same ID. */
void users_restore_anonymous(struct admin *admin, const Norikv__V1__User *user);

/* Records whether the cluster that made a backup has had tenants or certificate users. The caller
 * must save the list. */
void users_restore_history(struct admin *admin, const Norikv__Internal__V1__Manifest *manifest);

/* Returns the entry that denies all access to anonymous clients. */
Norikv__V1__User users_denied_anonymous(void);

/* Encodes the ListUsersResponse with which an administrator reviews the users of a backup. The list
 * starts with anonymous, even if the backup has no such entry. Modifies the users. Thread-safe. */
void users_list_for_review(Norikv__Internal__V1__Manifest *manifest, ProtobufCBinaryData digest,
                           struct nk_buf *response);
