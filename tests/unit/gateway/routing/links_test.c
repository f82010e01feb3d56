/* Links to shardhosts: batches, incarnations, and what happens when a frame cannot be handed over.
 */

#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/limits.h"
#include "proto/norikv/internal/v1/shard.pb-c.h"
#include "services/gateway/routing/links.h"
#include "tests/unit/fake_env/fake_env.h"

TestSuite(gateway_links, .timeout = 20);

typedef Norikv__Internal__V1__ShardRequests batch_message;

struct linking {
    struct fake_env fake;
    struct gateway_links links;
    struct gateway_inflight inflight;
    struct gateway_node node;
    size_t refused; /* how often, and with what */
    enum nk_err refused_err;
};

static void open_links(struct linking *linking)
{
    *linking =
        (struct linking){.node = {.node_id = "n1", .bus_address = "fake://n1", .listed = true}};
    fake_env_open(&linking->fake);
    static const struct gateway_link_timeouts timeouts = {100, 400, 1200};
    gateway_links_init(&linking->links, &linking->fake.env, &timeouts);
    gateway_inflight_init(&linking->inflight, NK_GATEWAY_INFLIGHT_MAX,
                          NK_GATEWAY_INFLIGHT_BYTES_MAX);
}

static bool follow(struct linking *linking)
{
    return gateway_link_update_address(&linking->links, 0, &linking->node, linking->fake.now_us);
}

static enum gateway_frame_order hear(struct linking *linking, uint64_t incarnation, uint64_t number)
{
    Norikv__Internal__V1__ShardReplies frame = NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT;
    frame.incarnation = incarnation;
    frame.number = number;
    return gateway_link_record_frame(&linking->links, 0, &frame, linking->fake.now_us);
}

/* Incarnation 7 has greeted. */
static void open_link(struct linking *linking)
{
    open_links(linking);
    cr_expect(follow(linking));
    cr_expect_eq(hear(linking, 7, 1), GATEWAY_FRAME_FIRST);
}

static void drop_all(struct linking *linking)
{
    struct gateway_entry *entry;
    while ((entry = gateway_inflight_expired(&linking->inflight, UINT64_MAX)) != NULL) {
        gateway_inflight_remove(&linking->inflight, entry);
    }
}

static void close_links(struct linking *linking)
{
    drop_all(linking);
    gateway_links_deinit(&linking->links);
    gateway_inflight_deinit(&linking->inflight);
    fake_env_close(&linking->fake);
}

static struct gateway_entry *enqueue(struct linking *linking, struct gateway_request *request,
                                     uint64_t deadline_us)
{
    struct gateway_entry *entry;
    cr_assert_eq(gateway_inflight_add(&linking->inflight, request, deadline_us, &entry), NK_OK);
    entry->shard = 3;
    gateway_link_enqueue(&linking->links, &linking->inflight, 0, entry);
    return entry;
}

/* Takes off what was refused, as it must. */
static void refused(void *ctx, uint32_t number, enum nk_err err)
{
    struct linking *linking = ctx;
    cr_expect_eq(number, 0);
    linking->refused++;
    linking->refused_err = err;
    struct nk_list *unsent = &linking->links.links[0].unsent;
    while (!nk_list_empty(unsent)) {
        gateway_inflight_remove(&linking->inflight,
                                NK_CONTAINER_OF(unsent->next, struct gateway_entry, place));
    }
}

static void flush(struct linking *linking)
{
    gateway_links_flush(&linking->links, &linking->inflight, linking->fake.now_us, refused,
                        linking);
}

static const batch_message *sent_batch(struct linking *linking)
{
    return (const batch_message *)fake_env_sent(&linking->fake, NK_FRAME_SHARD_REQUESTS);
}

