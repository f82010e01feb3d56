/* A request travels on the same ordered stream as the leader's appends, so it reaches a follower
 * before the follower can apply an entry beyond the requested index. Replicas therefore need no
 * history of digests. If a message is lost or a snapshot skips the index, a later visit starts
 * another round. */

#include "services/shardhost/replica/digest_comparison.h"

#include "common/base/alloc.h"
#include "common/base/backoff.h"
#include "common/base/injected_bug.h"
#include "services/shardhost/metrics/log_messages.h"
#include "services/shardhost/replica/disk_pressure.h"
#include "services/shardhost/replica/rebuild.h"
#include "services/shardhost/replica/replica.h"

/* A pass over the shards is divided into this many slices. The slices spread the work over the
 * interval, and the messages of one slice share a frame. */
#define SLICE_COUNT          ((uint32_t)32)

/* The backoff with which an incomplete round is repeated. */
#define ROUND_TIMEOUT_US     NK_US_PER_SEC
#define ROUND_TIMEOUT_US_MAX (16 * NK_US_PER_SEC)

/* The number of incomplete rounds after which a removal stops waiting for a lagging member. */
#define TIMED_OUT_ROUNDS     3

/* A requested round is recent for this long after its timeout, so that the requester can retry. */
#define RECENT_US            (4 * NK_US_PER_SEC)

static_assert(RAFT_MEMBERS_MAX <= KV_REBUILD_REPLICAS_MAX, "a request can list every member");

typedef Norikv__Internal__V1__PeerDigest peer_digest;

struct verification {
    /* The next slice, and the monotonic time at which it is due. */
    uint32_t slice;
    uint64_t due_us;

    /* The number of replicas for which replica_verification.diverged is set. */
    size_t diverged_count;
};

/* The last digest that a member has published. The local replica also has a sample. */
struct digest_sample {
    raft_id replica_id;
    uint64_t store;

    /* The last entry that the digest covers. The index is 0 if the digest has been discarded. */
    struct lsm_sequence last;
    struct kv_digest digest;

    /* The member's result of kv_digest_is_independent. */
    bool independent;

    /* The result of the last comparison with the local replica, which may precede this digest. */
    bool differs;
};

/* ---- Samples ---- */

static bool is_member(const struct replica *replica, raft_id id, uint64_t store)
{
    const struct raft_configuration *group = raft_current_configuration(replica->raft);
    for (size_t i = 0; i < group->count; i++) {
        if (group->members[i].id == id) {
            return group->members[i].store == store;
        }
    }
    return false;
}

static struct digest_sample *find_sample(const struct replica *replica, raft_id id)
{
    for (size_t i = 0; i < replica->verification.sample_count; i++) {
        if (replica->verification.samples[i].replica_id == id) {
            return &replica->verification.samples[i];
        }
    }
    return NULL;
}

static void set_diverged(struct replica *replica, bool diverged)
{
    if (diverged != replica->verification.diverged) {
        size_t *count = &replica->host->verification->diverged_count;
        *count = diverged ? *count + 1 : *count - 1;
        replica->verification.diverged = diverged;
        replica->verification.chosen_term = 0;
        nk_gauge_set(&replica->host->metrics.diverged_shards, (int64_t)*count);
    }
}

static void update_diverged(struct replica *replica)
{
    const struct replica_verification *state = &replica->verification;
    bool diverged = state->reviewed.state != KV_DIVERGENCE_NONE;
    for (size_t i = 0; i < state->sample_count; i++) {
        diverged |= state->samples[i].differs;
    }
    set_diverged(replica, diverged && !NK_BUG_INJECTED(divergence_only_logged));
}

static void drop_samples(struct replica_verification *state)
{
    nk_free(state->samples);
    state->samples = NULL;
    state->sample_count = 0;
    state->retry_us = 0;
    state->incomplete_rounds = 0;
}

