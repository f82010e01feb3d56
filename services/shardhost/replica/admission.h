#pragma once

/* Which entries a group takes, and which replicas get them, while disks are full or hang.  Each
 * host tells the others how its disk is (enum disk_room).  The leader decides, because only it
 * knows who follows it:
 *
 *   - It takes puts if a quorum has DISK_ROOM, and deletes unless a quorum has DISK_NONE.
 *   - A follower whose disk is DISK_SCARCE gets entries only if there is no quorum without it.  So
 *     one full disk stops no puts, and keeps room for votes, for deletes and for compactions.
 *   - Such a follower gets no deletes either.  When the data have shrunk so that they would fit
 *     there, its replicas are replaced (replica_repair.c): their tables go, and make room for new
 * ones.
 *
 * Loop thread. */

#include "services/shardhost/replica/replica.h"

/* Whether the leader of the shard may take a put, or another write, now: NK_OK; or the error and
 * the message to answer, which is valid until the next call.  NK_NOT_LEADER: a quorum has room, but
 * this host has not, so it is about to hand over. */
NK_MUST_CHECK enum nk_err admission_refusal(const struct replica *replica, bool is_put,
                                            const char **out_message);

/* Whether admission_refusal refuses anything: quick, for all shards. */
bool admission_is_short(const struct host *host);

/* Of a shard that is led here: whether the replica on that store gets no entries now.  They leave
 * with a later heartbeat, once its disk has room or the group needs it. */
bool admission_spares(const struct replica *replica, uint64_t store);

/* Of a host whose disk is DISK_SCARCE or worse: with how many bytes of tables for each replica, on
 * average, it would have room.  0: it has room, or would have none even without tables. */
uint64_t admission_fitting_bytes(const struct host *host);

/* Of a shard that is led here: whether the replica on that store is spared, and the replicas here
 * are so small that they would fit there.  Keys are spread by hash, so averages can be compared. */
bool admission_replaces(const struct replica *replica, uint64_t store);

/* Whether another replica could be elected: a quorum does not say that its disks write no votes. */
bool admission_may_elect(const struct replica *replica);
