/* Construction, status and invariant checks of a replica. See node.h for an overview. */

#include "node.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/injected_bug.h"
#include "common/base/units.h"
#include "common/base/warm.h"

static void check_options(const struct raft_options *options);
static void restore_log(struct raft_node *node, const struct raft_restore *restore);
static void restore_leader(struct raft_node *node, const struct raft_restore *restore);

void raft_open(const struct raft_options *options, const struct raft_restore *restore,
               uint64_t now_ms, struct raft_node **out_node)
{
    check_options(options);
    struct raft_node *node = nk_alloc_zero(1, sizeof *node);
    node->options = *options;
    nk_prng_init(&node->prng, options->seed + options->id);
    node->now_ms = now_ms;
    node->term = restore->term;
    node->voted_for = restore->voted_for;
    node->corrupt = restore->corrupt;
    restore_log(node, restore);
    if (NK_BUG_INJECTED(version_reused)) {
        /* The next campaign reuses the term of the last entry, so a new entry can have the same
         * term and index as an unsynced entry that was lost. */
        node->term = raft_log_last_term(&node->log) > 0 ? raft_log_last_term(&node->log) - 1 : 0;
        node->voted_for = 0;
    }

    /* A replica starts without a leader, so schedule its first campaign. */
    raft_leader_lost(node);
    restore_leader(node, restore);
    NK_INVARIANT(raft_node_check(node));
    *out_node = node;
}

static void restore_log(struct raft_node *node, const struct raft_restore *restore)
{
    NK_ASSERT(restore->applied_term <= restore->term);
    NK_ASSERT(restore->configuration.count == 0 ||
              raft_configuration_valid(&restore->configuration));
    node->applied_configuration = restore->configuration;
    node->configuration = restore->configuration;
    raft_log_init(&node->log, restore->applied, restore->applied_term);
    raft_log_append_entries(&node->log, restore->entries, restore->entry_count);
    node->log.submitted = raft_log_last(&node->log);
    node->log.persisted = raft_log_last(&node->log);
    node->recovered = raft_log_last(&node->log);
    NK_ASSERT(restore->commit <= raft_log_last(&node->log));
    node->log.commit = nk_max_u64(restore->applied, restore->commit);
    NK_ASSERT(raft_log_last_term(&node->log) <= node->term);
    raft_configuration_update(node, restore->applied + 1);
}

/* Restores the leader of a replica that the same process has closed and reopened. The store
 * continues to support the leader's store while the replica is closed, so the leader's lease may
 * still depend on this replica. The replica therefore must not vote until that support ends. */
static void restore_leader(struct raft_node *node, const struct raft_restore *restore)
{
    if (restore->leader == 0 ||
        raft_give_support(node, restore->leader_store) != restore->leader_epoch) {
        return;
    }
    node->campaign_ms = UINT64_MAX;
    node->following = (struct raft_follower_state){
        .leader = {restore->leader, restore->leader_store},
        .epoch = restore->leader_epoch,
        .matched = node->log.commit,
        .must_request_append = true,
    };
}

void raft_close(struct raft_node **node)
{
    if (node == NULL || *node == NULL) {
        return;
    }
    raft_log_deinit(&(*node)->log);
    raft_followers_clear(*node);
    nk_free((*node)->snapshot);
    nk_free((*node)->messages);
    nk_free(*node);
    *node = NULL;
}

void raft_set_budget(struct raft_node *node, size_t unapplied_bytes, size_t retained_bytes)
{
    node->options.unapplied_bytes_max = unapplied_bytes;
    node->options.retained_bytes_max = retained_bytes;
}

