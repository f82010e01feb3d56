/* raft_step: dispatches one event and collects what the host has to do.  Nothing else writes a
 * raft_ready.  What a received message must look like is checked here, once. */

#include "node.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"

/* An idle group keeps room for so many. */
#define RAFT_MESSAGES_IDLE ((size_t)2)

static void begin(struct raft_node *node, uint64_t now_ms);
static enum nk_err dispatch(struct raft_node *node, const struct raft_event *event,
                            raft_index *out_proposed);
static void end(struct raft_node *node, struct raft_ready *out_ready);
static void persist(struct raft_node *node, struct raft_ready *out_ready);
static void tick(struct raft_node *node);
static void persisted(struct raft_node *node, uint64_t persist_id);
static void applied(struct raft_node *node, raft_index index);
static void stream_began(struct raft_node *node, uint64_t store);
static void support_given_ended(struct raft_node *node, uint64_t store);
static void damaged(struct raft_node *node, raft_index tables);
static void receive(struct raft_node *node, const struct raft_message *message);
static bool sound(const struct raft_node *node, const struct raft_message *message);
static bool sound_entries(const struct raft_message *append);
static bool sound_entry(const struct raft_entry *entry);

enum nk_err raft_step(struct raft_node *node, const struct raft_event *event, uint64_t now_ms,
                      struct raft_ready *out_ready)
{
    raft_index proposed_first = 0;
    begin(node, now_ms);
    enum nk_err err = dispatch(node, event, &proposed_first);
    end(node, out_ready);
    out_ready->proposed_first = proposed_first;
    return err;
}

/* The last ready is no longer borrowed, so its memory can be freed. */
static void begin(struct raft_node *node, uint64_t now_ms)
{
    NK_ASSERT(now_ms >= node->now_ms);
    node->now_ms = now_ms;
    node->message_count = 0;
    if (node->message_capacity > RAFT_MESSAGES_IDLE) {
        nk_free(node->messages);
        node->messages = NULL;
        node->message_capacity = 0;
    }
    raft_release(node);
    if (node->following.must_ask) {
        node->following.must_ask = false;
        raft_ask_append(node); /* G13 */
    }
}

static enum nk_err dispatch(struct raft_node *node, const struct raft_event *event,
                            raft_index *out_proposed)
{
    switch (event->type) {
    case RAFT_EVENT_TICK:
        tick(node);
        break;
    case RAFT_EVENT_MESSAGE:
        receive(node, event->u.message);
        break;
    case RAFT_EVENT_PROPOSE:
        return raft_propose(node, event->u.propose.payloads, event->u.propose.count, out_proposed);
    case RAFT_EVENT_PERSISTED:
        persisted(node, event->u.persist_id);
        break;
    case RAFT_EVENT_APPLIED:
        applied(node, event->u.applied);
        break;
    case RAFT_EVENT_SEND:
        raft_leader_send(node, event->u.send.store, event->u.send.bytes_max);
        break;
    case RAFT_EVENT_OLDER:
        if (node->role == RAFT_ROLE_LEADER) {
            raft_leader_send_older(node, &event->u.older);
        }
        break;
    case RAFT_EVENT_STREAM_BEGAN:
        stream_began(node, event->u.store);
        break;
    case RAFT_EVENT_SUPPORT_GIVEN_ENDED:
        support_given_ended(node, event->u.store);
        break;
    case RAFT_EVENT_SUPPORT_RECEIVED:
        if (node->role == RAFT_ROLE_LEADER) {
            raft_leader_review(node);
        }
        break;
    case RAFT_EVENT_CAMPAIGN:
        raft_campaign(node);
        break;
    case RAFT_EVENT_CONFIGURE:
        return raft_configure(node, event->u.configuration);
    case RAFT_EVENT_TRANSFER:
        return raft_transfer(node, event->u.successor);
    case RAFT_EVENT_RESIGN:
        if (node->role == RAFT_ROLE_LEADER) {
            raft_resign(node, 0);
        }
        break;
    case RAFT_EVENT_SKIP_TERMS:
        raft_skip_terms(node, event->u.term);
        break;
    case RAFT_EVENT_CHECKPOINT_BEGUN:
        if (node->role == RAFT_ROLE_LEADER) {
            node->leading.checkpoint_begun = node->log.applied;
        }
        break;
    case RAFT_EVENT_CHECKPOINT:
        if (node->role == RAFT_ROLE_LEADER) {
            raft_leader_checkpoint(node, event->u.checkpoint);
        }
        break;
    case RAFT_EVENT_INSTALLED:
        raft_install(node, event->u.checkpoint);
        break;
    case RAFT_EVENT_DAMAGED:
        damaged(node, event->u.tables);
        break;
    }
    return NK_OK;
}

