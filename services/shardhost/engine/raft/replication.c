/* The leader's side of log replication (dissertation section 3.5).
 *
 * There are no retransmission timers. The link to each store is ordered, and any loss starts a new
 * stream, after which the follower reports where to resume. The leader therefore sends an append
 * only if it has new entries, the follower has not received the current commit index, or the
 * follower has requested one.
 *
 * A follower that needs entries that are no longer in memory catches up from the log on disk or,
 * failing that, from a snapshot. */

#include "node.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/injected_bug.h"
#include "common/base/units.h"

/* The leader tracks non-members as well as members, because it responds to their pre-votes. */
#define RAFT_FOLLOWERS_MAX (2 * RAFT_MEMBERS_MAX)

static void send_append_to(struct raft_node *node, struct raft_progress *follower,
                           size_t bytes_max);
static bool has_entries_for(const struct raft_node *node, const struct raft_progress *follower);
static bool must_send_commit(const struct raft_node *node, const struct raft_progress *follower);
static struct raft_progress *find_catchup_follower(const struct raft_node *node, uint64_t store);
static void check_stream(const struct raft_node *node, struct raft_progress *follower);
static void update_progress(struct raft_node *node, struct raft_progress *follower,
                            const struct raft_message *reply);
static const struct raft_snapshot *snapshot_for(const struct raft_node *node,
                                                const struct raft_progress *follower);
static void release_unused_snapshot(struct raft_node *node);

/* ---- Followers ---- */

struct raft_progress *raft_follower(const struct raft_node *node, raft_id id)
{
    for (size_t i = 0; i < node->leading.count; i++) {
        if (node->leading.followers[i].id == id) {
            return &node->leading.followers[i];
        }
    }
    return NULL;
}

/* Returns the progress of a non-member, whose slot can be reused, or NULL. */
static struct raft_progress *find_non_member(const struct raft_node *node)
{
    for (size_t i = 0; i < node->leading.count; i++) {
        struct raft_progress *follower = &node->leading.followers[i];
        if (raft_member_position(&node->configuration, follower->id) == node->configuration.count) {
            return follower;
        }
    }
    return NULL;
}

struct raft_progress *raft_follower_add(struct raft_node *node, struct raft_replica replica)
{
    struct raft_leader_state *leading = &node->leading;
    struct raft_progress *known = raft_follower(node, replica.id);
    if (known != NULL) {
        return known;
    }
    if (leading->count == RAFT_FOLLOWERS_MAX) {
        struct raft_progress *former = find_non_member(node);
        if (former != NULL) {
            raft_progress_init(former, replica.id, replica.store, raft_stream(node, replica.store),
                               leading->first);
        }
        return former;
    }
    if (leading->count == leading->capacity) {
        leading->capacity = nk_max_size(2 * leading->capacity, 4);
        leading->followers =
            nk_realloc(leading->followers, leading->capacity * sizeof *leading->followers);
        leading->pending_appends = nk_realloc(leading->pending_appends,
                                              leading->capacity * sizeof *leading->pending_appends);
    }
    struct raft_progress *follower = &leading->followers[leading->count++];
    raft_progress_init(follower, replica.id, replica.store, raft_stream(node, replica.store),
                       leading->first);
    return follower;
}

void raft_followers_update(struct raft_node *node)
{
    for (size_t i = 0; i < node->configuration.count; i++) {
        const struct raft_member *member = &node->configuration.members[i];
        if (member->id != node->options.id) {
            (void)raft_follower_add(node, (struct raft_replica){member->id, member->store});
        }
    }
}

void raft_followers_clear(struct raft_node *node)
{
    nk_free(node->leading.followers);
    nk_free(node->leading.pending_appends);
    node->leading = (struct raft_leader_state){0};
}

raft_index raft_match(const struct raft_node *node, raft_id id)
{
    if (node->role != RAFT_ROLE_LEADER) {
        return 0;
    }
    const struct raft_progress *follower = raft_follower(node, id);
    return id == node->options.id ? node->log.persisted : follower != NULL ? follower->match : 0;
}

raft_index raft_applied(const struct raft_node *node, raft_id id)
{
    const struct raft_progress *follower = raft_follower(node, id);
    if (follower != NULL) {
        return raft_progress_applied(follower);
    }
    return nk_min_u64(raft_match(node, id),
                      raft_has_backlog(node) ? node->log.applied : UINT64_MAX);
}

