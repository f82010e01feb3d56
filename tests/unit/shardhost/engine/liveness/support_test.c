#include <criterion/criterion.h>

#include <signal.h>

#include "solo.h"

TestSuite(liveness_support, .timeout = 10);

#define EPOCH(incarnation, counter) ((uint64_t)(incarnation) << 32 | (counter))

static uint64_t epoch_given(const struct solo *solo)
{
    return solo_sent(solo, LIVENESS_MESSAGE_HEARTBEAT_REPLY)->u.reply.epoch;
}

Test(liveness_support, heartbeat_reports_whether_peer_frames_arrive)
{
    struct solo solo;
    solo_open(&solo);
    solo_connect(&solo);
    solo_tick(&solo, SOLO_LEASE_MS - 1);
    cr_assert(solo_sent(&solo, LIVENESS_MESSAGE_HEARTBEAT)->u.heartbeat.receives_from_peer);
    solo_tick(&solo, SOLO_HEARTBEAT_MS);
    cr_assert_not(solo_sent(&solo, LIVENESS_MESSAGE_HEARTBEAT)->u.heartbeat.receives_from_peer);
    solo_close(&solo);
}

Test(liveness_support, peer_that_cannot_receive_loses_support)
{
    struct solo solo;
    solo_open(&solo);
    solo_connect(&solo);
    solo_heartbeat(&solo, 1, true);
    solo.now_ms += SOLO_SUPPORT_MS / 2;
    solo_heartbeat(&solo, 2, false);
    cr_assert_eq(solo.ready.message_count, 0);
    solo_tick(&solo, SOLO_SUPPORT_MS / 2);
    cr_assert(solo_has_event(&solo, LIVENESS_SUPPORT_GIVEN_ENDED));
    solo_close(&solo);
}

Test(liveness_support, heartbeat_extends_support_and_gets_reply)
{
    struct solo solo;
    solo_open(&solo);
    solo_connect(&solo);
    for (uint64_t number = 1; number <= 5; number++) {
        solo_heartbeat(&solo, number, true);
        const struct liveness_message *reply = solo_sent(&solo, LIVENESS_MESSAGE_HEARTBEAT_REPLY);
        cr_assert_eq(reply->u.reply.number, number);
        cr_assert_eq(reply->u.reply.sent_ms, 77, "the send time must be echoed");
        cr_assert_eq(reply->u.reply.epoch, EPOCH(1, 0));
        cr_assert_eq(reply->u.reply.support_duration_ms, SOLO_SUPPORT_MS);
        solo_tick(&solo, SOLO_SUPPORT_MS - 1);
        cr_assert_not(solo_has_event(&solo, LIVENESS_SUPPORT_GIVEN_ENDED));
    }
    solo_close(&solo);
}

Test(liveness_support, heartbeats_synchronize_with_peer)
{
    struct solo solo;
    solo_open(&solo);
    solo_connect(&solo);
    solo_tick(&solo, SOLO_HEARTBEAT_MS);
    solo.now_ms += SOLO_HEARTBEAT_MS / 2 - 1;
    solo_heartbeat(&solo, 1, true);
    solo_tick(&solo, 1);
    cr_assert_eq(solo.ready.message_count, 0,
                 "heartbeats must not be sent more than half an interval early");
    solo_heartbeat(&solo, 2, true);
    solo_tick(&solo, 0);
    cr_assert_not_null(solo_sent(&solo, LIVENESS_MESSAGE_HEARTBEAT));
    solo_tick(&solo, SOLO_HEARTBEAT_MS - 1);
    cr_assert_eq(solo.ready.message_count, 0);
    solo_tick(&solo, 1);
    cr_assert_not_null(solo_sent(&solo, LIVENESS_MESSAGE_HEARTBEAT));
    uint64_t due_ms = solo.now_ms + SOLO_HEARTBEAT_MS;
    solo.now_ms += 2 * SOLO_HEARTBEAT_MS;
    solo_heartbeat(&solo, 3, true);
    cr_assert_eq(liveness_next_tick_ms(solo.liveness), due_ms,
                 "an overdue deadline must be left unchanged");
    solo_close(&solo);
}

