/* A request travels on the same ordered stream as the leader's appends, so it reaches a follower
 * before the follower can apply an entry beyond the requested index. Replicas therefore need no
 * history of digests, and a round writes no log entry. If a message is lost or a snapshot skips the
 * index, the round times out. */

#include "services/shardhost/repair/comparison.h"

#include "common/base/alloc.h"
#include "common/base/backoff.h"
#include "common/base/injected_bug.h"
#include "services/shardhost/metrics/log_messages.h"
#include "services/shardhost/repair/data_hash.h"
#include "services/shardhost/replica/disk_pressure.h"

/* The backoff with which an incomplete round is repeated. A member that is still reading its data
 * extends the timeout with progress reports. */
#define ROUND_TIMEOUT_US     NK_US_PER_SEC
#define ROUND_TIMEOUT_US_MAX (16 * NK_US_PER_SEC)

typedef Norikv__Internal__V1__PeerDigest peer_digest;

bool comparison_is_possible(const struct replica *replica)
{
    /* While a snapshot is being installed, the tables and the state machine can be at different
     * positions. */
    return replica != NULL && replica->state == REPLICA_RUNNING && !replica->installer.installing;
}

bool comparison_requires_rebuild(const struct replica *replica)
{
    return kv_divergence(replica->kv).state == KV_DIVERGENCE_REBUILD &&
           !replica_is_sole_member(replica);
}

/* ---- Samples ---- */

static bool is_member(const struct replica *replica, raft_id id, uint64_t store)
{
    const struct raft_configuration *group = raft_current_configuration(replica->raft);
    size_t position = raft_member_position(group, id);
    return position < group->count && group->members[position].store == store;
}

static struct member_samples *find_member(const struct replica *replica, raft_id id)
{
    for (size_t i = 0; i < replica->comparison.member_count; i++) {
        if (replica->comparison.members[i].replica_id == id) {
            return &replica->comparison.members[i];
        }
    }
    return NULL;
}

const struct sample *comparison_last_sample(const struct replica *replica,
                                            enum comparison_kind kind, raft_id id)
{
    const struct member_samples *member = find_member(replica, id);
    return member != NULL && member->of[kind].last.index != 0 ? &member->of[kind] : NULL;
}

const struct sample *comparison_data_sample(const struct replica *replica, raft_id id)
{
    const struct sample *sample = comparison_last_sample(replica, COMPARISON_DATA, id);
    return sample != NULL && sample->round_id == replica->comparison.data.id ? sample : NULL;
}

void comparison_drop_former_members(struct replica *replica)
{
    struct replica_comparison *state = &replica->comparison;
    for (size_t i = state->member_count; i-- > 0;) {
        if (!is_member(replica, state->members[i].replica_id, state->members[i].store)) {
            state->members[i] = state->members[--state->member_count];
        }
    }
}

void comparison_reset(struct replica *replica, raft_index kept_index)
{
    struct replica_comparison *state = &replica->comparison;
    nk_free(state->members);
    state->members = NULL;
    state->member_count = 0;
    for (size_t kind = 0; kind < COMPARISON_KIND_COUNT; kind++) {
        if (state->rounds[kind].index < kept_index) {
            state->rounds[kind] = (struct comparison_round){0};
        }
    }
    if (state->rounds[COMPARISON_DATA].index == 0) {
        data_hash_cancel(replica);
        state->data = (struct data_round){0};
    }
}

/* Returns whether two samples were taken at the same entry. The index alone does not identify the
 * entry, because committed entries can be replaced after the loss of a majority. Two logs that have
 * an entry with the same index and term are identical up to that entry. */
static bool are_comparable(const struct sample *a, const struct sample *b)
{
    return a->last.index != 0 && b->last.index != 0 && a->round_id == b->round_id &&
           a->last.term == b->last.term && a->last.index == b->last.index;
}

/* Digests cover different entries if one replica had tables before the shard's first command, and
 * no entry at all in a replica that has never been written to. */
static bool have_comparable_digests(const struct sample *a, const struct sample *b)
{
    return a->digest.first == b->digest.first && a->digest.first <= a->last.index;
}

enum verdict {
    VERDICT_UNKNOWN,
    VERDICT_EQUAL,
    VERDICT_DIFFERENT,
};

