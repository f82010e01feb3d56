#pragma once

/* The identity of a data directory, which names the store and the node and cluster that it belongs
 * to. It is a single value in meta/shardhost and is rewritten at every start. A new store does not
 * belong to a cluster yet (bootstrap.h).
 *
 * The encoding is little-endian:
 *
 *   0    4   version (5)
 *   4   16   cluster ID, or zero
 *   20   4   total_shards
 *   24   1   1 if the Raft log has been created
 *   25   1   length of the node ID
 *   26   8   store ID
 *   34   8   incarnation
 *   42   4   support_ms
 *   46   8   promised_to
 *   54   n   node ID
 *   ..   4   CRC-32C of the preceding bytes
 *
 * The shardhost reads the identity before any other data and exits if its version is too new. The
 * version must therefore be raised in every release that writes any file in a format that the
 * previous release cannot read. */

#include "common/base/prng.h"
#include "common/base/text.h"
#include "common/service/service.h"
#include "services/shardhost/store/meta_value.h"

#define IDENTITY_KEY "identity"

/* Other modules may read the fields, but only identity.c writes them. */
struct identity {
    /* All zero if the store does not belong to a cluster yet. */
    uint8_t cluster_id[16];

    /* A random, nonzero ID that identifies this data directory to peers, independently of its node
     * ID and addresses. A new data directory is a new store. */
    uint64_t store;

    /* Incremented at every start, beginning at 1, so that peers can detect restarts. */
    uint64_t incarnation;

    /* How long peers may rely on the store liveness support granted by previous incarnations. This
     * is the largest raft.election_timeout_min_ms that those incarnations used. */
    uint32_t support_ms;

    /* The ID of the store whose cluster this store committed to join during bootstrap (discovery/),
     * or 0. */
    uint64_t promised_to;

    /* Set once the Raft log has been created. A missing log then indicates data loss. */
    bool log_created;
};

/* Initializes the identity of a new store without a cluster. Does not persist it. */
void identity_init(struct identity *out_identity, struct nk_prng *prng);

/* Makes the store the first member of a new cluster. Does not persist the identity. */
void identity_create_cluster(struct identity *identity, struct nk_prng *prng);

/* Makes the store a member of an existing cluster. Does not persist the identity. */
void identity_join_cluster(struct identity *identity, const uint8_t cluster_id[16]);

/* These functions set `promised_to` and `log_created`. They do not persist the identity. */
void identity_promise(struct identity *identity, uint64_t store);
void identity_mark_log_created(struct identity *identity);

bool identity_has_cluster(const struct identity *identity);

/* Reads the identity. Returns NK_NOT_FOUND if it does not exist, or NK_INVALID if the data belongs
 * to another node or has a different number of shards. Every error other than NK_NOT_FOUND is
 * explained in `reason`. */
enum nk_err identity_read(const struct nk_service_context *context, struct identity *out_identity,
                          struct nk_text *reason);

/* Increments the incarnation and writes the identity durably. */
enum nk_err identity_start(const struct nk_service_context *context, struct identity *identity,
                           struct nk_text *reason);

/* Lowers support_ms to the value of the current configuration. Call it once support_ms has elapsed
 * since startup. Returns true if the value changed and the identity should be written. Skipping
 * that write only makes the next start wait longer than necessary. */
bool identity_shorten_support(const struct nk_config *config, struct identity *identity);

/* Writes the identity in the background through `value`, whose key must be IDENTITY_KEY. A failure
 * is ignored. The store must belong to a cluster, because identity_write is used until then. */
void identity_write_async(const struct nk_config *config, const struct identity *identity,
                          struct meta_value *value);

/* Writes the identity durably. */
enum nk_err identity_write(const struct nk_service_context *context,
                           const struct identity *identity, struct nk_text *reason);
