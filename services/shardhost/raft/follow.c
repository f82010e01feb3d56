/* A follower's side of replication.
 *
 * An append of the current or a later term makes its sender the leader (G2).  If the log has the
 * entry before those of the append, it removes conflicting entries and takes the new ones (thesis
 * 3.5).  If not, the reply names the last entry that could match, with its term, so that one round
 * trip skips a whole term on either side (end of 3.5; both sides search).
 *
 * Replies say separately up to where the logs agree and what of that is durable.  One that tells
 * nothing new leaves at once; entries are acknowledged when the host has reported them, all that
 * one sync has covered with one reply. */

#include "node.h"

#include "common/base/assert.h"
#include "common/base/injected_bug.h"
#include "common/base/units.h"

static void follow(struct raft_node *node, const struct raft_message *append);
static void take_entries(struct raft_node *node, const struct raft_message *append);
static bool meets(const struct raft_node *node, const struct raft_message *append);
static bool contradicts_commit(const struct raft_node *node, const struct raft_message *append);
static size_t known_count(const struct raft_node *node, const struct raft_message *append);
static bool has_room(const struct raft_node *node);
static void refuse_entries(struct raft_node *node, const struct raft_message *append);
static void refuse(struct raft_node *node, const struct raft_message *append);
static void note_checkpoint(struct raft_node *node, const struct raft_message *append);
static struct raft_message *reply_to_leader(struct raft_node *node);

void raft_receive_append(struct raft_node *node, const struct raft_message *message)
{
    if (message->term < node->term) {
        /* Epoch 0: it does not follow.  The term makes an old leader resign. */
        (void)raft_send(node, RAFT_MESSAGE_APPEND_REPLY,
                        (struct raft_replica){message->from, message->from_store});
        return;
    }
    raft_id leader = node->role == RAFT_ROLE_LEADER ? node->options.id : node->following.leader.id;
    bool second_leader = message->term == node->term && leader != 0 && leader != message->from;
    if (second_leader || contradicts_commit(node, message)) {
        return; /* not possible among honest replicas */
    }
    if (NK_BUG_INJECTED(unknown_leader_ignored) &&
        raft_member_position(&node->configuration, message->from) == node->configuration.count) {
        return;
    }
    raft_freshness_sample(node);
    bool is_found = node->following.leader.id == 0;
    bool pulls = node->checkpoint != NULL;
    follow(node, message);
    note_checkpoint(node, message);
    bool ends_pull = pulls && node->checkpoint == NULL;
    if ((is_found || ends_pull) && node->no_room_term == node->term) {
        raft_ask_append(node); /* G10: it refused entries, and now it may take them */
    } else if (meets(node, message)) {
        take_entries(node, message);
    } else if (node->checkpoint != NULL) {
        refuse_entries(node, message); /* S1 */
    } else {
        refuse(node, message);
    }
    raft_freshness_told(node);
}

static void follow(struct raft_node *node, const struct raft_message *append)
{
    if (append->term > node->term) {
        raft_enter_term(node, append->term);
    }
    struct raft_following *following = &node->following;
    if (following->leader.id == 0) {
        /* An entry of this term came from this leader, and so all before it are the leader's. */
        bool is_back = raft_log_last_term(&node->log) == append->term;
        following->agreed = is_back ? raft_log_last(&node->log) : node->log.commit;
    }
    node->role = RAFT_ROLE_FOLLOWER;
    node->asks_pre_votes = false;
    node->campaign_ms = UINT64_MAX;
    following->leader = (struct raft_replica){append->from, append->from_store};
    following->epoch = raft_give_support(node, append->from_store);
    following->told = append->commit; /* G10: also without room for the entries */
    following->stream = raft_stream(node, append->from_store);
}

/* The log has the entry before those of the append. */
static void take_entries(struct raft_node *node, const struct raft_message *append)
{
    struct raft_log *log = &node->log;
    struct raft_following *following = &node->following;
    size_t known = known_count(node, append);
    size_t count = append->entry_count - known;
    bool full = count > 0 && !has_room(node);
    if (count > 0 && !full) {
        const struct raft_entry *fresh = &append->entries[known];
        if (fresh->index <= raft_log_last(log)) {
            raft_log_truncate(log, fresh->index);
            raft_persists_truncate(&node->persists, fresh->index);
            following->agreed = nk_min_u64(following->agreed, fresh->index - 1);
        }
        raft_log_append_entries(log, fresh, count);
        raft_configuration_update(node, fresh->index);
        known += count;
    }
    following->agreed = nk_max_u64(following->agreed, append->index + known);
    raft_index commit = nk_min_u64(append->commit, following->agreed);
    if (commit > log->commit) {
        log->commit = commit;
        if (raft_log_term(log, commit) == node->term) {
            raft_campaign_succeeded(node);
        }
    }
    following->full |= full;
    if (full) {
        refuse_entries(node, append);
    } else if (count == 0) {
        (void)reply_to_leader(node);
    }
}

/* ---- Replies ---- */