static enum verdict compare_samples(const struct sample *a, const struct sample *b)
{
    if (!are_comparable(a, b)) {
        return VERDICT_UNKNOWN;
    }
    if (have_comparable_digests(a, b) && a->digest.hash != b->digest.hash) {
        return VERDICT_DIFFERENT;
    }
    if (a->round_id == 0) {
        return have_comparable_digests(a, b) ? VERDICT_EQUAL : VERDICT_UNKNOWN;
    }
    return a->data_hash == b->data_hash || NK_BUG_INJECTED(stored_data_not_compared)
               ? VERDICT_EQUAL
               : VERDICT_DIFFERENT;
}

bool comparison_samples_match(const struct sample *a, const struct sample *b)
{
    return a != NULL && b != NULL && (a == b || compare_samples(a, b) == VERDICT_EQUAL);
}

bool comparison_samples_agree(const struct sample *a, const struct sample *b)
{
    return comparison_samples_match(a, b) && a->digest.first == b->digest.first;
}

bool comparison_member_differs(const struct member_samples *member)
{
    return member->of[COMPARISON_DIGEST].differs || member->of[COMPARISON_DATA].differs;
}

bool comparison_has_mismatch(const struct replica *replica)
{
    const struct replica_comparison *state = &replica->comparison;
    bool mismatch = false;
    for (size_t i = 0; i < state->member_count; i++) {
        mismatch |= comparison_member_differs(&state->members[i]);
        for (size_t k = 0; k < i; k++) {
            for (size_t kind = 0; kind < COMPARISON_KIND_COUNT; kind++) {
                mismatch |= compare_samples(&state->members[i].of[kind],
                                            &state->members[k].of[kind]) == VERDICT_DIFFERENT;
            }
        }
    }
    return mismatch;
}

static void compare_with_local(const struct replica *replica, enum comparison_kind kind,
                               const struct sample *local, struct member_samples *member)
{
    struct host *host = replica->host;
    enum verdict verdict = compare_samples(local, &member->of[kind]);
    if (verdict == VERDICT_UNKNOWN) {
        return;
    }
    bool differs = verdict == VERDICT_DIFFERENT;
    nk_counter_add(differs                   ? &host->metrics.digest_mismatches
                   : kind == COMPARISON_DATA ? &host->metrics.data_matches
                                             : &host->metrics.digest_matches,
                   1);
    bool differed = comparison_member_differs(member);
    member->of[kind].differs = differs;
    if (comparison_member_differs(member) == differed) {
        return;
    }
    const char *node = peer_addresses_resolve_node(host, member->store);
    if (differs) {
        nk_log_error(&host->env->log, "shardhost.shard", SHARDHOST_LOG_DIVERGED,
                     NK_LOG_NUMBER("shard", replica->shard_id), NK_LOG_TEXT("peer", node),
                     NK_LOG_TEXT("comparison", kind == COMPARISON_DATA ? "data" : "digest"),
                     NK_LOG_NUMBER("index", local->last.index));
    } else {
        nk_log_info(&host->env->log, "shardhost.shard", "replicas match again",
                    NK_LOG_NUMBER("shard", replica->shard_id), NK_LOG_TEXT("peer", node));
    }
}

/* Stores the sample of a local or remote replica, and makes the comparisons that it enables. */
static void record_sample(struct replica *replica, uint64_t store, const peer_digest *message)
{
    struct replica_comparison *state = &replica->comparison;
    enum comparison_kind kind = message->data_round != 0 ? COMPARISON_DATA : COMPARISON_DIGEST;
    struct member_samples *sender = find_member(replica, message->from);
    if (sender == NULL) {
        comparison_drop_former_members(replica);
        state->members = nk_realloc(state->members, (state->member_count + 1) * sizeof *sender);
        sender = &state->members[state->member_count++];
        *sender = (struct member_samples){.replica_id = message->from, .store = store};
    }
    sender->wants_data_round = message->wants_data_round;
    sender->of[kind] = (struct sample){
        .last = {message->index_term, message->index},
        .digest = {message->first_index, message->hash},
        .round_id = message->data_round,
        .data_hash = message->data_hash,
        .independent = message->data_is_independent,
        .differs = sender->of[kind].differs,
    };
    const struct member_samples *local = find_member(replica, replica->replica_id);
    for (size_t i = 0; local != NULL && i < state->member_count; i++) {
        struct member_samples *remote = &state->members[i];
        if (remote != local && (sender == local || sender == remote)) {
            compare_with_local(replica, kind, &local->of[kind], remote);
        }
    }
    if (kind == COMPARISON_DATA) {
        state->data.sampled_us = host_now_us(replica->host);
    }
    if (comparison_is_complete(replica, kind)) {
        state->rounds[kind].retry_us = 0;
        state->rounds[kind].incomplete_count = 0;
    }
    state->has_new_sample[kind] = true;
}