static void drop_former_members(struct replica *replica)
{
    struct replica_verification *state = &replica->verification;
    for (size_t i = state->sample_count; i-- > 0;) {
        if (!is_member(replica, state->samples[i].replica_id, state->samples[i].store)) {
            state->samples[i] = state->samples[--state->sample_count];
        }
    }
    update_diverged(replica);
}

/* Returns whether the digest covers no entry, as in a replica that has never been written to. */
static bool is_empty_range(const struct digest_sample *sample)
{
    return sample->digest.first > sample->last.index;
}

/* Returns whether two digests cover the same entries. The index alone does not identify the last
 * entry, because committed entries can be replaced after the loss of a majority. Two logs that have
 * an entry with the same index and term are identical up to that entry. */
static bool cover_same_entries(const struct digest_sample *a, const struct digest_sample *b)
{
    return !is_empty_range(a) && a->digest.first == b->digest.first &&
           a->last.term == b->last.term &&
           (a->last.index == b->last.index ||
            NK_BUG_INJECTED(digests_of_different_ranges_compared));
}

static bool samples_match(const struct digest_sample *a, const struct digest_sample *b)
{
    return a != NULL && b != NULL &&
           (a == b || (cover_same_entries(a, b) && a->digest.hash == b->digest.hash));
}

static void compare_samples(const struct replica *replica, const struct digest_sample *local,
                            struct digest_sample *remote)
{
    struct host *host = replica->host;
    bool differs = local->digest.hash != remote->digest.hash;
    nk_counter_add(differs ? &host->metrics.digest_mismatches : &host->metrics.digest_matches, 1);
    if (differs == remote->differs) {
        return;
    }
    remote->differs = differs;
    const char *node = peer_addresses_resolve_node(host, remote->store);
    if (differs) {
        nk_log_error(&host->env->log, "shardhost.shard", SHARDHOST_LOG_DIVERGED,
                     NK_LOG_NUMBER("shard", replica->shard_id), NK_LOG_TEXT("peer", node),
                     NK_LOG_NUMBER("first_index", local->digest.first),
                     NK_LOG_NUMBER("last_index", local->last.index));
    } else {
        nk_log_info(&host->env->log, "shardhost.shard", "replica digests match again",
                    NK_LOG_NUMBER("shard", replica->shard_id), NK_LOG_TEXT("peer", node));
    }
}

/* Stores the digest of a local or remote replica, and makes the comparisons that it enables. */
static void record_sample(struct replica *replica, uint64_t store, const peer_digest *message)
{
    struct replica_verification *state = &replica->verification;
    struct digest_sample *sample = find_sample(replica, message->from);
    if (sample == NULL) {
        drop_former_members(replica);
        state->samples = nk_realloc(state->samples, (state->sample_count + 1) * sizeof *sample);
        sample = &state->samples[state->sample_count++];
        *sample = (struct digest_sample){.replica_id = message->from, .store = store};
    }
    sample->last = (struct lsm_sequence){message->index_term, message->index};
    sample->digest = (struct kv_digest){message->first_index, message->hash};
    sample->independent = message->independent;
    state->has_new_sample = true;
    const struct digest_sample *local = find_sample(replica, replica->replica_id);
    for (size_t i = 0; local != NULL && i < state->sample_count; i++) {
        struct digest_sample *remote = &state->samples[i];
        if (remote != local && (sample == local || sample == remote) &&
            cover_same_entries(local, remote)) {
            compare_samples(replica, local, remote);
        }
    }
    update_diverged(replica);
}

/* ---- Messages ---- */

/* While a snapshot is being installed, the tables and the state machine can be at different
 * positions. */
static bool can_verify(const struct replica *replica)
{
    return replica != NULL && replica->state == REPLICA_RUNNING && !replica->installer.installing;
}

/* Returns whether a divergence was resolved against this replica. If a recovery has made it the
 * only member, there is no source for a rebuild, and the divergence counts as unresolved again. */
static bool must_be_rebuilt(const struct replica *replica)
{
    return kv_divergence(replica->kv).state == KV_DIVERGENCE_REBUILD &&
           !replica_is_sole_member(replica);
}