struct raft_message *raft_send(struct raft_node *node, enum raft_message_type type,
                               struct raft_replica to)
{
    if (node->message_count == node->message_capacity) {
        node->message_capacity = nk_max_size(2 * node->message_capacity, RAFT_MESSAGES_IDLE);
        node->messages =
            nk_realloc(node->messages, node->message_capacity * sizeof *node->messages);
    }
    bool first_known = node->log.commit == 0 && node->applied_configuration.count > 0;
    struct raft_message *message = &node->messages[node->message_count++];
    *message = (struct raft_message){
        .type = type,
        .from = node->options.id,
        .to = to.id,
        .from_store = node->options.store,
        .to_store = to.store,
        .term = node->term,
        .first_configuration = first_known ? &node->applied_configuration : NULL,
    };
    return message;
}

/* ---- The ready ---- */

static void end(struct raft_node *node, struct raft_ready *out_ready)
{
    *out_ready = (struct raft_ready){
        .term = node->term,
        .voted_for = node->voted_for,
        .due = node->leading.due,
        .due_count = raft_leader_find_due(node),
        .older_wanted = raft_leader_wants_older(node),
        .checkpoint_wanted = raft_leader_wants_checkpoint(node),
        .checkpoint = node->checkpoint,
        .next_tick_ms =
            node->role == RAFT_ROLE_LEADER ? raft_leader_next_tick(node) : node->campaign_ms,
    };
    persist(node, out_ready);
    /* The log does not change any more in this step, so appends may point into it. */
    for (size_t i = 0; i < node->message_count; i++) {
        struct raft_message *message = &node->messages[i];
        if (message->entry_count > 0 && message->entries == NULL) { /* else they are the host's */
            message->entries = raft_log_at(&node->log, message->index + 1);
        }
    }
    out_ready->messages = node->messages;
    out_ready->message_count = node->message_count;
    NK_INVARIANT(raft_node_check(node));
}

static void persist(struct raft_node *node, struct raft_ready *out_ready)
{
    struct raft_log *log = &node->log;
    if (log->handed == raft_log_last(log) && !node->hard_state_changed) {
        return;
    }
    out_ready->persist_id = raft_persists_issue(&node->persists, raft_log_last(log));
    if (node->hard_state_changed) {
        node->hard_state_id = out_ready->persist_id;
        node->hard_state_changed = false;
    }
    if (log->handed < raft_log_last(log)) {
        out_ready->entries = raft_log_at(log, log->handed + 1);
        out_ready->entry_count = (size_t)(raft_log_last(log) - log->handed);
        log->handed = raft_log_last(log);
    }
}

/* ---- Events ---- */

static void tick(struct raft_node *node)
{
    if (node->role == RAFT_ROLE_LEADER) {
        raft_leader_tick(node);
    } else if (node->now_ms >= node->campaign_ms) {
        raft_campaign(node);
    }
}

static void persisted(struct raft_node *node, uint64_t persist_id)
{
    raft_index before = node->log.persisted;
    raft_index last = raft_persists_report(&node->persists, persist_id);
    node->log.persisted = nk_max_u64(before, last);
    raft_election_persisted(node);
    if (node->role == RAFT_ROLE_LEADER) {
        raft_leader_review(node);
    } else if (node->log.persisted > before) {
        raft_follower_persisted(node);
    }
}

static void applied(struct raft_node *node, raft_index index)
{
    NK_ASSERT(!node->damaged);
    for (raft_index i = node->log.applied + 1; i <= index && i <= node->configuration_index; i++) {
        const struct raft_entry *entry = raft_log_at(&node->log, i);
        if (entry->kind == RAFT_ENTRY_CONFIGURATION) {
            bool valid = raft_configuration_decode(entry->payload, &node->applied_configuration);
            NK_ASSERT(valid); /* as when it was taken into the log */
        }
    }
    raft_log_set_applied(&node->log, index);
    raft_freshness_applied(node);
    raft_follower_applied(node);
}