Test(gateway_links, a_burst_leaves_as_one_frame_meant_for_one_incarnation)
{
    struct linking linking;
    open_link(&linking);
    struct gateway_request requests[3] = {
        {.op = GATEWAY_OP_PUT, .message = nk_bytes_of_string("put")},
        {.op = GATEWAY_OP_GET, .message = nk_bytes_of_string("get")},
        {.op = GATEWAY_OP_DELETE, .message = nk_bytes_of_string("del")},
    };
    struct gateway_entry *entries[3];
    static const uint64_t left_us[] = {5000, 5001, 1};
    for (size_t i = 0; i < NK_COUNT_OF(requests); i++) {
        entries[i] = enqueue(&linking, &requests[i], linking.fake.now_us + left_us[i]);
        cr_expect_eq(entries[i]->state, GATEWAY_ENTRY_UNSENT);
    }
    cr_expect_eq(linking.fake.frame_count, 0);
    flush(&linking);
    cr_assert_eq(linking.fake.frame_count, 1);
    const batch_message *batch = sent_batch(&linking);
    cr_expect_eq(batch->incarnation, 7);
    cr_assert_eq(batch->n_requests, 3);
    static const uint32_t timeouts_ms[] = {5, 6, 1}; /* never rounded to "too late" */
    for (size_t i = 0; i < NK_COUNT_OF(requests); i++) {
        cr_expect_eq(batch->requests[i]->id, entries[i]->id, "request %zu", i);
        cr_expect_eq(batch->requests[i]->shard, 3, "request %zu", i);
        cr_expect_eq((int)batch->requests[i]->op, (int)requests[i].op, "request %zu", i);
        cr_expect_eq(batch->requests[i]->timeout_ms, timeouts_ms[i], "request %zu", i);
        cr_expect_eq(batch->requests[i]->request.len, 3, "request %zu", i);
        cr_expect_eq(entries[i]->state, GATEWAY_ENTRY_SENT, "request %zu", i);
    }
    flush(&linking); /* nothing new */
    cr_expect_eq(linking.fake.frame_count, 1);
    close_links(&linking);
}

Test(gateway_links, large_requests_take_several_frames_within_their_limit)
{
    struct linking linking;
    open_link(&linking);
    size_t sizes[] = {NK_FRAME_BYTES_SOFT / 2, NK_FRAME_BYTES_SOFT / 2, 1, NK_REQUEST_BYTES_MAX, 1};
    struct gateway_request requests[NK_COUNT_OF(sizes)];
    uint8_t *bytes = nk_alloc_zero(1, NK_REQUEST_BYTES_MAX);
    for (size_t i = 0; i < NK_COUNT_OF(sizes); i++) {
        requests[i] =
            (struct gateway_request){.op = GATEWAY_OP_PUT, .message = nk_bytes_of(bytes, sizes[i])};
        (void)enqueue(&linking, &requests[i], UINT64_MAX);
    }
    flush(&linking);
    static const size_t counts[] = {1, 2, 1, 1};
    cr_assert_eq(linking.fake.frame_count, NK_COUNT_OF(counts));
    for (size_t i = 0; i < NK_COUNT_OF(counts); i++) {
        const batch_message *batch =
            (const batch_message *)fake_env_message(&linking.fake, &linking.fake.frames[i]);
        cr_expect_eq(batch->n_requests, counts[i], "frame %zu", i);
        cr_expect_leq(linking.fake.frames[i].bytes.size, NK_FRAME_BYTES_MAX, "frame %zu", i);
        cr_expect_eq(batch->requests[0]->timeout_ms, UINT32_MAX, "frame %zu", i);
    }
    close_links(&linking);
    nk_free(bytes);
}

Test(gateway_links, very_many_small_requests_are_bounded_in_number)
{
    struct linking linking;
    open_link(&linking);
    static struct gateway_request requests[10000];
    for (size_t i = 0; i < NK_COUNT_OF(requests); i++) {
        requests[i] = (struct gateway_request){.op = GATEWAY_OP_GET};
        (void)enqueue(&linking, &requests[i], UINT64_MAX);
    }
    flush(&linking);
    cr_expect_eq(linking.fake.frame_count, 2);
    cr_expect_eq(sent_batch(&linking)->n_requests, 10000 - 8192);
    close_links(&linking);
}

