#pragma once

/* Implements the user methods of admin.proto. Each function encodes its result into `response`, or
 * appends an error message to `reason`. The record admin->users must be loaded. */

#include "services/admin/state/admin_state.h"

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

/* Returns a copy of a user that omits all token hashes, and may therefore be sent to clients. The
 * caller must free the copy with message_free. */
Norikv__V1__User *users_copy_without_tokens(const Norikv__V1__User *user);

/* Returns the permissions of anonymous clients, taking into account the settings of this process.
 * The result points into the user list. */
Norikv__V1__User users_effective_anonymous(const struct admin *admin);

/* Returns whether the user list has an entry for anonymous, which overrides the default
 * permissions. */
bool users_have_anonymous(const struct admin *admin);

/* Returns the permissions that anonymous clients had in the cluster that made a backup. If the
 * manifest lacks the field `anonymous`, the result is only an upper bound, because auth.required
 * may have been set. The result points into the manifest. */
Norikv__V1__User users_anonymous_of_backup(const Norikv__Internal__V1__Manifest *manifest);

/* Adds a user from a backup, without its previous tokens, unless a user with the same name or token
 * exists. If the entry for anonymous cannot be stored, anonymous access is denied. */
void users_restore(struct admin *admin, const Norikv__V1__User *user);

/* Records that the cluster has had tenants, so that anonymous clients get no keyspace without a
 * grant. Has no effect before cluster version 0.12.0. The caller must save the list. */
void users_record_tenants(struct admin *admin);

/* Returns whether the list has tenants that were added before cluster version 0.12.0, so that
 * anonymous clients may still get the default keyspace without a grant. */
bool users_need_upgrade(const struct admin *admin);

/* Ends that access. If they have it and the keyspace has data, replaces it with a grant and returns
 * true. */
bool users_upgrade(struct admin *admin, bool default_has_data);

/* Returns the entry that denies all access to anonymous clients. */
Norikv__V1__User users_denied_anonymous(void);

/* Encodes the ListUsersResponse with which an administrator reviews the users of a backup. The list
 * starts with anonymous, even if the backup has no such entry. Modifies the users. Thread-safe. */
void users_list_for_review(Norikv__Internal__V1__Manifest *manifest, ProtobufCBinaryData digest,
                           struct nk_buf *response);