void raft_get_status_without_lease(const struct raft_node *node, struct raft_status *out_status)
{
    bool leads = node->role == RAFT_ROLE_LEADER;
    *out_status = (struct raft_status){
        .role = node->role,
        .term = node->term,
        .leader = leads ? node->options.id : node->following.leader.id,
        .leader_store = leads ? node->options.store : node->following.leader.store,
        .leader_epoch = node->following.epoch,
        .last = raft_log_last(&node->log),
        .last_term = raft_log_last_term(&node->log),
        .persisted = node->log.persisted,
        .commit = node->log.commit,
        .applied = node->log.applied,
        .recovered = node->recovered,
        .previous_term = node->previous_term,
        .established = raft_established(node),
        .transferring = leads && node->leading.successor != 0,
        .unapplied_bytes = node->log.unapplied_bytes,
        .retained_bytes = node->log.retained_bytes,
    };
}

void raft_get_status(const struct raft_node *node, uint64_t now_ms, struct raft_status *out_status)
{
    raft_get_status_without_lease(node, out_status);
    uint64_t until_ms = out_status->established ? raft_lease_until_ms(node) : 0;
    bool valid = now_ms < until_ms;
    out_status->lease_valid = valid;
    out_status->lease_is_permanent = until_ms == UINT64_MAX;
    out_status->confirmed = valid || (until_ms != 0 && now_ms - until_ms < raft_allowance_ms(node));
    out_status->lease_age_ms = valid ? 0 : now_ms - until_ms;
}

size_t raft_committed_entries(const struct raft_node *node, size_t count_max,
                              const struct raft_entry **out_entries)
{
    const struct raft_log *log = &node->log;
    size_t count = (size_t)(raft_log_appliable(log) - log->applied);
    count = raft_awaits_repair(node) ? 0 : count < count_max ? count : count_max;
    *out_entries = count > 0 ? raft_log_at(log, log->applied + 1) : NULL;
    return count;
}

size_t raft_unapplied_entries(const struct raft_node *node, const struct raft_entry **out_entries)
{
    const struct raft_log *log = &node->log;
    size_t count = (size_t)(raft_log_last(log) - log->applied);
    *out_entries = count > 0 ? raft_log_at(log, log->applied + 1) : NULL;
    return count;
}

bool raft_is_replaying(const struct raft_node *node)
{
    return node->log.applied < node->recovered && raft_has_backlog(node);
}

void raft_warm(const struct raft_node *node, unsigned depth)
{
    const struct raft_log *log = &node->log;
    const struct raft_leader_state *leading = &node->leading;
    if (depth == 0) {
        nk_warm(node, offsetof(struct raft_node, persists.ring[1]));
        nk_warm(node->configuration.members, NK_CACHE_LINE_BYTES);
        nk_warm(&node->configuration.count, sizeof node->configuration.count);
    } else if (depth == 1) {
        nk_warm(leading->followers, leading->count * sizeof *leading->followers);
        nk_warm(leading->pending_appends, leading->count * sizeof *leading->pending_appends);
        nk_warm(node->messages, sizeof *node->messages);
        nk_warm(log->blocks.next, sizeof log->blocks);
        nk_warm(log->blocks.prev, sizeof log->blocks);
        if (log->slots != NULL) {
            nk_warm(&log->slots[log->head], 2 * RAFT_ENTRY_BYTES);
            nk_warm(&log->slots[log->head + log->count], RAFT_ENTRY_BYTES);
        }
    }
}

void raft_warm_status(const struct raft_node *node, unsigned depth)
{
    if (depth == 0) {
        nk_warm(node, offsetof(struct raft_node, fresh));
        nk_warm(node->configuration.members, NK_CACHE_LINE_BYTES);
        nk_warm(&node->configuration.count, sizeof node->configuration.count);
    } else if (depth == 1) {
        nk_warm(node->leading.followers, node->leading.count * sizeof *node->leading.followers);
    }
}

/* ---- Configurations ---- */

const struct raft_configuration *raft_applied_configuration(const struct raft_node *node)
{
    return &node->applied_configuration;
}

const struct raft_configuration *raft_current_configuration(const struct raft_node *node)
{
    return &node->configuration;
}

