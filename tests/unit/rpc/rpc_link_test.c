/* Tests the links of the RPC client: batching, frame numbers, timeouts and the send window. */

#include <criterion/criterion.h>

#include "common/base/alloc.h"
#include "common/rpc/rpc_link.h"
#include "tests/unit/fake_env/fake_env.h"

TestSuite(rpc_link, .timeout = 20);

#define PUT    NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_PUT
#define GET    NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_GET
#define DELETE NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_DELETE

typedef Norikv__Internal__V1__ShardRequests batch_message;

struct fixture {
    struct fake_env fake;
    struct nk_rpc_client *client;

    /* The direct link to target 0. */
    struct nk_rpc_link *link;
    uint64_t last_id;

    /* The number of failed requests, and the most recent failure. */
    size_t failure_count;
    enum nk_rpc_failure failure;
};

static void record_failure(void *ctx, struct nk_rpc_request *request, enum nk_rpc_failure failure)
{
    struct fixture *fixture = ctx;
    cr_expect_eq(request->state, failure == NK_RPC_OVERDUE ? NK_RPC_SENT : NK_RPC_IDLE);
    fixture->failure_count++;
    fixture->failure = failure;
}

/* Opens a client whose timeouts are a few hundred microseconds. */
static void open_client(struct fixture *fixture)
{
    static const struct nk_rpc_handler handler = {.failed = record_failure};
    *fixture = (struct fixture){0};
    fake_env_open(&fixture->fake);
    nk_rpc_open(&fixture->fake.env, (struct nk_rpc_timeouts){100, 400, 1200}, &handler, fixture,
                &fixture->client);
}

static void set_address(struct fixture *fixture, const char *address)
{
    struct nk_rpc_endpoint endpoint = {.node_id = "n1", .address = address};
    nk_rpc_set_target(fixture->client, 0, &endpoint, fixture->fake.now_us);
    fixture->link = &fixture->client->targets[0]->direct;
}

static enum nk_rpc_frame_order receive_frame(struct fixture *fixture, uint64_t incarnation,
                                             uint64_t number)
{
    Norikv__Internal__V1__ShardReplies frame = NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT;
    frame.incarnation = incarnation;
    frame.number = number;
    return nk_rpc_link_record_frame(fixture->client, fixture->link, &frame, fixture->fake.now_us);
}

/* Opens a link on which incarnation 7 has sent its first frame. */
static void open_link(struct fixture *fixture)
{
    open_client(fixture);
    set_address(fixture, "fake://n1");
    cr_expect_eq(receive_frame(fixture, 7, 1), NK_RPC_FRAME_FIRST);
}

static void detach_request(void *, struct nk_rpc_request *request)
{
    nk_rpc_detach(request);
}

static void close_client(struct fixture *fixture)
{
    nk_rpc_for_each(fixture->client, NK_RPC_QUEUED, detach_request);
    nk_rpc_for_each(fixture->client, NK_RPC_SENT, detach_request);
    nk_rpc_close(&fixture->client);
    fake_env_close(&fixture->fake);
}

static void enqueue(struct fixture *fixture, struct nk_rpc_request *request, uint64_t deadline_us)
{
    request->id = ++fixture->last_id;
    request->shard = 3;
    request->deadline_us = deadline_us;
    nk_rpc_enqueue(fixture->client, 0, request);
}

static void flush(struct fixture *fixture)
{
    nk_rpc_flush(fixture->client, fixture->fake.now_us);
}

static enum nk_rpc_silence check_link(struct fixture *fixture)
{
    fixture->client->next_check_us = UINT64_MAX;
    return nk_rpc_link_check(fixture->client, fixture->link, fixture->fake.now_us);
}

static const batch_message *sent_batch(struct fixture *fixture)
{
    return (const batch_message *)fake_env_sent(&fixture->fake, NK_FRAME_SHARD_REQUESTS);
}

Test(rpc_link, sends_queued_requests_as_one_batch)
{
    struct fixture fixture;
    open_link(&fixture);
    struct nk_rpc_request requests[3] = {
        {.op = PUT, .message = nk_bytes_of_string("put")},
        {.op = GET, .message = nk_bytes_of_string("get")},
        {.op = DELETE, .message = nk_bytes_of_string("del")},
    };
    static const uint64_t remaining_us[] = {5000, 5001, 1};
    for (size_t i = 0; i < NK_COUNT_OF(requests); i++) {
        enqueue(&fixture, &requests[i], fixture.fake.now_us + remaining_us[i]);
        cr_expect_eq(requests[i].state, NK_RPC_QUEUED);
    }
    cr_expect_eq(fixture.fake.frame_count, 0);
    flush(&fixture);
    cr_assert_eq(fixture.fake.frame_count, 1);
    const batch_message *batch = sent_batch(&fixture);
    cr_expect_eq(batch->incarnation, 7);
    cr_assert_eq(batch->n_requests, 3);

    /* Timeouts are rounded up, because 0 would mean that the request has expired. */
    static const uint32_t timeouts_ms[] = {5, 6, 1};
    for (size_t i = 0; i < NK_COUNT_OF(requests); i++) {
        cr_expect_eq(batch->requests[i]->id, requests[i].id, "request %zu", i);
        cr_expect_eq(batch->requests[i]->shard, 3, "request %zu", i);
        cr_expect_eq((int)batch->requests[i]->op, (int)requests[i].op, "request %zu", i);
        cr_expect_eq(batch->requests[i]->timeout_ms, timeouts_ms[i], "request %zu", i);
        cr_expect_eq(batch->requests[i]->request.len, 3, "request %zu", i);
        cr_expect_eq(requests[i].state, NK_RPC_SENT, "request %zu", i);
    }
    flush(&fixture);
    cr_expect_eq(fixture.fake.frame_count, 1);
    close_client(&fixture);
}

