#pragma once

/* The identity of data_dir: the store, and the node and the cluster that it belongs to.  One value
 * in meta/shardhost, written at each start.  A new store belongs to no cluster yet (bootstrap.h).
 *
 * Version 5 has the same layout as version 4, which release 0.5 writes. A store keeps version 4
 * until it has a cluster registry, so that it can be downgraded until then.
 *
 * Little-endian:
 *   0   4   version
 *   4  16   cluster id; zero: none yet
 *  20   4   total_shards
 *  24   1   1: the raft log has been created
 *  25   1   length of the node id
 *  26   8   store id
 *  34   8   incarnation
 *  42   4   support_ms
 *  46   8   promised_to
 *  54   n   node id
 *  ..   4   crc32c of all before
 * Versions 2 and 3, of releases 0.1.0 and 0.2.0, have the node id at offset 26.  Version 1 was
 * cluster id and total_shards, 20 bytes.  The next start replaces them.
 *
 * A program refuses to start with an identity of a later version, and the shardhost reads it before
 * all other data.  So the version is raised with every release that writes any file of data_dir in
 * a format that the release before cannot read. */

#include "common/base/prng.h"
#include "common/base/text.h"
#include "common/service/service.h"

#define IDENTITY_KEY "identity"

struct identity {
    uint8_t cluster_id[16]; /* zero: the store belongs to no cluster yet */

    /* Names this data_dir among the peers of all nodes, whatever node id and addresses it has.  A
     * new data_dir is another store.  Random; never 0. */
    uint64_t store;

    /* Of the last start: 1, 2, 3 ...  So peers notice a restart. */
    uint64_t incarnation;

    /* Peers may count on the support of earlier starts for so long: the longest
     * raft.election_timeout_min_ms that they had. */
    uint32_t support_ms;

    /* Without a cluster: the store whose cluster this one will join; 0: no promise (discovery/). */
    uint64_t promised_to;

    bool log_made; /* a raft log that is missing now has been lost */

    /* The store joined its cluster under release 0.5 or earlier, and has no registry yet. */
    bool legacy;
};

/* A new store, which belongs to no cluster; not written yet. */
void identity_begin(struct identity *out_identity, struct nk_prng *prng);

/* Makes it the first store of a new cluster; not written yet. */
void identity_create_cluster(struct identity *identity, struct nk_prng *prng);

bool identity_has_cluster(const struct identity *identity);

/* NK_NOT_FOUND: there is none.  Else a failure comes with its reason; NK_INVALID: the data belongs
 * to another node, or has another number of shards.  Of an earlier version the store id is 0. */
NK_MUST_CHECK enum nk_err identity_read(const struct nk_service_context *context,
                                        struct identity *out_identity, struct nk_text *reason);

/* Makes it the identity of another start: raises the incarnation, and gives a store of an earlier
 * version its id.  Durable when it returns. */
NK_MUST_CHECK enum nk_err identity_start(const struct nk_service_context *context,
                                         struct identity *identity, struct nk_prng *prng,
                                         struct nk_text *reason);

/* Once support_ms have passed since the start, only its own support is left.  True: that is
 * shorter, and the identity has to be written; until then the next start is more careful than it
 * must be. */
bool identity_shorten_support(const struct nk_config *config, struct identity *identity);

/* Appends the value that identity_write writes. */
void identity_encode(const struct nk_config *config, const struct identity *identity,
                     struct nk_buf *out);

/* Durable when it returns. */
NK_MUST_CHECK enum nk_err identity_write(const struct nk_service_context *context,
                                         const struct identity *identity, struct nk_text *reason);