Test(gateway_links, whatever_frame_is_refused_its_requests_stay_to_be_taken_off)
{
    static const enum nk_err errs[] = {NK_BUSY, NK_UNAVAILABLE};
    for (uint64_t nth = 1; nth <= 3; nth++) {
        struct linking linking;
        open_link(&linking);
        struct gateway_request requests[3];
        uint8_t *bytes = nk_alloc_zero(1, NK_FRAME_BYTES_SOFT);
        for (size_t i = 0; i < NK_COUNT_OF(requests); i++) { /* one frame each */
            requests[i] = (struct gateway_request){
                .op = GATEWAY_OP_PUT, .message = nk_bytes_of(bytes, NK_FRAME_BYTES_SOFT)};
            (void)enqueue(&linking, &requests[i], UINT64_MAX);
        }
        enum nk_err err = errs[nth % 2];
        fake_env_fail(&linking.fake, FAKE_ENV_NET_SEND, nth, err);
        flush(&linking);
        cr_expect_eq(linking.fake.frame_count, nth - 1);
        cr_expect_eq(linking.refused, 1, "frame %llu", (unsigned long long)nth);
        cr_expect_eq(linking.refused_err, err, "frame %llu", (unsigned long long)nth);
        cr_expect_eq(linking.inflight.count, nth - 1); /* those that had been sent */
        close_links(&linking);
        nk_free(bytes);
    }
}

Test(gateway_links, a_link_that_cannot_be_opened_is_tried_again)
{
    struct linking linking;
    open_links(&linking);
    fake_env_fail(&linking.fake, FAKE_ENV_NET_OPEN, 1, NK_BUSY);
    (void)follow(&linking);
    cr_expect_eq(linking.fake.log_counts[NK_LOG_WARN], 1);
    cr_expect_eq(fake_env_link_count(&linking.fake), 0);
    uint64_t next_us = UINT64_MAX;
    linking.fake.now_us += 1200;
    cr_expect_eq(gateway_link_check(&linking.links, 0, linking.fake.now_us, &next_us),
                 GATEWAY_SILENCE_BROKEN);
    cr_expect_eq(fake_env_link_count(&linking.fake), 1);
    close_links(&linking);
}

/* Its shardhost stands still: what was sent will be answered. */
Test(gateway_links, a_link_over_a_socket_file_does_not_break)
{
    struct linking linking;
    open_link(&linking);
    struct gateway_link *link = &linking.links.links[0];
    (void)snprintf(link->address, sizeof link->address, "ipc:///data/run/shardhost.bus");
    nk_peer peer = link->peer;
    uint64_t next_us = UINT64_MAX;
    cr_expect_eq(gateway_link_check(&linking.links, 0, linking.fake.now_us + 100000, &next_us),
                 GATEWAY_SILENCE_LONG);
    cr_expect_eq(link->peer, peer);
    close_links(&linking);
}

Test(gateway_links, a_link_follows_its_node)
{
    static const struct {
        const char *address;
        bool listed;
        bool heard;
        bool lost;
        bool open;
    } cases[] = {
        {"fake://n1", true, true, false, true},  {"fake://n1", true, false, false, true},
        {"fake://n1", false, true, false, true}, /* gossip has forgotten it */
        {"fake://new", true, true, true, true},  {"fake://n1", false, false, true, false},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct linking linking;
        open_link(&linking);
        (void)snprintf(linking.node.bus_address, sizeof linking.node.bus_address, "%s",
                       cases[i].address);
        linking.node.listed = cases[i].listed;
        linking.node.reachable = cases[i].heard;
        cr_expect_eq(follow(&linking), cases[i].lost, "case %zu", i);
        cr_expect_eq(fake_env_link(&linking.fake, cases[i].address) != 0, cases[i].open, "case %zu",
                     i);
        cr_expect_eq(fake_env_link_count(&linking.fake), cases[i].open ? 1 : 0, "case %zu", i);
        close_links(&linking);
    }
}

