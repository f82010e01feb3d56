/* Tests what the frames of a connection are charged, and the limit on wasted frames. bridge_test.c
 * tests the forwarding of frames. */

#include <criterion/criterion.h>

#include "services/gateway/grpc/transport/frames.h"
#include "services/gateway/request/request.h"
#include "tests/unit/gateway/connection.h"

#define BYTES(text)  nk_bytes_of(text, sizeof(text) - 1)
#define BUDGET_BYTES ((size_t)NK_MIB)

enum { DATA = 0, HEADERS = 1, RST_STREAM = 3, PING = 6, END_STREAM = 1, END_HEADERS = 4 };

static struct nk_budget *budget;
static struct test_connection connection;
static struct frames frames;
static struct frames_call call;
static uint64_t now_us;

static void receive(struct nk_bytes bytes)
{
    struct nk_buf out = {0};
    frames_received(&frames, &bytes, now_us, &out);
    nk_buf_deinit(&out);
}

static void receive_frame(uint8_t type, uint8_t flags, uint8_t stream, size_t size)
{
    static uint8_t frame[9 + 16384];
    memcpy(frame, (uint8_t[]){0, (uint8_t)(size >> 8), (uint8_t)size, type, flags, 0, 0, 0, stream},
           9);
    receive(nk_bytes_of(frame, 9 + size));
}

static enum nk_err open_call(uint32_t stream)
{
    return frames_call_open(&call, &frames, stream, connection.account, 0, &connection.reclaimed);
}

/* Opens a connection with a call on stream 1. */
static void set_up(void)
{
    budget = nk_budget_new(BUDGET_BYTES, 1, NULL);
    test_connection_open(&connection, budget, NK_USER_ID_ANONYMOUS);
    frames_init(&frames, 1);
    receive(BYTES("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"));
    receive_frame(HEADERS, END_HEADERS, 1, 0);
    cr_assert_eq(open_call(1), NK_OK);
}

static void tear_down(void)
{
    frames_deinit(&frames);
    frames_call_close(&call);
    test_connection_close(&connection);
    nk_budget_free(&budget);
}

TestSuite(frames, .init = set_up, .fini = tear_down, .timeout = 20);

Test(frames, a_message_is_charged_until_it_is_consumed)
{
    size_t fixed_bytes = budget_used_bytes(budget);
    receive_frame(DATA, END_STREAM, 1, 10005);
    size_t message_bytes = budget_used_bytes(budget) - fixed_bytes;
    cr_expect_geq(message_bytes, GATEWAY_REQUEST_COPIES * 10000);
    cr_expect_lt(message_bytes, GATEWAY_REQUEST_COPIES * 10100);
    frames_call_consume(&call, 10000);
    cr_expect_eq(budget_used_bytes(budget), fixed_bytes);
}

Test(frames, tiny_frames_pay_for_the_input_between_them)
{
    for (size_t i = 0; i < BUDGET_BYTES / 16384; i++) {
        receive_frame(DATA, 0, 1, 1);
        receive_frame(DATA, 0, 3, 16384);
    }
    cr_expect_eq(nk_reclaim_queue_take(&connection.reclaimed), &call.charge);
}

Test(frames, messages_in_flight_do_not_accumulate_a_charge)
{
    receive_frame(DATA, 0, 1, 105);
    for (size_t i = 0; i < 10000; i++) {
        receive_frame(DATA, 0, 1, 105);
        frames_call_consume(&call, 100);
    }
    cr_expect_null(nk_reclaim_queue_take(&connection.reclaimed));
}

Test(frames, the_connection_pays_for_a_stream_without_a_call_until_it_closes)
{
    size_t fixed_bytes = budget_used_bytes(budget);
    cr_expect_eq(frames.blocked_bytes, 0);
    frames_call_close(&call);
    cr_expect_eq(frames.blocked_bytes, fixed_bytes);
    frames_sent(&frames, BYTES("\0\0\0\1\5\0\0\0\1"));
    cr_expect_eq(frames.blocked_bytes, 0);

    /* gRPC keeps a stream that the client has reset until its current write has completed. */
    receive_frame(HEADERS, END_HEADERS, 3, 0);
    receive_frame(RST_STREAM, 0, 3, 4);
    cr_expect_eq(open_call(3), NK_CANCELLED);
    cr_expect_eq(frames.blocked_bytes, fixed_bytes);
    frames_drained(&frames);
    cr_expect_eq(frames.blocked_bytes, 0);
}

