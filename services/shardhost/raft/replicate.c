/* A leader's appends, and the replies to them.
 *
 * Nothing is sent again because time has passed.  The link to a store is ordered, and a loss on it
 * begins a new stream: then everything in flight counts as lost, and the follower says where to go
 * on (L5).  So appends leave only with new entries, with a commit index that is new to the follower
 * (G11), or because the follower has asked.
 *
 * Entries that a follower lacks and that are no longer in memory come from the host's log, or with
 * a checkpoint (S1). */

#include "node.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/injected_bug.h"
#include "common/base/units.h"

#define RAFT_FOLLOWERS_MAX (2 * RAFT_MEMBERS_MAX) /* members, and others that asked */

static void append_send(struct raft_node *node, struct raft_progress *follower, size_t bytes_max);
static bool has_entries_for(const struct raft_node *node, const struct raft_progress *follower);
static bool must_tell(const struct raft_node *node, const struct raft_progress *follower);
static struct raft_progress *older_follower(const struct raft_node *node, uint64_t store);
static void check_stream(const struct raft_node *node, struct raft_progress *follower);
static void take_reply(struct raft_node *node, struct raft_progress *follower,
                       const struct raft_message *reply);
static const struct raft_checkpoint *checkpoint_for(const struct raft_node *node,
                                                    const struct raft_progress *follower);
static void forget_checkpoint(struct raft_node *node);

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

