#include "services/shardhost/repair/release_check.h"

#include "common/base/alloc.h"
#include "services/shardhost/membership/membership.h"
#include "services/shardhost/replica/read_index.h"
#include "services/shardhost/replica/shard_condition.h"

typedef Norikv__Internal__V1__ReleaseCheckRequest check_request;
typedef Norikv__Internal__V1__ReleaseCheckResponse check_response;

/* The check of one shard. Times are on the monotonic clock. */
struct check {
    /* The last response, or zeros. */
    check_response response;

    /* When the oldest request without a response was sent, or 0. */
    uint64_t waiting_since_us;
    uint64_t next_request_us;
};

struct release_checks {
    /* Indexed by shard, and NULL until the first check. */
    struct check *by_shard;
};

void release_check_open(struct host *host)
{
    host->release_checks = nk_alloc_zero(1, sizeof *host->release_checks);
}

void release_check_close(struct host *host)
{
    nk_free(host->release_checks->by_shard);
    nk_free(host->release_checks);
    host->release_checks = NULL;
}

/* Returns the time for which a response is evidence after its request was sent. It covers several
 * requests, which are sent once per election timeout, because a confirmation needs at least two. */
static uint64_t validity_us(const struct host *host)
{
    return 8 * host->config->raft.election_timeout_max_ms * NK_US_PER_MS;
}

/* ---- The leader ---- */

/* Returns whether the store is reachable, and its disk can persist a new entry. */
static bool is_writable(const struct host *host, uint64_t store)
{
    struct peers_state state = {.disk_state = disk_reported_state(&host->disk, host_now_us(host))};
    return (store == host->identity.store || peers_state_of(host->peers, store, &state)) &&
           state.disk_state < DISK_EXHAUSTED;
}

/* Returns whether a majority of the voters is intact, reachable and has persisted the log up to
 * `index`, without the voter on `requester`. */
static bool others_hold_shard(const struct replica *leader, uint64_t requester, raft_index index)
{
    const struct host *host = leader->host;
    const struct raft_configuration *members = raft_current_configuration(leader->raft);
    bool holds[RAFT_MEMBERS_MAX];
    for (size_t i = 0; i < members->count; i++) {
        const struct raft_member *member = &members->members[i];
        holds[i] = member->store != requester && !replica_member_is_lost(leader, member) &&
                   is_writable(host, member->store) &&
                   raft_is_replicating(leader->raft, member->id) &&
                   raft_match(leader->raft, member->id) >= index;
    }
    return raft_has_quorum(members, holds);
}

/* Returns the entry that the voters must persist, or 0 if none can be proposed. A shard that has
 * never been written to receives no command, because it has no data that could be lost and would
 * then need tables. */
static raft_index propose_entry(struct replica *leader, raft_index commit)
{
    raft_index index = commit;
    const char *message;
    if (replica_is_written(leader) &&
        (group_commit_check_writable(leader->host->group_commit, &message) != NK_OK ||
         replica_propose_internal(leader, KV_OP_CLOCK, nk_bytes_of(NULL, 0), &index) != NK_OK)) {
        return 0;
    }
    return index;
}

static check_response evaluate_request(struct host *host, uint64_t requester,
                                       const check_request *request)
{
    check_response response = NORIKV__INTERNAL__V1__RELEASE_CHECK_RESPONSE__INIT;
    response.shard = request->shard;
    response.sent_us = request->sent_us;
    struct replica *leader =
        request->shard < host->shard_count ? host->by_shard[request->shard] : NULL;
    if (leader == NULL || !leader->is_leader || host->stopping ||
        membership_registry(host) == NULL) {
        return response;
    }
    response.divergence_index = replica_logged_divergence(leader).command_index;
    response.recovery_term = membership_registry(host)->recovery_term;
    struct raft_status status;
    raft_get_status(leader->raft, host_now_us(host) / NK_US_PER_MS, &status);
    if (!status.confirmed || replica_shard_condition(leader) != NK_SHARD_SERVING ||
        !others_hold_shard(leader, requester, 0)) {
        return response;
    }
    response.term = status.term;
    response.index = request->term == status.term && request->index != 0
                         ? request->index
                         : propose_entry(leader, status.commit);

    /* Without a new entry, only heartbeats show that no other leader has written to the shard. The
     * requests that a store sends within one validity period share these heartbeats. */
    bool leads =
        replica_is_written(leader) ||
        replica_confirm_leadership(leader, requester + request->sent_us / validity_us(host), NULL);

    /* An earlier entry that closes the shard takes effect only when it is applied. */
    response.confirmed = leads && response.index != 0 && status.applied >= response.index &&
                         others_hold_shard(leader, requester, response.index);
    return response;
}