Test(liveness_support, support_ends_only_in_tick)
{
    struct solo solo;
    solo_open(&solo);
    solo_connect(&solo);
    solo_heartbeat(&solo, 1, true);

    /* Simulate a long pause during which the next heartbeat was queued. */
    solo.now_ms += 10 * SOLO_SUPPORT_MS;
    solo_heartbeat(&solo, 2, true);
    cr_assert_eq(epoch_given(&solo), EPOCH(1, 0));
    solo_tick(&solo, 0);
    cr_assert_not(solo_has_event(&solo, LIVENESS_SUPPORT_GIVEN_ENDED));

    solo_tick(&solo, SOLO_SUPPORT_MS);
    cr_assert(solo_has_event(&solo, LIVENESS_SUPPORT_GIVEN_ENDED));
    solo_heartbeat(&solo, 3, true);
    cr_assert_eq(epoch_given(&solo), EPOCH(1, 1), "renewed support must have a new epoch");
    solo_close(&solo);
}

Test(liveness_support, pending_frames_postpone_end_of_support)
{
    struct solo solo;
    solo_open(&solo);
    solo_connect(&solo);
    solo_heartbeat(&solo, 1, true);
    solo.now_ms += 2 * SOLO_SUPPORT_MS - 1;
    liveness_tick(solo.liveness, solo.now_ms, true, &solo.ready);
    cr_assert_not(solo_has_event(&solo, LIVENESS_SUPPORT_GIVEN_ENDED));
    cr_assert_not_null(solo_sent(&solo, LIVENESS_MESSAGE_HEARTBEAT));
    solo_heartbeat(&solo, 2, true);
    cr_assert_eq(epoch_given(&solo), EPOCH(1, 0), "the epoch must not change");

    /* A permanent backlog of frames from other peers must not postpone the expiry of support
     * forever. */
    solo.now_ms += 2 * SOLO_SUPPORT_MS;
    liveness_tick(solo.liveness, solo.now_ms, true, &solo.ready);
    cr_assert(solo_has_event(&solo, LIVENESS_SUPPORT_GIVEN_ENDED));
    solo_close(&solo);
}

Test(liveness_support, peer_restart_ends_support)
{
    struct solo solo;
    solo_open(&solo);
    solo_connect(&solo);
    solo_heartbeat(&solo, 1, true);
    cr_assert(solo_frame(&solo, 2, 2, 1));
    cr_assert_eq(solo.ready.event_count, 2);
    cr_assert_eq(solo.ready.events[0].type, LIVENESS_SUPPORT_GIVEN_ENDED);
    cr_assert_eq(solo.ready.events[1].type, LIVENESS_STREAM_BEGAN);
    cr_assert_eq(solo.ready.events[0].store, SOLO_PEER);
    cr_assert_eq(liveness_give_support(solo.liveness, SOLO_PEER, solo.now_ms), EPOCH(1, 1));
    solo_close(&solo);
}

Test(liveness_support, append_starts_but_does_not_extend_support)
{
    struct solo solo;
    solo_open(&solo);
    solo_connect(&solo);
    cr_assert_eq(liveness_give_support(solo.liveness, SOLO_PEER, solo.now_ms), EPOCH(1, 0));
    solo.now_ms += SOLO_SUPPORT_MS - 1;
    cr_assert_eq(liveness_give_support(solo.liveness, SOLO_PEER, solo.now_ms), EPOCH(1, 0));
    solo_tick(&solo, 1);
    cr_assert(solo_has_event(&solo, LIVENESS_SUPPORT_GIVEN_ENDED));
    solo_close(&solo);
}

Test(liveness_support, lease_starts_when_heartbeat_is_sent)
{
    struct solo solo;
    solo_open(&solo);
    solo_connect(&solo);
    solo_tick(&solo, 0);
    uint64_t sent_ms = solo.now_ms;
    uint64_t number = liveness_last_heartbeat(solo.liveness);
    solo.now_ms += 50;
    solo_reply(&solo, number, sent_ms, EPOCH(3, 0));
    struct liveness_support support = liveness_received_support(solo.liveness, SOLO_PEER);
    cr_assert_eq(support.epoch, EPOCH(3, 0));
    cr_assert_eq(support.heartbeat, number);
    cr_assert_eq(support.fresh_ms, sent_ms);
    cr_assert_eq(support.until_ms, sent_ms + SOLO_LEASE_MS);
    cr_assert_eq(liveness_received_support(solo.liveness, 99).until_ms, 0,
                 "store 99 is not a peer");
    solo_close(&solo);
}

