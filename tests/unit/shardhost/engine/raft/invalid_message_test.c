/* Tests messages that no correct replica would send. They must not crash the process, modify
 * committed entries or cause out-of-bounds reads. */

#include <criterion/criterion.h>

#include "common/base/prng.h"
#include "common/base/units.h"

#include "solo.h"

TestSuite(raft_invalid_message, .timeout = 60);

/* Returns a random number that is usually close to `near`, so that messages pass the initial
 * validation. */
static uint64_t random_number(struct nk_prng *prng, uint64_t near)
{
    switch (nk_prng_below(prng, 20)) {
    case 0:
        return nk_prng_next(prng);
    case 1:
        return UINT64_MAX - nk_prng_below(prng, 3);
    case 2:
        return ((uint64_t)1 << 62) - nk_prng_below(prng, 3);
    case 3:
        return 0;
    default: {
        uint64_t distance = nk_prng_below(prng, 4);
        return nk_prng_between(prng, near > distance ? near - distance : 0, near + distance);
    }
    }
}

static void random_message(struct nk_prng *prng, const struct raft_status *status,
                           struct raft_entry *entries, size_t entries_max,
                           struct raft_message *out_message)
{
    static const uint8_t payload[16] = "0123456789abcde";
    uint64_t near = nk_prng_chance(prng, 500000) ? status->commit : status->last;
    *out_message = (struct raft_message){
        .type = (enum raft_message_type)nk_prng_below(prng, 10),
        .from = nk_prng_below(prng, 5),
        .term = nk_prng_chance(prng, 5000)    ? random_number(prng, status->term)
                : nk_prng_chance(prng, 10000) ? status->term + 1
                                              : status->term,
        .reject = nk_prng_chance(prng, 500000),
        .index = random_number(prng, near),
        .index_term = random_number(prng, status->term),
        .commit = random_number(prng, status->last),
        .rejected_index = nk_prng_chance(prng, 500000) ? random_number(prng, status->last) : 0,
        .durable = random_number(prng, near),
        .first_unapplied = random_number(prng, near),
        .epoch = nk_prng_chance(prng, 900000) ? SOLO_EPOCH : random_number(prng, SOLO_EPOCH),
        .successor = nk_prng_below(prng, 3),
        .leader_resigned = nk_prng_chance(prng, 100000),
        .follower_full = nk_prng_chance(prng, 100000),
        .not_found = nk_prng_chance(prng, 10000),
        .send_append = nk_prng_chance(prng, 100000),
        .snapshot_min_index = nk_prng_chance(prng, 10000) ? random_number(prng, near) : 0,
        .entries = entries,
        .entry_count = (size_t)nk_prng_below(prng, entries_max + 1),
    };
    raft_term term = out_message->index_term;
    for (size_t i = 0; i < out_message->entry_count; i++) {
        bool malformed = nk_prng_chance(prng, 50000);
        term += nk_prng_below(prng, 2) * nk_prng_below(prng, 2);
        entries[i] = (struct raft_entry){
            .index = malformed ? random_number(prng, near) : out_message->index + 1 + i,
            .term = malformed ? random_number(prng, status->term) : term,
            .kind = malformed ? (enum raft_entry_kind)nk_prng_below(prng, 4) : RAFT_ENTRY_COMMAND,
            .payload = nk_bytes_of(payload, (size_t)nk_prng_below(prng, sizeof payload + 1)),
        };
    }
}

/* Delivers a random event from the host, such as a completed write, a tick or a proposal. */
static void random_host_event(struct nk_prng *prng, struct solo *solo, uint64_t persist_id)
{
    const struct raft_entry *entries;
    struct raft_event event = {.type = RAFT_EVENT_TICK};
    switch (nk_prng_below(prng, 7)) {
    case 0:
        event.type = RAFT_EVENT_PERSISTED;
        event.u.persist_id = persist_id;
        break;
    case 1:
        if (raft_committed_entries(solo->node, SIZE_MAX, &entries) > 0) {
            solo_apply(solo);
        }
        return;
    case 2:
        solo->now_ms += nk_prng_below(prng, 200);
        break;
    case 3:
        event.type = RAFT_EVENT_CAMPAIGN;
        break;
    case 4:
        event.type = (enum raft_event_type)nk_prng_between(prng, RAFT_EVENT_STREAM_BEGAN,
                                                           RAFT_EVENT_SUPPORT_RECEIVED);
        event.u.store = SOLO_STORE(nk_prng_between(prng, 2, 4));
        break;
    case 5:
        solo_supported_by(solo, nk_prng_between(prng, 2, 3));
        return;
    default: {
        enum nk_err err = solo_propose(solo, 2, 20);
        cr_assert(err == NK_OK || err == NK_NOT_LEADER || err == NK_BUSY);
        return;
    }
    }
    cr_assert_eq(solo_step(solo, &event), NK_OK);
}