/* Of a damaged replica. */
static raft_index checkpoint_min(const struct raft_node *node)
{
    return nk_max_u64(node->log.base, node->tables);
}

static struct raft_message *reply_to_leader(struct raft_node *node)
{
    const struct raft_following *following = &node->following;
    struct raft_message *reply = raft_send(node, RAFT_MESSAGE_APPEND_REPLY, following->leader);
    reply->epoch = following->epoch; /* G2: of the moment when the append came */
    reply->index = following->agreed;
    reply->durable = NK_BUG_INJECTED(acknowledges_before_sync)
                         ? reply->index
                         : nk_min_u64(reply->index, node->log.persisted);
    reply->needs = node->damaged ? nk_max_u64(checkpoint_min(node), 1) : 0;
    return reply;
}

/* G10 */
static void refuse_entries(struct raft_node *node, const struct raft_message *append)
{
    struct raft_message *reply = reply_to_leader(node);
    reply->no_room = true;
    if (NK_BUG_INJECTED(full_follower_acknowledges)) {
        reply->index = append->index + append->entry_count;
        reply->durable = reply->index;
    }
    node->no_room_term = node->term;
}

static void refuse(struct raft_node *node, const struct raft_message *append)
{
    const struct raft_log *log = &node->log;
    struct raft_message *reply = reply_to_leader(node);
    reply->refused = append->index;
    reply->index = nk_max_u64(log->commit,
                              raft_log_last_not_after(log, append->index - 1, append->index_term));
    reply->index_term = raft_log_term(log, reply->index);
    reply->durable = 0;
}

void raft_ask_append(struct raft_node *node)
{
    struct raft_message *reply = reply_to_leader(node);
    reply->index = node->log.commit;
    reply->durable = nk_min_u64(node->log.commit, node->log.persisted);
    reply->send_append = true;
    node->no_room_term = 0;
}

void raft_follower_stream_began(struct raft_node *node, uint64_t store)
{
    if (node->following.leader.id != 0 && node->following.leader.store == store &&
        !NK_BUG_INJECTED(loss_not_reported)) {
        raft_ask_append(node); /* L5 */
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
    if (node->following.full && has_room(node) && !NK_BUG_INJECTED(room_not_told)) {
        node->following.full = false;
        raft_ask_append(node); /* G10 */
    }
}

/* A follower whose budget is used up waits for its host to apply something.  If there is nothing to
 * apply, it takes entries all the same: the next commit may need them, and the leader bounds what
 * is not committed. */
static bool has_room(const struct raft_node *node)
{
    size_t enough = node->options.unapplied_bytes_max / (node->following.full ? 2 : 1);
    return node->log.unapplied_bytes < enough || node->log.applied == node->log.commit;
}

/* ---- Matching ---- */

/* Whether the entry before the append's first one is in this log.  A committed entry is in the log
 * of every later leader, so it need not be compared. */
static bool meets(const struct raft_node *node, const struct raft_message *append)
{
    if (append->index <= node->log.commit) {
        return true;
    }
    return append->index <= raft_log_last(&node->log) &&
           raft_log_term(&node->log, append->index) == append->index_term;
}

/* Whether the append has a committed entry with another term. */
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

/* How many of the append's entries, from the first on, this log already has. */
static size_t known_count(const struct raft_node *node, const struct raft_message *append)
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

/* ---- Checkpoints ---- */

/* The last append decides: the checkpoint that it names is pulled, unless entries can continue the
 * log after all; without one a pull ends (S1). */
static void note_checkpoint(struct raft_node *node, const struct raft_message *append)
{
    const struct raft_checkpoint *named = append->checkpoint;
    bool needed = named != NULL && raft_may_install(node, named->index) &&
                  (node->damaged || !meets(node, append));
    if (!needed) {
        raft_checkpoint_set(node, NULL);
    } else if (node->checkpoint == NULL || node->checkpoint->id != named->id) {
        raft_checkpoint_set(node, named);
    }
}

bool raft_may_install(const struct raft_node *node, raft_index index)
{
    if (node->role == RAFT_ROLE_LEADER) {
        return false;
    }
    return node->damaged ? index >= checkpoint_min(node) : index > node->log.applied; /* S2 */
}

void raft_install(struct raft_node *node, const struct raft_checkpoint *checkpoint)
{
    NK_ASSERT(raft_may_install(node, checkpoint->index));
    if (node->role != RAFT_ROLE_FOLLOWER) {
        raft_enter_term(node, node->term); /* its votes are of another configuration */
    }
    if (!raft_log_install(&node->log, checkpoint->index, checkpoint->term)) {
        raft_persists_truncate(&node->persists, checkpoint->index + 1);
    }
    node->damaged = false;
    node->applied_configuration = checkpoint->configuration;
    node->configuration = checkpoint->configuration;
    node->configuration_index = 0;
    raft_configuration_update(node, checkpoint->index + 1);
    raft_checkpoint_set(node, NULL);
    if (node->following.leader.id != 0) {
        node->following.full = false;
        node->following.agreed = nk_max_u64(node->following.agreed, node->log.commit);
        raft_ask_append(node);
    }
}
