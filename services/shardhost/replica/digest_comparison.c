/* A request travels on the same ordered stream as the leader's appends, so it reaches a follower
 * before the follower can apply an entry beyond the requested index. Replicas therefore need no
 * history of digests. If a message is lost or a snapshot skips the index, a later visit starts
 * another round. */

#include "services/shardhost/replica/digest_comparison.h"

#include "common/base/alloc.h"
#include "common/base/injected_bug.h"
#include "services/shardhost/metrics/log_messages.h"
#include "services/shardhost/replica/replica.h"

/* A pass over the shards is divided into this many slices. The slices spread the work over the
 * interval, and the messages of one slice share a frame. */
#define SLICE_COUNT      ((uint32_t)32)

/* No further shard is added to a list of mismatches that has reached this size. */
#define LISTED_BYTES_MAX ((size_t)80)

typedef Norikv__Internal__V1__PeerDigest peer_digest;

struct verification {
    /* The next slice, and the monotonic time at which it is due. */
    uint32_t slice;
    uint64_t due_us;

    /* The number of replicas for which replica_verification.mismatch is set. */
    size_t mismatch_count;
};

/* The last digest that a member has published. The local replica also has a sample. */
struct digest_sample {
    raft_id replica_id;
    uint64_t store;

    /* The last entry that the digest covers. The index is 0 if the digest has been discarded. */
    struct lsm_sequence last;
    struct kv_digest digest;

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

static void update_mismatch(struct replica *replica)
{
    struct replica_verification *state = &replica->verification;
    bool mismatch = false;
    for (size_t i = 0; i < state->sample_count; i++) {
        mismatch |= state->samples[i].differs;
    }
    if (mismatch != state->mismatch) {
        size_t *count = &replica->host->verification->mismatch_count;
        *count = mismatch ? *count + 1 : *count - 1;
        state->mismatch = mismatch;
        nk_gauge_set(&replica->host->metrics.diverged_shards, (int64_t)*count);
    }
}

static void drop_former_members(struct replica *replica)
{
    struct replica_verification *state = &replica->verification;
    for (size_t i = state->sample_count; i-- > 0;) {
        if (!is_member(replica, state->samples[i].replica_id, state->samples[i].store)) {
            state->samples[i] = state->samples[--state->sample_count];
        }
    }
    update_mismatch(replica);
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
    const struct digest_sample *local = find_sample(replica, replica->replica_id);
    for (size_t i = 0; local != NULL && i < state->sample_count; i++) {
        struct digest_sample *remote = &state->samples[i];
        if (remote != local && (sample == local || sample == remote) &&
            cover_same_entries(local, remote)) {
            compare_samples(replica, local, remote);
        }
    }
    update_mismatch(replica);
}

/* ---- Messages ---- */

/* While a snapshot is being installed, the tables and the state machine can be at different
 * positions. */
static bool can_verify(const struct replica *replica)
{
    return replica != NULL && replica->state == REPLICA_RUNNING && !replica->installer.installing;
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
    struct lsm_sequence applied = applied_position(replica);
    struct kv_digest digest = kv_digest(replica->kv);
    peer_digest message = NORIKV__INTERNAL__V1__PEER_DIGEST__INIT;
    message.index = applied.index;
    message.index_term = applied.term;
    message.first_index = digest.first;
    message.hash = digest.hash;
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
    } else {
        record_sample(replica, store, message);
    }
}

/* ---- Rounds ---- */

/* Returns whether a leader lacks the digest at `commit` of a member that is able to send it. An
 * offline member does not cause rounds in an idle shard until it returns. */
static bool has_unverified_member(const struct replica *replica, raft_index commit)
{
    const struct raft_configuration *group = raft_current_configuration(replica->raft);
    for (size_t i = 0; i < group->count; i++) {
        const struct raft_member *member = &group->members[i];
        const struct digest_sample *sample = find_sample(replica, member->id);
        if ((sample == NULL || sample->last.index != commit) &&
            peers_is_reachable(replica->host->peers, member->store) &&
            raft_is_replicating(replica->raft, member->id)) {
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

static void verify_replica(struct replica *replica)
{
    drop_former_members(replica);
    if (replica->is_leader && needs_digest_restart(replica)) {
        propose_digest_restart(replica);
        return;
    }
    struct raft_status status;
    raft_get_status(replica->raft, replica->host->tick_us / NK_US_PER_MS, &status);

    /* Every replica that knows of a mismatch starts rounds, even in an idle shard, because a
     * replica can be restarted or rebuilt without a new log entry. */
    if (replica->verification.mismatch ||
        (replica->is_leader && has_unverified_member(replica, status.commit))) {
        peer_digest request = NORIKV__INTERNAL__V1__PEER_DIGEST__INIT;
        request.request = true;
        request.index = status.commit;
        send_to_members(replica, &request);
        publish_digest_at(replica, status.commit);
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

size_t verification_mismatch_count(const struct host *host)
{
    return host->verification->mismatch_count;
}

static void list_differing_nodes(const struct replica *replica, struct nk_text *out)
{
    const char *separator = "";
    for (size_t i = 0; i < replica->verification.sample_count; i++) {
        const struct digest_sample *sample = &replica->verification.samples[i];
        if (sample->differs) {
            nk_text_printf(out, "%s%s", separator,
                           peer_addresses_resolve_node(replica->host, sample->store));
            separator = ", ";
        }
    }
}

void verification_list_mismatches(const struct host *host, struct nk_text *out)
{
    size_t count = verification_mismatch_count(host);
    size_t listed = 0;
    for (uint32_t id = 0; id < host->shard_count && listed < count; id++) {
        const struct replica *replica = host->by_shard[id];
        if (out->size >= LISTED_BYTES_MAX) {
            nk_text_printf(out, " and %zu more", count - listed);
            return;
        }
        if (replica != NULL && replica->verification.mismatch) {
            nk_text_printf(out, "%s%" PRIu32 " (", listed++ > 0 ? ", " : "", id);
            list_differing_nodes(replica, out);
            nk_text_add(out, ")");
        }
    }
}

/* ---- Life cycle ---- */

void verification_forget(struct replica *replica)
{
    nk_free(replica->verification.samples);
    replica->verification.samples = NULL;
    replica->verification.sample_count = 0;
    update_mismatch(replica);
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