Test(gateway_links, the_numbers_of_frames_show_what_was_lost)
{
    static const struct {
        uint64_t incarnation;
        uint64_t number;
        enum gateway_frame_order heard;
    } cases[] = {
        {7, 3, GATEWAY_FRAME_NEXT},  {7, 4, GATEWAY_FRAME_GAP}, {7, 2, GATEWAY_FRAME_GAP},
        {7, 1, GATEWAY_FRAME_FIRST}, {7, 0, GATEWAY_FRAME_GAP}, {8, 1, GATEWAY_FRAME_FIRST},
        {8, 3, GATEWAY_FRAME_GAP},   {0, 1, GATEWAY_FRAME_GAP},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct linking linking;
        open_link(&linking);
        cr_expect_eq(hear(&linking, 7, 2), GATEWAY_FRAME_NEXT);
        nk_peer peer = linking.links.links[0].peer;
        cr_expect_eq(gateway_links_find(&linking.links, peer), 0);
        cr_expect_eq(hear(&linking, cases[i].incarnation, cases[i].number), cases[i].heard,
                     "case %zu", i);
        bool reopened = linking.links.links[0].peer != peer;
        cr_expect_eq(reopened, cases[i].heard == GATEWAY_FRAME_GAP, "case %zu", i);
        if (reopened) {
            cr_expect_eq(gateway_links_find(&linking.links, peer), GATEWAY_NODE_NONE);
            cr_expect_eq(hear(&linking, 7, 1), GATEWAY_FRAME_FIRST, "case %zu", i);
        }
        close_links(&linking);
    }
}

/* Durations of the test are microseconds. */
Test(gateway_links, a_silent_shardhost_is_greeted_and_in_the_end_called_anew)
{
    struct linking linking;
    open_link(&linking);
    uint64_t start_us = linking.fake.now_us;
    static const struct {
        uint64_t after_us;
        enum gateway_silence silence;
    } cases[] = {{399, GATEWAY_SILENCE_NONE},
                 {400, GATEWAY_SILENCE_LONG},
                 {1199, GATEWAY_SILENCE_LONG},
                 {1200, GATEWAY_SILENCE_BROKEN},
                 {1201, GATEWAY_SILENCE_NONE}};
    nk_peer peer = linking.links.links[0].peer;
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        uint64_t next_us = UINT64_MAX;
        linking.fake.now_us = start_us + cases[i].after_us;
        cr_expect_eq(gateway_link_check(&linking.links, 0, linking.fake.now_us, &next_us),
                     cases[i].silence, "case %zu", i);
        cr_expect_gt(next_us, linking.fake.now_us, "case %zu", i);
        cr_expect_eq(linking.links.links[0].peer != peer, cases[i].after_us >= 1200, "case %zu", i);
    }
    cr_expect_eq(linking.fake.frame_count,
                 2); /* greetings: the first one, and the new connection */
    const batch_message *greeting = sent_batch(&linking);
    cr_expect_eq(greeting->incarnation, 0);
    cr_expect_eq(greeting->n_requests, 0);
    gateway_links_extend_timeouts(&linking.links, 5000, linking.fake.now_us);
    cr_expect_eq(linking.links.links[0].heard_us, linking.fake.now_us);
    close_links(&linking);
}

Test(gateway_links, a_cancelled_request_is_named_in_the_next_batch_to_who_has_it)
{
    struct linking linking;
    open_link(&linking);
    struct gateway_request sent = {.op = GATEWAY_OP_GET};
    struct gateway_request unsent = {.op = GATEWAY_OP_GET};
    struct gateway_entry *entry = enqueue(&linking, &sent, UINT64_MAX);
    flush(&linking);
    uint64_t id = entry->id;
    gateway_link_cancel(&linking.links, entry);
    gateway_inflight_remove(&linking.inflight, entry);
    entry = enqueue(&linking, &unsent, UINT64_MAX);
    gateway_link_cancel(&linking.links, entry); /* it was not sent */
    gateway_inflight_remove(&linking.inflight, entry);
    flush(&linking);
    const batch_message *batch = sent_batch(&linking);
    cr_expect_eq(batch->n_requests, 0);
    cr_assert_eq(batch->n_cancelled, 1);
    cr_expect_eq(batch->cancelled[0], id);
    close_links(&linking);
}

Test(gateway_links, a_new_connection_hears_nothing_of_what_the_one_before_had)
{
    struct linking linking;
    open_link(&linking);
    struct gateway_request request = {.op = GATEWAY_OP_GET};
    struct gateway_entry *entry = enqueue(&linking, &request, UINT64_MAX);
    flush(&linking);
    gateway_link_cancel(&linking.links, entry);
    cr_expect_eq(hear(&linking, 7, 9), GATEWAY_FRAME_GAP);
    fake_env_clear_sent(&linking.fake);
    flush(&linking);
    cr_expect_eq(linking.fake.frame_count, 0);
    close_links(&linking);
}

