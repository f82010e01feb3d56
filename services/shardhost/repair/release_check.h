#pragma once

/* Obtains the evidence that this host needs before it deletes an obsolete copy of a shard, such as
 * the tables in lost/ or the tables that a snapshot will replace.
 *
 * The host asks the shard's leader, which appends an entry to the log. The copy may be released
 * once a majority of the voters, not counting this store, has persisted that entry and has intact
 * tables. In a group of three, that means both other voters. The copy is kept if the shard has
 * diverged or the cluster has been recovered since the copy's last entry, because the copy may then
 * hold data that no voter has.
 *
 * The leader keeps no state, because each request names the entry from the previous response. All
 * functions must be called on the event loop thread. */

#include "proto/norikv/internal/v1/membership.pb-c.h"
#include "services/shardhost/replica/replica.h"

enum release_verdict {
    /* The check is in progress. */
    RELEASE_PENDING,

    /* The copy may be deleted now. */
    RELEASE_CONFIRMED,

    /* The leader does not respond, the shard is not serving, or too few voters hold the shard. A
     * later check may succeed. */
    RELEASE_UNCONFIRMED,

    /* A divergence or a recovery may have followed the copy's last entry, so only an operator may
     * delete the copy. */
    RELEASE_DENIED,
};

void release_check_open(struct host *host);
void release_check_close(struct host *host);

/* Returns whether a copy of `shard` that ends at `position` may be deleted, and sends the next
 * request if it is due. The caller must repeat the call for as long as it needs the space.
 * `position` is zero if it is unknown. The call may propose an entry, so it must not occur during a
 * Raft step. */
enum release_verdict release_check_poll(struct host *host, uint32_t shard,
                                        struct lsm_sequence position);

/* Works like release_check_poll, for a caller that has other evidence that no recovery has followed
 * the copy. A low term then does not prevent the release. */
enum release_verdict release_check_poll_unrecovered(struct host *host, uint32_t shard,
                                                    struct lsm_sequence position);

/* Responds to the request of the peer `store`. */
void release_check_respond(struct host *host, uint64_t store,
                           const Norikv__Internal__V1__ReleaseCheckRequest *request);

void release_check_receive(struct host *host,
                           const Norikv__Internal__V1__ReleaseCheckResponse *response);