/* ---- Taking samples ---- */

/* Fills in the shard and the sender, and sends the message to the other reachable members. */
static void send_to_members(const struct replica *replica, peer_digest *message)
{
    struct peers *peers = replica->host->peers;
    const struct raft_configuration *group = raft_current_configuration(replica->raft);
    message->shard = replica->shard_id;
    message->from = replica->replica_id;
    for (size_t i = 0; i < group->count; i++) {
        if (peers_is_reachable(peers, group->members[i].store)) {
            peers_send_digest(peers, group->members[i].store, message);
        }
    }
}

static peer_digest describe_sample(const struct replica *replica, struct lsm_sequence last,
                                   struct kv_digest digest)
{
    peer_digest message = NORIKV__INTERNAL__V1__PEER_DIGEST__INIT;
    message.index = last.index;
    message.index_term = last.term;
    message.first_index = digest.first;
    message.hash = digest.hash;
    message.data_is_independent = kv_is_independent(replica->kv);
    return message;
}

/* Returns whether the replica knows a reason for a data round that the leader may not know. */
static bool wants_data_round(const struct replica *replica)
{
    bool recorded = kv_divergence(replica->kv).state != KV_DIVERGENCE_NONE;
    if (comparison_last_sample(replica, COMPARISON_DATA, replica->replica_id) == NULL) {
        return replica->data_hash == NULL && (recorded || !kv_is_independent(replica->kv));
    }
    return !recorded && comparison_has_mismatch(replica);
}

static void publish_digest(struct replica *replica)
{
    peer_digest message =
        describe_sample(replica, replica_applied(replica), kv_digest(replica->kv));
    message.wants_data_round = wants_data_round(replica);
    send_to_members(replica, &message);
    record_sample(replica, replica->host->identity.store, &message);
}

static void extend_data_round(struct replica *replica)
{
    struct comparison_round *round = &replica->comparison.rounds[COMPARISON_DATA];
    uint64_t timeout_us =
        nk_backoff(ROUND_TIMEOUT_US, ROUND_TIMEOUT_US_MAX, round->incomplete_count);
    round->retry_us = nk_max_u64(round->retry_us, host_now_us(replica->host) + timeout_us);
}

static void publish_data_hash(struct replica *replica, const uint64_t *hash)
{
    const struct data_round *round = &replica->comparison.data;
    peer_digest message = describe_sample(replica, round->last, round->digest);
    message.data_round = round->id;
    if (hash == NULL) {
        message.progress = true;
        send_to_members(replica, &message);
        extend_data_round(replica);
        return;
    }
    message.data_hash = *hash;
    send_to_members(replica, &message);
    record_sample(replica, replica->host->identity.store, &message);
    replica->host->hooks->data_hashed(replica);
}

static void record_yield(struct replica *replica, raft_id id)
{
    const struct raft_configuration *group = raft_current_configuration(replica->raft);
    replica->comparison.data.yielded_members |= 1u << raft_member_position(group, id);
}

static void publish_yield(struct replica *replica)
{
    peer_digest message = NORIKV__INTERNAL__V1__PEER_DIGEST__INIT;
    message.data_round = replica->comparison.data.id;
    message.progress = message.yielded = true;
    send_to_members(replica, &message);
    record_yield(replica, replica->replica_id);
}

static void take_sample(struct replica *replica, enum comparison_kind kind)
{
    if (comparison_requires_rebuild(replica)) {
        return;
    }
    if (kind == COMPARISON_DIGEST) {
        publish_digest(replica);
        return;
    }
    struct data_round *round = &replica->comparison.data;
    round->last = replica_applied(replica);
    round->digest = kv_digest(replica->kv);
    data_hash_begin(replica, &(struct data_hash_request){
                                 .urgent = round->urgent,
                                 .report = publish_data_hash,
                                 .progress_interval_us = ROUND_TIMEOUT_US / 2,
                                 .report_yield = publish_yield,
                             });
}

void comparison_sample_applied(struct replica *replica, raft_index index)
{
    for (size_t kind = 0; kind < COMPARISON_KIND_COUNT; kind++) {
        if (replica->comparison.rounds[kind].index == index) {
            take_sample(replica, (enum comparison_kind)kind);
        }
    }
}