/* ---- Slow and failing paths ---- */

static const struct gateway_link_timeouts default_patience = {
    100 * NK_US_PER_MS, 400 * NK_US_PER_MS, 1200 * NK_US_PER_MS};

static enum gateway_silence check_after(struct linking *linking, uint64_t span_ms)
{
    uint64_t next_us = UINT64_MAX;
    fake_env_advance(&linking->fake, span_ms);
    return gateway_link_check(&linking->links, 0, linking->fake.now_us, &next_us);
}

/* Delivers the next frame of the shardhost. */
static enum gateway_frame_order hear_next(struct linking *linking, uint64_t acknowledged,
                                          struct nk_bytes fragment)
{
    Norikv__Internal__V1__ShardReplies frame = NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT;
    frame.incarnation = 7;
    frame.number = linking->links.links[0].number + 1;
    frame.acknowledged = acknowledged;
    frame.fragment = (ProtobufCBinaryData){fragment.size, (uint8_t *)fragment.data};
    frame.more_fragments = fragment.size > 0;
    return gateway_link_record_frame(&linking->links, 0, &frame, linking->fake.now_us);
}

/* Opens a link with the default timeouts, whose greeting is acknowledged after one round trip. */
static void open_distant_link(struct linking *linking, uint64_t round_trip_ms)
{
    open_links(linking);
    linking->links.timeouts = default_patience;
    cr_expect(follow(linking));
    (void)check_after(linking, 0);
    fake_env_advance(&linking->fake, round_trip_ms);
    cr_expect_eq(hear_next(linking, 1, (struct nk_bytes){0}), GATEWAY_FRAME_FIRST);
}

Test(gateway_links, a_new_link_is_replaced_only_after_the_setup_timeout)
{
    struct linking linking;
    open_links(&linking);
    linking.links.timeouts = default_patience;
    cr_expect(follow(&linking));
    cr_expect_eq(check_after(&linking, NK_LINK_SETUP_TIMEOUT_MS - 1), GATEWAY_SILENCE_LONG);
    cr_expect_eq(check_after(&linking, 1), GATEWAY_SILENCE_BROKEN);
    close_links(&linking);
}

Test(gateway_links, timeouts_grow_with_the_round_trip_time)
{
    static const struct {
        uint64_t round_trip_ms;
        uint64_t silent_ms;
        uint64_t broken_ms;
    } cases[] = {{0, 400, 1200}, {50, 550, 1450}, {500, 1900, 3700}};
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct linking linking;
        open_distant_link(&linking, cases[i].round_trip_ms);
        cr_expect_eq(check_after(&linking, cases[i].silent_ms - 1), GATEWAY_SILENCE_NONE);
        cr_expect_eq(check_after(&linking, 1), GATEWAY_SILENCE_LONG);
        cr_expect_eq(check_after(&linking, cases[i].broken_ms - cases[i].silent_ms - 1),
                     GATEWAY_SILENCE_LONG);
        cr_expect_eq(check_after(&linking, 1), GATEWAY_SILENCE_BROKEN);
        close_links(&linking);
    }
}

Test(gateway_links, heartbeats_do_not_hide_a_batch_that_is_never_acknowledged)
{
    static const struct {
        size_t request_bytes;
        uint64_t acknowledged;
        const char *fragment;
        uint64_t silent_ms;
    } cases[] = {
        {1, 1, "", 900},

        /* The size of the batch does not delay the detection. */
        {NK_MIB, 1, "", 900},

        /* The acknowledgment may be queued behind replies. */
        {1, 1, "data", UINT64_MAX},

        /* Release 0.5.0 acknowledges nothing. */
        {1, 0, "", UINT64_MAX},
        {1, 2, "", UINT64_MAX},
    };
    uint8_t *bytes = nk_alloc_zero(1, NK_MIB);
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct linking linking;
        open_distant_link(&linking, 0);
        if (cases[i].acknowledged == 0) {
            /* Release 0.5.0 has not acknowledged the greeting either. */
            linking.links.links[0].acknowledged_batch = 0;
        }
        struct gateway_request request = {.op = GATEWAY_OP_PUT,
                                          .message = nk_bytes_of(bytes, cases[i].request_bytes)};
        (void)enqueue(&linking, &request, UINT64_MAX);
        flush(&linking);
        uint64_t silent_ms = UINT64_MAX;
        for (uint64_t ms = 100; ms <= 10000 && silent_ms == UINT64_MAX; ms += 100) {
            (void)hear_next(&linking, cases[i].acknowledged, nk_bytes_of_string(cases[i].fragment));
            silent_ms = check_after(&linking, 100) != GATEWAY_SILENCE_NONE ? ms : silent_ms;
        }
        cr_expect_eq(silent_ms, cases[i].silent_ms, "case %zu", i);
        close_links(&linking);
    }
    nk_free(bytes);
}