Test(liveness_support, lease_is_limited_by_peer_settings)
{
    struct solo solo;
    solo_open(&solo);
    solo_connect(&solo);
    solo_tick(&solo, 0);
    struct liveness_heartbeat_reply reply = {
        .number = 1, .sent_ms = solo.now_ms, .epoch = EPOCH(1, 0), .support_duration_ms = 200};
    liveness_receive_heartbeat_reply(solo.liveness, SOLO_PEER, &reply, solo.now_ms, &solo.ready);
    cr_assert_eq(liveness_received_support(solo.liveness, SOLO_PEER).until_ms, solo.now_ms + 180);
    solo_close(&solo);
}

Test(liveness_support, end_of_received_support_is_reported_once)
{
    struct solo solo;
    solo_open(&solo);
    solo_connect(&solo);
    solo_tick(&solo, 0);
    solo_reply(&solo, 1, solo.now_ms, EPOCH(1, 0));
    cr_assert_eq(solo.ready.event_count, 0);
    solo_tick(&solo, SOLO_LEASE_MS - 1);
    cr_assert_not(solo_has_event(&solo, LIVENESS_SUPPORT_RECEIVED_ENDED));
    solo_tick(&solo, 1);
    cr_assert(solo_has_event(&solo, LIVENESS_SUPPORT_RECEIVED_ENDED));
    solo_tick(&solo, 1);
    cr_assert_eq(solo.ready.event_count, 0);
    solo_close(&solo);
}

Test(liveness_support, epoch_change_ends_received_support)
{
    struct solo solo;
    solo_open(&solo);
    solo_connect(&solo);
    solo_tick(&solo, 0);
    solo_reply(&solo, 1, solo.now_ms, EPOCH(1, 0));
    solo_tick(&solo, SOLO_HEARTBEAT_MS);
    solo_reply(&solo, 2, solo.now_ms, EPOCH(1, 1));
    cr_assert(solo_has_event(&solo, LIVENESS_SUPPORT_RECEIVED_ENDED));
    cr_assert_eq(liveness_received_support(solo.liveness, SOLO_PEER).epoch, EPOCH(1, 1));
    solo_close(&solo);
}

/* Opens a node whose only lease expired 90 ms ago. */
static void open_with_expired_lease(struct solo *solo)
{
    solo_open(solo);
    solo_connect(solo);
    solo_tick(solo, 0);
    solo_reply(solo, 1, solo->now_ms, EPOCH(1, 0));
    solo->now_ms += SOLO_LEASE_MS + 90;
}

Test(liveness_support, support_stays_active_without_a_lease_while_heartbeats_arrive)
{
    struct solo solo;
    open_with_expired_lease(&solo);
    solo_heartbeat(&solo, 1, true);
    cr_assert_eq(solo.ready.event_count, 0);
    cr_assert_eq(solo_sent(&solo, LIVENESS_MESSAGE_HEARTBEAT_REPLY)->u.reply.lapse_ms, 100,
                 "90 ms, and a margin for the clock rate");
    solo_tick(&solo, SOLO_SUPPORT_MS - 1);
    cr_assert(liveness_received_support(solo.liveness, SOLO_PEER).active);
    cr_assert_gt(liveness_next_tick_ms(solo.liveness), solo.now_ms);
    solo_tick(&solo, 1);
    cr_assert(solo_has_event(&solo, LIVENESS_SUPPORT_RECEIVED_ENDED));
    solo_close(&solo);
}

