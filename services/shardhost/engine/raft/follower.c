/* The follower's side of log replication (dissertation section 3.5).
 *
 * A follower accepts the sender of any append from the current or a later term as its leader. If
 * its log contains the entry that precedes the append, it truncates any conflicting entries and
 * appends the new ones. Otherwise, it rejects the append and returns the index and term of the last
 * entry that could match. Both sides search their logs with this hint, so each round trip skips at
 * least one term.
 *
 * A reply reports the matching prefix of the log separately from the part of it that is durable. An
 * append without new entries is acknowledged immediately, unless the leader needs no reply. New
 * entries are acknowledged when the host reports that they are persisted, with one reply per
 * fsync.
 *
 * A follower normally applies an entry as soon as it learns of the commit, and does not report
 * that, because it would cost another message for each write. It reports only a *backlog*: entries
 * that are ready to be applied, but remain unapplied after a batch or at a tick. It then reports
 * its progress after each batch until the backlog is gone. */

#include "node.h"

#include "common/base/assert.h"
#include "common/base/injected_bug.h"
#include "common/base/units.h"

static void follow_sender(struct raft_node *node, const struct raft_message *append);
static void accept_entries(struct raft_node *node, const struct raft_message *append,
                           bool must_reply);
static bool previous_entry_matches(const struct raft_node *node, const struct raft_message *append);
static bool contradicts_commit(const struct raft_node *node, const struct raft_message *append);
static size_t count_existing_entries(const struct raft_node *node,
                                     const struct raft_message *append);
static bool has_capacity(const struct raft_node *node);
static void reply_buffer_full(struct raft_node *node);
static void reject_append(struct raft_node *node, const struct raft_message *append);
static void update_snapshot_fetch(struct raft_node *node, const struct raft_message *append);
static struct raft_message *reply_to_leader(struct raft_node *node);

void raft_receive_append(struct raft_node *node, const struct raft_message *message)
{
    if (message->term < node->term) {
        /* The reply carries this replica's term, which makes the stale leader step down. Its epoch
         * is 0 because this replica does not follow the sender. */
        (void)raft_send(node, RAFT_MESSAGE_APPEND_REPLY,
                        (struct raft_replica){message->from, message->from_store});
        return;
    }
    raft_id leader = node->role == RAFT_ROLE_LEADER ? node->options.id : node->following.leader.id;
    bool second_leader = message->term == node->term && leader != 0 && leader != message->from;
    if (second_leader || contradicts_commit(node, message)) {
        /* Only a faulty or malicious peer can send such a message. */
        return;
    }
    raft_freshness_sample(node);
    bool leader_is_new = node->following.leader.id == 0;
    bool was_fetching = node->snapshot != NULL;
    raft_term previous_term = node->term;
    uint64_t previous_epoch = node->following.epoch;
    follow_sender(node, message);
    update_snapshot_fetch(node, message);
    bool fetch_canceled = was_fetching && node->snapshot == NULL;
    if ((leader_is_new || fetch_canceled) && node->paused_term == node->term) {
        /* The leader stopped sending entries when this replica reported that it could not accept
         * more. Request that the leader resume replication. */
        raft_request_append(node);
    } else if (previous_entry_matches(node, message)) {
        /* The leader's lease depends on the epoch, and a follower without a leader does not
         * acknowledge the entries that it persists, so any change must be reported (G10). */
        bool changed =
            leader_is_new || node->term != previous_term || node->following.epoch != previous_epoch;
        accept_entries(node, message, changed || !message->reply_optional);
    } else if (node->snapshot != NULL) {
        /* Pause replication until the snapshot is installed. */
        reply_buffer_full(node);
    } else {
        reject_append(node, message);
    }
    raft_freshness_appended(node);
}

static void follow_sender(struct raft_node *node, const struct raft_message *append)
{
    if (append->term > node->term) {
        raft_enter_term(node, append->term);
    }
    struct raft_follower_state *following = &node->following;
    if (following->leader.id == 0) {
        /* An entry of the current term can only have come from this leader, so the whole log
         * matches by the Log Matching Property. */
        bool has_leader_entry = raft_log_last_term(&node->log) == append->term;
        following->matched = has_leader_entry ? raft_log_last(&node->log) : node->log.commit;
    }
    node->role = RAFT_ROLE_FOLLOWER;
    node->collecting_pre_votes = false;
    node->campaign_ms = UINT64_MAX;
    following->leader = (struct raft_replica){append->from, append->from_store};
    following->epoch = raft_give_support(node, append->from_store);

    /* Record the leader's commit index even if the entries cannot be accepted, because follower
     * reads depend on it. */
    following->leader_commit = append->commit;
    following->stream = raft_stream(node, append->from_store);
}

