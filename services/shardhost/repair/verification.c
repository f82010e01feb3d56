#include "services/shardhost/repair/verification.h"

#include "common/base/alloc.h"
#include "services/shardhost/repair/comparison.h"
#include "services/shardhost/repair/data_hash.h"
#include "services/shardhost/repair/rebuild.h"

/* A pass over the shards is divided into this many slices. The slices spread the work over the
 * interval, and the messages of one slice share a frame. */
#define SLICE_COUNT      ((uint32_t)32)

/* The number of incomplete rounds after which a removal stops waiting for a lagging member. */
#define TIMED_OUT_ROUNDS 3

/* The result of a requested round is valid for at least this long, so that the requester can
 * retry. */
#define RECENT_US        (4 * NK_US_PER_SEC)

/* The two limits are defined independently. */
/* NOLINTNEXTLINE(misc-redundant-expression) */
static_assert(RAFT_MEMBERS_MAX <= KV_REBUILD_REPLICAS_MAX, "a request can list every member");

struct verification {
    /* The next slice, and the monotonic time at which it is due. */
    uint32_t slice;
    uint64_t due_us;

    /* The shard whose periodic data round started last. */
    uint32_t data_shard;

    /* Set if that round was completed, so that the next one need not wait for a slice. */
    bool data_round_completed;

    /* The highest age of a comparison that the current pass has found. */
    uint64_t age_us;

    /* The number of replicas for which replica_verification.diverged is set. */
    size_t diverged_count;
};

static void set_diverged(struct replica *replica, bool diverged)
{
    if (diverged != replica->verification.diverged) {
        size_t *count = &replica->host->verification->diverged_count;
        *count = diverged ? *count + 1 : *count - 1;
        replica->verification.diverged = diverged;
        replica->verification.chosen_term = 0;
        replica->verification.compared_since_divergence = false;
        nk_gauge_set(&replica->host->metrics.diverged_shards, (int64_t)*count);
    }
}

static void update_diverged(struct replica *replica)
{
    bool diverged = replica->verification.reviewed.state != KV_DIVERGENCE_NONE;
    for (size_t i = 0; i < replica->comparison.member_count; i++) {
        diverged |= comparison_member_differs(&replica->comparison.members[i]);
    }
    set_diverged(replica, diverged);
}

