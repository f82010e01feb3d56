#include <criterion/criterion.h>

#include "common/base/units.h"

#include "solo.h"

TestSuite(liveness_stream, .timeout = 10);

Test(liveness_stream, numbers_frames_from_one_in_each_stream)
{
    struct solo solo;
    solo_open(&solo);
    solo_connect(&solo);
    struct liveness_header header;
    for (uint64_t number = 1; number <= 3; number++) {
        cr_assert(liveness_send(solo.liveness, SOLO_PEER, &header));
        cr_assert_eq(header.stream, 1);
        cr_assert_eq(header.number, number);
        cr_assert_eq(header.received, 1);
        cr_assert_eq(header.to_incarnation, 1);
    }
    cr_assert(solo_frame(&solo, 1, 2, 1));
    cr_assert(liveness_send(solo.liveness, SOLO_PEER, &header));
    cr_assert_eq(header.stream, 2);
    cr_assert_eq(header.number, 1);
    solo_close(&solo);
}

Test(liveness_stream, drops_frames_from_previous_incarnation)
{
    struct solo solo;
    solo_open(&solo);
    cr_assert(solo_frame(&solo, 2, 1, 1));
    cr_assert_not(solo_frame(&solo, 1, 9, 1));
    cr_assert_eq(solo.ready.event_count, 0);
    cr_assert_eq(liveness_stream(solo.liveness, SOLO_PEER), 1);
    solo_close(&solo);
}

Test(liveness_stream, sends_empty_unnumbered_frames_to_unknown_peer)
{
    struct solo solo;
    solo_open(&solo);
    solo_tick(&solo, 0);
    cr_assert_not_null(solo_sent(&solo, LIVENESS_MESSAGE_EMPTY));
    cr_assert_null(solo_sent(&solo, LIVENESS_MESSAGE_HEARTBEAT));
    struct liveness_header header;
    cr_assert_not(liveness_send(solo.liveness, SOLO_PEER, &header));
    cr_assert_eq(header.number, 0);
    cr_assert_eq(header.from_incarnation, 1);
    cr_assert_eq(header.to_incarnation, 0);
    solo_close(&solo);
}

Test(liveness_stream, frame_for_previous_incarnation_only_identifies_sender)
{
    struct liveness_options options = solo_options();
    options.incarnation = 5;
    struct solo solo;
    solo_open_with(&solo, &options);
    solo.incarnation = 4;
    cr_assert_not(solo_frame(&solo, 3, 7, 20));
    cr_assert(solo_has_event(&solo, LIVENESS_STREAM_BEGAN));
    cr_assert_not_null(solo_sent(&solo, LIVENESS_MESSAGE_EMPTY));
    cr_assert_eq(liveness_stream(solo.liveness, SOLO_PEER), 8,
                 "the new stream must exceed both sides' numbers");
    struct liveness_header header;
    cr_assert(liveness_send(solo.liveness, SOLO_PEER, &header));
    cr_assert_eq(header.to_incarnation, 3);

    cr_assert_not(solo_frame(&solo, 3, 7, 21),
                  "the frame is addressed to the previous incarnation");
    cr_assert_eq(solo.ready.event_count, 0);
    solo_close(&solo);
}

Test(liveness_stream, peer_restart_begins_new_stream)
{
    struct solo solo;
    solo_open(&solo);
    cr_assert(solo_frame(&solo, 1, 6, 1));
    cr_assert_not(solo_frame(&solo, 2, 1, 1), "the frame's stream is lower than the current one");
    cr_assert(solo_has_event(&solo, LIVENESS_STREAM_BEGAN));
    cr_assert_eq(liveness_stream(solo.liveness, SOLO_PEER), 7);
    cr_assert(solo_frame(&solo, 2, 7, 1));
    solo_close(&solo);
}

