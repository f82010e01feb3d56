#include "solo.h"

#include "common/base/assert.h"
#include "common/base/units.h"

static const struct nk_bytes empty = {NULL, 0};

enum nk_err solo_step(struct solo *solo, const struct raft_event *event)
{
    return raft_step(solo->node, event, solo->now_ms, &solo->ready);
}

static void step(struct solo *solo, const struct raft_event *event)
{
    enum nk_err err = solo_step(solo, event);
    NK_ASSERT(err == NK_OK);
}

struct raft_options solo_options(void)
{
    return (struct raft_options){
        .id = 1,
        .store = SOLO_STORE(1),
        .seed = 7,
        .heartbeat_ms = SOLO_HEARTBEAT_MS,
        .election_timeout_min_ms = SOLO_TIMEOUT_MIN_MS,
        .election_timeout_max_ms = SOLO_TIMEOUT_MAX_MS,
        .entries_per_append_max = 100,
        .unapplied_bytes_max = (size_t)(64 * NK_KIB),
        .retained_bytes_max = (size_t)(64 * NK_KIB),
    };
}

struct raft_configuration solo_voters(size_t voter_count)
{
    struct raft_configuration configuration = {.count = voter_count};
    for (size_t i = 0; i < voter_count; i++) {
        configuration.members[i] =
            (struct raft_member){i + 1, SOLO_STORE(i + 1), RAFT_VOTER, RAFT_VOTER};
    }
    return configuration;
}

void solo_open(struct solo *solo, size_t voter_count)
{
    struct raft_options options = solo_options();
    struct raft_restore restore = {.configuration = solo_voters(voter_count)};
    solo_open_with(solo, &options, &restore);
}

/* Opens the liveness state and establishes a stream with every peer. */
static void open_liveness(struct solo *solo)
{
    struct liveness_options options = {
        .store = SOLO_STORE(1),
        .incarnation = 1,
        .heartbeat_ms = SOLO_HEARTBEAT_MS,
        .support_ms = SOLO_TIMEOUT_MIN_MS,
        .lease_ms = SOLO_LEASE_MS,
    };
    liveness_open(&options, solo->now_ms, &solo->liveness);
    for (raft_id id = 2; id <= SOLO_PEERS_MAX; id++) {
        struct liveness_header hello = {
            .from = SOLO_STORE(id),
            .to = SOLO_STORE(1),
            .from_incarnation = 1,
            .to_incarnation = 1,
            .stream = 1,
            .number = 1,
        };
        struct liveness_ready ready;
        liveness_add_peer(solo->liveness, SOLO_STORE(id));
        NK_ASSERT(liveness_receive(solo->liveness, &hello, solo->now_ms, &ready));
    }
}

void solo_open_with(struct solo *solo, const struct raft_options *options,
                    const struct raft_restore *restore)
{
    *solo = (struct solo){.options = *options, .now_ms = 1000};
    open_liveness(solo);
    solo->options.liveness = solo->liveness;
    raft_open(&solo->options, restore, solo->now_ms, &solo->node);
}

void solo_open_log(struct solo *solo, size_t voter_count, raft_term term, const raft_term *terms,
                   size_t count)
{
    struct raft_entry entries[64];
    NK_ASSERT(count <= NK_COUNT_OF(entries));
    for (size_t i = 0; i < count; i++) {
        entries[i] = (struct raft_entry){i + 1, terms[i], RAFT_ENTRY_COMMAND, empty};
    }
    struct raft_options options = solo_options();
    struct raft_restore restore = {.term = term,
                                   .configuration = solo_voters(voter_count),
                                   .entries = entries,
                                   .entry_count = count};
    solo_open_with(solo, &options, &restore);
}

void solo_close(struct solo *solo)
{
    raft_close(&solo->node);
    liveness_close(&solo->liveness);
}

void solo_event(struct solo *solo, enum raft_event_type type)
{
    struct raft_event event = {.type = type};
    step(solo, &event);
}