Test(rpc_link, splits_batches_at_the_frame_size_limit)
{
    struct fixture fixture;
    open_link(&fixture);
    size_t sizes[] = {NK_FRAME_BYTES_SOFT / 2, NK_FRAME_BYTES_SOFT / 2, 1, NK_REQUEST_BYTES_MAX, 1};
    struct nk_rpc_request requests[NK_COUNT_OF(sizes)];
    uint8_t *bytes = nk_alloc_zero(1, NK_REQUEST_BYTES_MAX);
    for (size_t i = 0; i < NK_COUNT_OF(sizes); i++) {
        requests[i] = (struct nk_rpc_request){.op = PUT, .message = nk_bytes_of(bytes, sizes[i])};
        enqueue(&fixture, &requests[i], UINT64_MAX);
    }
    flush(&fixture);
    static const size_t counts[] = {1, 2, 1, 1};
    cr_assert_eq(fixture.fake.frame_count, NK_COUNT_OF(counts));
    for (size_t i = 0; i < NK_COUNT_OF(counts); i++) {
        const batch_message *batch =
            (const batch_message *)fake_env_message(&fixture.fake, &fixture.fake.frames[i]);
        cr_expect_eq(batch->n_requests, counts[i], "frame %zu", i);
        cr_expect_leq(fixture.fake.frames[i].bytes.size, NK_FRAME_BYTES_MAX, "frame %zu", i);
        cr_expect_eq(batch->requests[0]->timeout_ms, UINT32_MAX, "frame %zu", i);
    }
    close_client(&fixture);
    nk_free(bytes);
}

Test(rpc_link, limits_the_number_of_requests_per_batch)
{
    struct fixture fixture;
    open_link(&fixture);
    static struct nk_rpc_request requests[10000];
    for (size_t i = 0; i < NK_COUNT_OF(requests); i++) {
        requests[i] = (struct nk_rpc_request){.op = GET};
        enqueue(&fixture, &requests[i], UINT64_MAX);
    }
    flush(&fixture);
    cr_expect_eq(fixture.fake.frame_count, 2);
    cr_expect_eq(sent_batch(&fixture)->n_requests, 10000 - 8192);
    close_client(&fixture);
}

Test(rpc_link, fails_the_queued_requests_when_a_send_fails)
{
    static const enum nk_err errs[] = {NK_BUSY, NK_UNAVAILABLE};
    for (uint64_t nth = 1; nth <= 3; nth++) {
        struct fixture fixture;
        open_link(&fixture);
        struct nk_rpc_request requests[3];
        uint8_t *bytes = nk_alloc_zero(1, NK_FRAME_BYTES_SOFT);

        /* Each request fills one frame. */
        for (size_t i = 0; i < NK_COUNT_OF(requests); i++) {
            requests[i] = (struct nk_rpc_request){
                .op = PUT, .message = nk_bytes_of(bytes, NK_FRAME_BYTES_SOFT)};
            enqueue(&fixture, &requests[i], UINT64_MAX);
        }
        enum nk_err err = errs[nth % 2];
        fake_env_fail(&fixture.fake, FAKE_ENV_NET_SEND, nth, err);
        flush(&fixture);
        cr_expect_eq(fixture.fake.frame_count, nth - 1);
        cr_expect_eq(fixture.failure_count, NK_COUNT_OF(requests) - (nth - 1));
        cr_expect_eq(fixture.failure, err == NK_BUSY ? NK_RPC_QUEUE_FULL : NK_RPC_DISCONNECTED);
        for (size_t i = 0; i < NK_COUNT_OF(requests); i++) {
            cr_expect_eq(requests[i].state, i < nth - 1 ? NK_RPC_SENT : NK_RPC_IDLE);
        }
        close_client(&fixture);
        nk_free(bytes);
    }
}

Test(rpc_link, retries_a_failed_connect)
{
    struct fixture fixture;
    open_client(&fixture);
    fake_env_fail(&fixture.fake, FAKE_ENV_NET_OPEN, 1, NK_BUSY);
    set_address(&fixture, "fake://n1");
    cr_expect_eq(fixture.fake.log_counts[NK_LOG_WARN], 1);
    cr_expect_eq(fake_env_link_count(&fixture.fake), 0);
    fixture.fake.now_us += 1200;
    cr_expect_eq(check_link(&fixture), NK_RPC_SILENCE_BROKEN);
    cr_expect_eq(fake_env_link_count(&fixture.fake), 1);
    close_client(&fixture);
}