Test(gateway_links, a_large_batch_may_be_slow_while_its_fragments_are_acknowledged)
{
    struct linking linking;
    open_distant_link(&linking, 0);
    uint8_t *bytes = nk_alloc_zero(1, NK_MIB);
    struct gateway_request request = {.op = GATEWAY_OP_PUT, .message = nk_bytes_of(bytes, NK_MIB)};
    (void)enqueue(&linking, &request, UINT64_MAX);
    fake_env_clear_sent(&linking.fake);
    flush(&linking);
    cr_expect(sent_batch(&linking)->more_fragments);

    /* One fragment arrives every 500 ms, until the path fails after the tenth. */
    uint64_t ms = 0;
    while (ms < 10000 && check_after(&linking, 100) == GATEWAY_SILENCE_NONE) {
        ms += 100;
        (void)hear_next(&linking, 1 + nk_min_u64(ms / 500, 10), (struct nk_bytes){0});
        flush(&linking);
    }
    cr_expect_eq(ms + 100, 5000 + 2400);
    close_links(&linking);
    nk_free(bytes);
}

Test(gateway_links, large_requests_wait_for_the_send_window_and_small_ones_overtake_them)
{
    struct linking linking;
    open_distant_link(&linking, 0);
    uint8_t *bytes = nk_alloc_zero(1, NK_MIB);
    struct gateway_request requests[] = {
        {.op = GATEWAY_OP_PUT, .message = nk_bytes_of(bytes, NK_MIB)},
        {.op = GATEWAY_OP_PUT, .message = nk_bytes_of(bytes, NK_MIB)},
        {.op = GATEWAY_OP_GET, .message = nk_bytes_of_string("get")},
    };
    (void)enqueue(&linking, &requests[0], UINT64_MAX);
    const struct gateway_entry *second = enqueue(&linking, &requests[1], UINT64_MAX);
    flush(&linking);
    cr_expect_lt(sent_batch(&linking)->fragment_offset, 16 * NK_KIB);
    cr_expect(sent_batch(&linking)->acknowledgment_requested);
    cr_expect_eq(second->state, GATEWAY_ENTRY_UNSENT);

    const struct gateway_entry *small = enqueue(&linking, &requests[2], UINT64_MAX);
    flush(&linking);
    cr_expect_eq(small->state, GATEWAY_ENTRY_SENT);
    cr_expect_eq(second->state, GATEWAY_ENTRY_UNSENT);

    /* The window doubles in each round trip. */
    for (size_t round = 0; round < 7; round++) {
        uint64_t number = sent_batch(&linking)->number;
        fake_env_clear_sent(&linking.fake);
        (void)hear_next(&linking, number, (struct nk_bytes){0});
        flush(&linking);
    }
    cr_expect_eq(second->state, GATEWAY_ENTRY_SENT);
    cr_expect_not(sent_batch(&linking)->more_fragments);
    close_links(&linking);
    nk_free(bytes);
}

Test(gateway_links, a_partly_sent_batch_is_not_continued_to_a_new_incarnation)
{
    struct linking linking;
    open_distant_link(&linking, 0);
    uint8_t *bytes = nk_alloc_zero(1, NK_MIB);
    struct gateway_request request = {.op = GATEWAY_OP_PUT, .message = nk_bytes_of(bytes, NK_MIB)};
    (void)enqueue(&linking, &request, UINT64_MAX);
    flush(&linking);
    fake_env_clear_sent(&linking.fake);
    cr_expect_eq(hear(&linking, 8, 1), GATEWAY_FRAME_FIRST);
    flush(&linking);
    cr_expect_eq(linking.fake.frame_count, 0);
    close_links(&linking);
    nk_free(bytes);
}