static void stream_began(struct raft_node *node, uint64_t store)
{
    raft_election_stream_began(node, store);
    raft_leader_stream_began(node, store);
    raft_follower_stream_began(node, store);
}

static void support_given_ended(struct raft_node *node, uint64_t store)
{
    if (node->following.leader.id != 0 && node->following.leader.store == store) {
        raft_leader_lost(node); /* P3 */
    }
}

static void damaged(struct raft_node *node, raft_index tables)
{
    node->damaged = true;
    node->tables = tables;
    node->fresh = (struct raft_freshness){0};
    if (node->role == RAFT_ROLE_LEADER) {
        raft_leader_review(node);
    } else if (node->following.leader.id != 0) {
        raft_ask_append(node);
    }
}

/* ---- Messages ---- */

static void receive(struct raft_node *node, const struct raft_message *message)
{
    if (!sound(node, message)) {
        return;
    }
    switch (message->type) {
    case RAFT_MESSAGE_PRE_VOTE:
        raft_receive_pre_vote(node, message);
        break;
    case RAFT_MESSAGE_PRE_VOTE_REPLY:
        raft_receive_pre_vote_reply(node, message);
        break;
    case RAFT_MESSAGE_VOTE:
        raft_receive_vote(node, message);
        break;
    case RAFT_MESSAGE_VOTE_REPLY:
        raft_receive_vote_reply(node, message);
        break;
    case RAFT_MESSAGE_APPEND:
        raft_receive_append(node, message);
        break;
    case RAFT_MESSAGE_APPEND_REPLY:
        raft_receive_append_reply(node, message);
        break;
    case RAFT_MESSAGE_RESIGN:
        raft_receive_resign(node, message);
        break;
    }
}

/* Whether a replica could have sent the message to this one, which need not know it: a node follows
 * a leader and answers votes of members that are new to it.  After this check no message, whatever
 * it contains, may trip an assertion. */
static bool sound(const struct raft_node *node, const struct raft_message *message)
{
    if (message->from == 0 || message->from == node->options.id || message->from_store == 0 ||
        message->to != node->options.id) {
        return false;
    }
    if (message->term >= RAFT_NUMBER_LIMIT || message->index >= RAFT_NUMBER_LIMIT) {
        return false;
    }
    switch (message->type) {
    case RAFT_MESSAGE_PRE_VOTE:
    case RAFT_MESSAGE_VOTE:
    case RAFT_MESSAGE_APPEND:
        /* A request has a term, and its last or previous entry has no later one.  A store has one
         * replica at a time, so it does not ask itself. */
        return message->term > 0 && message->from_store != node->options.store &&
               message->index_term <= message->term &&
               (message->index == 0) == (message->index_term == 0) && sound_entries(message);
    case RAFT_MESSAGE_PRE_VOTE_REPLY:
    case RAFT_MESSAGE_VOTE_REPLY:
    case RAFT_MESSAGE_APPEND_REPLY:
    case RAFT_MESSAGE_RESIGN:
        return true;
    }
    return false;
}

static bool sound_entries(const struct raft_message *message)
{
    if (message->type != RAFT_MESSAGE_APPEND) {
        return message->entry_count == 0;
    }
    const struct raft_checkpoint *checkpoint = message->checkpoint;
    if (checkpoint != NULL && (checkpoint->index == 0 || checkpoint->index >= RAFT_NUMBER_LIMIT ||
                               checkpoint->term == 0 || checkpoint->term > message->term ||
                               !raft_configuration_valid(&checkpoint->configuration))) {
        return false;
    }
    raft_term term = nk_max_u64(message->index_term, 1);
    for (size_t i = 0; i < message->entry_count; i++) {
        const struct raft_entry *entry = &message->entries[i];
        if (!sound_entry(entry) || entry->index != message->index + 1 + i || entry->term < term) {
            return false;
        }
        term = entry->term;
    }
    return term <= message->term;
}

static bool sound_entry(const struct raft_entry *entry)
{
    if (entry->payload.size > 0 && entry->payload.data == NULL) {
        return false;
    }
    struct raft_configuration configuration;
    switch (entry->kind) {
    case RAFT_ENTRY_NOOP:
        return entry->payload.size == 0;
    case RAFT_ENTRY_COMMAND:
        return true;
    case RAFT_ENTRY_CONFIGURATION:
        return raft_configuration_decode(entry->payload, &configuration);
    }
    return false;
}