/* Silence on a Unix socket means that the shardhost is paused and will respond later. */
Test(rpc_link, does_not_reopen_a_silent_unix_socket)
{
    struct fixture fixture;
    open_client(&fixture);
    set_address(&fixture, "ipc://run/shardhost.bus");
    cr_expect_eq(receive_frame(&fixture, 7, 1), NK_RPC_FRAME_FIRST);
    nk_peer peer = fixture.link->peer;
    fixture.fake.now_us += 100000;
    cr_expect_eq(check_link(&fixture), NK_RPC_SILENCE_LONG);
    cr_expect_eq(fixture.link->peer, peer);
    close_client(&fixture);
}

Test(rpc_link, reconnects_when_the_address_changes)
{
    static const struct {
        const char *address;
        bool lost;
        bool open;
    } cases[] = {{"fake://n1", false, true}, {"fake://new", true, true}, {"", true, false}};
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct fixture fixture;
        open_link(&fixture);
        struct nk_rpc_request request = {.op = GET};
        enqueue(&fixture, &request, UINT64_MAX);
        flush(&fixture);
        set_address(&fixture, cases[i].address);
        cr_expect_eq(fixture.failure_count == 1 && fixture.failure == NK_RPC_LOST, cases[i].lost,
                     "case %zu", i);
        cr_expect(!cases[i].open || fake_env_link(&fixture.fake, cases[i].address) != 0, "case %zu",
                  i);
        cr_expect_eq(fake_env_link_count(&fixture.fake), cases[i].open ? 1 : 0, "case %zu", i);
        close_client(&fixture);
    }
}

Test(rpc_link, detects_gaps_and_restarts_in_frame_numbers)
{
    static const struct {
        uint64_t incarnation;
        uint64_t number;
        enum nk_rpc_frame_order order;
    } cases[] = {
        {7, 3, NK_RPC_FRAME_NEXT},  {7, 4, NK_RPC_FRAME_GAP}, {7, 2, NK_RPC_FRAME_GAP},
        {7, 1, NK_RPC_FRAME_FIRST}, {7, 0, NK_RPC_FRAME_GAP}, {8, 1, NK_RPC_FRAME_FIRST},
        {8, 3, NK_RPC_FRAME_GAP},   {0, 1, NK_RPC_FRAME_GAP},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct fixture fixture;
        open_link(&fixture);
        cr_expect_eq(receive_frame(&fixture, 7, 2), NK_RPC_FRAME_NEXT);
        nk_peer peer = fixture.link->peer;
        cr_expect(nk_rpc_owns(fixture.client, peer));
        cr_expect_eq(receive_frame(&fixture, cases[i].incarnation, cases[i].number), cases[i].order,
                     "case %zu", i);
        bool reopened = fixture.link->peer != peer;
        cr_expect_eq(reopened, cases[i].order == NK_RPC_FRAME_GAP, "case %zu", i);
        if (reopened) {
            cr_expect_not(nk_rpc_owns(fixture.client, peer));
            cr_expect_eq(receive_frame(&fixture, 7, 1), NK_RPC_FRAME_FIRST, "case %zu", i);
        }
        close_client(&fixture);
    }
}

Test(rpc_link, pings_a_silent_shardhost_and_then_reconnects)
{
    struct fixture fixture;
    open_link(&fixture);
    uint64_t start_us = fixture.fake.now_us;
    static const struct {
        uint64_t after_us;
        enum nk_rpc_silence silence;
    } cases[] = {{399, NK_RPC_SILENCE_NONE},
                 {400, NK_RPC_SILENCE_LONG},
                 {1199, NK_RPC_SILENCE_LONG},
                 {1200, NK_RPC_SILENCE_BROKEN},
                 {1201, NK_RPC_SILENCE_NONE}};
    nk_peer peer = fixture.link->peer;
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        fixture.fake.now_us = start_us + cases[i].after_us;
        cr_expect_eq(check_link(&fixture), cases[i].silence, "case %zu", i);
        cr_expect_gt(fixture.client->next_check_us, fixture.fake.now_us, "case %zu", i);
        cr_expect_eq(fixture.link->peer != peer, cases[i].after_us >= 1200, "case %zu", i);
    }

    /* One ping was sent on the old connection and one on the new connection. */
    cr_expect_eq(fixture.fake.frame_count, 2);
    const batch_message *ping = sent_batch(&fixture);
    cr_expect_eq(ping->incarnation, 0);
    cr_expect_eq(ping->n_requests, 0);

    /* If the local process is paused, the timeouts are extended, but the last receive time never
     * moves past the current time. */
    fixture.client->next_check_us = 0;
    fixture.client->last_check_us = fixture.fake.now_us - 5000;
    (void)nk_rpc_check(fixture.client, fixture.fake.now_us);
    cr_expect_eq(fixture.link->received_us, fixture.fake.now_us);
    close_client(&fixture);
}

Test(rpc_link, reports_a_cancellation_only_for_a_sent_request)
{
    struct fixture fixture;
    open_link(&fixture);
    struct nk_rpc_request sent = {.op = GET};
    struct nk_rpc_request queued = {.op = GET};
    enqueue(&fixture, &sent, UINT64_MAX);
    flush(&fixture);
    nk_rpc_cancel(fixture.client, &sent);
    enqueue(&fixture, &queued, UINT64_MAX);
    nk_rpc_cancel(fixture.client, &queued);
    flush(&fixture);
    const batch_message *batch = sent_batch(&fixture);
    cr_expect_eq(batch->n_requests, 0);
    cr_assert_eq(batch->n_cancelled, 1);
    cr_expect_eq(batch->cancelled[0], sent.id);
    close_client(&fixture);
}