void verification_receive(struct host *host, uint64_t store,
                          const Norikv__Internal__V1__PeerDigest *message)
{
    struct replica *replica =
        message->shard < host->shard_count ? host->by_shard[message->shard] : NULL;
    if (replica != NULL && comparison_is_possible(replica)) {
        comparison_receive(replica, store, message);
        verification_review(replica);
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
static enum nk_err propose_resolution(struct replica *replica, const struct sample *kept)
{
    const struct raft_configuration *group = raft_current_configuration(replica->raft);
    struct kv_divergence_request request = {.compared_index = kept->last.index, .resolved = true};
    for (size_t i = 0; i < group->count; i++) {
        if (!comparison_samples_agree(kept,
                                      comparison_data_sample(replica, group->members[i].id))) {
            request.rebuild[request.rebuild_count++] = group->members[i].id;
        }
    }
    return propose_divergence(replica, &request);
}

/* Returns a sample of the data round on which a majority of the voters agree, or NULL. A copy would
 * only repeat the vote of its source, so it does not count. At least two voters must agree, because
 * the only voter in a group of two is no more likely to be correct than the learner. */
static const struct sample *find_majority(const struct replica *replica)
{
    const struct raft_configuration *group = raft_current_configuration(replica->raft);
    for (size_t i = 0; i < group->count; i++) {
        const struct sample *candidate = comparison_data_sample(replica, group->members[i].id);
        bool witnesses[RAFT_MEMBERS_MAX] = {false};
        size_t count = 0;
        for (size_t k = 0; k < group->count; k++) {
            raft_id id = group->members[k].id;
            const struct sample *sample = comparison_data_sample(replica, id);
            witnesses[k] = comparison_samples_agree(candidate, sample) && sample->independent &&
                           raft_is_voter(group, id);
            count += witnesses[k];
        }
        if (count >= 2 && raft_has_quorum(group, witnesses)) {
            return candidate;
        }
    }
    return NULL;
}

/* Returns whether a divergence is recorded, and the current data round follows that record. In an
 * earlier round, a replica that has diverged since then may still have agreed with the majority. */
static bool round_covers_divergence(const struct replica *replica)
{
    struct kv_divergence divergence = kv_divergence(replica->kv);
    return divergence.state != KV_DIVERGENCE_NONE &&
           replica->comparison.rounds[COMPARISON_DATA].index >= divergence.command_index;
}

/* Takes the leader's next step for a divergence, which is to record it, to compare the data, or to
 * resolve it. If a proposal is rejected or lost, the next visit repeats it. */
static void decide_divergence(struct replica *replica)
{
    struct kv_divergence divergence = kv_divergence(replica->kv);
    if (divergence.state == KV_DIVERGENCE_NONE) {
        if (comparison_has_mismatch(replica)) {
            /* All samples are newer than the last resolution. */
            struct kv_divergence_request request = {.compared_index = divergence.resolved_index};
            (void)propose_divergence(replica, &request);
        }
    } else if (!round_covers_divergence(replica)) {
        comparison_start_data_round(replica, true);
    } else if (comparison_has_ended(replica, COMPARISON_DATA)) {
        /* A member that is merely slow would be rebuilt if the round had not ended. */
        const struct sample *majority = find_majority(replica);
        if (majority != NULL) {
            (void)propose_resolution(replica, majority);
        }
    }
}

/* Returns the time from one periodic data round of a shard to the next. The host spends about one
 * second per raft.verify_interval_ms on reading, however much data it has. */
static uint64_t data_interval_us(const struct host *host)
{
    struct lsm_space space = lsm_engine_space(host->engine);
    uint64_t seconds = (space.table_bytes + space.memtable_bytes) / VERIFICATION_BYTES_PER_S;
    return nk_min_u64(host->config->raft.verify_interval_ms * NK_US_PER_MS * (1 + seconds),
                      VERIFICATION_PAUSE_US_MAX);
}

/* Records what the samples of the data round prove about the local replica. */
static void review_data_round(struct replica *replica)
{
    struct host *host = replica->host;
    struct replica_verification *state = &replica->verification;
    const struct raft_configuration *group = raft_current_configuration(replica->raft);
    const struct sample *local = comparison_data_sample(replica, replica->replica_id);
    if (local == NULL) {
        return;
    }
    state->data_due_us = replica->comparison.data.started_us + data_interval_us(host);
    size_t equal_count = 0;
    size_t independent_count = 0;
    for (size_t i = 0; i < group->count; i++) {
        const struct sample *sample = comparison_data_sample(replica, group->members[i].id);
        if (comparison_samples_match(local, sample)) {
            equal_count++;
            independent_count += sample->independent;
        }
    }
    bool all_equal = equal_count == group->count && !state->diverged;
    if (all_equal) {
        state->matched_wall_ms = nk_wall_ms(&host->env->clock);
        state->unverified_since_us = host_now_us(host);
    }

    /* One of two independent replicas is not the source of this copy. If all members are equal, an
     * error that the copy has inherited cannot cause a better replica to be outvoted. */
    if (independent_count >= 2 || all_equal) {
        kv_set_independent(replica->kv, true);
    }
    if (replica->is_leader && comparison_is_complete(replica, COMPARISON_DATA)) {
        host->verification->data_round_completed |=
            replica->shard_id == host->verification->data_shard;
        if (state->requested_round == replica->comparison.data.id) {
            host->hooks->repair_needed(host);
        }
    }
}

static void review_recorded_divergence(struct replica *replica, struct kv_divergence divergence)
{
    struct replica_verification *state = &replica->verification;
    if (divergence.resolved_index != state->reviewed.resolved_index) {
        comparison_reset(replica, divergence.resolved_index);
        state->data_due_us = 0;
    }

    /* Flush the change, because a restarted replica would otherwise be unaware of it until a leader
     * has confirmed the commit index. */
    if (lsm_durable(replica->db).index < replica_applied(replica).index) {
        lsm_request_flush(replica->db);
    }
    state->reviewed = divergence;
    update_diverged(replica);
}

void verification_review(struct replica *replica)
{
    if (!comparison_is_possible(replica)) {
        return;
    }
    struct kv_divergence divergence = kv_divergence(replica->kv);
    struct kv_divergence reviewed = replica->verification.reviewed;
    bool changed = divergence.state != reviewed.state ||
                   divergence.resolved_index != reviewed.resolved_index ||
                   divergence.command_index != reviewed.command_index;
    if (changed) {
        review_recorded_divergence(replica, divergence);
    }
    if (comparison_requires_rebuild(replica)) {
        rebuild_begin(replica);
        return;
    }
    bool *has_new_sample = replica->comparison.has_new_sample;
    if (!changed && !has_new_sample[COMPARISON_DIGEST] && !has_new_sample[COMPARISON_DATA]) {
        return;
    }
    update_diverged(replica);
    if (has_new_sample[COMPARISON_DATA]) {
        review_data_round(replica);
    }
    has_new_sample[COMPARISON_DIGEST] = has_new_sample[COMPARISON_DATA] = false;
    if (replica->is_leader) {
        decide_divergence(replica);
    }
}

/* ---- Requests to the leader ---- */

void verification_start_comparison(struct replica *replica)
{
    comparison_start_data_round(replica, true);
    replica->verification.requested_round = replica->comparison.data.id;
}

/* Starts an urgent data round, unless one that was requested earlier is still in progress. */
static void request_data_round(struct replica *replica)
{
    struct replica_verification *state = &replica->verification;
    if (state->requested_round != replica->comparison.data.id ||
        comparison_has_ended(replica, COMPARISON_DATA)) {
        verification_start_comparison(replica);
    }
}

/* The result of a long round is valid for longer, so that it is not repeated for a requester that
 * was late. The period begins when the round ends, which for an incomplete round is at its
 * timeout. */
bool verification_has_recent_sample(const struct replica *replica, raft_id id)
{
    const struct data_round *round = &replica->comparison.data;
    if (replica->verification.requested_round != round->id ||
        comparison_data_sample(replica, id) == NULL) {
        return false;
    }
    uint64_t valid_us = RECENT_US + round->sampled_us - round->started_us;
    uint64_t end_us =
        nk_max_u64(round->sampled_us, replica->comparison.rounds[COMPARISON_DATA].retry_us);
    return host_now_us(replica->host) < end_us + valid_us;
}

/* Returns whether the member has recently been compared with another member. */
static bool has_recent_comparison(const struct replica *replica, raft_id id)
{
    const struct raft_configuration *group = raft_current_configuration(replica->raft);
    bool compared = id != replica->replica_id && verification_has_recent_sample(replica, id);
    for (size_t i = 0; id == replica->replica_id && i < group->count; i++) {
        compared |= group->members[i].id != id &&
                    verification_has_recent_sample(replica, group->members[i].id);
    }
    return compared && verification_has_recent_sample(replica, replica->replica_id);
}

bool verification_compare_member(struct replica *replica, const struct raft_member *member)
{
    if (!kv_is_written(replica->kv) || !comparison_is_responsive(replica, member) ||
        has_recent_comparison(replica, member->id)) {
        return true;
    }
    request_data_round(replica);
    return false;
}

bool verification_has_timed_out(const struct replica *replica)
{
    /* The count includes the round in progress. */
    return replica->comparison.rounds[COMPARISON_DATA].incomplete_count > TIMED_OUT_ROUNDS;
}

void verification_expire_comparison(struct replica *replica)
{
    replica->verification.requested_round = 0;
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
static bool can_lead_rebuild(const struct replica *replica, const struct sample *kept)
{
    const struct raft_configuration *group = raft_current_configuration(replica->raft);
    bool can_lead = replica_is_sole_voter(replica);
    for (size_t i = 0; i < group->count; i++) {
        can_lead |=
            group->members[i].after == RAFT_VOTER &&
            comparison_samples_agree(kept, comparison_data_sample(replica, group->members[i].id));
    }
    return can_lead;
}

/* Makes a learner a voter, so that it can lead the rebuild of all other voters. The learner
 * must be receiving entries, because the new quorum may need it. No member is removed. */
static void promote_kept_learner(struct replica *replica, raft_id id)
{
    struct raft_configuration group = *raft_current_configuration(replica->raft);
    group.members[raft_member_position(&group, id)].after = RAFT_VOTER;

    /* If the proposal is rejected, the operator's next attempt repeats it. */
    if (replica_configure(replica, &group) == NK_OK) {
        nk_log_info(&replica->host->env->log, "shardhost.shard",
                    "promoting the learner that an operator has chosen",
                    NK_LOG_NUMBER("shard", replica->shard_id));
    }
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

    /* No data has been replaced since the divergence was recorded, unless the leader was chosen. */
    const struct sample *kept = comparison_data_sample(replica, member->id);
    bool is_current = round_covers_divergence(replica) && !verification_permits_copy(replica) &&
                      comparison_is_complete(replica, COMPARISON_DATA) && kept != NULL;
    if (!is_current && (!comparison_has_ended(replica, COMPARISON_DATA) ||
                        !verification_has_recent_sample(replica, member->id))) {
        request_data_round(replica);
        return NK_BUSY;
    }
    if (!can_lead_rebuild(replica, kept)) {
        if (!comparison_is_responsive(replica, member)) {
            *out_message = "the node's replica is a learner that is not receiving entries; check "
                           "its disk, or choose another node";
            return NK_CONFLICT;
        }
        promote_kept_learner(replica, member->id);
        return NK_BUSY;
    }
    return propose_resolution(replica, kept) == NK_OK ? NK_OK : NK_BUSY;
}

enum nk_err verification_check_kept(struct replica *replica, const struct raft_member *member,
                                    const char **out_message)
{
    /* All samples are newer than the last resolution, and a member that the resolution has listed
     * publishes no digest until it has been rebuilt. */
    if (kv_divergence(replica->kv).command_index == 0 || member->id == replica->replica_id ||
        comparison_last_sample(replica, COMPARISON_DIGEST, member->id) != NULL) {
        return NK_OK;
    }
    if (!check_reachable(replica, member, out_message)) {
        return NK_CONFLICT;
    }
    if (comparison_has_ended(replica, COMPARISON_DIGEST)) {
        comparison_start_digest_round(replica);
        verification_review(replica);
    }
    return NK_BUSY;
}

/* ---- Periodic visits ---- */

/* Returns whether a leader lacks the digest at its commit index of a member that is able to send
 * it. An offline member does not cause rounds in an idle shard until it returns. */
static bool lacks_digest(const struct replica *replica)
{
    const struct raft_configuration *group = raft_current_configuration(replica->raft);
    raft_index commit = comparison_commit_index(replica);
    for (size_t i = 0; i < group->count; i++) {
        const struct raft_member *member = &group->members[i];
        const struct sample *sample =
            comparison_last_sample(replica, COMPARISON_DIGEST, member->id);
        if ((sample == NULL || sample->last.index != commit) && member->id != replica->replica_id &&
            comparison_is_responsive(replica, member)) {
            return true;
        }
    }
    return false;
}

static bool needs_digest_round(const struct replica *replica)
{
    const struct replica_verification *state = &replica->verification;
    if (replica->is_leader) {
        /* A diverged shard is compared even while it is idle, because a restart can correct a
         * replica without a new log entry. */
        return state->diverged || lacks_digest(replica);
    }

    /* A follower starts a round only if the leader may see no reason for one. Either the leader has
     * not recorded a mismatch, or a snapshot or a restart has left an unconfirmed copy. */
    return (state->diverged && state->reviewed.state == KV_DIVERGENCE_NONE) ||
           (!kv_is_independent(replica->kv) &&
            comparison_last_sample(replica, COMPARISON_DIGEST, replica->replica_id) == NULL);
}

static bool is_comparable(const struct replica *replica)
{
    return comparison_is_possible(replica) && kv_is_written(replica->kv);
}

/* Returns whether a leader may start a data round without being asked. That round must not replace
 * the result for which a removal or an operator is about to ask again. */
static bool may_start_data_round(const struct replica *replica)
{
    return replica != NULL && replica->is_leader && is_comparable(replica) &&
           replica_has_peers(replica) && comparison_has_ended(replica, COMPARISON_DATA) &&
           !verification_has_recent_sample(replica, replica->replica_id);
}

static void visit_replica(struct replica *replica)
{
    struct host *host = replica->host;
    struct replica_verification *state = &replica->verification;
    if (state->unverified_since_us == 0 || !replica_has_peers(replica)) {
        state->unverified_since_us = host_now_us(host);
    }
    host->verification->age_us =
        nk_max_u64(host->verification->age_us, host_now_us(host) - state->unverified_since_us);
    comparison_drop_former_members(replica);
    update_diverged(replica);
    state->compared_since_divergence |=
        round_covers_divergence(replica) && comparison_has_ended(replica, COMPARISON_DATA);
    if (replica->is_leader) {
        decide_divergence(replica);
    }

    /* A member that has returned may complete a majority. */
    if (state->diverged && may_start_data_round(replica) &&
        !comparison_is_complete(replica, COMPARISON_DATA)) {
        comparison_start_data_round(replica, true);
    }

    /* A new round must not start earlier, because on a slow link it would replace the local digest
     * before the others arrive. */
    if (comparison_has_ended(replica, COMPARISON_DIGEST) && needs_digest_round(replica)) {
        comparison_start_digest_round(replica);
        verification_review(replica);
    }
}

static bool member_wants_data_round(const struct replica *replica)
{
    bool wanted = false;
    for (size_t i = 0; i < replica->comparison.member_count; i++) {
        wanted |= replica->comparison.members[i].wants_data_round;
    }
    return wanted;
}

/* A member that has missed the last round may be the only one that can reveal a wrong copy. */
static bool is_data_round_due(const struct replica *replica)
{
    return replica->host->tick_us >= replica->verification.data_due_us ||
           !comparison_is_complete(replica, COMPARISON_DATA);
}

/* Starts the data round of the next shard that this host leads and that needs one. The rounds run
 * one at a time, because each member keeps a snapshot until it has computed its hash. A round that
 * is merely due starts only with a slice, which limits the messages of many small shards. */
static void start_next_data_round(struct host *host, bool is_slice)
{
    struct verification *verification = host->verification;
    const struct replica *last = host->by_shard[verification->data_shard % host->shard_count];
    if (is_comparable(last) && last->is_leader && !comparison_has_ended(last, COMPARISON_DATA)) {
        return;
    }
    for (uint32_t i = 1; i <= host->shard_count; i++) {
        struct replica *replica =
            host->by_shard[(verification->data_shard + i) % host->shard_count];
        if (may_start_data_round(replica) &&
            ((is_slice && is_data_round_due(replica)) || member_wants_data_round(replica))) {
            verification->data_shard = replica->shard_id;
            comparison_start_data_round(replica, replica->verification.diverged);
            return;
        }
    }
}

static void visit_slice(struct host *host)
{
    struct verification *verification = host->verification;
    for (uint32_t id = verification->slice; id < host->shard_count; id += SLICE_COUNT) {
        if (is_comparable(host->by_shard[id])) {
            visit_replica(host->by_shard[id]);
        }
    }
    verification->slice = (verification->slice + 1) % SLICE_COUNT;
    if (verification->slice == 0) {
        nk_gauge_set(&host->metrics.comparison_age,
                     (int64_t)(verification->age_us / NK_US_PER_SEC));
        verification->age_us = 0;
    }
}

uint64_t verification_tick(struct host *host)
{
    struct verification *verification = host->verification;
    bool is_slice = host->tick_us >= verification->due_us;
    if (host->stopping || host->shard_count == 0 ||
        (!is_slice && !verification->data_round_completed)) {
        return UINT64_MAX;
    }
    if (is_slice) {
        /* Several slices can be due in one tick, but a long pause causes only one pass. */
        uint64_t slice_us = host->config->raft.verify_interval_ms * NK_US_PER_MS / SLICE_COUNT;
        uint64_t due_count = (host->tick_us - verification->due_us) / slice_us + 1;
        verification->due_us += due_count * slice_us;
        for (uint64_t i = 0; i < nk_min_u64(due_count, SLICE_COUNT); i++) {
            visit_slice(host);
        }
    }
    verification->data_round_completed = false;
    start_next_data_round(host, is_slice);
    return UINT64_MAX;
}

/* ---- Reports ---- */

size_t verification_diverged_count(const struct host *host)
{
    return host->verification->diverged_count;
}

bool verification_seeks_majority(const struct replica *replica)
{
    return replica->verification.diverged && !replica->verification.compared_since_divergence &&
           !comparison_has_ended(replica, COMPARISON_DATA);
}

void verification_list_differing_nodes(const struct replica *replica, struct nk_text *out)
{
    for (size_t i = 0; i < replica->comparison.member_count; i++) {
        const struct member_samples *member = &replica->comparison.members[i];
        if (comparison_member_differs(member)) {
            nk_text_printf(out, "%s%s", out->size > 0 ? ", " : "",
                           peer_addresses_resolve_node(replica->host, member->store));
        }
    }
}

/* ---- Life cycle ---- */

void verification_forget(struct replica *replica)
{
    comparison_reset(replica, UINT64_MAX);
    set_diverged(replica, false);
    replica->verification = (struct replica_verification){0};
    rebuild_end(replica);
}

void verification_open(struct host *host)
{
    host->verification = nk_alloc_zero(1, sizeof *host->verification);
    host->verification->due_us = host_now_us(host);

    /* Frequent restarts must not leave the last shards uncompared. */
    host->verification->data_shard = (uint32_t)nk_prng_below(&host->prng, NK_SHARDS_MAX);
}

void verification_close(struct host *host)
{
    nk_free(host->verification);
    host->verification = NULL;
}