/* Processes an append whose preceding entry matches the local log. An append without new
 * entries is acknowledged only if `must_reply` is set. */
static void accept_entries(struct raft_node *node, const struct raft_message *append,
                           bool must_reply)
{
    struct raft_log *log = &node->log;
    struct raft_follower_state *following = &node->following;
    size_t existing = count_existing_entries(node, append);
    size_t count = append->entry_count - existing;
    bool full = count > 0 && !has_capacity(node);
    if (count > 0 && !full) {
        const struct raft_entry *new_entries = &append->entries[existing];
        if (new_entries->index <= raft_log_last(log)) {
            raft_log_truncate(log, new_entries->index);
            raft_persists_truncate(&node->persists, new_entries->index);
            following->matched = nk_min_u64(following->matched, new_entries->index - 1);
        }
        raft_log_append_entries(log, new_entries, count);
        raft_configuration_update(node, new_entries->index);
        existing += count;
    }
    following->matched = nk_max_u64(following->matched, append->index + existing);

    /* A corrupt replica keeps its entries, because releasing them could leave a gap after the
     * snapshot that it is fetching. */
    following->replicated = raft_awaits_repair(node) ? 0 : append->replicated;
    raft_index commit = nk_min_u64(append->commit, following->matched);
    if (commit > log->commit) {
        log->commit = commit;
        if (raft_log_term(log, commit) == node->term) {
            raft_campaign_succeeded(node);
        }
    }
    following->full |= full;
    if (full) {
        reply_buffer_full(node);
    } else if (count == 0 && must_reply) {
        (void)reply_to_leader(node);
    }
}

/* ---- Replies ---- */

/* Returns the lowest index at which a snapshot can repair this corrupt replica. */
static raft_index min_snapshot_index(const struct raft_node *node)
{
    return nk_max_u64(node->log.base, node->snapshot_min_index);
}

static struct raft_message *reply_to_leader(struct raft_node *node)
{
    struct raft_follower_state *following = &node->following;
    struct raft_message *reply = raft_send(node, RAFT_MESSAGE_APPEND_REPLY, following->leader);

    /* Report the support epoch that was current when the append was received, even if an fsync has
     * delayed the reply. */
    reply->epoch = following->epoch;
    reply->index = following->matched;
    reply->durable = NK_BUG_INJECTED(acknowledges_before_sync)
                         ? reply->index
                         : nk_min_u64(reply->index, node->log.persisted);
    reply->snapshot_min_index = node->corrupt ? nk_max_u64(min_snapshot_index(node), 1) : 0;
    following->reported_backlog = raft_has_backlog(node);
    reply->first_unapplied = following->reported_backlog ? node->log.applied + 1 : 0;
    reply->replaying = raft_is_replaying(node);
    return reply;
}

/* Reports that this replica cannot accept entries. The leader pauses replication until the replica
 * requests an append. */
static void reply_buffer_full(struct raft_node *node)
{
    reply_to_leader(node)->follower_full = true;
    node->paused_term = node->term;
}

/* Rejects an append whose preceding entry does not match, and returns a hint for the next probe. */
static void reject_append(struct raft_node *node, const struct raft_message *append)
{
    const struct raft_log *log = &node->log;
    struct raft_message *reply = reply_to_leader(node);
    reply->rejected_index = append->index;
    reply->index = nk_max_u64(log->commit,
                              raft_log_last_not_after(log, append->index - 1, append->index_term));
    reply->index_term = raft_log_term(log, reply->index);
    reply->durable = 0;
}

void raft_request_append(struct raft_node *node)
{
    struct raft_message *reply = reply_to_leader(node);
    reply->index = node->log.commit;
    reply->durable = nk_min_u64(node->log.commit, node->log.persisted);
    reply->send_append = true;
    node->paused_term = 0;
}

void raft_follower_stream_began(struct raft_node *node, uint64_t store)
{
    if (node->following.leader.id != 0 && node->following.leader.store == store) {
        /* Messages in the previous stream may have been lost, so the follower reports its position
         * to the leader. */
        raft_request_append(node);
    }
}

void raft_follower_persisted(struct raft_node *node)
{
    if (node->following.leader.id != 0) {
        (void)reply_to_leader(node);
    }
}