static struct lsm_sequence applied_position(const struct replica *replica)
{
    struct lsm_sequence applied;
    struct nk_bytes image;
    lsm_applied(replica->db, &applied, &image);
    return applied;
}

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

void verification_publish_digest(struct replica *replica)
{
    if (must_be_rebuilt(replica)) {
        return;
    }
    struct lsm_sequence applied = applied_position(replica);
    struct kv_digest digest = kv_digest(replica->kv);
    peer_digest message = NORIKV__INTERNAL__V1__PEER_DIGEST__INIT;
    message.index = applied.index;
    message.index_term = applied.term;
    message.first_index = digest.first;
    message.hash = digest.hash;
    message.independent = kv_digest_is_independent(replica->kv);
    send_to_members(replica, &message);
    record_sample(replica, replica->host->identity.store, &message);
}

/* Publishes the digest at `index`, either now or when that entry is applied. Does nothing if the
 * replica has already applied a later entry. */
static void publish_digest_at(struct replica *replica, raft_index index)
{
    raft_index applied = applied_position(replica).index;
    if (index == applied) {
        verification_publish_digest(replica);
    } else if (index > applied) {
        replica->verification.requested_index = index;
    }
}

void verification_receive(struct host *host, uint64_t store, const peer_digest *message)
{
    struct replica *replica =
        message->shard < host->shard_count ? host->by_shard[message->shard] : NULL;
    if (!can_verify(replica) || !is_member(replica, message->from, store)) {
        return;
    }
    if (message->request) {
        publish_digest_at(replica, message->index);
    } else if (message->index >= kv_divergence(replica->kv).resolved_index) {
        record_sample(replica, store, message);
    }
    verification_review(replica);
}

/* ---- Rounds ---- */

static raft_index commit_index(const struct replica *replica)
{
    struct raft_status status;
    raft_get_status_without_lease(replica->raft, &status);
    return status.commit;
}

/* Returns whether a leader can expect a digest from the member. */
static bool is_responsive(const struct replica *replica, const struct raft_member *member)
{
    return member->id == replica->replica_id ||
           (peers_is_reachable(replica->host->peers, member->store) &&
            raft_is_replicating(replica->raft, member->id) &&
            !disk_pressure_withholds_entries(replica, member->store));
}

/* Returns whether the member's last digest ends at the same index as the local one. */
static bool has_responded(const struct replica *replica, raft_id id)
{
    const struct digest_sample *local = find_sample(replica, replica->replica_id);
    const struct digest_sample *sample = find_sample(replica, id);
    return local != NULL && sample != NULL && local->last.index != 0 &&
           sample->last.index == local->last.index;
}

static bool round_is_complete(const struct replica *replica)
{
    const struct raft_configuration *group = raft_current_configuration(replica->raft);
    for (size_t i = 0; i < group->count; i++) {
        if (is_responsive(replica, &group->members[i]) &&
            !has_responded(replica, group->members[i].id)) {
            return false;
        }
    }
    return true;
}

/* Returns whether the last round is complete or has timed out. A new round must not start earlier,
 * because on a slow link it would replace the local digest before the others arrive. */
static bool round_has_ended(const struct replica *replica)
{
    return host_now_us(replica->host) >= replica->verification.retry_us;
}

static void start_round(struct replica *replica)
{
    struct replica_verification *state = &replica->verification;
    state->retry_us =
        host_now_us(replica->host) +
        nk_backoff(ROUND_TIMEOUT_US, ROUND_TIMEOUT_US_MAX, state->incomplete_rounds++);
    peer_digest request = NORIKV__INTERNAL__V1__PEER_DIGEST__INIT;
    request.request = true;
    request.index = commit_index(replica);
    send_to_members(replica, &request);
    publish_digest_at(replica, request.index);
}

/* Returns whether a leader lacks the digest at `commit` of a member that is able to send it. An
 * offline member does not cause rounds in an idle shard until it returns. */
