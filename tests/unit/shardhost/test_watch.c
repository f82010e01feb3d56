#include "test_watch.h"

#include <criterion/criterion.h>

#include "common/base/key_range.h"
#include "proto/frame.h"

static uint64_t send_poll(struct test_host *node, const char *prefix, uint64_t cursor,
                          uint32_t wait_ms, bool live, uint32_t quorum_wait_ms)
{
    struct nk_key_bound bound;
    struct nk_key_range keys = nk_key_range_of_prefix(nk_bytes_of_string(prefix), &bound);
    Norikv__Internal__V1__WatchRange range = NORIKV__INTERNAL__V1__WATCH_RANGE__INIT;
    range.start = (ProtobufCBinaryData){keys.start.size, (uint8_t *)(uintptr_t)keys.start.data};
    range.end = (ProtobufCBinaryData){keys.end.size, (uint8_t *)(uintptr_t)keys.end.data};
    Norikv__Internal__V1__WatchRange *ranges[] = {&range};
    Norikv__Internal__V1__WatchPoll poll = NORIKV__INTERNAL__V1__WATCH_POLL__INIT;
    poll.ranges = ranges;
    poll.shard = &node->shard;
    poll.cursor = &cursor;
    poll.n_ranges = poll.n_shard = poll.n_cursor = 1;
    poll.wait_ms = wait_ms;
    poll.live = live;
    poll.quorum_wait_ms = quorum_wait_ms;
    return test_host_send_message(node, NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_WATCH_POLL,
                                  &poll.base);
}

uint64_t test_watch_send(struct test_host *node, const char *prefix, uint64_t cursor,
                         uint32_t wait_ms)
{
    return send_poll(node, prefix, cursor, wait_ms, false, 0);
}

uint64_t test_watch_send_barrier(struct test_host *node, uint64_t cursor, uint32_t quorum_wait_ms)
{
    return send_poll(node, "", cursor, 0, true, quorum_wait_ms);
}

struct test_watch_result test_watch_poll_live(struct test_host *node, const char *prefix,
                                              uint64_t cursor)
{
    uint64_t id = send_poll(node, prefix, cursor, 0, true, 0);
    test_host_tick(node);
    return test_watch_result(node, id);
}

static void describe_entry(const Norikv__Internal__V1__WatchEntry *entry, struct nk_arena *arena,
                           struct nk_text *out)
{
    const Norikv__V1__WatchResponse *response = (const Norikv__V1__WatchResponse *)nk_unpack(
        &norikv__v1__watch_response__descriptor, nk_bytes_of(entry->events.data, entry->events.len),
        arena);
    cr_assert(response != NULL && response->n_events > 0);
    for (size_t i = 0; i < response->n_events; i++) {
        const Norikv__V1__Event *event = response->events[i];
        cr_assert_eq(event->kv->version->index, entry->index);
        const uint8_t *key = event->kv->key.data;
        const uint8_t *suffix = memchr(key, TEST_HOST_KEY_SEPARATOR, event->kv->key.len);
        cr_assert_not_null(suffix);
        nk_text_printf(out, "%s%s %.*s", out->size > 0 ? ", " : "",
                       norikv__v1__event__type__descriptor.values[event->type].name,
                       (int)(suffix - key), (const char *)key);
    }
}

struct test_watch_result test_watch_result(struct test_host *node, uint64_t id)
{
    cr_assert_eq(test_host_err(node, id), NK_OK);
    const Norikv__Internal__V1__ShardReply *reply = test_host_reply(node, id);
    struct nk_arena arena;
    nk_arena_init(&arena, 4096, 0);
    const Norikv__Internal__V1__WatchPollResponse *response =
        (const Norikv__Internal__V1__WatchPollResponse *)nk_unpack(
            &norikv__internal__v1__watch_poll_response__descriptor,
            nk_bytes_of(reply->response.data, reply->response.len), &arena);
    cr_assert(response != NULL && response->n_reports <= 1 && response->n_cursor <= 1);
    struct test_watch_result result = {
        .state = response->n_reports > 0 ? response->reports[0]->state : WATCH_STATE(CURRENT),
        .cursor = response->n_cursor > 0 ? response->cursor[0] : 0,
        .full = response->full,
    };
    struct nk_text events;
    nk_text_init(&events, result.events, sizeof result.events);
    for (size_t i = 0; i < response->n_entries; i++) {
        describe_entry(response->entries[i], &arena, &events);
    }
    nk_arena_deinit(&arena);
    return result;
}

struct test_watch_result test_watch_poll(struct test_host *node, const char *prefix,
                                         uint64_t cursor)
{
    uint64_t id = test_watch_send(node, prefix, cursor, 0);
    test_host_tick(node);
    return test_watch_result(node, id);
}