void raft_follower_applied(struct raft_node *node)
{
    if (node->following.full && has_capacity(node)) {
        node->following.full = false;

        /* Enough memory has been freed, so ask the leader to resume replication. */
        raft_request_append(node);
    } else if (node->following.leader.id != 0 &&
               (node->following.reported_backlog || raft_has_backlog(node))) {
        (void)reply_to_leader(node);
    }
}

void raft_follower_tick(struct raft_node *node)
{
    if (!node->following.reported_backlog && raft_has_backlog(node)) {
        (void)reply_to_leader(node);
    }
}

/* Returns whether the memory budget allows more entries. A follower that has nothing to apply
 * accepts entries even beyond a nonzero budget, because the next commit may depend on them and the
 * leader limits the number of uncommitted entries. */
static bool has_capacity(const struct raft_node *node)
{
    if (node->options.unapplied_bytes_max == 0) {
        return false;
    }
    size_t limit = node->options.unapplied_bytes_max / (node->following.full ? 2 : 1);
    return node->log.unapplied_bytes < limit || node->log.applied == node->log.commit;
}

/* ---- Matching ---- */

/* Returns whether the local log contains the entry that precedes the append. Committed entries need
 * no comparison, because every later leader has them (Leader Completeness Property). */
static bool previous_entry_matches(const struct raft_node *node, const struct raft_message *append)
{
    if (append->index <= node->log.commit) {
        return true;
    }
    return append->index <= raft_log_last(&node->log) &&
           raft_log_term(&node->log, append->index) == append->index_term;
}

/* Returns whether the append conflicts with a committed entry. */
static bool contradicts_commit(const struct raft_node *node, const struct raft_message *append)
{
    const struct raft_log *log = &node->log;
    if (append->index >= log->base && append->index <= log->commit &&
        raft_log_term(log, append->index) != append->index_term) {
        return true;
    }
    for (size_t i = 0; i < append->entry_count; i++) {
        raft_index index = append->entries[i].index;
        if (index > log->commit) {
            break;
        }
        if (index >= log->base && raft_log_term(log, index) != append->entries[i].term) {
            return true;
        }
    }
    return false;
}

/* Returns the number of leading entries of the append that are already in the local log. */
static size_t count_existing_entries(const struct raft_node *node,
                                     const struct raft_message *append)
{
    const struct raft_log *log = &node->log;
    size_t count = 0;
    while (count < append->entry_count) {
        const struct raft_entry *entry = &append->entries[count];
        if (entry->index > raft_log_last(log)) {
            break;
        }
        if (entry->index > log->commit && raft_log_term(log, entry->index) != entry->term) {
            break;
        }
        count++;
    }
    return count;
}

/* ---- Snapshots ---- */

/* Starts or cancels a snapshot fetch according to the latest append. If the append offers a
 * snapshot, the follower fetches it unless the append turns out to match the local log. An append
 * without a snapshot cancels the fetch. */
static void update_snapshot_fetch(struct raft_node *node, const struct raft_message *append)
{
    const struct raft_snapshot *offered = append->snapshot;
    bool needed = offered != NULL && raft_may_install(node, offered->index) &&
                  (node->corrupt || !previous_entry_matches(node, append));
    if (!needed) {
        raft_set_snapshot(node, NULL);
    } else if (node->snapshot == NULL || node->snapshot->id != offered->id) {
        raft_set_snapshot(node, offered);
    }
}

bool raft_may_install(const struct raft_node *node, raft_index index)
{
    if (node->role == RAFT_ROLE_LEADER) {
        return false;
    }

    /* A delayed snapshot must not roll back applied entries, unless it replaces a corrupt state
     * machine. */
    return node->corrupt ? index >= min_snapshot_index(node) : index > node->log.applied;
}

void raft_install_snapshot(struct raft_node *node, const struct raft_snapshot *snapshot)
{
    NK_ASSERT(raft_may_install(node, snapshot->index));
    if (node->role != RAFT_ROLE_FOLLOWER) {
        /* Abandon the campaign, because its votes were counted against the previous
         * configuration. */
        raft_enter_term(node, node->term);
    }
    if (!raft_log_install(&node->log, snapshot->index, snapshot->term)) {
        raft_persists_truncate(&node->persists, snapshot->index + 1);
    }
    node->corrupt = false;
    node->applied_configuration = snapshot->configuration;
    node->configuration = snapshot->configuration;
    node->configuration_index = 0;
    raft_configuration_update(node, snapshot->index + 1);
    raft_set_snapshot(node, NULL);
    if (node->following.leader.id != 0) {
        node->following.full = false;
        node->following.matched = nk_max_u64(node->following.matched, node->log.commit);
        raft_request_append(node);
    }
}