bool raft_lag(const struct raft_node *node, raft_id id, uint64_t now_ms, uint64_t *out_lag_ms)
{
    const struct raft_progress *follower = raft_follower(node, id);
    if (raft_match(node, id) == 0) {
        return false;
    }
    if (follower == NULL) {
        *out_lag_ms = 0;
        return true;
    }
    struct raft_progress current = *follower;
    raft_progress_measure_lag(&current, raft_log_last(&node->log), now_ms);
    if (current.reached_ms == 0 || follower->replaying) {
        return false;
    }
    *out_lag_ms = now_ms - current.reached_ms;
    return true;
}

bool raft_replicates_from_memory(const struct raft_node *node, raft_id id)
{
    const struct raft_progress *follower = raft_follower(node, id);
    return id == node->options.id ||
           (follower != NULL && follower->last_reply != RAFT_REPLY_NOT_FOUND &&
            follower->source == RAFT_SOURCE_MEMORY);
}

bool raft_is_replicating(const struct raft_node *node, raft_id id)
{
    const struct raft_progress *follower = raft_follower(node, id);
    if (id == node->options.id) {
        return !raft_is_replaying(node);
    }
    return raft_replicates_from_memory(node, id) && follower->last_reply != RAFT_REPLY_NONE &&
           follower->snapshot_min_index == 0 && !follower->replaying &&
           follower->stream == raft_stream(node, follower->store);
}

bool raft_needs_snapshot(const struct raft_node *node, raft_id id)
{
    const struct raft_progress *follower = raft_follower(node, id);
    return follower != NULL && follower->snapshot_min_index != 0;
}

bool raft_is_replica_missing(const struct raft_node *node, raft_id id)
{
    const struct raft_progress *follower = raft_follower(node, id);
    return follower != NULL && follower->last_reply == RAFT_REPLY_NOT_FOUND;
}

/* ---- Appends ---- */

size_t raft_leader_collect_appends(const struct raft_node *node)
{
    size_t count = 0;
    for (size_t i = 0; i < node->leading.count; i++) {
        const struct raft_progress *follower = &node->leading.followers[i];
        bool now = follower->last_reply != RAFT_REPLY_NOT_FOUND &&
                   (follower->append_requested || has_entries_for(node, follower));
        if (now || must_send_commit(node, follower)) {
            node->leading.pending_appends[count++] =
                (struct raft_pending_append){follower->store, now};
        }
    }
    return count;
}

/* Returns whether entries from memory, or a probe for the oldest of them, can be sent to the
 * follower. */
static bool has_entries_for(const struct raft_node *node, const struct raft_progress *follower)
{
    return raft_progress_can_send(follower) && follower->source != RAFT_SOURCE_DISK &&
           follower->next <= raft_log_last(&node->log);
}

/* Returns whether the follower must receive an append before the next heartbeat, because it does
 * not have the current commit index or has not replied in this stream and term. */
static bool must_send_commit(const struct raft_node *node, const struct raft_progress *follower)
{
    return follower->last_reply != RAFT_REPLY_NOT_FOUND &&
           (follower->sent_commit < node->log.commit || follower->last_reply == RAFT_REPLY_NONE);
}

void raft_leader_send(struct raft_node *node, uint64_t store, size_t bytes_max)
{
    for (size_t i = 0; i < node->leading.count; i++) {
        struct raft_progress *follower = &node->leading.followers[i];
        if (follower->store != store || follower->last_reply == RAFT_REPLY_NOT_FOUND) {
            continue;
        }
        check_stream(node, follower);
        if (follower->append_requested || must_send_commit(node, follower) ||
            (bytes_max > 0 && has_entries_for(node, follower))) {
            send_append_to(node, follower, bytes_max);
        }
    }
}

/* Returns the configuration to attach to an append so that a removed replica learns of its removal,
 * or NULL if no configuration is needed. The configuration is also sent to members that have not
 * replied yet, because their store may still contain an older, removed replica of this group. Only
 * an established leader sends it, because a new leader's configuration may be outdated. */
static const struct raft_configuration *members_for(const struct raft_node *node,
                                                    const struct raft_progress *follower)
{
    const struct raft_configuration *members = &node->configuration;
    bool is_member = raft_member_position(members, follower->id) < members->count;
    if (is_member && follower->last_reply != RAFT_REPLY_NONE) {
        return NULL;
    }
    if (NK_BUG_INJECTED(replica_removed_by_stale_configuration)) {
        return &node->applied_configuration;
    }
    return raft_established(node) && node->configuration_index <= node->log.commit &&
                   !raft_configuration_joint(members)
               ? members
               : NULL;
}