static bool has_unverified_member(const struct replica *replica, raft_index commit)
{
    const struct raft_configuration *group = raft_current_configuration(replica->raft);
    for (size_t i = 0; i < group->count; i++) {
        const struct raft_member *member = &group->members[i];
        const struct digest_sample *sample = find_sample(replica, member->id);
        if ((sample == NULL || sample->last.index != commit) && member->id != replica->replica_id &&
            is_responsive(replica, member)) {
            return true;
        }
    }
    return false;
}

/* Returns whether the digests must be restarted because they begin at different indexes. A restart
 * would erase the evidence of a mismatch, so it requires that all members took part in the last
 * round, and that all comparable digests matched. A shard that has never been written to is
 * excluded, because any command would make its replicas create tables. */
static bool needs_digest_restart(const struct replica *replica)
{
    const struct replica_verification *state = &replica->verification;
    bool misaligned = false;
    for (size_t i = 0; i < state->sample_count; i++) {
        const struct digest_sample *a = &state->samples[i];
        for (size_t j = 0; j < state->sample_count; j++) {
            const struct digest_sample *b = &state->samples[j];
            if (is_empty_range(a) || a->last.index != b->last.index ||
                (cover_same_entries(a, b) && a->digest.hash != b->digest.hash)) {
                return false;
            }
            misaligned |= a->digest.first != b->digest.first;
        }
    }
    return misaligned && state->sample_count == raft_current_configuration(replica->raft)->count;
}

/* If the proposal is rejected or lost, the next round leads to another attempt. */
static void propose_digest_restart(struct replica *replica)
{
    const char *message;
    if (group_commit_check_writable(replica->host->group_commit, &message) == NK_OK) {
        (void)!replica_propose_internal(replica, KV_OP_RESTART_DIGEST, nk_bytes_of(NULL, 0), NULL);
    }
    for (size_t i = 0; i < replica->verification.sample_count; i++) {
        replica->verification.samples[i].last.index = 0;
    }
}

/* ---- Decisions ---- */

static enum nk_err propose_divergence(struct replica *replica,
                                      const struct kv_divergence_request *request)
{
    const char *message;
    enum nk_err err = group_commit_check_writable(replica->host->group_commit, &message);
    if (err == NK_OK) {
        struct nk_buf encoded = {0};
        kv_divergence_request_encode(request, &encoded);
        err = replica_propose_internal(replica, KV_OP_DIVERGENCE, nk_buf_bytes(&encoded), NULL);
        nk_buf_deinit(&encoded);
    }
    return err;
}

/* Proposes to rebuild every member that is not known to match `kept`. That includes the members
 * that are offline, because the replica that caused the divergence may be among them. */
static enum nk_err propose_resolution(struct replica *replica, const struct digest_sample *kept)
{
    const struct raft_configuration *group = raft_current_configuration(replica->raft);
    struct kv_divergence_request request = {.compared_index = kept->last.index, .resolved = true};
    for (size_t i = 0; i < group->count; i++) {
        if (!samples_match(kept, find_sample(replica, group->members[i].id))) {
            request.rebuild[request.rebuild_count++] = group->members[i].id;
        }
    }
    return propose_divergence(replica, &request);
}

/* Returns a digest of the last round that a majority of the voters have computed independently, or
 * NULL. At least two voters must agree, because the only voter in a group of two is no more likely
 * to be correct than the learner. */
static const struct digest_sample *find_majority(const struct replica *replica)
{
    const struct raft_configuration *group = raft_current_configuration(replica->raft);
    for (size_t i = 0; i < group->count; i++) {
        const struct digest_sample *candidate = find_sample(replica, group->members[i].id);
        bool witnesses[RAFT_MEMBERS_MAX] = {false};
        size_t count = 0;
        for (size_t k = 0; k < group->count; k++) {
            raft_id id = group->members[k].id;
            const struct digest_sample *sample = find_sample(replica, id);
            witnesses[k] = has_responded(replica, id) && samples_match(candidate, sample) &&
                           sample->independent && raft_is_voter(group, id);
            count += witnesses[k];
        }
        if (count >= 2 && raft_has_quorum(group, witnesses)) {
            return candidate;
        }
    }
    return NULL;
}