static bool touch_ready(const struct raft_ready *ready)
{
    uint64_t sum = 0;
    for (size_t i = 0; i < ready->message_count; i++) {
        const struct raft_message *message = &ready->messages[i];
        for (size_t j = 0; j < message->entry_count; j++) {
            const struct nk_bytes *payload = &message->entries[j].payload;
            sum += message->entries[j].term + (payload->size > 0 ? payload->data[0] : 0);
        }
    }
    return sum < UINT64_MAX;
}

/* Runs random events against one replica, and counts how often it commits as a leader and as a
 * follower. */
static void run_random_events(uint64_t seed, size_t *out_led, size_t *out_followed)
{
    struct nk_prng prng;
    nk_prng_init(&prng, seed);
    struct solo solo;
    static const raft_term terms[] = {1, 1, 2, 2, 3};
    if (nk_prng_chance(&prng, 300000)) {
        struct raft_options options = solo_options();
        options.unapplied_bytes_max = 2048;
        struct raft_restore restore = {
            .term = 3, .applied = 7, .applied_term = 2, .configuration = solo_voters(4)};
        solo_open_with(&solo, &options, &restore);
    } else {
        solo_open_log(&solo, 3, 3, terms, NK_COUNT_OF(terms));
    }
    if (nk_prng_chance(&prng, 500000)) {
        solo_lead(&solo);
    }
    uint64_t persist_id = solo.ready.persist_id;
    for (size_t i = 0; i < 400; i++) {
        struct raft_status before = solo_status(&solo);
        if (nk_prng_chance(&prng, 300000)) {
            random_host_event(&prng, &solo, persist_id);
        } else {
            struct raft_entry entries[6];
            struct raft_message message;
            random_message(&prng, &before, entries, NK_COUNT_OF(entries), &message);
            solo_receive(&solo, message);
            cr_assert(touch_ready(&solo.ready));
            (void)solo_append_to(&solo, nk_prng_between(&prng, 2, 4));
        }
        persist_id = solo.ready.persist_id != 0 ? solo.ready.persist_id : persist_id;
        struct raft_status after = solo_status(&solo);
        cr_assert_geq(after.term, before.term, "seed %llu", (unsigned long long)seed);
        cr_assert_geq(after.commit, before.commit, "seed %llu", (unsigned long long)seed);
        cr_assert_leq(after.commit, after.last, "seed %llu", (unsigned long long)seed);
        cr_assert_lt(after.term, (uint64_t)1 << 62, "seed %llu", (unsigned long long)seed);
        cr_assert(touch_ready(&solo.ready));
        if (after.commit > before.commit) {
            *(after.role == RAFT_ROLE_LEADER ? out_led : out_followed) += 1;
        }
    }
    solo_close(&solo);
}

Test(raft_invalid_message, random_messages_never_crash_or_revert_commits)
{
    size_t led = 0;
    size_t followed = 0;
    for (uint64_t seed = 0; seed < 3000; seed++) {
        run_random_events(seed, &led, &followed);
    }
    /* Verify that the random messages reach the commit paths of both roles. */
    cr_assert_gt(led, 200, "%zu", led);
    cr_assert_gt(followed, 1000, "%zu", followed);
}

Test(raft_invalid_message, ignores_misaddressed_messages)
{
    static const struct {
        raft_id from;
        uint64_t from_store;
        raft_id to;
    } cases[] = {{0, 102, 1}, {1, 102, 1}, {2, 0, 1}, {2, 102, 0}, {2, 102, 3}};
    struct solo solo;
    solo_open(&solo, 3);
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct raft_message message = {
            .type = RAFT_MESSAGE_APPEND,
            .from = cases[i].from,
            .from_store = cases[i].from_store,
            .to = cases[i].to,
            .term = 5,
        };
        struct raft_event event = {.type = RAFT_EVENT_MESSAGE, .u.message = &message};
        cr_assert_eq(solo_step(&solo, &event), NK_OK);
        cr_expect_eq(solo_status(&solo).term, 0, "case %zu", i);
        cr_expect_eq(solo.ready.message_count, 0, "case %zu", i);
    }
    solo_close(&solo);
}