/* Returns the last entry that the leader and all of its followers have persisted. */
static raft_index last_replicated_index(const struct raft_node *node)
{
    raft_index index = node->log.persisted;
    for (size_t i = 0; i < node->leading.count; i++) {
        const struct raft_progress *follower = &node->leading.followers[i];
        index = follower->last_reply == RAFT_REPLY_NOT_FOUND ? index
                                                             : nk_min_u64(index, follower->match);
    }
    return index;
}

/* Returns whether the leader knows the follower's position in the current stream, and is not
 * waiting for any change in the follower's state. */
static bool is_in_steady_state(const struct raft_progress *follower)
{
    return follower->last_reply != RAFT_REPLY_NONE && follower->state == RAFT_PROGRESS_REPLICATE &&
           !follower->append_requested && follower->source != RAFT_SOURCE_DISK &&
           follower->snapshot_min_index == 0 && raft_progress_can_send(follower);
}

/* Queues an append with `count` entries that follow the entry at `previous`. */
static struct raft_message *queue_append(struct raft_node *node, struct raft_progress *follower,
                                         raft_index previous, raft_term previous_term, size_t count)
{
    struct raft_replica to = {follower->id, follower->store};
    struct raft_message *append = raft_send(node, RAFT_MESSAGE_APPEND, to);
    append->index = previous;
    append->index_term = previous_term;
    append->commit = node->log.commit;
    append->replicated = last_replicated_index(node);
    append->reply_optional =
        count == 0 && previous < follower->next && is_in_steady_state(follower);
    append->entry_count = count;
    append->members = members_for(node, follower);
    follower->sent_commit = node->log.commit;
    follower->append_requested = false;
    return append;
}

static void send_append_to(struct raft_node *node, struct raft_progress *follower, size_t bytes_max)
{
    const struct raft_log *log = &node->log;
    raft_index previous = nk_max_u64(follower->next - 1, log->base);
    size_t count = 0;
    if (bytes_max > 0 && previous < follower->next && has_entries_for(node, follower)) {
        count =
            raft_log_batch(log, follower->next, node->options.entries_per_append_max, bytes_max);
    }
    struct raft_message *append =
        queue_append(node, follower, previous, raft_log_term(log, previous), count);
    append->snapshot = snapshot_for(node, follower);

    /* During catch-up from disk, this append only carries the commit index, and the follower will
     * reject it. */
    if (follower->source != RAFT_SOURCE_DISK) {
        raft_progress_sent(follower, previous, count);
    }
}

void raft_leader_stream_began(struct raft_node *node, uint64_t store)
{
    for (size_t i = 0; i < node->leading.count; i++) {
        if (node->leading.followers[i].store == store) {
            check_stream(node, &node->leading.followers[i]);
        }
    }
}

/* Resets the progress if a new stream has begun. With many groups, the host may deliver
 * RAFT_EVENT_STREAM_BEGAN late. */
static void check_stream(const struct raft_node *node, struct raft_progress *follower)
{
    uint64_t stream = raft_stream(node, follower->store);
    if (follower->stream != stream) {
        raft_progress_restart(follower, stream, node->leading.first);
    }
}

/* ---- Catch-up from the log on disk ---- */

/* Returns whether the follower needs entries from disk. Removed replicas are excluded, because
 * their store may hold a new replica that needs different entries. */
static bool needs_disk_entries(const struct raft_node *node, const struct raft_progress *follower)
{
    return follower->source == RAFT_SOURCE_DISK && follower->last_reply != RAFT_REPLY_NOT_FOUND &&
           raft_member_position(&node->configuration, follower->id) < node->configuration.count;
}

bool raft_next_lagging_follower(const struct raft_node *node, size_t *position,
                                struct raft_lagging_follower *out_lagging)
{
    while (*position < node->leading.count) {
        const struct raft_progress *follower = &node->leading.followers[(*position)++];
        if (needs_disk_entries(node, follower)) {
            *out_lagging = (struct raft_lagging_follower){
                .store = follower->store,
                .next = follower->next,
                .match = follower->match,
                .open = raft_progress_can_send(follower),
            };
            return true;
        }
    }
    return false;
}