Test(rpc_link, discards_cancellations_on_reconnect)
{
    struct fixture fixture;
    open_link(&fixture);
    struct nk_rpc_request request = {.op = GET};
    enqueue(&fixture, &request, UINT64_MAX);
    flush(&fixture);
    nk_rpc_cancel(fixture.client, &request);
    cr_expect_eq(receive_frame(&fixture, 7, 9), NK_RPC_FRAME_GAP);
    fake_env_clear_sent(&fixture.fake);
    flush(&fixture);
    cr_expect_eq(fixture.fake.frame_count, 0);
    close_client(&fixture);
}

/* ---- Slow and failing paths ---- */

static const struct nk_rpc_timeouts default_timeouts = {100 * NK_US_PER_MS, 400 * NK_US_PER_MS,
                                                        1200 * NK_US_PER_MS};

static enum nk_rpc_silence check_after(struct fixture *fixture, uint64_t span_ms)
{
    fake_env_advance(&fixture->fake, span_ms);
    return check_link(fixture);
}

/* Delivers the next frame of the shardhost. */
static enum nk_rpc_frame_order receive_next_frame(struct fixture *fixture, uint64_t acknowledged,
                                                  struct nk_bytes fragment)
{
    Norikv__Internal__V1__ShardReplies frame = NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT;
    frame.incarnation = 7;
    frame.number = fixture->link->frame_number + 1;
    frame.acknowledged = acknowledged;
    frame.fragment = (ProtobufCBinaryData){fragment.size, (uint8_t *)fragment.data};
    frame.more_fragments = fragment.size > 0;
    return nk_rpc_link_record_frame(fixture->client, fixture->link, &frame, fixture->fake.now_us);
}

/* Opens a link with the default timeouts, whose ping is acknowledged after one round trip. */
static void open_distant_link(struct fixture *fixture, uint64_t round_trip_ms)
{
    open_client(fixture);
    fixture->client->timeouts = default_timeouts;
    set_address(fixture, "fake://n1");
    (void)check_after(fixture, 0);
    fake_env_advance(&fixture->fake, round_trip_ms);
    cr_expect_eq(receive_next_frame(fixture, 1, (struct nk_bytes){0}), NK_RPC_FRAME_FIRST);
}

Test(rpc_link, reopens_a_new_link_only_after_the_setup_timeout)
{
    struct fixture fixture;
    open_client(&fixture);
    fixture.client->timeouts = default_timeouts;
    set_address(&fixture, "fake://n1");
    cr_expect_eq(check_after(&fixture, NK_LINK_SETUP_TIMEOUT_MS - 1), NK_RPC_SILENCE_LONG);
    cr_expect_eq(check_after(&fixture, 1), NK_RPC_SILENCE_BROKEN);
    close_client(&fixture);
}

Test(rpc_link, timeouts_grow_with_the_round_trip_time)
{
    static const struct {
        uint64_t round_trip_ms;
        uint64_t silent_ms;
        uint64_t broken_ms;
    } cases[] = {{0, 400, 1200}, {50, 550, 1450}, {500, 1900, 3700}};
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct fixture fixture;
        open_distant_link(&fixture, cases[i].round_trip_ms);
        cr_expect_eq(check_after(&fixture, cases[i].silent_ms - 1), NK_RPC_SILENCE_NONE);
        cr_expect_eq(check_after(&fixture, 1), NK_RPC_SILENCE_LONG);
        cr_expect_eq(check_after(&fixture, cases[i].broken_ms - cases[i].silent_ms - 1),
                     NK_RPC_SILENCE_LONG);
        cr_expect_eq(check_after(&fixture, 1), NK_RPC_SILENCE_BROKEN);
        close_client(&fixture);
    }
}

Test(rpc_link, detects_an_unacknowledged_batch_despite_heartbeats)
{
    static const struct {
        size_t request_bytes;
        uint64_t acknowledged;
        const char *fragment;
        uint64_t silent_ms;
    } cases[] = {
        {1, 1, "", 900},

        /* A large batch does not delay failure detection. */
        {NK_MIB, 1, "", 900},

        /* The acknowledgment may be queued behind replies. */
        {1, 1, "data", UINT64_MAX},

        /* An admin process does not acknowledge batches. */
        {1, 0, "", UINT64_MAX},
        {1, 2, "", UINT64_MAX},
    };
    uint8_t *bytes = nk_alloc_zero(1, NK_MIB);
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct fixture fixture;
        open_distant_link(&fixture, 0);
        if (cases[i].acknowledged == 0) {
            /* An admin process has not acknowledged the ping either. */
            fixture.link->acknowledged_batch = 0;
        }
        struct nk_rpc_request request = {.op = PUT,
                                         .message = nk_bytes_of(bytes, cases[i].request_bytes)};
        enqueue(&fixture, &request, UINT64_MAX);
        flush(&fixture);
        uint64_t silent_ms = UINT64_MAX;
        for (uint64_t ms = 100; ms <= 10000 && silent_ms == UINT64_MAX; ms += 100) {
            (void)receive_next_frame(&fixture, cases[i].acknowledged,
                                     nk_bytes_of_string(cases[i].fragment));
            silent_ms = check_after(&fixture, 100) != NK_RPC_SILENCE_NONE ? ms : silent_ms;
        }
        cr_expect_eq(silent_ms, cases[i].silent_ms, "case %zu", i);
        close_client(&fixture);
    }
    nk_free(bytes);
}