Test(liveness_support, support_lasts_two_round_trips_longer_than_promised)
{
    struct solo solo;
    solo_open(&solo);
    solo_connect(&solo);
    solo_tick(&solo, 0);
    uint64_t sent_ms = solo.now_ms;
    solo.now_ms += 500;
    solo_reply(&solo, 1, sent_ms, EPOCH(1, 0));
    solo_heartbeat(&solo, 1, true);
    cr_assert_eq(solo_sent(&solo, LIVENESS_MESSAGE_HEARTBEAT_REPLY)->u.reply.support_duration_ms,
                 SOLO_SUPPORT_MS);
    solo_tick(&solo, SOLO_SUPPORT_MS + 999);
    cr_assert_not(solo_has_event(&solo, LIVENESS_SUPPORT_GIVEN_ENDED));
    solo_tick(&solo, 1);
    cr_assert(solo_has_event(&solo, LIVENESS_SUPPORT_GIVEN_ENDED));
    solo_close(&solo);
}

Test(liveness_support, express_reply_renews_the_lease_but_not_the_freshness)
{
    struct solo solo;
    solo_open(&solo);
    solo_connect(&solo);
    solo_tick(&solo, 1000);
    struct liveness_heartbeat_reply reply = {.number = 1,
                                             .sent_ms = solo.now_ms,
                                             .epoch = EPOCH(1, 0),
                                             .support_duration_ms = SOLO_SUPPORT_MS,
                                             .lapse_ms = 30,
                                             .express = true};
    liveness_receive_heartbeat_reply(solo.liveness, SOLO_PEER, &reply, solo.now_ms, &solo.ready);
    struct liveness_support support = liveness_received_support(solo.liveness, SOLO_PEER);
    cr_assert_eq(support.until_ms, solo.now_ms + SOLO_LEASE_MS);
    cr_assert_eq(support.fresh_ms, 0);
    reply.express = false;
    liveness_receive_heartbeat_reply(solo.liveness, SOLO_PEER, &reply, solo.now_ms, &solo.ready);
    cr_assert_eq(liveness_received_support(solo.liveness, SOLO_PEER).fresh_ms, solo.now_ms - 30);
    solo_close(&solo);
}

Test(liveness_support, ignores_stale_and_forged_replies)
{
    struct solo solo;
    solo_open(&solo);
    solo_connect(&solo);
    solo_tick(&solo, 0);
    solo_tick(&solo, SOLO_HEARTBEAT_MS);
    solo_reply(&solo, 2, solo.now_ms, EPOCH(1, 1));
    solo_reply(&solo, 1, solo.now_ms - SOLO_HEARTBEAT_MS, EPOCH(1, 0));
    solo_reply(&solo, 3, solo.now_ms, EPOCH(1, 2));
    solo_tick(&solo, SOLO_HEARTBEAT_MS);
    solo_reply(&solo, 3, UINT64_MAX, EPOCH(1, 2));
    cr_assert_eq(liveness_received_support(solo.liveness, SOLO_PEER).epoch, EPOCH(1, 1));
    solo_close(&solo);
}

Test(liveness_support, restarted_node_waits_before_voting)
{
    static const struct {
        uint32_t support_ms_last;
        uint64_t wait_ms;
    } cases[] = {{0, 0}, {SOLO_SUPPORT_MS, SOLO_SUPPORT_MS}, {900, 900}, {100, SOLO_SUPPORT_MS}};
    for (size_t i = 0; i < sizeof cases / sizeof cases[0]; i++) {
        struct liveness_options options = solo_options();
        options.incarnation = 2;
        options.support_ms_last = cases[i].support_ms_last;
        struct solo solo;
        solo_open_with(&solo, &options);
        cr_expect_eq(liveness_votes_from_ms(solo.liveness), solo.now_ms + cases[i].wait_ms,
                     "case %zu", i);
        cr_expect_eq(liveness_give_support(solo.liveness, SOLO_PEER, solo.now_ms), EPOCH(2, 0),
                     "a restarted node must give support in a new epoch");
        solo_close(&solo);
    }
}