Test(frames, a_slow_client_that_keeps_reading_does_not_accumulate_reset_streams)
{
    static const uint8_t data[9 + 16384] = {0, 0x40, 0, DATA, 0, 0, 0, 0, 1};
    for (uint8_t stream = 3; stream < 100; stream += 2) {
        receive_frame(HEADERS, END_HEADERS, stream, 0);
        receive_frame(RST_STREAM, 0, stream, 4);
        frames_sent(&frames, nk_bytes_of(data, sizeof data));
        frames_sent(&frames, nk_bytes_of(data, sizeof data));
    }
    cr_expect_eq(frames.blocked_bytes, 0);
}

Test(frames, only_unacknowledged_pings_are_limited)
{
    for (size_t i = 0; i < 2 * FRAMES_WASTE_MAX; i++) {
        receive_frame(PING, 0, 0, 8);
        frames_sent(&frames, BYTES("\0\0\10\6\1\0\0\0\0pingdata"));
    }
    for (size_t i = 0; i < FRAMES_PINGS_MAX; i++) {
        receive_frame(PING, 0, 0, 8);
    }
    cr_expect_null(frames.violation);
    receive_frame(PING, 0, 0, 8);
    cr_expect_not_null(frames.violation);
}

Test(frames, resets_and_rejections_are_limited_per_second)
{
    for (size_t second = 0; second < 2; second++) {
        now_us += NK_US_PER_SEC;
        receive_frame(DATA, 0, 3, 1);
        for (size_t i = 0; i < FRAMES_WASTE_MAX / 2; i++) {
            frames_count_rejection(&frames, &(struct frames_call){0});
            receive_frame(RST_STREAM, 0, 3, 4);
        }
        cr_assert_null(frames.violation);
    }
    receive_frame(RST_STREAM, 0, 3, 4);
    cr_expect_not_null(frames.violation);
}

Test(frames, the_rejected_burst_of_a_user_does_not_close_its_connection)
{
    for (size_t i = 0; i < 100000; i++) {
        frames_count_rejection(&frames, &(struct frames_call){.has_user = true});
    }
    receive_frame(HEADERS, END_HEADERS, 3, 0);
    cr_expect_null(frames.violation);
}

Test(frames, unary_calls_do_not_close_a_connection_that_has_a_lasting_call)
{
    frames.lasting_count = 1;
    for (size_t i = 0; i < 100000; i++) {
        frames_count_rejection(&frames, &(struct frames_call){0});
        receive_frame(RST_STREAM, 0, 3, 4);
    }
    cr_assert_null(frames.violation);
    for (size_t i = 0; i <= FRAMES_WASTE_MAX; i++) {
        frames_count_rejection(&frames, &(struct frames_call){.carries_requests = true});
    }
    receive_frame(RST_STREAM, 0, 3, 4);
    cr_expect_not_null(frames.violation);
}

/* Returns whether a connection is rejected whose first request has the encoded `field`. */
static bool is_first_request_rejected(struct nk_bytes field)
{
    struct nk_buf input = {0};
    nk_buf_append(&input, BYTES("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0"));
    *nk_buf_extend(&input, 1) = (uint8_t)(3 + field.size);
    nk_buf_append(&input, BYTES("\1\4\0\0\0\1\x83\x86\x84"));
    nk_buf_append(&input, field);

    /* The second request refers to the field by its index. */
    nk_buf_append(&input, BYTES("\0\0\4\1\4\0\0\0\3\x83\x86\x84\xBE"));
    frames_deinit(&frames);
    frames_init(&frames, 1);
    for (size_t i = 0; i < input.size; i++) {
        receive(nk_bytes_of(input.data + i, 1));
    }
    nk_buf_deinit(&input);
    cr_expect_eq(frames.violation != NULL, frames.needs_http1);
    return frames.needs_http1;
}

Test(frames, the_first_request_must_have_the_te_header)
{
    cr_expect_not(is_first_request_rejected(BYTES("\x40\2te\10trailers")));
    cr_expect_not(is_first_request_rejected(BYTES("\x40\x82\x49\x7F\10trailers")));
    cr_expect(is_first_request_rejected(BYTES("\x40\2to\2te")));
    cr_expect(is_first_request_rejected(BYTES("\x40\4date\1x")));
    cr_expect(is_first_request_rejected(BYTES("\x41\2te")));
}