/* Returns whether any two members are known to differ. */
static bool has_mismatch(const struct replica *replica)
{
    const struct replica_verification *state = &replica->verification;
    bool mismatch = false;
    for (size_t i = 0; i < state->sample_count; i++) {
        const struct digest_sample *a = &state->samples[i];
        mismatch |= a->differs;
        for (size_t k = 0; k < i; k++) {
            mismatch |= cover_same_entries(a, &state->samples[k]) &&
                        a->digest.hash != state->samples[k].digest.hash;
        }
    }
    return mismatch;
}

/* Returns whether the last round is as new as all evidence of a divergence. In an earlier round, a
 * replica that has diverged since then may still have agreed with the majority. */
static bool round_covers_divergence(const struct replica *replica)
{
    const struct replica_verification *state = &replica->verification;
    raft_index newest = kv_divergence(replica->kv).command_index;
    for (size_t i = 0; i < state->sample_count; i++) {
        newest = nk_max_u64(newest, state->samples[i].last.index);
    }
    const struct digest_sample *local = find_sample(replica, replica->replica_id);
    return local != NULL && local->last.index >= newest;
}

/* Records or resolves a divergence on the leader. If the proposal is rejected or lost, the next
 * visit repeats it. */
static void decide_divergence(struct replica *replica)
{
    struct kv_divergence divergence = kv_divergence(replica->kv);
    if (divergence.state == KV_DIVERGENCE_NONE && !has_mismatch(replica)) {
        return;
    }

    /* Wait for the slower members, which would otherwise be rebuilt needlessly. */
    const struct digest_sample *majority =
        round_has_ended(replica) && round_covers_divergence(replica) ? find_majority(replica)
                                                                     : NULL;
    if (majority != NULL) {
        (void)propose_resolution(replica, majority);
    } else if (divergence.state == KV_DIVERGENCE_NONE) {
        /* All samples are newer than the last resolution. */
        (void)propose_divergence(
            replica, &(struct kv_divergence_request){.compared_index = divergence.resolved_index});
    }
}

static bool all_members_agree(const struct replica *replica)
{
    const struct raft_configuration *group = raft_current_configuration(replica->raft);
    const struct digest_sample *local = find_sample(replica, replica->replica_id);
    bool agree = local != NULL && !replica->verification.diverged;
    for (size_t i = 0; agree && i < group->count; i++) {
        agree = samples_match(local, find_sample(replica, group->members[i].id));
    }
    return agree;
}

static void review_recorded_divergence(struct replica *replica, struct kv_divergence divergence)
{
    struct replica_verification *state = &replica->verification;
    if (divergence.resolved_index != state->reviewed.resolved_index) {
        drop_samples(state);
    }

    /* Flush the change, because a restarted replica would otherwise be unaware of it until a leader
     * has confirmed the commit index. */
    if (lsm_durable(replica->db).index < applied_position(replica).index) {
        lsm_request_flush(replica->db);
    }
    state->reviewed = divergence;
    update_diverged(replica);
}

void verification_review(struct replica *replica)
{
    struct replica_verification *state = &replica->verification;
    if (!can_verify(replica)) {
        return;
    }
    struct kv_divergence divergence = kv_divergence(replica->kv);
    if (divergence.state != state->reviewed.state ||
        divergence.resolved_index != state->reviewed.resolved_index) {
        review_recorded_divergence(replica, divergence);
    }
    if (must_be_rebuilt(replica)) {
        rebuild_begin(replica);
        return;
    }
    if (!state->has_new_sample) {
        return;
    }
    state->has_new_sample = false;
    if (round_is_complete(replica)) {
        state->retry_us = 0;
        state->incomplete_rounds = 0;
    }
    if (all_members_agree(replica)) {
        kv_confirm_digest(replica->kv);
    }
    if (replica->is_leader && !NK_BUG_INJECTED(divergence_only_logged)) {
        decide_divergence(replica);
    }
}