Test(liveness_support, reads_share_next_heartbeat)
{
    struct solo solo;
    solo_open(&solo);
    solo_connect(&solo);
    liveness_request_heartbeat(solo.liveness, SOLO_PEER, solo.now_ms, &solo.ready);
    cr_assert_eq(solo_sent(&solo, LIVENESS_MESSAGE_HEARTBEAT)->u.heartbeat.number, 1);
    liveness_request_heartbeat(solo.liveness, SOLO_PEER, solo.now_ms, &solo.ready);
    liveness_request_heartbeat(solo.liveness, SOLO_PEER, solo.now_ms, &solo.ready);
    cr_assert_eq(solo.ready.message_count, 0);
    solo_reply(&solo, 1, solo.now_ms, EPOCH(1, 0));
    cr_assert_eq(solo.ready.message_count, 1);
    cr_assert_eq(solo_sent(&solo, LIVENESS_MESSAGE_HEARTBEAT)->u.heartbeat.number, 2);
    solo_reply(&solo, 2, solo.now_ms, EPOCH(1, 0));
    cr_assert_eq(solo.ready.message_count, 0);
    solo_close(&solo);
}

Test(liveness_support, periodic_heartbeat_replaces_lost_heartbeat)
{
    struct solo solo;
    solo_open(&solo);
    solo_connect(&solo);

    /* Heartbeat 1 is lost. */
    solo_tick(&solo, 0);
    liveness_request_heartbeat(solo.liveness, SOLO_PEER, solo.now_ms, &solo.ready);

    /* The read waits for the periodic heartbeat 2 instead. */
    solo_tick(&solo, SOLO_HEARTBEAT_MS);
    solo_reply(&solo, 2, solo.now_ms, EPOCH(1, 0));
    cr_assert_eq(solo.ready.message_count, 0);
    solo_close(&solo);
}

Test(liveness_support, decreasing_time_aborts, .signal = SIGABRT)
{
    struct solo solo;
    solo_open(&solo);
    solo_tick(&solo, 0);
    liveness_tick(solo.liveness, solo.now_ms - 1, false, &solo.ready);
}

/* ---- Backoff ---- */

static void deliver_heartbeat(struct solo *solo, uint64_t sent_ms, bool express)
{
    struct liveness_heartbeat heartbeat = {
        .number = 1, .sent_ms = sent_ms, .receives_from_peer = true, .express = express};
    liveness_receive_heartbeat(solo->liveness, SOLO_PEER, &heartbeat, solo->now_ms, &solo->ready);
}

/* Delivers two heartbeats that were sent `silence_ms` apart. */
static void fall_silent(struct solo *solo, uint64_t silence_ms)
{
    deliver_heartbeat(solo, solo->now_ms, false);
    solo_tick(solo, silence_ms);
    deliver_heartbeat(solo, solo->now_ms, false);
}

/* Returns how long the support lasts if no further heartbeat arrives. */
static uint64_t measure_support_ms(struct solo *solo)
{
    uint64_t start_ms = solo->now_ms;
    do {
        solo_tick(solo, 1);
    } while (!solo_has_event(solo, LIVENESS_SUPPORT_GIVEN_ENDED));
    return solo->now_ms - start_ms;
}

static void stay_calm(struct solo *solo, uint64_t duration_ms)
{
    for (uint64_t i = 0; i < duration_ms / SOLO_HEARTBEAT_MS; i++) {
        fall_silent(solo, SOLO_HEARTBEAT_MS);
    }
}

Test(liveness_support, false_suspicion_extends_the_support_but_not_the_lease)
{
    static const struct {
        uint64_t silence_ms;
        uint64_t support_ms;
    } cases[] = {{399, 400}, {400, 800}, {550, 1100}, {1599, 1600}, {1600, 400}, {60000, 400}};
    for (size_t i = 0; i < sizeof cases / sizeof cases[0]; i++) {
        struct solo solo;
        solo_open(&solo);
        solo_connect(&solo);
        fall_silent(&solo, cases[i].silence_ms);
        cr_expect_eq(
            solo_sent(&solo, LIVENESS_MESSAGE_HEARTBEAT_REPLY)->u.reply.support_duration_ms,
            SOLO_SUPPORT_MS);
        cr_expect_eq(measure_support_ms(&solo), cases[i].support_ms, "case %zu", i);
        solo_close(&solo);
    }
}

Test(liveness_support, backoff_lasts_until_the_pauses_end)
{
    struct solo solo;
    solo_open(&solo);
    solo_connect(&solo);
    fall_silent(&solo, 550);
    uint64_t epoch = epoch_given(&solo);
    for (size_t i = 0; i < 5; i++) {
        stay_calm(&solo, 20000);
        fall_silent(&solo, 550);
    }
    cr_expect_eq(epoch_given(&solo), epoch, "the support must not have ended again");
    stay_calm(&solo, 30000);
    cr_expect_eq(measure_support_ms(&solo), SOLO_SUPPORT_MS);
    solo_close(&solo);
}

