#pragma once

/* Finds and changes the users and the keyspace records of a list without examining the others. The
 * index reports each change to the pager, which then encodes only the affected pages.
 *
 * An index is valid only while all changes to the entries of its list are made through it. The
 * system record that owns the list provides the index (system_record_index). */

#include "services/admin/state/user_limits.h"
#include "services/admin/state/user_pager.h"

typedef Norikv__Internal__V1__KeyspaceRecord keyspace_record;

struct user_index;

/* Builds an index in linear time. Borrows both arguments. */
struct user_index *user_index_new(Norikv__Internal__V1__UserList *list, struct user_pager *pager);

/* Frees the index and sets *index to NULL. Freeing NULL is a no-op. */
void user_index_free(struct user_index **index);

/* Returns the named user, or NULL. After a recovery, anonymous can have several entries, of which
 * only the first applies. */
const Norikv__V1__User *user_index_find_user(const struct user_index *index, const char *name);

/* Returns whether a user other than anonymous is bound to `keyspace`. */
bool user_index_has_tenant(const struct user_index *index, const char *keyspace);

/* Returns whether a credential of `user` could also belong to a user of another name. */
bool user_index_has_conflict(struct user_index *index, const Norikv__V1__User *user);

/* Returns the totals that the list would have after user_index_put_user. */
struct user_totals user_index_totals_with(const struct user_index *index,
                                          const Norikv__V1__User *user);

/* Returns the same results as the functions of common/registry/user_list.h. */
struct user_restrictions user_index_restrictions(const struct user_index *index);

/* Replaces the entry of the same name with a copy of `user`, or appends that copy. `user` may point
 * into the replaced entry. */
void user_index_put_user(struct user_index *index, const Norikv__V1__User *user);

/* Removes a user, which must exist and must not be anonymous. */
void user_index_remove_user(struct user_index *index, const char *name);

/* These functions do the same for the records of keyspaces. */
const keyspace_record *user_index_find_record(const struct user_index *index, const char *name);
void user_index_put_record(struct user_index *index, const keyspace_record *record);
void user_index_remove_record(struct user_index *index, const char *name);