Test(raft_invalid_message, ignores_malformed_appends)
{
    static const struct raft_entry good = {1, 1, RAFT_ENTRY_COMMAND, {NULL, 0}};
    static const struct {
        struct raft_entry entry;
        raft_term term;
        raft_index index;
        raft_term index_term;
    } cases[] = {
        /* The entry's index does not follow the preceding index. */
        {{2, 1, RAFT_ENTRY_COMMAND, {NULL, 0}}, 1, 0, 0},
        {{0, 1, RAFT_ENTRY_COMMAND, {NULL, 0}}, 1, 0, 0},
        /* The entry's term is higher than the message's term. */
        {{1, 2, RAFT_ENTRY_COMMAND, {NULL, 0}}, 1, 0, 0},
        {{1, 0, RAFT_ENTRY_COMMAND, {NULL, 0}}, 1, 0, 0},
        {{1, 1, (enum raft_entry_kind)0, {NULL, 0}}, 1, 0, 0},
        {{1, 1, (enum raft_entry_kind)9, {NULL, 0}}, 1, 0, 0},
        {{1, 1, RAFT_ENTRY_NOOP, {(const uint8_t *)"x", 1}}, 1, 0, 0},
        {{1, 1, RAFT_ENTRY_CONFIGURATION, {(const uint8_t *)"x", 1}}, 1, 0, 0},
        {{1, 1, RAFT_ENTRY_COMMAND, {NULL, 4}}, 1, 0, 0},
        /* The message has no term. */
        {{1, 1, RAFT_ENTRY_COMMAND, {NULL, 0}}, 0, 0, 0},
        /* Index 0 has a nonzero term. */
        {{1, 1, RAFT_ENTRY_COMMAND, {NULL, 0}}, 1, 0, 1},
        /* A nonzero index has term 0. */
        {{6, 1, RAFT_ENTRY_COMMAND, {NULL, 0}}, 1, 5, 0},
        /* The terms decrease. */
        {{6, 2, RAFT_ENTRY_COMMAND, {NULL, 0}}, 2, 5, 3},
        /* The index overflows. */
        {{0, 1, RAFT_ENTRY_COMMAND, {NULL, 0}}, 1, UINT64_MAX, 1},
        /* The term is out of range. */
        {{1, 1, RAFT_ENTRY_COMMAND, {NULL, 0}}, UINT64_MAX, 0, 0},
    };
    struct solo solo;
    solo_open(&solo, 3);
    struct raft_message message = {.type = RAFT_MESSAGE_APPEND, .from = 2, .entry_count = 1};
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        message.entries = &cases[i].entry;
        message.term = cases[i].term;
        message.index = cases[i].index;
        message.index_term = cases[i].index_term;
        solo_receive(&solo, message);
        cr_expect_eq(solo_status(&solo).term, 0, "case %zu", i);
        cr_expect_eq(solo_status(&solo).last, 0, "case %zu", i);
    }
    message.entries = &good;
    message.term = 1;
    message.index = 0;
    message.index_term = 0;
    solo_receive(&solo, message);
    cr_assert_eq(solo_status(&solo).last, 1, "the well-formed append must be accepted");
    solo_close(&solo);
}

Test(raft_invalid_message, ignores_append_that_conflicts_with_applied_entries)
{
    static const raft_term terms[] = {1, 1};
    struct raft_options options = solo_options();
    struct raft_restore restore = {
        .term = 3, .applied = 10, .applied_term = 2, .configuration = solo_voters(3)};
    struct solo solo;
    solo_open_with(&solo, &options, &restore);

    /* The append conflicts with entry 10, which has term 2. */
    solo_append(&solo, 2, 3, 9, 1, terms, 2, 0);
    cr_assert_eq(solo_status(&solo).last, 10);
    cr_assert_eq(solo_status(&solo).leader, 0);
    solo_append(&solo, 2, 3, 10, 1, terms, 2, 0);
    cr_assert_eq(solo_status(&solo).last, 10);

    /* The append claims that an entry after index 10 has a lower term. */
    solo_append(&solo, 2, 3, 12, 1, terms, 2, 0);
    const struct raft_message *reply = solo_sent(&solo, RAFT_MESSAGE_APPEND_REPLY, 2);
    cr_assert_eq(reply->rejected_index, 12);
    cr_assert_eq(reply->index, 10);
    cr_assert_eq(reply->index_term, 2);
    solo_close(&solo);
}

Test(raft_invalid_message, ignores_acknowledgment_beyond_last_entry)
{
    struct solo solo;
    solo_open(&solo, 3);
    solo_lead(&solo);
    solo_supported_by(&solo, 2);
    solo_acked(&solo, 2, 99);
    cr_assert_eq(solo_status(&solo).commit, 0);
    cr_assert_eq(solo_status(&solo).role, RAFT_ROLE_LEADER);
    solo_close(&solo);
}
