/* Formats replica state and messages as single lines for traces, script tests and debugging. */

#include "node.h"

static const char *role_name(enum raft_role role)
{
    switch (role) {
    case RAFT_ROLE_FOLLOWER:
        return "follower";
    case RAFT_ROLE_PRE_CANDIDATE:
        return "pre-candidate";
    case RAFT_ROLE_CANDIDATE:
        return "candidate";
    case RAFT_ROLE_LEADER:
        return "leader";
    }
    return "unknown";
}

static const char *type_name(enum raft_message_type type)
{
    switch (type) {
    case RAFT_MESSAGE_PRE_VOTE:
        return "pre-vote";
    case RAFT_MESSAGE_PRE_VOTE_REPLY:
        return "pre-vote-reply";
    case RAFT_MESSAGE_VOTE:
        return "vote";
    case RAFT_MESSAGE_VOTE_REPLY:
        return "vote-reply";
    case RAFT_MESSAGE_APPEND:
        return "append";
    case RAFT_MESSAGE_APPEND_REPLY:
        return "append-reply";
    case RAFT_MESSAGE_RESIGN:
        return "resign";
    }
    return "unknown";
}

static void add_number(struct nk_text *out, const char *name, uint64_t number)
{
    nk_text_printf(out, "%s%" PRIu64, name, number);
}

/* Appends a log position as "term.index". */
static void add_position(struct nk_text *out, const char *name, raft_term term, raft_index index)
{
    nk_text_printf(out, "%s%" PRIu64 ".%" PRIu64, name, term, index);
}

static void add_flag(struct nk_text *out, bool set, const char *name)
{
    if (set) {
        nk_text_add(out, name);
    }
}

static void add_progress(const struct raft_progress *follower, struct nk_text *out)
{
    nk_text_printf(out, " [%" PRIu64 " match=%" PRIu64 " next=%" PRIu64, follower->id,
                   follower->match, follower->next);
    add_flag(out, follower->last_reply == RAFT_REPLY_NONE, " no-response");
    add_flag(out, follower->state != RAFT_PROGRESS_REPLICATE, " probing");
    add_flag(out, follower->follower_full, " full");
    add_flag(out, follower->source == RAFT_SOURCE_DISK, " catching-up");
    add_flag(out, follower->source == RAFT_SOURCE_SNAPSHOT, " log-unavailable");
    if (follower->snapshot_min_index != 0) {
        add_number(out, " needs-snapshot=", follower->snapshot_min_index);
    }
    add_flag(out, follower->last_reply == RAFT_REPLY_NOT_FOUND, " not-found");
    nk_text_add(out, "]");
}

/* Appends one half of a configuration as a list of IDs, with learners in parentheses. */
static void add_members(const struct raft_configuration *configuration, bool after,
                        struct nk_text *out)
{
    const char *separator = "";
    for (size_t i = 0; i < configuration->count; i++) {
        const struct raft_member *member = &configuration->members[i];
        enum raft_membership membership = after ? member->after : member->before;
        if (membership != RAFT_NO_MEMBER) {
            nk_text_printf(out, membership == RAFT_LEARNER ? "%s(%" PRIu64 ")" : "%s%" PRIu64,
                           separator, member->id);
            separator = ",";
        }
    }
}

void raft_describe(const struct raft_node *node, struct nk_text *out)
{
    const struct raft_log *log = &node->log;
    nk_text_add(out, role_name(node->role));
    add_number(out, " term=", node->term);
    add_number(out, " vote=", node->voted_for);
    add_number(out, " leader=",
               node->role == RAFT_ROLE_LEADER ? node->options.id : node->following.leader.id);
    add_position(out, " base=", log->base_term, log->base);
    add_position(out, " last=", raft_log_last_term(log), raft_log_last(log));
    add_number(out, " persisted=", log->persisted);
    add_number(out, " commit=", log->commit);
    add_number(out, " applied=", log->applied);
    nk_text_add(out, " members=");
    if (raft_configuration_joint(&node->configuration)) {
        add_members(&node->configuration, false, out);
        nk_text_add(out, ">");
    }
    add_members(&node->configuration, true, out);
    add_flag(out, node->corrupt, " corrupt");
    add_flag(out, node->following.full, " full");
    if (node->role != RAFT_ROLE_LEADER) {
        return;
    }
    bool lease = node->now_ms < raft_lease_until_ms(node);
    nk_text_add(out, lease ? " lease" : " no-lease");
    for (size_t i = 0; i < node->leading.count; i++) {
        add_progress(&node->leading.followers[i], out);
    }
}

static void describe_append_reply(const struct raft_message *message, struct nk_text *out)
{
    if (message->rejected_index != 0) {
        add_number(out, " rejected=", message->rejected_index);
        add_position(out, " hint=", message->index_term, message->index);
    } else {
        add_number(out, " matched=", message->index);
        add_number(out, " durable=", message->durable);
    }
    if (message->first_unapplied != 0) {
        add_number(out, " first-unapplied=", message->first_unapplied);
    }
    add_flag(out, message->replaying, " replaying");
    add_flag(out, message->epoch == 0, " not-following");
    add_flag(out, message->follower_full, " full");
    add_flag(out, message->not_found, " not-found");
    if (message->snapshot_min_index != 0) {
        add_number(out, " needs-snapshot=", message->snapshot_min_index);
    }
    add_flag(out, message->send_append, " send-append");
}

void raft_describe_message(const struct raft_message *message, struct nk_text *out)
{
    nk_text_printf(out, "%" PRIu64 ">%" PRIu64 " %s term=%" PRIu64, message->from, message->to,
                   type_name(message->type), message->term);
    switch (message->type) {
    case RAFT_MESSAGE_PRE_VOTE:
    case RAFT_MESSAGE_VOTE:
        add_position(out, " last=", message->index_term, message->index);
        add_flag(out, message->leader_resigned, " leader-resigned");
        break;
    case RAFT_MESSAGE_PRE_VOTE_REPLY:
    case RAFT_MESSAGE_VOTE_REPLY:
        nk_text_add(out, message->reject ? " rejected" : " granted");
        break;
    case RAFT_MESSAGE_APPEND:
        add_position(out, " previous=", message->index_term, message->index);
        add_number(out, " entries=", message->entry_count);
        add_number(out, " commit=", message->commit);
        if (message->snapshot != NULL) {
            add_position(out, " snapshot=", message->snapshot->term, message->snapshot->index);
        }
        break;
    case RAFT_MESSAGE_APPEND_REPLY:
        describe_append_reply(message, out);
        break;
    case RAFT_MESSAGE_RESIGN:
        if (message->successor != 0) {
            add_number(out, " successor=", message->successor);
        }
        break;
    }
}