void raft_configuration_update(struct raft_node *node, raft_index first)
{
    const struct raft_log *log = &node->log;

    /* The latest configuration entry was truncated, so rescan from the applied configuration. */
    if (first <= node->configuration_index) {
        first = log->applied + 1;
        node->configuration = node->applied_configuration;
        node->configuration_index = 0;
    }
    for (raft_index index = first; index <= raft_log_last(log); index++) {
        const struct raft_entry *entry = raft_log_at(log, index);
        if (entry->kind == RAFT_ENTRY_CONFIGURATION) {
            bool valid = raft_configuration_decode(entry->payload, &node->configuration);

            /* The entry was validated when it was received or read from disk. */
            NK_ASSERT(valid);
            node->configuration_index = index;
        }
    }
}

void raft_configuration_append(struct raft_node *node,
                               const struct raft_configuration *configuration)
{
    struct nk_buf payload = {0};
    raft_configuration_encode(configuration, &payload);
    struct nk_bytes bytes = nk_buf_bytes(&payload);
    raft_log_append_payloads(&node->log, node->term, RAFT_ENTRY_CONFIGURATION, &bytes, 1);
    nk_buf_deinit(&payload);
    raft_configuration_update(node, raft_log_last(&node->log));
}

void raft_set_snapshot(struct raft_node *node, const struct raft_snapshot *snapshot)
{
    if (snapshot == NULL) {
        nk_free(node->snapshot);
        node->snapshot = NULL;
        return;
    }
    if (node->snapshot == NULL) {
        node->snapshot = nk_alloc(sizeof *node->snapshot);
    }
    *node->snapshot = *snapshot;
}

/* ---- Replicas that are not open ---- */

bool raft_reply_for_absent_replica(const struct raft_message *message, bool exists,
                                   struct raft_message *out_reply)
{
    *out_reply = (struct raft_message){
        .from = message->to,
        .to = message->from,
        .from_store = message->to_store,
        .to_store = message->from_store,
        .term = message->term,
    };
    if (message->type == RAFT_MESSAGE_APPEND_REPLY && message->epoch != 0) {
        /* The sender still considers the absent replica its leader. Respond with a resignation so
         * that the sender can elect a new leader. */
        out_reply->type = RAFT_MESSAGE_RESIGN;
        return true;
    }
    if (message->type == RAFT_MESSAGE_APPEND && !exists) {
        /* The leader stops sending to a replica that does not exist. */
        out_reply->type = RAFT_MESSAGE_APPEND_REPLY;
        out_reply->not_found = true;
        return true;
    }

    /* No response is needed for a replica that is closed temporarily, because the replica contacts
     * its leader when it is reopened. */
    return false;
}

/* The checks on the ID and the term reject messages that were sent before this replica was added to
 * the group. */
bool raft_message_removes_replica(const struct raft_message *message, raft_id id, raft_term term)
{
    return message->type == RAFT_MESSAGE_APPEND && message->members != NULL && id != 0 &&
           message->to >= id && message->term >= term &&
           raft_member_position(message->members, id) == message->members->count;
}

/* ---- Invariants ---- */

bool raft_node_check(const struct raft_node *node)
{
    if (!raft_log_check(&node->log)) {
        return false;
    }
    if (raft_log_last_term(&node->log) > node->term && !NK_BUG_INJECTED(version_reused)) {
        return false;
    }
    if (node->role != RAFT_ROLE_LEADER) {
        return node->leading.count == 0 &&
               (node->following.leader.id != 0) == (node->campaign_ms == UINT64_MAX);
    }
    for (size_t i = 0; i < node->leading.count; i++) {
        const struct raft_progress *follower = &node->leading.followers[i];
        if (follower->match >= follower->next || follower->next > raft_log_last(&node->log) + 1) {
            return false;
        }
    }
    return node->following.leader.id == 0;
}

static void check_options(const struct raft_options *options)
{
    NK_ASSERT(options->id != 0);
    NK_ASSERT(options->store != 0);
    NK_ASSERT(options->heartbeat_ms > 0);
    NK_ASSERT(options->election_timeout_min_ms < options->election_timeout_max_ms);
    NK_ASSERT(options->entries_per_append_max > 0);
    NK_ASSERT(options->unapplied_bytes_max > 0);
}
