#pragma once

/* Maintains the records of keyspaces during a restore. A restore keeps an existing record, and
 * otherwise creates one. The record admin->users must be loaded, and the caller must save it. All
 * functions must be called on the event loop thread. */

#include "services/admin/state/keyspaces.h"

/* Returns the name of a keyspace of the backup that this cluster has created separately, or NULL.
 * The name is valid until the user list changes. */
const char *restore_keyspaces_find_conflict(const struct admin *admin,
                                            const Norikv__Internal__V1__Manifest *manifest);

/* Adds the records of the backup's keyspaces that belong to `shards`, which is sorted, or to any
 * shard if it is NULL. Their data keeps its instance. Returns the number of keyspaces that have no
 * matching record afterward, because their name belongs to another instance or there are too many
 * keyspaces. */
size_t restore_keyspaces_add_records(struct admin *admin,
                                     const Norikv__Internal__V1__Manifest *manifest,
                                     const uint32_t *shards, size_t shard_count);

/* A backup without records, or from another cluster, cannot show that a keyspace with the instance
 * 0 belongs to the same tenant, except through a credential that it shares with this cluster.
 * Appends to `out` a pointer to the KeyspaceAccess of each user of the other keyspaces. Only the
 * keyspace `name` is considered or, if that is NULL, those of `shards` as above. No backup can show
 * it for the default keyspace. */
void restore_keyspaces_find_doubtful_users(struct admin *admin,
                                           const Norikv__Internal__V1__Manifest *manifest,
                                           const char *name, const uint32_t *shards,
                                           size_t shard_count, struct nk_buf *out);

/* Returns whether the name belongs to another keyspace than in the backup. The origin of the backup
 * does not matter, because this cluster may have been restored from that origin. */
bool restore_keyspaces_is_reused(const struct admin *admin,
                                 const Norikv__Internal__V1__Manifest *manifest, const char *name);

/* Returns the instance in the backup's record of a name, or 0 if there is no such record. */
uint64_t restore_keyspaces_instance_in_backup(const Norikv__Internal__V1__Manifest *manifest,
                                              const char *name);

/* Gives the destination a record with the quota of the backup's keyspace `source`, unless it has a
 * record. The destination is `new_name`, or `source` if that is empty. Returns false if the cluster
 * has too many keyspaces. */
bool restore_keyspaces_add_copy(struct admin *admin, const Norikv__Internal__V1__Manifest *manifest,
                                const char *source, const char *new_name, uint64_t random);
