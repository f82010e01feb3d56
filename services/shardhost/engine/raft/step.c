/* Implements raft_step, which dispatches an event and then builds the raft_ready. Incoming messages
 * are validated here so that the handlers can rely on them being well formed. */

#include "node.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"

/* An idle group retains a buffer for at most this many messages. */
#define RAFT_MESSAGES_IDLE ((size_t)2)

static void begin_step(struct raft_node *node, uint64_t now_ms);
static enum nk_err dispatch_event(struct raft_node *node, const struct raft_event *event,
                                  raft_index *out_proposed);
static void finish_step(struct raft_node *node, struct raft_ready *out_ready);
static void collect_unpersisted(struct raft_node *node, struct raft_ready *out_ready);
static void handle_tick(struct raft_node *node);
static void handle_persisted(struct raft_node *node, uint64_t persist_id);
static void handle_applied(struct raft_node *node, raft_index index);
static void handle_stream_began(struct raft_node *node, uint64_t store);
static void handle_support_ended(struct raft_node *node, uint64_t store);
static void handle_corruption(struct raft_node *node, raft_index snapshot_min_index);
static void handle_message(struct raft_node *node, const struct raft_message *message);
static bool is_valid_message(const struct raft_node *node, const struct raft_message *message);
static bool has_valid_entries(const struct raft_message *append);
static bool is_valid_entry(const struct raft_entry *entry);

enum nk_err raft_step(struct raft_node *node, const struct raft_event *event, uint64_t now_ms,
                      struct raft_ready *out_ready)
{
    raft_index proposed_first = 0;
    begin_step(node, now_ms);
    enum nk_err err = dispatch_event(node, event, &proposed_first);
    finish_step(node, out_ready);
    out_ready->proposed_first = proposed_first;
    return err;
}

/* Prepares for a step. The host has finished using the previous raft_ready, so its memory can be
 * freed. */
static void begin_step(struct raft_node *node, uint64_t now_ms)
{
    NK_ASSERT(now_ms >= node->now_ms);
    node->now_ms = now_ms;
    node->message_count = 0;
    if (node->message_capacity > RAFT_MESSAGES_IDLE) {
        nk_free(node->messages);
        node->messages = NULL;
        node->message_capacity = 0;
    }
    raft_release_entries(node);
    for (size_t i = 0; i < node->leading.count; i++) {
        raft_progress_measure_lag(&node->leading.followers[i], raft_log_last(&node->log), now_ms);
    }
    if (node->following.must_request_append) {
        node->following.must_request_append = false;

        /* A reopened follower may have missed appends while it was closed. */
        raft_request_append(node);
    }
}