/* ---- Requests to the leader ---- */

static void request_recent_round(struct replica *replica)
{
    struct replica_verification *state = &replica->verification;
    if (round_has_ended(replica)) {
        state->recent_index = commit_index(replica);
        start_round(replica);
        state->recent_until_us = state->retry_us + RECENT_US;
    }
}

/* Returns whether the member took part in the last round, and that round covers all committed
 * entries or is no older than a recent request. */
static bool has_recent_sample(const struct replica *replica, raft_id id)
{
    const struct replica_verification *state = &replica->verification;
    if (!has_responded(replica, id)) {
        return false;
    }
    raft_index index = find_sample(replica, id)->last.index;
    return index == commit_index(replica) ||
           (index >= state->recent_index && host_now_us(replica->host) < state->recent_until_us);
}

/* Returns whether the member has recently been compared with another member. */
static bool has_recent_comparison(const struct replica *replica, raft_id id)
{
    const struct raft_configuration *group = raft_current_configuration(replica->raft);
    bool compared = id != replica->replica_id && has_recent_sample(replica, id);
    for (size_t i = 0; id == replica->replica_id && i < group->count; i++) {
        compared |= group->members[i].id != id && has_recent_sample(replica, group->members[i].id);
    }
    return compared;
}

bool verification_compare_member(struct replica *replica, const struct raft_member *member)
{
    if (!kv_is_written(replica->kv) || !is_responsive(replica, member) ||
        has_recent_comparison(replica, member->id)) {
        return true;
    }
    request_recent_round(replica);
    verification_review(replica);
    return false;
}

bool verification_has_timed_out(const struct replica *replica)
{
    /* The count includes the round in progress. */
    return replica->verification.incomplete_rounds > TIMED_OUT_ROUNDS;
}

void verification_prepare_removal(struct replica *replica)
{
    replica->verification.recent_until_us = 0;
    if (replica->is_leader && kv_is_written(replica->kv)) {
        request_recent_round(replica);
    }
}

void verification_choose_leader(struct replica *replica)
{
    replica->verification.chosen_term = replica->term;
}

void verification_withdraw_choice(struct replica *replica)
{
    replica->verification.chosen_term = 0;
}

bool verification_permits_copy(const struct replica *replica)
{
    if (replica->verification.chosen_term == replica->term) {
        return true;
    }

    /* A replica can be elected before it has applied the order to rebuild it. That order would not
     * list a member that the replica overwrites in the meantime. */
    return !replica->verification.diverged &&
           replica_logged_divergence(replica).state != KV_DIVERGENCE_REBUILD;
}

/* Returns whether a member that matches `kept` could lead while the others are rebuilt. A sole
 * voter that must be rebuilt makes a learner the voter (replica_repair.c). */
static bool can_lead_rebuild(const struct replica *replica, const struct digest_sample *kept)
{
    const struct raft_configuration *group = raft_current_configuration(replica->raft);
    bool can_lead = replica_is_sole_voter(replica);
    for (size_t i = 0; i < group->count; i++) {
        can_lead |= group->members[i].after == RAFT_VOTER &&
                    samples_match(kept, find_sample(replica, group->members[i].id));
    }
    return can_lead;
}

static bool check_reachable(const struct replica *replica, const struct raft_member *member,
                            const char **out_message)
{
    if (!peers_is_reachable(replica->host->peers, member->store) &&
        member->id != replica->replica_id) {
        *out_message = "the node is unreachable; start it, or choose another node";
        return false;
    }
    return true;
}

enum nk_err verification_keep_member(struct replica *replica, const struct raft_member *member,
                                     const char **out_message)
{
    if (!check_reachable(replica, member, out_message)) {
        return NK_CONFLICT;
    }
    if (!round_has_ended(replica) || !has_recent_sample(replica, member->id)) {
        request_recent_round(replica);
        verification_review(replica);
        return NK_BUSY;
    }
    const struct digest_sample *kept = find_sample(replica, member->id);
    if (!can_lead_rebuild(replica, kept)) {
        *out_message = "the node's replica is not a voter; choose another node";
        return NK_CONFLICT;
    }
    return propose_resolution(replica, kept) == NK_OK ? NK_OK : NK_BUSY;
}

