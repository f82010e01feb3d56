#include "services/shardhost/replica/turns.h"

/* The turns of all keyspaces end together, with that of the latest write. No keyspace can add a
 * second write before then. */
static uint64_t writing_keyspaces(const struct replica *replica)
{
    const struct replica_turns *turns = &replica->turns;
    bool is_applied =
        turns->write_term != replica->term || replica_applied(replica).index >= turns->write_index;
    return is_applied ? 0 : turns->writing;
}

bool turn_is_free(const struct request *request, uint64_t bit)
{
    const struct replica *replica = request->replica;
    return bit == 0 || (bit & (request_is_write(request) ? writing_keyspaces(replica)
                                                         : replica->turns.reading)) == 0;
}

bool turn_await(const struct request *request, uint64_t bit)
{
    if (turn_is_free(request, bit)) {
        return true;
    }

    /* The other half of the capacity for waiting requests remains for deferred writes. */
    struct replica *replica = request->replica;
    struct host *host = replica->host;
    if (host->pending.count >= NK_DEFER_REQUESTS_MAX / 2 ||
        host_bytes(host) >= host->config->memory.pending_bytes / NK_DEFER_DIVISOR / 2) {
        replies_add(host->replies, request->caller, NK_BUSY,
                    "OVERLOADED: too many pending comparisons and deletions of ranges", NULL);
        return false;
    }
    struct pending *pending = pending_new(&host->pending, request);
    pending->keyspace_bit = bit;
    pending_wait(&host->pending, &replica->requests.awaiting_turn, pending);
    work_queue_add(replica, WORK_POLLS);
    return false;
}

void turn_take_for_write(struct replica *replica, uint64_t bit, raft_index index)
{
    if (bit != 0) {
        replica->turns.writing = writing_keyspaces(replica) | bit;
        replica->turns.write_term = replica->term;
        replica->turns.write_index = index;
    }
}