void solo_corrupt(struct solo *solo, raft_index snapshot_min_index)
{
    struct raft_event event = {.type = RAFT_EVENT_CORRUPTED,
                               .u.snapshot_min_index = snapshot_min_index};
    step(solo, &event);
}

void solo_store_event(struct solo *solo, enum raft_event_type type, raft_id id)
{
    struct raft_event event = {.type = type, .u.store = SOLO_STORE(id)};
    step(solo, &event);
}

void solo_tick(struct solo *solo, uint64_t after_ms)
{
    solo->now_ms += after_ms;
    solo_event(solo, RAFT_EVENT_TICK);
}

void solo_receive(struct solo *solo, struct raft_message message)
{
    message.to = 1;
    message.from_store = SOLO_STORE(message.from);
    message.to_store = SOLO_STORE(1);
    struct raft_event event = {.type = RAFT_EVENT_MESSAGE, .u.message = &message};
    step(solo, &event);
}

void solo_persisted(struct solo *solo)
{
    NK_ASSERT(solo->ready.persist_id != 0);
    struct raft_event event = {.type = RAFT_EVENT_PERSISTED,
                               .u.persist_id = solo->ready.persist_id};
    step(solo, &event);
}

void solo_apply(struct solo *solo)
{
    const struct raft_entry *entries;
    size_t count = raft_committed_entries(solo->node, SIZE_MAX, &entries);
    NK_ASSERT(count > 0);
    struct raft_event event = {.type = RAFT_EVENT_APPLIED, .u.applied = entries[count - 1].index};
    step(solo, &event);
}

enum nk_err solo_propose(struct solo *solo, size_t count, size_t size_bytes)
{
    static uint8_t bytes[128 * 1024];
    NK_ASSERT(size_bytes <= sizeof bytes);
    memset(bytes, 'x', sizeof bytes);
    struct nk_bytes payloads[256];
    NK_ASSERT(count <= NK_COUNT_OF(payloads));
    for (size_t i = 0; i < count; i++) {
        payloads[i] = nk_bytes_of(bytes, size_bytes);
    }
    struct raft_event event = {.type = RAFT_EVENT_PROPOSE, .u.propose = {payloads, count}};
    return solo_step(solo, &event);
}

const struct raft_message *solo_append_to(struct solo *solo, raft_id id)
{
    struct raft_event event = {.type = RAFT_EVENT_SEND, .u.send = {SOLO_STORE(id), SIZE_MAX}};
    step(solo, &event);
    return solo_sent(solo, RAFT_MESSAGE_APPEND, id);
}

bool solo_is_due(const struct solo *solo, raft_id id, bool now)
{
    for (size_t i = 0; i < solo->ready.pending_append_count; i++) {
        const struct raft_pending_append *due = &solo->ready.pending_appends[i];
        if (due->store == SOLO_STORE(id)) {
            return due->now == now;
        }
    }
    return false;
}

static void record_heartbeats(struct solo *solo, const struct liveness_ready *ready)
{
    for (size_t i = 0; i < ready->message_count; i++) {
        const struct liveness_message *message = &ready->messages[i];
        if (message->type == LIVENESS_MESSAGE_HEARTBEAT) {
            solo->heartbeats[message->store - SOLO_STORE(0)] = message->u.heartbeat;
        }
    }
}

void solo_supported_by(struct solo *solo, raft_id id)
{
    struct liveness_ready ready;
    liveness_tick(solo->liveness, solo->now_ms, false, &ready);
    record_heartbeats(solo, &ready);
    liveness_request_heartbeat(solo->liveness, SOLO_STORE(id), solo->now_ms, &ready);
    record_heartbeats(solo, &ready);
    /* Replying to the heartbeat in flight may cause a queued heartbeat to be sent, which needs a
     * reply as well. */
    for (uint64_t sent = 0; solo->heartbeats[id].number > sent;) {
        sent = solo->heartbeats[id].number;
        struct liveness_heartbeat_reply reply = {
            .number = sent,
            .sent_ms = solo->heartbeats[id].sent_ms,
            .epoch = SOLO_EPOCH,
            .support_duration_ms = (uint32_t)SOLO_TIMEOUT_MIN_MS,
        };
        liveness_receive_heartbeat_reply(solo->liveness, SOLO_STORE(id), &reply, solo->now_ms,
                                         &ready);
        record_heartbeats(solo, &ready);
    }
    solo_store_event(solo, RAFT_EVENT_SUPPORT_RECEIVED, id);
}