Test(rpc_link, acknowledged_fragments_keep_a_slow_link_alive)
{
    struct fixture fixture;
    open_distant_link(&fixture, 0);
    uint8_t *bytes = nk_alloc_zero(1, NK_MIB);
    struct nk_rpc_request request = {.op = PUT, .message = nk_bytes_of(bytes, NK_MIB)};
    enqueue(&fixture, &request, UINT64_MAX);
    fake_env_clear_sent(&fixture.fake);
    flush(&fixture);
    cr_expect(sent_batch(&fixture)->more_fragments);

    /* One fragment arrives every 500 ms, until the path fails after the tenth. */
    uint64_t ms = 0;
    while (ms < 10000 && check_after(&fixture, 100) == NK_RPC_SILENCE_NONE) {
        ms += 100;
        (void)receive_next_frame(&fixture, 1 + nk_min_u64(ms / 500, 10), (struct nk_bytes){0});
        flush(&fixture);
    }
    cr_expect_eq(ms + 100, 5000 + 2400);
    close_client(&fixture);
    nk_free(bytes);
}

Test(rpc_link, a_small_request_does_not_wait_for_a_full_window)
{
    struct fixture fixture;
    open_distant_link(&fixture, 0);
    uint8_t *bytes = nk_alloc_zero(1, NK_MIB);
    struct nk_rpc_request requests[] = {
        {.op = PUT, .message = nk_bytes_of(bytes, NK_MIB)},
        {.op = PUT, .message = nk_bytes_of(bytes, NK_MIB)},
        {.op = GET, .message = nk_bytes_of_string("get")},
    };
    enqueue(&fixture, &requests[0], UINT64_MAX);
    enqueue(&fixture, &requests[1], UINT64_MAX);
    flush(&fixture);
    cr_expect_lt(sent_batch(&fixture)->fragment_offset, 16 * NK_KIB);
    cr_expect(sent_batch(&fixture)->acknowledgment_requested);
    cr_expect_eq(requests[1].state, NK_RPC_QUEUED);

    enqueue(&fixture, &requests[2], UINT64_MAX);
    flush(&fixture);
    cr_expect_eq(requests[2].state, NK_RPC_SENT);
    cr_expect_eq(requests[1].state, NK_RPC_QUEUED);

    /* The window doubles in each round trip. */
    for (size_t round = 0; round < 7; round++) {
        uint64_t number = sent_batch(&fixture)->number;
        fake_env_clear_sent(&fixture.fake);
        (void)receive_next_frame(&fixture, number, (struct nk_bytes){0});
        flush(&fixture);
    }
    cr_expect_eq(requests[1].state, NK_RPC_SENT);
    cr_expect_not(sent_batch(&fixture)->more_fragments);
    close_client(&fixture);
    nk_free(bytes);
}

/* Acknowledges all frames after a long round trip, which keeps the window small, and returns the
 * size of the frames that the link then sends. */
static size_t send_round(struct fixture *fixture)
{
    fake_env_clear_sent(&fixture->fake);
    fixture->fake.now_us += fixture->link->window.limit.idle.measured ? 200 * NK_US_PER_MS : 1;
    (void)receive_next_frame(fixture, fixture->link->sent_batch, (struct nk_bytes){0});
    flush(fixture);
    size_t bytes = 0;
    for (size_t i = 0; i < fixture->fake.frame_count; i++) {
        bytes += fixture->fake.frames[i].bytes.size;
    }
    return bytes;
}

Test(rpc_link, tenants_share_the_send_window_by_bytes)
{
    static const size_t sizes[] = {1000, 8000, 60000, 300000};
    static uint8_t bytes[300000];
    for (size_t i = 0; i < NK_COUNT_OF(sizes) * NK_COUNT_OF(sizes); i++) {
        size_t busy_bytes = sizes[i / NK_COUNT_OF(sizes)];
        size_t quiet_bytes = sizes[i % NK_COUNT_OF(sizes)];
        struct fixture fixture;
        open_distant_link(&fixture, 0);
        size_t count = 4 * NK_MIB / busy_bytes;
        struct nk_rpc_request *busy = nk_alloc_zero(count, sizeof *busy);
        for (size_t j = 0; j < count; j++) {
            busy[j] = (struct nk_rpc_request){.message = {bytes, busy_bytes}, .item.tenant = 2};
            enqueue(&fixture, &busy[j], UINT64_MAX);
        }
        (void)send_round(&fixture);
        cr_expect_eq(busy[count / 2].state, NK_RPC_QUEUED);

        struct nk_rpc_request quiet = {.message = {bytes, quiet_bytes}, .item.tenant = 3};
        enqueue(&fixture, &quiet, UINT64_MAX);
        size_t overtaking_bytes = 0;
        while (quiet.state == NK_RPC_QUEUED) {
            size_t round_bytes = send_round(&fixture);
            overtaking_bytes += quiet.state == NK_RPC_QUEUED ? round_bytes : 0;
        }

        /* Only a fragmented request waits for another one that has been started. */
        cr_expect_leq(overtaking_bytes, quiet_bytes > NK_FRAME_WINDOW_FRAME_BYTES ? busy_bytes : 0,
                      "%zu beside %zu", quiet_bytes, busy_bytes);
        close_client(&fixture);
        nk_free(busy);
    }
}