/* One that is no member gives its place to another one. */
static struct raft_progress *replaceable(const struct raft_node *node)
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
    struct raft_leading *leading = &node->leading;
    struct raft_progress *known = raft_follower(node, replica.id);
    if (known != NULL) {
        return known;
    }
    if (leading->count == RAFT_FOLLOWERS_MAX) {
        struct raft_progress *former = replaceable(node);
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
        leading->due = nk_realloc(leading->due, leading->capacity * sizeof *leading->due);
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

void raft_followers_forget(struct raft_node *node)
{
    nk_free(node->leading.followers);
    nk_free(node->leading.due);
    node->leading = (struct raft_leading){0};
}

raft_index raft_match(const struct raft_node *node, raft_id id)
{
    if (node->role != RAFT_ROLE_LEADER) {
        return 0;
    }
    const struct raft_progress *follower = raft_follower(node, id);
    return id == node->options.id ? node->log.persisted : follower != NULL ? follower->match : 0;
}

bool raft_keeps_up(const struct raft_node *node, raft_id id)
{
    const struct raft_progress *follower = raft_follower(node, id);
    return id == node->options.id ||
           (follower != NULL && !follower->gone && !follower->behind && !follower->older);
}

bool raft_is_replicating(const struct raft_node *node, raft_id id)
{
    const struct raft_progress *follower = raft_follower(node, id);
    return id == node->options.id ||
           (raft_keeps_up(node, id) && follower->answered && follower->needs == 0 &&
            follower->stream == raft_stream(node, follower->store));
}

bool raft_needs_checkpoint(const struct raft_node *node, raft_id id)
{
    const struct raft_progress *follower = raft_follower(node, id);
    return follower != NULL && follower->needs != 0;
}

bool raft_is_gone(const struct raft_node *node, raft_id id)
{
    const struct raft_progress *follower = raft_follower(node, id);
    return follower != NULL && follower->gone;
}

/* ---- Appends ---- */

size_t raft_leader_find_due(const struct raft_node *node)
{
    size_t count = 0;
    for (size_t i = 0; i < node->leading.count; i++) {
        const struct raft_progress *follower = &node->leading.followers[i];
        bool now = !follower->gone && (follower->asked || has_entries_for(node, follower));
        if (now || must_tell(node, follower)) {
            node->leading.due[count++] = (struct raft_due){follower->store, now};
        }
    }
    return count;
}

/* Whether entries wait for the follower, or the question whether it has the oldest one. */
static bool has_entries_for(const struct raft_node *node, const struct raft_progress *follower)
{
    return raft_progress_open(follower) && !follower->older &&
           follower->next <= raft_log_last(&node->log);
}

/* G11: it was not told the commit index, or has not answered in this stream and term. */
static bool must_tell(const struct raft_node *node, const struct raft_progress *follower)
{
    return !follower->gone && !NK_BUG_INJECTED(commit_not_told) &&
           (follower->told < node->log.commit || !follower->answered);
}

void raft_leader_send(struct raft_node *node, uint64_t store, size_t bytes_max)
{
    for (size_t i = 0; i < node->leading.count; i++) {
        struct raft_progress *follower = &node->leading.followers[i];
        if (follower->store != store || follower->gone) {
            continue;
        }
        check_stream(node, follower);
        if (follower->asked || must_tell(node, follower) ||
            (bytes_max > 0 && has_entries_for(node, follower))) {
            append_send(node, follower, bytes_max);
        }
    }
}

/* Followers learn from an established leader that they were removed.  One that has not answered may
 * not exist yet, since its store has still an earlier replica. */
static const struct raft_configuration *members_for(const struct raft_node *node,
                                                    const struct raft_progress *follower)
{
    const struct raft_configuration *members = &node->configuration;
    bool is_member = raft_member_position(members, follower->id) < members->count;
    if (is_member && follower->answered) {
        return NULL;
    }
    if (NK_BUG_INJECTED(removed_by_old_members)) {
        return &node->applied_configuration;
    }
    return raft_established(node) && node->configuration_index <= node->log.commit &&
                   !raft_configuration_joint(members)
               ? members
               : NULL;
}

/* Behind the entry `previous`. */
static struct raft_message *append_new(struct raft_node *node, struct raft_progress *follower,
                                       raft_index previous, raft_term previous_term, size_t count)
{
    struct raft_replica to = {follower->id, follower->store};
    struct raft_message *append = raft_send(node, RAFT_MESSAGE_APPEND, to);
    append->index = previous;
    append->index_term = previous_term;
    append->commit = node->log.commit;
    append->entry_count = count;
    append->members = members_for(node, follower);
    follower->told = node->log.commit;
    follower->asked = false;
    return append;
}

static void append_send(struct raft_node *node, struct raft_progress *follower, size_t bytes_max)
{
    const struct raft_log *log = &node->log;
    raft_index previous = nk_max_u64(follower->next - 1, log->base);
    size_t count = 0;
    if (bytes_max > 0 && previous < follower->next && has_entries_for(node, follower)) {
        count =
            raft_log_batch(log, follower->next, node->options.entries_per_append_max, bytes_max);
    }
    struct raft_message *append =
        append_new(node, follower, previous, raft_log_term(log, previous), count);
    append->checkpoint = checkpoint_for(node, follower);
    if (!follower->older) { /* else it only tells the commit index, and will be refused */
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

/* The host may tell of a new stream late, when there are many groups. */
static void check_stream(const struct raft_node *node, struct raft_progress *follower)
{
    uint64_t stream = raft_stream(node, follower->store);
    if (follower->stream != stream) {
        raft_progress_restart(follower, stream);
    }
}

/* ---- Entries that are no longer in memory ---- */

/* A replica that was removed gets none: its store may have a new one, which needs other entries. */
static bool needs_older(const struct raft_node *node, const struct raft_progress *follower)
{
    return follower->older && !follower->gone &&
           raft_member_position(&node->configuration, follower->id) < node->configuration.count;
}

bool raft_next_lack(const struct raft_node *node, size_t *position, struct raft_lack *out_lack)
{
    while (*position < node->leading.count) {
        const struct raft_progress *follower = &node->leading.followers[(*position)++];
        if (needs_older(node, follower)) {
            *out_lack = (struct raft_lack){
                .store = follower->store,
                .next = follower->next,
                .match = follower->match,
                .open = raft_progress_open(follower),
            };
            return true;
        }
    }
    return false;
}

bool raft_leader_wants_older(const struct raft_node *node)
{
    size_t position = 0;
    struct raft_lack lack;
    return raft_next_lack(node, &position, &lack);
}

void raft_leader_send_older(struct raft_node *node, const struct raft_older *older)
{
    raft_leader_stream_began(node, older->store);
    struct raft_progress *follower = older_follower(node, older->store);
    if (follower == NULL) {
        return;
    }
    if (older->count == 0) {
        raft_progress_needs_checkpoint(follower, node->log.base);
        return;
    }
    size_t count = older->count; /* of those that are not in memory */
    while (count > 0 && older->entries[count - 1].index > node->log.base) {
        count--;
    }
    if (count == 0 || older->entries[0].index != follower->next || !raft_progress_open(follower)) {
        return;
    }
    struct raft_message *append =
        append_new(node, follower, follower->next - 1, older->previous_term, count);
    append->entries = older->entries;
    append->checkpoint = checkpoint_for(node, follower);
    raft_progress_sent(follower, append->index, count);
    follower->older = follower->next <= node->log.base;
}

static struct raft_progress *older_follower(const struct raft_node *node, uint64_t store)
{
    for (size_t i = 0; i < node->leading.count; i++) {
        struct raft_progress *follower = &node->leading.followers[i];
        if (follower->store == store && needs_older(node, follower)) {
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
        if (message->epoch != 0 && !NK_BUG_INJECTED(former_leader_silent)) {
            /* G8: it follows this replica, which may have said so in vain */
            struct raft_replica from = {message->from, message->from_store};
            raft_send(node, RAFT_MESSAGE_RESIGN, from)->term = message->term;
        }
        return;
    }
    struct raft_progress *follower = raft_follower(node, message->from);
    if (follower != NULL && message->index <= raft_log_last(&node->log)) {
        check_stream(node, follower);
        take_reply(node, follower, message);
        forget_checkpoint(node);
        raft_leader_review(node);
    }
}

static void take_reply(struct raft_node *node, struct raft_progress *follower,
                       const struct raft_message *reply)
{
    follower->answered = true;
    follower->gone = reply->gone; /* G10 */
    follower->epoch = nk_max_u64(follower->epoch, reply->epoch);
    if (reply->refused != 0) {
        raft_index meeting = raft_log_last_not_after(
            &node->log, nk_min_u64(reply->index, reply->refused - 1), reply->index_term);
        raft_progress_refused(follower, reply->refused, meeting, node->log.base,
                              node->options.older_entries);
    } else {
        follower->match = nk_max_u64(follower->match, nk_min_u64(reply->durable, reply->index));
        raft_progress_agreed(follower, reply->index);
        if (NK_BUG_INJECTED(slow_sync_taken_for_loss)) {
            follower->next = follower->match + 1;
        }
    }
    follower->no_room |= reply->no_room;
    if (reply->send_append) {
        raft_progress_resume(follower, reply->index);
    }
    follower->older = follower->older && follower->next <= node->log.base;
    if (!follower->behind) {
        follower->asked |= follower->needs == 0 && reply->needs != 0;
        follower->needs = reply->needs;
    }
    if (reply->no_room && reply->index < node->log.base && follower->needs == 0) {
        follower->asked = true; /* it pulls a checkpoint that is not kept any more: that ends it */
    }
}

/* ---- Checkpoints ---- */

/* Replicas that were removed get entries, if there are any, but no checkpoints. */
static bool needs_checkpoint(const struct raft_node *node, const struct raft_progress *follower)
{
    return follower->needs != 0 && !follower->gone && !NK_BUG_INJECTED(checkpoint_not_offered) &&
           raft_member_position(&node->configuration, follower->id) < node->configuration.count;
}

/* What the follower is to install; NULL: nothing, or there is none yet that will do. */
static const struct raft_checkpoint *checkpoint_for(const struct raft_node *node,
                                                    const struct raft_progress *follower)
{
    bool will_do = needs_checkpoint(node, follower) && node->checkpoint != NULL &&
                   node->checkpoint->index >= follower->needs;
    return will_do ? node->checkpoint : NULL;
}

bool raft_leader_wants_checkpoint(const struct raft_node *node)
{
    bool wanted = false;
    for (size_t i = 0; i < node->leading.count; i++) {
        const struct raft_progress *follower = &node->leading.followers[i];
        wanted |= needs_checkpoint(node, follower) && follower->needs <= node->log.applied &&
                  checkpoint_for(node, follower) == NULL;
    }
    return wanted;
}

void raft_leader_checkpoint(struct raft_node *node, const struct raft_checkpoint *checkpoint)
{
    raft_checkpoint_set(node, checkpoint);
    node->leading.checkpoint_begun = 0;
    for (size_t i = 0; i < node->leading.count; i++) {
        struct raft_progress *follower = &node->leading.followers[i];
        follower->asked |= checkpoint_for(node, follower) != NULL;
    }
    forget_checkpoint(node);
}

/* When no follower needs it any more. */
static void forget_checkpoint(struct raft_node *node)
{
    for (size_t i = 0; i < node->leading.count; i++) {
        if (needs_checkpoint(node, &node->leading.followers[i])) {
            return;
        }
    }
    raft_checkpoint_set(node, NULL);
}

/* ---- Memory ---- */

/* Up to where the follower will have the log without entries from memory. */
static raft_index has_without_entries(const struct raft_node *node,
                                      const struct raft_progress *follower)
{
    if (!follower->behind) {
        return follower->match;
    }
    if (node->leading.checkpoint_begun != 0) {
        return node->leading.checkpoint_begun;
    }
    return node->checkpoint != NULL ? node->checkpoint->index : node->log.applied;
}

/* A leader knows which entries all members have.  Those above a checkpoint stay for the followers
 * that install it, as long as the budget allows (S3). */
void raft_release(struct raft_node *node)
{
    const struct raft_log *log = &node->log;
    if (node->configuration.count == 1) {
        raft_log_release(&node->log, log->applied, 0);
        return;
    }
    raft_index needless = node->role == RAFT_ROLE_LEADER ? log->applied : 0;
    for (size_t i = 0; i < node->leading.count; i++) {
        const struct raft_progress *follower = &node->leading.followers[i];
        raft_index has = has_without_entries(node, follower);
        needless = follower->gone ? needless : nk_min_u64(needless, has);
    }
    uint64_t entries_max = node->options.retained_entries_max;
    if (entries_max != 0 && log->applied > entries_max) {
        needless = nk_max_u64(needless, log->applied - entries_max);
    }
    raft_log_release(&node->log, needless, node->options.retained_bytes_max);
}

bool raft_entries_awaited(const struct raft_node *node)
{
    bool awaited = false;
    for (size_t i = 0; i < node->leading.count; i++) {
        const struct raft_progress *follower = &node->leading.followers[i];
        awaited |= !follower->gone && follower->match < node->log.applied &&
                   raft_supported_by(node, follower->id);
    }
    return awaited;
}

bool raft_checkpoint_awaited(const struct raft_node *node)
{
    bool awaited = false;
    for (size_t i = 0; i < node->leading.count; i++) {
        const struct raft_progress *follower = &node->leading.followers[i];
        awaited |= needs_checkpoint(node, follower) && raft_supported_by(node, follower->id);
    }
    return awaited;
}