static enum nk_err dispatch_event(struct raft_node *node, const struct raft_event *event,
                                  raft_index *out_proposed)
{
    switch (event->type) {
    case RAFT_EVENT_TICK:
        handle_tick(node);
        break;
    case RAFT_EVENT_MESSAGE:
        handle_message(node, event->u.message);
        break;
    case RAFT_EVENT_PROPOSE:
        return raft_propose(node, event->u.propose.payloads, event->u.propose.count, out_proposed);
    case RAFT_EVENT_PERSISTED:
        handle_persisted(node, event->u.persist_id);
        break;
    case RAFT_EVENT_APPLIED:
        handle_applied(node, event->u.applied);
        break;
    case RAFT_EVENT_SEND:
        raft_leader_send(node, event->u.send.store, event->u.send.bytes_max);
        break;
    case RAFT_EVENT_CATCHUP:
        if (node->role == RAFT_ROLE_LEADER) {
            raft_leader_send_catchup(node, &event->u.catchup);
        }
        break;
    case RAFT_EVENT_STREAM_BEGAN:
        handle_stream_began(node, event->u.store);
        break;
    case RAFT_EVENT_SUPPORT_GIVEN_ENDED:
        handle_support_ended(node, event->u.store);
        break;
    case RAFT_EVENT_SUPPORT_RECEIVED:
        if (node->role == RAFT_ROLE_LEADER) {
            raft_leader_advance(node);
        }
        break;
    case RAFT_EVENT_CAMPAIGN:
        raft_campaign(node);
        break;
    case RAFT_EVENT_CONFIGURE:
        return raft_configure(node, event->u.configuration);
    case RAFT_EVENT_TRANSFER_LEADERSHIP:
        return raft_transfer_leadership(node, event->u.successor);
    case RAFT_EVENT_RESIGN:
        if (node->role == RAFT_ROLE_LEADER) {
            raft_resign(node, 0);
        }
        break;
    case RAFT_EVENT_SKIP_TERMS:
        raft_skip_terms(node, event->u.term);
        break;
    case RAFT_EVENT_FORCE_SOLE_VOTER:
        return raft_force_sole_voter(node, event);
    case RAFT_EVENT_SNAPSHOT_STARTED:
        if (node->role == RAFT_ROLE_LEADER) {
            node->leading.pending_snapshot_index = node->log.applied;
        }
        break;
    case RAFT_EVENT_SNAPSHOT_CREATED:
        if (node->role == RAFT_ROLE_LEADER) {
            raft_leader_set_snapshot(node, event->u.snapshot);
        }
        break;
    case RAFT_EVENT_SNAPSHOT_INSTALLED:
        raft_install_snapshot(node, event->u.snapshot);
        break;
    case RAFT_EVENT_CORRUPTED:
        handle_corruption(node, event->u.snapshot_min_index);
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

/* ---- Building the raft_ready ---- */

static void finish_step(struct raft_node *node, struct raft_ready *out_ready)
{
    *out_ready = (struct raft_ready){
        .term = node->term,
        .voted_for = node->voted_for,
        .pending_appends = node->leading.pending_appends,
        .pending_append_count = raft_leader_collect_appends(node),
        .catchup_needed = raft_leader_needs_catchup(node),
        .snapshot_wanted = raft_leader_needs_snapshot(node),
        .snapshot = node->snapshot,
        .next_tick_ms =
            node->role == RAFT_ROLE_LEADER ? raft_leader_next_tick(node) : node->campaign_ms,
    };
    collect_unpersisted(node, out_ready);
    /* The log does not change again in this step, so appends can point into it. */
    for (size_t i = 0; i < node->message_count; i++) {
        struct raft_message *message = &node->messages[i];

        /* Catch-up appends already point to entries that the host supplied. */
        if (message->entry_count > 0 && message->entries == NULL) {
            message->entries = raft_log_at(&node->log, message->index + 1);
        }
    }
    out_ready->messages = node->messages;
    out_ready->message_count = node->message_count;
    NK_INVARIANT(raft_node_check(node));
}

static void collect_unpersisted(struct raft_node *node, struct raft_ready *out_ready)
{
    struct raft_log *log = &node->log;
    if (log->submitted == raft_log_last(log) && !node->hard_state_changed) {
        return;
    }
    out_ready->persist_id = raft_persists_issue(&node->persists, raft_log_last(log));
    if (node->hard_state_changed) {
        node->hard_state_id = out_ready->persist_id;
        node->hard_state_changed = false;
    }
    if (log->submitted < raft_log_last(log)) {
        out_ready->entries = raft_log_at(log, log->submitted + 1);
        out_ready->entry_count = (size_t)(raft_log_last(log) - log->submitted);
        log->submitted = raft_log_last(log);
    }
}

/* ---- Events ---- */

static void handle_tick(struct raft_node *node)
{
    if (node->role == RAFT_ROLE_LEADER) {
        raft_leader_tick(node);
    } else if (node->following.leader.id != 0) {
        raft_follower_tick(node);
    } else if (node->now_ms >= node->campaign_ms) {
        raft_campaign(node);
    }
}

static void handle_persisted(struct raft_node *node, uint64_t persist_id)
{
    raft_index before = node->log.persisted;
    raft_index last = raft_persists_report(&node->persists, persist_id);
    node->log.persisted = nk_max_u64(before, last);
    raft_election_persisted(node);
    if (node->role == RAFT_ROLE_LEADER) {
        raft_leader_advance(node);
    } else if (node->log.persisted > before) {
        raft_follower_persisted(node);
    }
}

static void handle_applied(struct raft_node *node, raft_index index)
{
    NK_ASSERT(!raft_awaits_repair(node));
    for (raft_index i = node->log.applied + 1; i <= index && i <= node->configuration_index; i++) {
        const struct raft_entry *entry = raft_log_at(&node->log, i);
        if (entry->kind == RAFT_ENTRY_CONFIGURATION) {
            bool valid = raft_configuration_decode(entry->payload, &node->applied_configuration);

            /* The entry was validated when it was appended to the log. */
            NK_ASSERT(valid);
        }
    }
    raft_log_set_applied(&node->log, index);
    raft_freshness_applied(node);
    raft_follower_applied(node);
}

static void handle_stream_began(struct raft_node *node, uint64_t store)
{
    raft_election_stream_began(node, store);
    raft_leader_stream_began(node, store);
    raft_follower_stream_began(node, store);
}

static void handle_support_ended(struct raft_node *node, uint64_t store)
{
    if (node->following.leader.id != 0 && node->following.leader.store == store) {
        /* This store no longer supports the leader's store, so the follower forgets its leader and
         * schedules a campaign. */
        raft_leader_lost(node);
    }
}

static void handle_corruption(struct raft_node *node, raft_index snapshot_min_index)
{
    node->corrupt = true;
    node->snapshot_min_index = snapshot_min_index;
    node->fresh = (struct raft_freshness){0};
    if (node->role == RAFT_ROLE_LEADER) {
        raft_leader_advance(node);
    } else if (node->following.leader.id != 0) {
        raft_request_append(node);
    }
}

/* ---- Messages ---- */

static void handle_message(struct raft_node *node, const struct raft_message *message)
{
    if (!is_valid_message(node, message)) {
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

/* Returns whether the message is well formed and addressed to this replica. The sender need not be
 * a known member, because the local configuration may be outdated (dissertation section 4.1). No
 * message that passes this check may trigger an assertion. */
static bool is_valid_message(const struct raft_node *node, const struct raft_message *message)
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
        /* A request must have a term, and cannot refer to an entry from a later term. It cannot
         * come from the local store, which holds only one replica of a group at a time. */
        return message->term > 0 && message->from_store != node->options.store &&
               message->index_term <= message->term &&
               (message->index == 0) == (message->index_term == 0) && has_valid_entries(message);
    case RAFT_MESSAGE_PRE_VOTE_REPLY:
    case RAFT_MESSAGE_VOTE_REPLY:
    case RAFT_MESSAGE_APPEND_REPLY:
    case RAFT_MESSAGE_RESIGN:
        return true;
    }
    return false;
}

static bool has_valid_entries(const struct raft_message *message)
{
    if (message->type != RAFT_MESSAGE_APPEND) {
        return message->entry_count == 0;
    }
    const struct raft_snapshot *snapshot = message->snapshot;
    if (snapshot != NULL &&
        (snapshot->index == 0 || snapshot->index >= RAFT_NUMBER_LIMIT || snapshot->term == 0 ||
         snapshot->term > message->term || !raft_configuration_valid(&snapshot->configuration))) {
        return false;
    }
    raft_term term = nk_max_u64(message->index_term, 1);
    for (size_t i = 0; i < message->entry_count; i++) {
        const struct raft_entry *entry = &message->entries[i];
        if (!is_valid_entry(entry) || entry->index != message->index + 1 + i ||
            entry->term < term) {
            return false;
        }
        term = entry->term;
    }
    return term <= message->term;
}

static bool is_valid_entry(const struct raft_entry *entry)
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