Test(rpc_link, tenants_share_a_unix_socket_without_fragments)
{
    static uint8_t bytes[300000];
    static struct nk_rpc_request busy[20];
    struct fixture fixture;
    open_client(&fixture);
    set_address(&fixture, "ipc://run/shardhost.bus");
    (void)check_after(&fixture, 0);
    cr_expect_eq(receive_next_frame(&fixture, 1, (struct nk_bytes){0}), NK_RPC_FRAME_FIRST);
    for (size_t i = 0; i < NK_COUNT_OF(busy); i++) {
        busy[i] = (struct nk_rpc_request){.message = {bytes, sizeof bytes}, .item.tenant = 2};
        enqueue(&fixture, &busy[i], UINT64_MAX);
    }
    cr_expect_gt(send_round(&fixture), sizeof bytes);
    cr_expect_eq(fixture.link->outgoing.size, 0);

    struct nk_rpc_request quiet = {.message = {bytes, 8000}, .item.tenant = 3};
    enqueue(&fixture, &quiet, UINT64_MAX);
    (void)send_round(&fixture);
    cr_expect_eq(quiet.state, NK_RPC_SENT);
    cr_expect_eq(busy[NK_COUNT_OF(busy) / 2].state, NK_RPC_QUEUED);
    close_client(&fixture);
}

Test(rpc_link, small_requests_do_not_starve_a_fragmented_one)
{
    static uint8_t bytes[300000];
    static struct nk_rpc_request small[2000];
    struct fixture fixture;
    open_distant_link(&fixture, 0);
    for (size_t i = 0; i < NK_COUNT_OF(small); i++) {
        small[i].message = nk_bytes_of(bytes, 1000);
        enqueue(&fixture, &small[i], UINT64_MAX);
    }
    struct nk_rpc_request large = {.message = {bytes, sizeof bytes}};
    enqueue(&fixture, &large, UINT64_MAX);
    while (large.state == NK_RPC_QUEUED || fixture.link->outgoing.size > 0) {
        (void)send_round(&fixture);
    }
    cr_expect(small[250].state == NK_RPC_SENT && small[600].state == NK_RPC_QUEUED);
    close_client(&fixture);
}

Test(rpc_link, discards_a_partly_sent_batch_after_a_restart)
{
    struct fixture fixture;
    open_distant_link(&fixture, 0);
    uint8_t *bytes = nk_alloc_zero(1, NK_MIB);
    struct nk_rpc_request request = {.op = PUT, .message = nk_bytes_of(bytes, NK_MIB)};
    enqueue(&fixture, &request, UINT64_MAX);
    flush(&fixture);
    fake_env_clear_sent(&fixture.fake);
    cr_expect_eq(receive_frame(&fixture, 8, 1), NK_RPC_FRAME_FIRST);
    flush(&fixture);
    cr_expect_eq(fixture.fake.frame_count, 0);
    close_client(&fixture);
    nk_free(bytes);
}

Test(rpc_link, only_slow_transfers_extend_the_timeouts)
{
    static const struct {
        uint64_t transfer_ms;
        uint64_t silent_ms;
    } cases[] = {{100, 400}, {200, 800}, {1000, 1900}};
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct fixture fixture;
        open_distant_link(&fixture, 0);
        (void)receive_next_frame(&fixture, 1, nk_bytes_of_string("first"));
        fake_env_advance(&fixture.fake, cases[i].transfer_ms);
        (void)receive_next_frame(&fixture, 1, nk_bytes_of_string("second"));
        cr_expect_eq(check_after(&fixture, cases[i].silent_ms - 1), NK_RPC_SILENCE_NONE);
        cr_expect_eq(check_after(&fixture, 1), NK_RPC_SILENCE_LONG);
        (void)check_after(&fixture, 3000);
        cr_expect_eq(fixture.client->stats.congestion_us, 0);
        close_client(&fixture);
    }
}

Test(rpc_link, limits_fragments_and_discards_them_on_reconnect)
{
    struct fixture fixture;
    open_distant_link(&fixture, 0);
    const struct nk_buf *fragments = &fixture.link->fragments;
    uint8_t *bytes = nk_alloc_zero(1, NK_FRAME_BYTES_MAX);
    cr_expect_eq(receive_next_frame(&fixture, 1, nk_bytes_of(bytes, 10)), NK_RPC_FRAME_NEXT);
    cr_expect_eq(fragments->size, 10);
    cr_expect_eq(receive_frame(&fixture, 8, 1), NK_RPC_FRAME_FIRST);
    cr_expect_eq(fragments->size, 0);
    cr_expect_eq(receive_frame(&fixture, 7, 1), NK_RPC_FRAME_FIRST);
    cr_expect_eq(receive_next_frame(&fixture, 1, nk_bytes_of(bytes, 1)), NK_RPC_FRAME_NEXT);
    cr_expect_eq(receive_next_frame(&fixture, 1, nk_bytes_of(bytes, NK_FRAME_BYTES_MAX)),
                 NK_RPC_FRAME_GAP);
    cr_expect_eq(fragments->size, 0);
    close_client(&fixture);
    nk_free(bytes);
}