Test(liveness_stream, adopts_higher_stream_and_drops_old_frames)
{
    struct solo solo;
    solo_open(&solo);
    solo_connect(&solo);
    cr_assert(solo_frame(&solo, 1, 4, 1));
    cr_assert(solo_has_event(&solo, LIVENESS_STREAM_BEGAN));
    cr_assert_eq(solo.ready.event_count, 1);
    cr_assert_not(solo_frame(&solo, 1, 1, 2));
    cr_assert_eq(solo.ready.event_count, 0);
    solo_close(&solo);
}

Test(liveness_stream, gap_ends_stream)
{
    struct solo solo;
    solo_open(&solo);
    solo_connect(&solo);
    cr_assert_not(solo_frame(&solo, 1, 1, 3));
    cr_assert_eq(solo.ready.event_count, 1);
    cr_assert(solo_has_event(&solo, LIVENESS_STREAM_BEGAN));
    cr_assert_not_null(solo_sent(&solo, LIVENESS_MESSAGE_EMPTY), "the peer must be notified");
    cr_assert_eq(liveness_stream(solo.liveness, SOLO_PEER), 2);
    cr_assert_not(solo_frame(&solo, 1, 1, 4), "the frame belongs to the ended stream");
    cr_assert(solo_frame(&solo, 1, 2, 1));
    solo_close(&solo);
}

Test(liveness_stream, detects_gap_at_start_of_adopted_stream)
{
    struct solo solo;
    solo_open(&solo);
    solo_connect(&solo);
    cr_assert_not(solo_frame(&solo, 1, 5, 2));
    cr_assert_eq(solo.ready.event_count, 1, "two stream changes must produce a single event");
    cr_assert_eq(liveness_stream(solo.liveness, SOLO_PEER), 6);
    solo_close(&solo);
}

Test(liveness_stream, drops_duplicate_frame)
{
    struct solo solo;
    solo_open(&solo);
    solo_connect(&solo);
    cr_assert_not(solo_frame(&solo, 1, 1, 1));
    cr_assert_eq(solo.ready.event_count, 0);
    cr_assert(solo_frame(&solo, 1, 1, 2));
    solo_close(&solo);
}

Test(liveness_stream, dropped_frames_update_last_received_time)
{
    struct solo solo;
    solo_open(&solo);
    cr_assert_eq(liveness_last_received_ms(solo.liveness, SOLO_PEER), solo.now_ms);
    cr_assert(solo_frame(&solo, 1, 2, 1));
    solo.now_ms += 50;
    cr_assert_not(solo_frame(&solo, 1, 1, 1));
    cr_assert_eq(liveness_last_received_ms(solo.liveness, SOLO_PEER), solo.now_ms);
    cr_assert_eq(liveness_last_received_ms(solo.liveness, 99), 0, "store 99 is not a peer");
    solo_close(&solo);
}

Test(liveness_stream, ignores_invalid_headers)
{
    static const struct liveness_header headers[] = {
        {.from = 9, .to = 1, .from_incarnation = 1, .to_incarnation = 1, .stream = 2, .number = 1},
        {.from = 2, .to = 9, .from_incarnation = 1, .to_incarnation = 1, .stream = 2, .number = 1},
        {.from = 2, .to = 1, .from_incarnation = 0, .to_incarnation = 1, .stream = 2, .number = 1},
        {.from = 2, .to = 1, .from_incarnation = UINT64_MAX, .to_incarnation = 1, .stream = 2},
        {.from = 2, .to = 1, .from_incarnation = 1, .to_incarnation = 1, .stream = UINT64_MAX},
        {.from = 2, .to = 1, .from_incarnation = 1, .to_incarnation = 1, .number = UINT64_MAX},
    };
    struct solo solo;
    solo_open(&solo);
    solo_connect(&solo);
    for (size_t i = 0; i < NK_COUNT_OF(headers); i++) {
        cr_expect_not(liveness_receive(solo.liveness, &headers[i], solo.now_ms, &solo.ready),
                      "case %zu", i);
        cr_expect_eq(solo.ready.event_count + solo.ready.message_count, 0, "case %zu", i);
    }
    cr_assert(solo_frame(&solo, 1, 1, 2));
    solo_close(&solo);
}
