#pragma once

/* Locates the list of users in the system shard, and migrates it to its own key.
 *
 * Release 0.5.0 stores the users in the admin state. Once the cluster version is at least 0.7.0,
 * the active admin process moves them to NK_USERS_KEY, so that gateways need not poll the much
 * larger admin state. The migration has four steps, during which this process does not change any
 * user:
 *
 *   1. Read the users key to obtain its version.
 *   2. Check that the admin state is current and that `users_moved` is not set.
 *   3. Write a copy of the users to the users key, conditional on the version from step 1.
 *   4. Set `users_moved` and remove the users from the admin state, in one conditional write.
 *
 * Step 4 is the commit point. The copy is unused until then, so the migration can restart after a
 * crash or a conflict at any step. Step 4 fails if another process has changed the admin state
 * since step 2, so a committed copy is never stale. Because step 1 precedes step 2, a delayed step
 * 3 of a former active process either fails or writes the same users.
 *
 * All functions must be called on the event loop thread. */

#include "services/admin/state/admin_state.h"

/* Refers to the repeated field that holds the users. It is valid until the next tick. */
struct user_list {
    Norikv__V1__User ***items;
    size_t *count;
};

/* Borrows `admin`, whose admin state must outlive the store. */
struct user_store *user_store_new(const struct admin *admin);

/* Frees the store and sets *store to NULL. Freeing NULL is a no-op. */
void user_store_free(struct user_store **store);

/* Discards the cached users and abandons a migration. Call it when the admin state is unloaded. */
void user_store_unload(struct user_store *store);

/* Advances the migration and the reads and writes of the users key. Call it before ticking the
 * admin state. Returns the deadline for the next call. */
uint64_t user_store_tick(struct user_store *store, uint32_t cluster_version);

/* Returns the record that holds the users, which is either admin->state or the users key. Returns
 * NULL during a migration and while the admin state is not loaded. The caller must refresh the
 * record before it accesses the users, and save the record after it changes them. */
struct system_record *user_store_record(const struct user_store *store);

/* Returns the users. The record that user_store_record returns must be loaded. */
struct user_list user_store_list(const struct user_store *store);