Test(rpc_link, cancel_discards_the_remaining_fragments)
{
    struct fixture fixture;
    open_distant_link(&fixture, 0);
    uint8_t *bytes = nk_alloc_zero(1, NK_MIB);
    struct nk_rpc_request request = {.op = PUT, .message = nk_bytes_of(bytes, NK_MIB)};
    enqueue(&fixture, &request, UINT64_MAX);
    flush(&fixture);
    uint64_t number = sent_batch(&fixture)->number;
    nk_rpc_cancel(fixture.client, &request);
    fake_env_clear_sent(&fixture.fake);
    (void)receive_next_frame(&fixture, number, (struct nk_bytes){0});
    flush(&fixture);
    cr_expect_eq(fixture.fake.frame_count, 0);
    close_client(&fixture);
    nk_free(bytes);
}

Test(rpc_link, relayed_link_has_a_send_window_from_the_start)
{
    struct fixture fixture;
    open_distant_link(&fixture, 0);
    struct nk_rpc_endpoint endpoint = {.node_id = "n2", .address = "fake://n2"};
    nk_rpc_set_target(fixture.client, 1, &endpoint, fixture.fake.now_us);
    struct nk_rpc_link *relayed = &fixture.client->targets[1]->relayed;
    nk_rpc_link_reset(fixture.client, relayed, fixture.link, fixture.fake.now_us);
    nk_rpc_link_confirm(fixture.client, relayed, fixture.fake.now_us);
    uint8_t *bytes = nk_alloc_zero(1, NK_MIB);
    struct nk_rpc_request request = {.op = PUT, .message = nk_bytes_of(bytes, NK_MIB)};
    nk_rpc_enqueue(fixture.client, 1, &request);
    flush(&fixture);
    cr_expect(sent_batch(&fixture)->more_fragments);
    close_client(&fixture);
    nk_free(bytes);
}

Test(rpc_link, tries_every_relay_in_turn)
{
    struct fixture fixture;
    open_link(&fixture);
    static const struct nk_rpc_endpoint others[] = {{.node_id = "n2", .address = "fake://n2"},
                                                    {.node_id = "n3", .address = "fake://n3"}};
    for (uint32_t i = 0; i < NK_COUNT_OF(others); i++) {
        nk_rpc_set_target(fixture.client, i + 1, &others[i], fixture.fake.now_us);
    }
    fixture.client->targets[0]->direct.state = NK_RPC_RESPONSIVE;
    fixture.client->targets[1]->direct.state = NK_RPC_RESPONSIVE;
    struct nk_rpc_target *target = fixture.client->targets[2];
    target->direct.state = NK_RPC_SILENT;
    for (uint32_t attempt = 0; attempt < 4; attempt++) {
        nk_rpc_relay_check(fixture.client, target, fixture.fake.now_us);
        cr_expect_eq(target->search.relay, attempt % 2, "attempt %u", attempt);
        fixture.fake.now_us = target->search.deadline_us;
    }
    close_client(&fixture);
}

/* Opens a standby link to a second target, whose direct link has timed out. */
static struct nk_rpc_target *open_standby_link(struct fixture *fixture)
{
    open_distant_link(fixture, 0);
    struct nk_rpc_endpoint endpoint = {.node_id = "n2", .address = "fake://n2"};
    nk_rpc_set_target(fixture->client, 1, &endpoint, fixture->fake.now_us);
    struct nk_rpc_target *target = fixture->client->targets[1];
    nk_rpc_link_reset(fixture->client, &target->relayed, fixture->link, fixture->fake.now_us);
    target->direct.state = NK_RPC_SILENT;
    return target;
}

Test(rpc_link, a_probe_that_returns_after_the_timeout_activates_the_standby_link)
{
    struct fixture fixture;
    struct nk_rpc_target *target = open_standby_link(&fixture);
    uint64_t late_us = nk_rpc_link_late_at_us(fixture.client, &target->direct);
    for (uint64_t sent_us = late_us - 1; sent_us <= late_us; sent_us++) {
        cr_expect_null(nk_rpc_route(target));
        nk_rpc_link_probe(fixture.client, &target->relayed, true, sent_us);
        Norikv__Internal__V1__ShardReplies response = NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT;
        response.probe = sent_us;
        response.incarnation = 1;
        nk_rpc_link_receive_probe(fixture.client, &target->relayed, &response, late_us + 1);
    }
    cr_expect_eq(nk_rpc_route(target), &target->relayed);
    close_client(&fixture);
}

Test(rpc_link, sends_at_most_one_padded_ping_per_heartbeat)
{
    struct fixture fixture;
    struct nk_rpc_target *target = open_standby_link(&fixture);
    fixture.client->timeouts = (struct nk_rpc_timeouts){100000, 400000, 1200000};
    fixture.fake.now_us += fixture.client->timeouts.heartbeat_us;
    nk_rpc_link_reset(fixture.client, &target->direct, &target->direct, fixture.fake.now_us);
    nk_rpc_link_confirm(fixture.client, &target->relayed, fixture.fake.now_us);
    for (uint64_t us = 0; us < fixture.client->timeouts.heartbeat_us; us += NK_US_PER_MS) {
        (void)nk_rpc_link_check(fixture.client, &target->direct, fixture.fake.now_us + us);
    }
    cr_expect_eq(target->direct.sent_batch, 1);
    close_client(&fixture);
}