/* Takes the requested sample now, or when its entry is applied. A replica that has already applied
 * a later entry does not respond. */
static void serve_request(struct replica *replica, const peer_digest *request)
{
    struct replica_comparison *state = &replica->comparison;
    enum comparison_kind kind = request->data_round != 0 ? COMPARISON_DATA : COMPARISON_DIGEST;
    raft_index applied = replica_applied(replica).index;
    if (kind == COMPARISON_DATA) {
        data_hash_cancel(replica);
        state->data = (struct data_round){.id = request->data_round,
                                          .urgent = request->urgent,
                                          .started_us = host_now_us(replica->host)};
        state->rounds[kind].retry_us = state->data.started_us + ROUND_TIMEOUT_US;
    }
    if (kind == COMPARISON_DATA || request->index > applied) {
        state->rounds[kind].index = request->index;
    }
    if (request->index == applied) {
        take_sample(replica, kind);
    }
}

void comparison_receive(struct replica *replica, uint64_t store, const peer_digest *message)
{
    const struct replica_comparison *state = &replica->comparison;
    if (!is_member(replica, message->from, store)) {
        return;
    }
    if (message->progress) {
        if (message->data_round == state->data.id && message->yielded) {
            record_yield(replica, message->from);
        } else if (message->data_round == state->data.id) {
            extend_data_round(replica);
        }
    } else if (message->request) {
        serve_request(replica, message);
    } else if (message->index >= kv_divergence(replica->kv).resolved_index) {
        record_sample(replica, store, message);
    }
}

/* ---- Rounds ---- */

raft_index comparison_commit_index(const struct replica *replica)
{
    struct raft_status status;
    raft_get_status_without_lease(replica->raft, &status);
    return status.commit;
}

bool comparison_is_responsive(const struct replica *replica, const struct raft_member *member)
{
    return member->id == replica->replica_id ||
           (peers_is_reachable(replica->host->peers, member->store) &&
            raft_is_replicating(replica->raft, member->id) &&
            !disk_pressure_withholds_entries(replica, member->store));
}

static bool has_responded(const struct replica *replica, enum comparison_kind kind, raft_id id)
{
    if (kind == COMPARISON_DATA) {
        return comparison_data_sample(replica, id) != NULL;
    }
    const struct sample *local = comparison_last_sample(replica, kind, replica->replica_id);
    const struct sample *sample = comparison_last_sample(replica, kind, id);
    return local != NULL && sample != NULL && sample->last.index == local->last.index;
}

bool comparison_is_complete(const struct replica *replica, enum comparison_kind kind)
{
    const struct raft_configuration *group = raft_current_configuration(replica->raft);
    for (size_t i = 0; i < group->count; i++) {
        if (comparison_is_responsive(replica, &group->members[i]) &&
            !has_responded(replica, kind, group->members[i].id)) {
            return false;
        }
    }
    return true;
}

bool comparison_has_ended(const struct replica *replica, enum comparison_kind kind)
{
    return host_now_us(replica->host) >= replica->comparison.rounds[kind].retry_us;
}

static void start_round(struct replica *replica, enum comparison_kind kind, peer_digest *request)
{
    struct comparison_round *round = &replica->comparison.rounds[kind];

    /* A round that is replaced before its timeout does not count as incomplete. */
    round->incomplete_count += round->incomplete_count == 0 || comparison_has_ended(replica, kind);
    request->request = true;
    request->index = comparison_commit_index(replica);
    send_to_members(replica, request);
    serve_request(replica, request);
    if (round->incomplete_count > 0) {
        round->retry_us =
            host_now_us(replica->host) +
            nk_backoff(ROUND_TIMEOUT_US, ROUND_TIMEOUT_US_MAX, round->incomplete_count - 1);
    }
}

void comparison_start_digest_round(struct replica *replica)
{
    peer_digest request = NORIKV__INTERNAL__V1__PEER_DIGEST__INIT;
    start_round(replica, COMPARISON_DIGEST, &request);
}

void comparison_start_data_round(struct replica *replica, bool urgent)
{
    for (size_t i = 0; i < replica->comparison.member_count; i++) {
        replica->comparison.members[i].wants_data_round = false;
    }
    peer_digest request = NORIKV__INTERNAL__V1__PEER_DIGEST__INIT;
    request.data_round = nk_prng_between(&replica->host->prng, 1, UINT64_MAX - 1);
    request.urgent = urgent;
    start_round(replica, COMPARISON_DATA, &request);
}