Test(gateway_links, only_slow_transfers_extend_the_timeouts)
{
    static const struct {
        uint64_t transfer_ms;
        uint64_t silent_ms;
    } cases[] = {{100, 400}, {200, 800}, {1000, 1900}};
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct linking linking;
        open_distant_link(&linking, 0);
        (void)hear_next(&linking, 1, nk_bytes_of_string("first"));
        fake_env_advance(&linking.fake, cases[i].transfer_ms);
        (void)hear_next(&linking, 1, nk_bytes_of_string("second"));
        cr_expect_eq(check_after(&linking, cases[i].silent_ms - 1), GATEWAY_SILENCE_NONE);
        cr_expect_eq(check_after(&linking, 1), GATEWAY_SILENCE_LONG);
        (void)check_after(&linking, 3000);
        cr_expect_eq(linking.links.congestion_us, 0);
        close_links(&linking);
    }
}

Test(gateway_links, fragments_are_bounded_and_do_not_outlive_their_connection)
{
    struct linking linking;
    open_distant_link(&linking, 0);
    const struct nk_buf *fragments = &linking.links.links[0].fragments;
    uint8_t *bytes = nk_alloc_zero(1, NK_FRAME_BYTES_MAX);
    cr_expect_eq(hear_next(&linking, 1, nk_bytes_of(bytes, 10)), GATEWAY_FRAME_NEXT);
    cr_expect_eq(fragments->size, 10);
    cr_expect_eq(hear(&linking, 8, 1), GATEWAY_FRAME_FIRST);
    cr_expect_eq(fragments->size, 0);
    cr_expect_eq(hear(&linking, 7, 1), GATEWAY_FRAME_FIRST);
    cr_expect_eq(hear_next(&linking, 1, nk_bytes_of(bytes, 1)), GATEWAY_FRAME_NEXT);
    cr_expect_eq(hear_next(&linking, 1, nk_bytes_of(bytes, NK_FRAME_BYTES_MAX)), GATEWAY_FRAME_GAP);
    cr_expect_eq(fragments->size, 0);
    close_links(&linking);
    nk_free(bytes);
}

Test(gateway_links, the_rest_of_a_canceled_request_is_not_sent)
{
    struct linking linking;
    open_distant_link(&linking, 0);
    uint8_t *bytes = nk_alloc_zero(1, NK_MIB);
    struct gateway_request request = {.op = GATEWAY_OP_PUT, .message = nk_bytes_of(bytes, NK_MIB)};
    const struct gateway_entry *entry = enqueue(&linking, &request, UINT64_MAX);
    flush(&linking);
    uint64_t number = sent_batch(&linking)->number;
    gateway_link_cancel(&linking.links, entry);
    fake_env_clear_sent(&linking.fake);
    (void)hear_next(&linking, number, (struct nk_bytes){0});
    flush(&linking);
    cr_expect_eq(linking.fake.frame_count, 0);
    close_links(&linking);
    nk_free(bytes);
}

Test(gateway_links, a_relayed_link_has_a_send_window_before_the_first_acknowledgment)
{
    struct linking linking;
    open_distant_link(&linking, 0);
    gateway_link_open_relayed(&linking.links, 1, 0, linking.fake.now_us);
    uint8_t *bytes = nk_alloc_zero(1, NK_MIB);
    struct gateway_request request = {.op = GATEWAY_OP_PUT, .message = nk_bytes_of(bytes, NK_MIB)};
    struct gateway_entry *entry;
    cr_assert_eq(gateway_inflight_add(&linking.inflight, &request, UINT64_MAX, &entry), NK_OK);
    gateway_link_enqueue(&linking.links, &linking.inflight, gateway_link_relayed(1), entry);
    flush(&linking);
    cr_expect(sent_batch(&linking)->more_fragments);
    close_links(&linking);
    nk_free(bytes);
}