/* Delivers a heartbeat from the local shardhost, which is target 1. */
static void receive_local_heartbeat(struct fixture *fixture, bool peers_on_time)
{
    struct nk_rpc_link *local = &fixture->client->targets[1]->direct;
    Norikv__Internal__V1__ShardReplies frame = NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT;
    frame.incarnation = 1;
    frame.number = local->frame_number + 1;
    frame.peers_on_time = peers_on_time;
    (void)nk_rpc_link_record_frame(fixture->client, local, &frame, fixture->fake.now_us);
}

/* Opens a link that has been idle for several times its timeout. */
static void open_idle_link(struct fixture *fixture)
{
    open_link(fixture);
    struct nk_rpc_endpoint local = {.node_id = "n2", .address = "ipc://shardhost"};
    nk_rpc_set_target(fixture->client, 1, &local, fixture->fake.now_us);
    fixture->fake.now_us += 10 * NK_US_PER_SEC;
    (void)receive_frame(fixture, 7, 2);
    nk_rpc_link_confirm(fixture->client, fixture->link, fixture->fake.now_us);
    receive_local_heartbeat(fixture, true);
    nk_rpc_request_positions(fixture->client, 0, nk_bytes_of(NULL, 0), fixture->fake.now_us);
    cr_assert(sent_batch(fixture)->idle);
    for (size_t i = 0; i < 20; i++) {
        fixture->fake.now_us += 100;
        receive_local_heartbeat(fixture, true);
        cr_assert_eq(check_link(fixture), NK_RPC_SILENCE_NONE);
    }
}

/* Expects that the heartbeats have been requested again, and that the link times out on time. */
static void expect_timeout_after_idle_period(struct fixture *fixture)
{
    cr_expect_eq(check_link(fixture), NK_RPC_SILENCE_NONE);
    cr_expect_not(sent_batch(fixture)->idle);
    fixture->fake.now_us += 200;
    cr_expect_eq(check_link(fixture), NK_RPC_SILENCE_LONG);
    close_client(fixture);
}

Test(rpc_link, an_idle_link_times_out_after_the_local_shardhost_reports_a_late_peer)
{
    struct fixture fixture;
    open_idle_link(&fixture);
    receive_local_heartbeat(&fixture, false);
    expect_timeout_after_idle_period(&fixture);
}

Test(rpc_link, an_idle_link_times_out_after_the_local_shardhost_has_stopped)
{
    struct fixture fixture;
    open_idle_link(&fixture);
    fixture.fake.now_us += 200;
    expect_timeout_after_idle_period(&fixture);
}

Test(rpc_link, a_request_ends_the_idle_period)
{
    struct fixture fixture;
    open_idle_link(&fixture);
    struct nk_rpc_request request = {.op = GET};
    enqueue(&fixture, &request, UINT64_MAX);
    flush(&fixture);
    expect_timeout_after_idle_period(&fixture);
}

Test(rpc_link, one_ping_follows_an_unacknowledged_batch_that_ends_the_idle_period)
{
    struct fixture fixture;
    open_idle_link(&fixture);
    receive_local_heartbeat(&fixture, false);
    cr_expect_eq(check_link(&fixture), NK_RPC_SILENCE_NONE);
    cr_expect_eq(fixture.client->next_check_us, fixture.fake.now_us + 100);
    uint64_t sent = fixture.link->sent_batch;
    for (size_t i = 0; i < 3; i++) {
        fixture.fake.now_us += 50;
        cr_expect_eq(check_link(&fixture), NK_RPC_SILENCE_NONE);
        cr_expect_eq(fixture.link->sent_batch, sent + (i > 0), "check %zu", i);
    }
    close_client(&fixture);
}

Test(rpc_link, no_ping_follows_the_idle_period_after_a_frame_has_arrived)
{
    struct fixture fixture;
    open_idle_link(&fixture);
    receive_local_heartbeat(&fixture, false);
    cr_expect_eq(check_link(&fixture), NK_RPC_SILENCE_NONE);
    uint64_t sent = fixture.link->sent_batch;
    cr_expect_eq(receive_frame(&fixture, 7, 3), NK_RPC_FRAME_NEXT);
    fixture.fake.now_us += 100;
    cr_expect_eq(check_link(&fixture), NK_RPC_SILENCE_NONE);
    cr_expect_eq(fixture.link->sent_batch, sent);
    close_client(&fixture);
}

Test(rpc_link, backoff_doubles_up_to_the_limit)
{
    static const uint64_t delays_ms[] = {5, 10, 20, 40, 80, 160, 160, 160};
    for (uint32_t i = 0; i < NK_COUNT_OF(delays_ms); i++) {
        cr_expect_eq(nk_rpc_backoff_us(i), delays_ms[i] * NK_US_PER_MS, "retry %u", i);
    }
    cr_expect_eq(nk_rpc_backoff_us(UINT32_MAX), 160 * NK_US_PER_MS);
}