bool raft_leader_needs_catchup(const struct raft_node *node)
{
    size_t position = 0;
    struct raft_lagging_follower lagging;
    return raft_next_lagging_follower(node, &position, &lagging);
}

void raft_leader_send_catchup(struct raft_node *node, const struct raft_catchup *catchup)
{
    raft_leader_stream_began(node, catchup->store);
    struct raft_progress *follower = find_catchup_follower(node, catchup->store);
    if (follower == NULL) {
        return;
    }
    if (catchup->count == 0) {
        raft_progress_require_snapshot(follower, node->log.base);
        return;
    }

    /* Drop the trailing entries that are still in memory. */
    size_t count = catchup->count;
    while (count > 0 && catchup->entries[count - 1].index > node->log.base) {
        count--;
    }
    if (count == 0 || catchup->entries[0].index != follower->next ||
        !raft_progress_can_send(follower)) {
        return;
    }
    struct raft_message *append =
        queue_append(node, follower, follower->next - 1, catchup->previous_term, count);
    append->entries = catchup->entries;
    append->snapshot = snapshot_for(node, follower);
    raft_progress_sent(follower, append->index, count);
    raft_progress_finish_catchup(follower, node->log.base);
}

static struct raft_progress *find_catchup_follower(const struct raft_node *node, uint64_t store)
{
    for (size_t i = 0; i < node->leading.count; i++) {
        struct raft_progress *follower = &node->leading.followers[i];
        if (follower->store == store && needs_disk_entries(node, follower)) {
            return follower;
        }
    }
    return NULL;
}

/* ---- Replies ---- */

void raft_receive_append_reply(struct raft_node *node, const struct raft_message *message)
{
    if (node->role == RAFT_ROLE_LEADER && message->term > node->term) {
        raft_enter_term(node, message->term);
        return;
    }
    if (node->role != RAFT_ROLE_LEADER || message->term != node->term) {
        if (message->epoch != 0) {
            /* The sender still follows this replica, so the earlier resignation may have been lost.
             * Send it again. */
            struct raft_replica from = {message->from, message->from_store};
            raft_send(node, RAFT_MESSAGE_RESIGN, from)->term = message->term;
        }
        return;
    }
    struct raft_progress *follower = raft_follower(node, message->from);
    if (follower != NULL && message->index <= raft_log_last(&node->log)) {
        check_stream(node, follower);
        update_progress(node, follower, message);
        release_unused_snapshot(node);
        raft_leader_advance(node);
    }
}

static void update_progress(struct raft_node *node, struct raft_progress *follower,
                            const struct raft_message *reply)
{
    follower->last_reply = reply->not_found ? RAFT_REPLY_NOT_FOUND : RAFT_REPLY_RECEIVED;
    follower->epoch = nk_max_u64(follower->epoch, reply->epoch);
    follower->first_unapplied = reply->first_unapplied;
    follower->replaying = reply->replaying;
    if (reply->rejected_index != 0) {
        raft_index hint = raft_log_last_not_after(
            &node->log, nk_min_u64(reply->index, reply->rejected_index - 1), reply->index_term);
        raft_progress_rejected(follower, reply->rejected_index, hint, node->log.base,
                               node->options.catchup_from_disk);
    } else {
        follower->match = nk_max_u64(follower->match, nk_min_u64(reply->durable, reply->index));
        raft_progress_matched(follower, reply->index);
    }
    follower->follower_full |= reply->follower_full;
    if (reply->send_append) {
        raft_progress_resume(follower, reply->index);
    }
    raft_progress_finish_catchup(follower, node->log.base);
    if (follower->source != RAFT_SOURCE_SNAPSHOT) {
        follower->append_requested |=
            follower->snapshot_min_index == 0 && reply->snapshot_min_index != 0;
        follower->snapshot_min_index = reply->snapshot_min_index;
    }
    if (reply->follower_full && reply->index < node->log.base &&
        follower->snapshot_min_index == 0) {
        /* The follower is fetching a snapshot that is no longer offered. An append without a
         * snapshot cancels the fetch. */
        follower->append_requested = true;
    }
}

/* ---- Snapshots ---- */

/* Returns whether the leader should offer the follower a snapshot. Replicas that have been removed
 * from the group are never offered a snapshot. */
