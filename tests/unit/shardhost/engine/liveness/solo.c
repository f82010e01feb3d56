#include "solo.h"

#include "common/base/assert.h"

struct liveness_options solo_options(void)
{
    return (struct liveness_options){
        .store = 1,
        .incarnation = 1,
        .heartbeat_ms = SOLO_HEARTBEAT_MS,
        .support_ms = SOLO_SUPPORT_MS,
        .lease_ms = SOLO_LEASE_MS,
    };
}

void solo_open(struct solo *solo)
{
    struct liveness_options options = solo_options();
    solo_open_with(solo, &options);
}

void solo_open_with(struct solo *solo, const struct liveness_options *options)
{
    *solo = (struct solo){.now_ms = 1000, .incarnation = options->incarnation};
    liveness_open(options, solo->now_ms, &solo->liveness);
    liveness_add_peer(solo->liveness, SOLO_PEER);
}

void solo_close(struct solo *solo)
{
    liveness_close(&solo->liveness);
}

bool solo_frame(struct solo *solo, uint64_t incarnation, uint64_t stream, uint64_t number)
{
    struct liveness_header header = {
        .from = SOLO_PEER,
        .to = 1,
        .from_incarnation = incarnation,
        .to_incarnation = solo->incarnation,
        .stream = stream,
        .number = number,
    };
    return liveness_receive(solo->liveness, &header, solo->now_ms, &solo->ready);
}

void solo_connect(struct solo *solo)
{
    NK_ASSERT(solo_frame(solo, 1, 1, 1));
}

void solo_tick(struct solo *solo, uint64_t after_ms)
{
    solo->now_ms += after_ms;
    liveness_tick(solo->liveness, solo->now_ms, false, &solo->ready);
}

void solo_heartbeat(struct solo *solo, uint64_t number, bool receives_from_peer)
{
    struct liveness_heartbeat heartbeat = {
        .number = number, .sent_ms = 77, .receives_from_peer = receives_from_peer};
    liveness_receive_heartbeat(solo->liveness, SOLO_PEER, &heartbeat, solo->now_ms, &solo->ready);
}

void solo_reply(struct solo *solo, uint64_t number, uint64_t sent_ms, uint64_t epoch)
{
    struct liveness_heartbeat_reply reply = {.number = number,
                                             .sent_ms = sent_ms,
                                             .epoch = epoch,
                                             .support_duration_ms = SOLO_SUPPORT_MS};
    liveness_receive_heartbeat_reply(solo->liveness, SOLO_PEER, &reply, solo->now_ms, &solo->ready);
}

bool solo_has_event(const struct solo *solo, enum liveness_event_type type)
{
    bool happened = false;
    for (size_t i = 0; i < solo->ready.event_count; i++) {
        happened = happened || solo->ready.events[i].type == type;
    }
    return happened;
}

const struct liveness_message *solo_sent(const struct solo *solo, enum liveness_message_type type)
{
    for (size_t i = 0; i < solo->ready.message_count; i++) {
        if (solo->ready.messages[i].type == type) {
            return &solo->ready.messages[i];
        }
    }
    return NULL;
}