void solo_lead(struct solo *solo)
{
    size_t count = raft_current_configuration(solo->node)->count;
    solo_event(solo, RAFT_EVENT_CAMPAIGN);
    for (raft_id id = 2; id <= count && solo_status(solo).role == RAFT_ROLE_PRE_CANDIDATE; id++) {
        solo_receive(solo, (struct raft_message){.type = RAFT_MESSAGE_PRE_VOTE_REPLY,
                                                 .from = id,
                                                 .term = solo_status(solo).term + 1});
    }
    solo_persisted(solo);
    for (raft_id id = 2; id <= count && solo_status(solo).role == RAFT_ROLE_CANDIDATE; id++) {
        solo_receive(solo, (struct raft_message){.type = RAFT_MESSAGE_VOTE_REPLY,
                                                 .from = id,
                                                 .term = solo_status(solo).term});
    }
    NK_ASSERT(solo_status(solo).role == RAFT_ROLE_LEADER);
    solo_persisted(solo);
}

void solo_establish(struct solo *solo)
{
    solo_lead(solo);
    raft_index last = solo_status(solo).last;
    for (raft_id id = 2; id <= raft_current_configuration(solo->node)->count; id++) {
        (void)solo_append_to(solo, id);
        solo_supported_by(solo, id);
        solo_acked(solo, id, last);
    }
    NK_ASSERT(solo_status(solo).established);
    solo_apply(solo);
}

void solo_append(struct solo *solo, raft_id from, raft_term term, raft_index previous,
                 raft_term previous_term, const raft_term *terms, size_t count, raft_index commit)
{
    struct raft_entry entries[64];
    NK_ASSERT(count <= NK_COUNT_OF(entries));
    for (size_t i = 0; i < count; i++) {
        entries[i] = (struct raft_entry){previous + 1 + i, terms[i], RAFT_ENTRY_COMMAND, empty};
    }
    solo_receive(solo, (struct raft_message){
                           .type = RAFT_MESSAGE_APPEND,
                           .from = from,
                           .term = term,
                           .index = previous,
                           .index_term = previous_term,
                           .commit = commit,
                           .entries = entries,
                           .entry_count = count,
                       });
}

void solo_acked(struct solo *solo, raft_id from, raft_index index)
{
    solo_receive(solo, (struct raft_message){
                           .type = RAFT_MESSAGE_APPEND_REPLY,
                           .from = from,
                           .term = solo_status(solo).term,
                           .index = index,
                           .durable = index,
                           .epoch = SOLO_EPOCH,
                       });
}

void solo_rejected(struct solo *solo, raft_id from, raft_index rejected_index, raft_index hint,
                   raft_term hint_term)
{
    solo_receive(solo, (struct raft_message){
                           .type = RAFT_MESSAGE_APPEND_REPLY,
                           .from = from,
                           .term = solo_status(solo).term,
                           .rejected_index = rejected_index,
                           .index = hint,
                           .index_term = hint_term,
                           .epoch = SOLO_EPOCH,
                       });
}

struct raft_status solo_status(const struct solo *solo)
{
    struct raft_status status;
    raft_get_status(solo->node, solo->now_ms, &status);
    return status;
}

const struct raft_message *solo_sent(const struct solo *solo, enum raft_message_type type,
                                     raft_id to)
{
    for (size_t i = 0; i < solo->ready.message_count; i++) {
        const struct raft_message *message = &solo->ready.messages[i];
        if (message->type == type && message->to == to) {
            return message;
        }
    }
    return NULL;
}