Test(liveness_support, restart_of_a_peer_is_not_a_false_suspicion)
{
    struct solo solo;
    solo_open(&solo);
    solo_connect(&solo);
    deliver_heartbeat(&solo, solo.now_ms, false);
    solo_tick(&solo, 550);
    cr_assert(solo_frame(&solo, 2, 2, 1));
    deliver_heartbeat(&solo, solo.now_ms, false);
    cr_expect_eq(measure_support_ms(&solo), SOLO_SUPPORT_MS);
    solo_close(&solo);
}

/* TCP retransmits a lost packet, and then delivers all heartbeats that were queued behind it. An
 * express copy of the latest heartbeat arrives first. */
Test(liveness_support, delayed_heartbeats_start_no_backoff)
{
    struct solo solo;
    solo_open(&solo);
    solo_connect(&solo);
    uint64_t sent_ms = solo.now_ms;
    deliver_heartbeat(&solo, sent_ms, false);
    solo_tick(&solo, 8 * (uint64_t)SOLO_HEARTBEAT_MS);
    deliver_heartbeat(&solo, solo.now_ms, true);
    while (sent_ms < solo.now_ms) {
        sent_ms += SOLO_HEARTBEAT_MS;
        deliver_heartbeat(&solo, sent_ms, false);
    }
    cr_expect_eq(measure_support_ms(&solo), SOLO_SUPPORT_MS);
    solo_close(&solo);
}

Test(liveness_support, lost_heartbeats_start_no_backoff)
{
    struct solo solo;
    solo_open(&solo);
    solo_connect(&solo);
    deliver_heartbeat(&solo, solo.now_ms, false);
    solo_tick(&solo, 800);
    cr_assert(solo_frame(&solo, 1, 2, 1));
    deliver_heartbeat(&solo, solo.now_ms, false);
    cr_expect_eq(measure_support_ms(&solo), SOLO_SUPPORT_MS);
    solo_close(&solo);
}

Test(liveness_support, own_pause_extends_the_running_support)
{
    struct solo solo;
    solo_open(&solo);
    solo_connect(&solo);
    liveness_record_pause(solo.liveness, 550, solo.now_ms);
    cr_expect_eq(liveness_backoff_ms(solo.liveness), 0, "a slow start must not count");
    solo_heartbeat(&solo, 1, true);
    solo.now_ms += 550;
    liveness_record_pause(solo.liveness, 550, solo.now_ms);
    cr_expect_eq(liveness_backoff_ms(solo.liveness), 700);
    cr_expect_eq(measure_support_ms(&solo), SOLO_SUPPORT_MS - SOLO_HEARTBEAT_MS + 700);
    solo_close(&solo);
}

/* These pauses are too short or too long to start a backoff. */
Test(liveness_support, own_pause_counts_as_one_heartbeat_interval)
{
    static const uint64_t pauses_ms[] = {399, 60000};
    for (size_t i = 0; i < sizeof pauses_ms / sizeof pauses_ms[0]; i++) {
        struct solo solo;
        solo_open(&solo);
        solo_connect(&solo);
        solo_heartbeat(&solo, 1, true);
        solo.now_ms += pauses_ms[i];
        liveness_record_pause(solo.liveness, pauses_ms[i], solo.now_ms);
        cr_expect_eq(measure_support_ms(&solo), SOLO_SUPPORT_MS - SOLO_HEARTBEAT_MS);
        solo_close(&solo);
    }
}

Test(liveness_support, own_pause_does_not_add_to_a_heartbeat_that_follows_it)
{
    struct solo solo;
    solo_open(&solo);
    solo_connect(&solo);
    solo.now_ms += 60000;
    solo_heartbeat(&solo, 1, true);
    liveness_record_pause(solo.liveness, 60000, solo.now_ms);
    cr_expect_eq(measure_support_ms(&solo), SOLO_SUPPORT_MS);
    solo_close(&solo);
}