void release_check_respond(struct host *host, uint64_t store, const check_request *request)
{
    check_response response = evaluate_request(host, store, request);
    Norikv__Internal__V1__MembershipMessage message =
        NORIKV__INTERNAL__V1__MEMBERSHIP_MESSAGE__INIT;
    message.body_case = NORIKV__INTERNAL__V1__MEMBERSHIP_MESSAGE__BODY_RELEASE_CHECK_RESPONSE;
    message.release_check_response = &response;
    peers_send_membership(host->peers, store, &message);
}

/* ---- The requester ---- */

void release_check_receive(struct host *host, const check_response *response)
{
    uint64_t now_us = host_now_us(host);
    if (host->release_checks->by_shard == NULL || response->shard >= host->shard_count ||
        response->sent_us > now_us) {
        return;
    }
    struct check *check = &host->release_checks->by_shard[response->shard];
    check->response = *response;
    check->waiting_since_us = 0;
    if (response->index != 0) {
        check->next_request_us = now_us + host->config->raft.heartbeat_ms * NK_US_PER_MS;
    }
}

static bool has_valid_response(const struct host *host, const struct check *check)
{
    return check->response.sent_us != 0 &&
           host_now_us(host) < check->response.sent_us + validity_us(host);
}

static void send_request(struct host *host, uint32_t shard, struct check *check)
{
    uint64_t now_us = host_now_us(host);
    check_request request = NORIKV__INTERNAL__V1__RELEASE_CHECK_REQUEST__INIT;
    request.shard = shard;
    request.sent_us = now_us;
    if (has_valid_response(host, check)) {
        request.term = check->response.term;
        request.index = check->response.index;
    }
    check->waiting_since_us = check->waiting_since_us != 0 ? check->waiting_since_us : now_us;
    check->next_request_us = now_us + host->config->raft.election_timeout_max_ms * NK_US_PER_MS;
    const struct replica *replica = host->by_shard[shard];
    uint64_t leader = replica != NULL && replica->leader_store != 0
                          ? replica->leader_store
                          : peer_addresses_gossiped_leader(host, shard);
    if (leader == host->identity.store) {
        check_response response = evaluate_request(host, leader, &request);
        release_check_receive(host, &response);
    } else if (leader != 0) {
        Norikv__Internal__V1__MembershipMessage message =
            NORIKV__INTERNAL__V1__MEMBERSHIP_MESSAGE__INIT;
        message.body_case = NORIKV__INTERNAL__V1__MEMBERSHIP_MESSAGE__BODY_RELEASE_CHECK_REQUEST;
        message.release_check_request = &request;
        peers_send_membership(host->peers, leader, &message);
    }
}

enum release_verdict release_check_poll(struct host *host, uint32_t shard,
                                        struct lsm_sequence position)
{
    /* A recovery restarts groups in a term above all earlier terms. That term never decreases, so
     * further requests would be pointless. */
    const struct check *checks = host->release_checks->by_shard;
    return checks != NULL && checks[shard].response.recovery_term > position.term
               ? RELEASE_DENIED
               : release_check_poll_unrecovered(host, shard, position);
}

enum release_verdict release_check_poll_unrecovered(struct host *host, uint32_t shard,
                                                    struct lsm_sequence position)
{
    struct release_checks *checks = host->release_checks;
    if (checks->by_shard == NULL) {
        checks->by_shard = nk_alloc_zero(host->shard_count, sizeof *checks->by_shard);
    }
    struct check *check = &checks->by_shard[shard];
    const check_response *response = &check->response;
    if (response->divergence_index > position.index) {
        return RELEASE_DENIED;
    }
    uint64_t now_us = host_now_us(host);
    if (has_valid_response(host, check) && response->confirmed) {
        bool is_ahead = position.term > response->term || position.index > response->index;
        return is_ahead ? RELEASE_UNCONFIRMED : RELEASE_CONFIRMED;
    }
    if (now_us >= check->next_request_us) {
        send_request(host, shard, check);
    }
    bool failed =
        has_valid_response(host, check)
            ? response->index == 0
            : check->waiting_since_us != 0 && now_us >= check->waiting_since_us + validity_us(host);
    return failed ? RELEASE_UNCONFIRMED : RELEASE_PENDING;
}