static bool should_offer_snapshot(const struct raft_node *node,
                                  const struct raft_progress *follower)
{
    return follower->snapshot_min_index != 0 &&
           follower->snapshot_min_index != RAFT_SNAPSHOT_POSTPONED &&
           follower->last_reply != RAFT_REPLY_NOT_FOUND &&
           raft_member_position(&node->configuration, follower->id) < node->configuration.count;
}

/* Returns the snapshot to offer to the follower, or NULL if it needs no snapshot or the current one
 * is too old. */
static const struct raft_snapshot *snapshot_for(const struct raft_node *node,
                                                const struct raft_progress *follower)
{
    bool usable = should_offer_snapshot(node, follower) && node->snapshot != NULL &&
                  node->snapshot->index >= follower->snapshot_min_index;
    return usable ? node->snapshot : NULL;
}

bool raft_leader_needs_snapshot(const struct raft_node *node)
{
    bool wanted = false;
    for (size_t i = 0; i < node->leading.count; i++) {
        const struct raft_progress *follower = &node->leading.followers[i];
        wanted |= should_offer_snapshot(node, follower) &&
                  follower->snapshot_min_index <= node->log.applied &&
                  snapshot_for(node, follower) == NULL;
    }
    return wanted;
}

void raft_leader_set_snapshot(struct raft_node *node, const struct raft_snapshot *snapshot)
{
    raft_set_snapshot(node, snapshot);
    node->leading.pending_snapshot_index = 0;
    for (size_t i = 0; i < node->leading.count; i++) {
        struct raft_progress *follower = &node->leading.followers[i];
        follower->append_requested |= snapshot_for(node, follower) != NULL;
    }
    release_unused_snapshot(node);
}

/* Releases the snapshot if no follower needs it. */
static void release_unused_snapshot(struct raft_node *node)
{
    for (size_t i = 0; i < node->leading.count; i++) {
        if (should_offer_snapshot(node, &node->leading.followers[i])) {
            return;
        }
    }
    raft_set_snapshot(node, NULL);
}

/* ---- Releasing entries ---- */

/* Returns the highest index that the leader need not keep in memory for this follower. The follower
 * either has the entries up to that index already or will receive them in a snapshot. */
static raft_index last_unneeded_index(const struct raft_node *node,
                                      const struct raft_progress *follower)
{
    if (follower->source != RAFT_SOURCE_SNAPSHOT) {
        return follower->match;
    }
    if (node->leading.pending_snapshot_index != 0) {
        return node->leading.pending_snapshot_index;
    }
    return node->snapshot != NULL ? node->snapshot->index : node->log.applied;
}

/* A leader releases the entries that all followers have. As far as the budget allows, it retains
 * the entries after a snapshot for the followers that are installing it. A follower retains the
 * entries that another replica may lack, in case it becomes the leader. */
void raft_release_entries(struct raft_node *node)
{
    const struct raft_log *log = &node->log;
    if (node->configuration.count == 1) {
        raft_log_release(&node->log, log->applied, 0);
        return;
    }
    raft_index unneeded =
        node->role == RAFT_ROLE_LEADER ? log->applied : node->following.replicated;
    for (size_t i = 0; i < node->leading.count; i++) {
        const struct raft_progress *follower = &node->leading.followers[i];
        raft_index last_unneeded = last_unneeded_index(node, follower);
        unneeded = follower->last_reply == RAFT_REPLY_NOT_FOUND
                       ? unneeded
                       : nk_min_u64(unneeded, last_unneeded);
    }
    uint64_t entries_max = node->options.retained_entries_max;
    if (entries_max != 0 && log->applied > entries_max) {
        unneeded = nk_max_u64(unneeded, log->applied - entries_max);
    }
    raft_log_release(&node->log, unneeded, node->options.retained_bytes_max);
}

bool raft_has_lagging_follower(const struct raft_node *node)
{
    bool awaited = false;
    for (size_t i = 0; i < node->leading.count; i++) {
        const struct raft_progress *follower = &node->leading.followers[i];
        awaited |= follower->last_reply != RAFT_REPLY_NOT_FOUND &&
                   follower->match < node->log.applied && raft_supported_by(node, follower->id);
    }
    return awaited;
}

bool raft_has_snapshot_waiter(const struct raft_node *node)
{
    bool awaited = false;
    for (size_t i = 0; i < node->leading.count; i++) {
        const struct raft_progress *follower = &node->leading.followers[i];
        awaited |= should_offer_snapshot(node, follower) && raft_supported_by(node, follower->id);
    }
    return awaited;
}