enum nk_err verification_check_kept(struct replica *replica, const struct raft_member *member,
                                    const char **out_message)
{
    /* All samples are newer than the last resolution, and a member that the resolution has listed
     * publishes no digest until it has been rebuilt. */
    if (kv_divergence(replica->kv).command_index == 0 || member->id == replica->replica_id ||
        find_sample(replica, member->id) != NULL) {
        return NK_OK;
    }
    if (!check_reachable(replica, member, out_message)) {
        return NK_CONFLICT;
    }
    request_recent_round(replica);
    verification_review(replica);
    return NK_BUSY;
}

/* ---- Periodic visits ---- */

static bool needs_round(const struct replica *replica)
{
    const struct replica_verification *state = &replica->verification;
    if (replica->is_leader) {
        /* A diverged shard is compared even while it is idle, because a restart can correct a
         * replica without a new log entry. */
        return state->diverged || has_unverified_member(replica, commit_index(replica));
    }

    /* A follower starts a round only if the leader may see no reason for one. Either the leader has
     * not recorded a mismatch, or a snapshot or a restart has left an unconfirmed copy. */
    return (state->diverged && state->reviewed.state == KV_DIVERGENCE_NONE) ||
           (!kv_digest_is_independent(replica->kv) &&
            find_sample(replica, replica->replica_id) == NULL);
}

static void verify_replica(struct replica *replica)
{
    drop_former_members(replica);
    if (!round_has_ended(replica)) {
        return;
    }
    if (replica->is_leader) {
        if (!replica->verification.diverged && needs_digest_restart(replica)) {
            propose_digest_restart(replica);
            return;
        }
        decide_divergence(replica);
    }
    if (needs_round(replica)) {
        start_round(replica);
        verification_review(replica);
    }
}

uint64_t verification_tick(struct host *host)
{
    struct verification *verification = host->verification;
    if (host->tick_us < verification->due_us || host->stopping) {
        return UINT64_MAX;
    }

    /* Several slices can be due in one tick, but a long pause causes only one pass. */
    uint64_t slice_us = host->config->raft.verify_interval_ms * NK_US_PER_MS / SLICE_COUNT;
    uint64_t due_count = (host->tick_us - verification->due_us) / slice_us + 1;
    verification->due_us += due_count * slice_us;
    for (uint64_t i = 0; i < nk_min_u64(due_count, SLICE_COUNT); i++) {
        for (uint32_t id = verification->slice; id < host->shard_count; id += SLICE_COUNT) {
            struct replica *replica = host->by_shard[id];
            if (can_verify(replica) && kv_is_written(replica->kv)) {
                verify_replica(replica);
            }
        }
        verification->slice = (verification->slice + 1) % SLICE_COUNT;
    }
    return UINT64_MAX;
}

/* ---- Reports ---- */

size_t verification_diverged_count(const struct host *host)
{
    return host->verification->diverged_count;
}

void verification_list_differing_nodes(const struct replica *replica, struct nk_text *out)
{
    for (size_t i = 0; i < replica->verification.sample_count; i++) {
        const struct digest_sample *sample = &replica->verification.samples[i];
        if (sample->differs) {
            nk_text_printf(out, "%s%s", out->size > 0 ? ", " : "",
                           peer_addresses_resolve_node(replica->host, sample->store));
        }
    }
}

/* ---- Life cycle ---- */

void verification_forget(struct replica *replica)
{
    drop_samples(&replica->verification);
    replica->verification.reviewed = (struct kv_divergence){0};
    set_diverged(replica, false);
    rebuild_end(replica);
}

void verification_open(struct host *host)
{
    host->verification = nk_alloc_zero(1, sizeof *host->verification);
    host->verification->due_us = host_now_us(host);
}

void verification_close(struct host *host)
{
    nk_free(host->verification);
    host->verification = NULL;
}
