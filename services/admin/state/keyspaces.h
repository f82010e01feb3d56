#pragma once

/* The records of keyspaces, which are stored in the user list. A record states that a keyspace
 * exists, and holds its instance and its quota. The record admin->users must be loaded, and all
 * functions must be called on the event loop thread. */

#include "services/admin/state/admin_state.h"
#include "services/admin/state/user_index.h"

/* Returns whether the cluster version allows records. */
bool keyspaces_are_enabled(const struct admin *admin);

/* Gives each keyspace that has users a record with the smallest of their quotas, unless that has
 * been done or records are not enabled. At any cluster version, it also marks the users that a
 * recovery has made unconfirmed. Call it before the list is changed or copied. Requests a save if
 * it changes the list. */
void keyspaces_migrate(struct admin *admin);

/* Returns the record of a name, or NULL. The result is valid until the list changes. */
const keyspace_record *keyspaces_find(const struct admin *admin, const char *name);

/* Implements the internal method ChangeKeyspace, and requests a save if it changes the list.
 * Encodes its result into `response`, or appends an error message to `reason`. */
enum nk_err keyspaces_change(struct admin *admin,
                             const Norikv__Internal__V1__KeyspaceChange *change,
                             struct nk_buf *response, struct nk_text *reason);

/* Adds a copy of `record` unless its name has a record. Returns false if the record is invalid or
 * the cluster has too many keyspaces. The caller must save the list. */
bool keyspaces_add(struct admin *admin, const keyspace_record *record);

/* Appends the records of the cluster that made a backup to `out_records`, as an array of
 * keyspace_record that points into the manifest. For a backup without records, these are the
 * records that keyspaces_migrate would have made. */
void keyspaces_of_backup(const Norikv__Internal__V1__Manifest *manifest,
                         struct nk_buf *out_records);

/* Sets the instance of a user's new or changed access, and clears its quota. Fails if the keyspace
 * does not exist or has another quota. Does nothing if the list has no records. */
enum nk_err keyspaces_bind_access(const struct admin *admin, Norikv__V1__KeyspaceAccess *access,
                                  struct nk_text *reason);

/* Copies the quotas of the records into users that are about to be sent to a client. */
void keyspaces_show_quotas(const struct admin *admin, Norikv__V1__User *const *users, size_t count);
