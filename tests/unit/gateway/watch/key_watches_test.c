/* Tests the guarantees of key watches against model shardhosts. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/alloc.h"
#include "services/gateway/watch/resume_token.h"
#include "tests/unit/gateway/watch/rig.h"

#define OPTIONS(...) ((struct client_options){__VA_ARGS__})

enum { GREEDY_USER = NK_USER_ID_ANONYMOUS + 1, OTHER_USER };

static struct rig rig;

static void open_rig(void)
{
    rig_open(&rig, RIG_BYTES_MAX);
}

static void reopen_rig(size_t bytes_max)
{
    rig_close(&rig);
    rig_open(&rig, bytes_max);
}

TestSuite(gateway_key_watches, .init = open_rig, .timeout = 120);

static void open_synced(struct client *client, struct client_options options)
{
    client_open(client, &rig, options);
    rig_settle(&rig);
    client_expect(client, "synced |");
}

static void write_and_settle(const char *keys, size_t value_size)
{
    (void)rig_write(&rig, keys, value_size);
    rig_settle(&rig);
}

static void finish(struct client *client)
{
    client_close(client);
    rig_close(&rig);
}

static uint64_t metric(const char *name)
{
    return fake_env_metric(&rig.fake, name);
}

static size_t budget_bytes(void)
{
    return (size_t)nk_gauge_get(&nk_budget_metrics(rig.budget)->used[NK_RESOURCE_BYTES]);
}

/* Discards the history of all hosts, as writes to other keys would. */
static void overwrite_history(void)
{
    for (size_t host = 0; host < RIG_HOSTS; host++) {
        rig_discard_history(&rig, host);
    }
}

static void continue_reading(struct client *client)
{
    client->stalled = false;
    client_consume(client);
    rig_settle(&rig);
}

/* Resumes a watch of `key` with the last token of `previous`, and checks its output. */
static void expect_resumed(const struct client *previous, const char *key, const char *trace)
{
    struct client resumed;
    client_open(&resumed, &rig, OPTIONS(.key = key, .token = nk_buf_bytes(&previous->token)));
    rig_settle(&rig);
    client_expect(&resumed, trace);
    client_close(&resumed);
}

Test(gateway_key_watches, delivers_matching_writes_that_follow_synced)
{
    struct client first;
    struct client second;
    open_synced(&first, OPTIONS(.prefix = "b"));

    /* The held poll has not reported this write, so the live feed is still before it. */
    write_and_settle("a", 1);
    open_synced(&second, OPTIONS(.key = "a"));
    write_and_settle("a b1 b2", 1);
    client_expect(&first, "b1@2 b2@2 |");
    client_expect(&second, "a@2 |");
    client_close(&first);
    finish(&second);
}

Test(gateway_key_watches, keys_only_omits_the_values_of_one_watch)
{
    struct client with_values;
    struct client keys_only;
    open_synced(&with_values, OPTIONS(.key = "a"));
    open_synced(&keys_only, OPTIONS(.key = "a", .keys_only = true));
    write_and_settle("a", 300);
    client_expect(&keys_only, "a@1 |");
    cr_expect_eq(keys_only.value_bytes, 0);
    cr_expect_eq(with_values.value_bytes, 300);
    client_close(&with_values);
    finish(&keys_only);
}

Test(gateway_key_watches, idle_watches_share_one_poll_per_second)
{
    struct client *clients = nk_alloc_zero(1000, sizeof *clients);
    for (size_t i = 0; i < 1000; i++) {
        char prefix[16];
        (void)snprintf(prefix, sizeof prefix, "p%zu/", i);
        client_open(&clients[i], &rig, OPTIONS(.prefix = prefix));
    }
    rig_run(&rig, 20000);
    cr_expect_leq(fake_env_metric(&rig.fake, "gateway_key_watch_polls_total"), 22);
    write_and_settle("p617/x", 1);
    for (size_t i = 0; i < 1000; i++) {
        client_expect(&clients[i], i == 617 ? "synced | p617/x@1 |" : "synced |");
        client_close(&clients[i]);
    }
    nk_free(clients);

    rig_run(&rig, 1000);
    uint64_t poll_count = fake_env_metric(&rig.fake, "gateway_key_watch_polls_total");
    rig_run(&rig, 3000);
    cr_expect_eq(fake_env_metric(&rig.fake, "gateway_key_watch_polls_total"), poll_count);
    rig_close(&rig);
}

Test(gateway_key_watches, sends_tokens_every_ten_seconds_and_at_most_every_second)
{
    struct client client;
    open_synced(&client, OPTIONS(.key = "a"));
    cr_expect_eq(client.token_count, 1);
    rig_run(&rig, 10000);
    cr_expect_eq(client.token_count, 2);
    rig_run(&rig, 1000);
    for (size_t i = 0; i < 50; i++) {
        (void)rig_write(&rig, "a", 1);
        rig_run(&rig, 100);
    }
    cr_expect_eq(client.token_count, 7);
    finish(&client);
}

Test(gateway_key_watches, resumes_after_the_token)
{
    struct client first;
    struct client second;
    open_synced(&first, OPTIONS(.prefix = "a"));
    write_and_settle("a", 1);
    rig_run(&rig, 1000);
    write_and_settle("a", 1);
    client_open(&second, &rig, OPTIONS(.prefix = "a", .token = nk_buf_bytes(&first.token)));
    client_close(&first);
    write_and_settle("a", 1);
    client_expect(&second, "a@2 a@3 synced |");
    write_and_settle("a", 1);
    client_expect(&second, "a@4 |");
    finish(&second);
}

Test(gateway_key_watches, an_entry_that_the_history_returns_before_the_live_feed_is_delivered_once)
{
    struct client first;
    struct client second;
    open_synced(&first, OPTIONS(.prefix = "a"));
    write_and_settle("a", 1);
    rig_run(&rig, 1000);
    write_and_settle("a", 1);

    /* The last entry that the live feed has seen belongs to another key of the shard. */
    char other[] = "b";
    while (rig_shard_of(other) != rig_shard_of("a")) {
        other[0]++;
    }
    write_and_settle(other, 1);
    rig.racing_key = "a";
    client_open(&second, &rig, OPTIONS(.prefix = "a", .token = nk_buf_bytes(&first.token)));
    rig_settle(&rig);
    cr_assert(rig.delays_live_polls);
    client_expect(&second, "a@2 synced |");
    rig.delays_live_polls = false;
    rig_run(&rig, 200);
    client_expect(&second, "a@4 |");
    client_close(&first);
    finish(&second);
}

Test(gateway_key_watches, rejects_tokens_that_the_cluster_did_not_issue)
{
    uint32_t shard = rig_shard_of("a");
    const struct {
        struct resume_token token;
        uint64_t cursor;
        enum nk_err err;
    } cases[] = {
        {{.cluster_id = {1}, .shards = {shard, 1}}, 0, NK_OK},
        {{.cluster_id = {2}, .shards = {shard, 1}}, 0, NK_OUT_OF_RANGE},
        {{.cluster_id = {1}, .recovery = 1, .shards = {shard, 1}}, 0, NK_OUT_OF_RANGE},
        {{.cluster_id = {1}, .shards = {shard, 1}}, 1, NK_OUT_OF_RANGE},
        {{.cluster_id = {1}, .shards = {shard, 1}}, UINT64_MAX, NK_OUT_OF_RANGE},
        {{.cluster_id = {1}, .shards = {(shard + 1) % RIG_SHARDS, 1}}, 0, NK_INVALID},
        {{.cluster_id = {1}, .shards = {RIG_SHARDS, 1}}, 0, NK_INVALID},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct nk_buf token = {0};
        resume_token_encode(&cases[i].token, &cases[i].cursor, &token);
        struct client client;
        client_open(&client, &rig, OPTIONS(.key = "a", .token = nk_buf_bytes(&token)));
        rig_settle(&rig);
        cr_expect_eq(client.err, cases[i].err, "case %zu", i);
        client_close(&client);
        nk_buf_deinit(&token);
    }
    rig_close(&rig);
}

Test(gateway_key_watches, replays_the_writes_that_raced_with_the_initial_state)
{
    (void)rig_write(&rig, "a", 1);
    struct client client;
    client_open(&client, &rig, OPTIONS(.prefix = "a", .send_initial_state = true));
    rig_settle(&rig);

    /* The event must not precede the page, which still has the older version. */
    write_and_settle("a", 1);
    rig_complete_scan(&rig, "a", 1, false);
    rig_settle(&rig);
    client_expect(&client, "a@1 |");

    /* The last page has a version that the live feed has not seen yet. */
    rig.hosts[0].unapplied[rig_shard_of("a")] = 1;
    (void)rig_write(&rig, "a ab", 1);
    rig_complete_scan(&rig, "ab", 3, true);
    rig_run(&rig, 500);
    client_expect(&client, "ab@3 a@2 |");
    rig.hosts[0].unapplied[rig_shard_of("a")] = 0;
    rig_run(&rig, 200);
    client_expect(&client, "a@3 ab@3 synced |");
    finish(&client);
}

Test(gateway_key_watches, a_failed_scan_interrupts_the_watch)
{
    struct client client;
    client_open(&client, &rig, OPTIONS(.prefix = "", .send_initial_state = true));
    rig_settle(&rig);
    rig.scan->err = NK_NO_QUORUM;
    rig_complete_scan(&rig, NULL, 0, true);
    rig_settle(&rig);
    cr_expect_eq(client.err, NK_INTERRUPTED);
    cr_expect_eq(client.synced_count, 0);
    client_close(&client);

    client_open(&client, &rig, OPTIONS(.prefix = "", .send_initial_state = true));
    rig_settle(&rig);
    client_close(&client);
    cr_expect_null(rig.scan);
    rig_close(&rig);
}

Test(gateway_key_watches, the_initial_state_outlasts_the_history_and_an_overload)
{
    struct client client;
    client_open(&client, &rig, OPTIONS(.prefix = "a", .send_initial_state = true));
    rig_settle(&rig);
    write_and_settle("a", 1);
    overwrite_history();
    rig.scan->err = NK_BUSY;
    rig_complete_scan(&rig, NULL, 0, true);
    rig_settle(&rig);
    cr_expect_null(rig.scan, "the scan was retried without a delay");
    rig_run(&rig, 500);
    rig_complete_scan(&rig, "ab", 0, true);
    rig_settle(&rig);
    client_expect(&client, "ab@0 a@1 | synced |");
    finish(&client);
}

Test(gateway_key_watches, the_scans_of_one_user_leave_jobs_for_the_others)
{
    enum { COUNT = 40 };
    rig.holds_scans = true;
    struct client *clients = nk_alloc_zero(COUNT, sizeof *clients);
    for (size_t i = 0; i < COUNT; i++) {
        client_open(&clients[i], &rig, OPTIONS(.prefix = "a", .send_initial_state = true));
    }
    rig_settle(&rig);
    size_t scan_count = rig.held_scan_count;
    struct client other;
    client_open(&other, &rig,
                OPTIONS(.prefix = "a", .send_initial_state = true, .user = OTHER_USER));
    rig_settle(&rig);
    cr_expect_eq(rig.held_scan_count, scan_count + 1);

    /* Each waiting watch gets a job when an earlier scan ends. */
    for (size_t i = 0; i < COUNT; i++) {
        client_close(&clients[i]);
        rig_settle(&rig);
    }
    cr_expect_eq(rig.held_scan_count, COUNT + 1);
    nk_free(clients);
    finish(&other);
}

Test(gateway_key_watches, a_scan_whose_charge_is_reclaimed_is_retried)
{
    struct client client;
    client_open(&client, &rig, OPTIONS(.prefix = "a", .send_initial_state = true));
    rig_settle(&rig);
    nk_charge_reclaim(rig.scan->charge, "test");
    rig_settle(&rig);
    cr_expect_null(rig.scan);
    rig_run(&rig, 500);
    rig_complete_scan(&rig, "a", 0, true);
    rig_settle(&rig);
    client_expect(&client, "a@0 | synced |");
    finish(&client);
}

Test(gateway_key_watches, a_resumption_whose_cursors_do_not_fit_can_be_repeated)
{
    struct client first;
    struct client second;
    open_synced(&first, OPTIONS(.prefix = "a"));
    write_and_settle("a", 1);
    client_open(&second, &rig, OPTIONS(.prefix = "a", .token = nk_buf_bytes(&first.token)));
    nk_charge_add(&second.connection, RIG_BYTES_MAX - budget_bytes());
    rig_settle(&rig);
    cr_expect_eq(second.err, NK_BUSY);
    client_close(&second);
    expect_resumed(&first, "a", "a@1 synced |");
    finish(&first);
}

enum { RESUMER_COUNT = 200 };

/* Opens watches with different tokens and two ranges. Watch i has missed the writes of "a" after
 * index i. The history has lost the writes up to `lost_count`. */
static struct client *resume_together(size_t lost_count)
{
    struct client *clients = nk_alloc_zero(RESUMER_COUNT, sizeof *clients);
    for (size_t i = 0; i < RESUMER_COUNT; i++) {
        if (i == lost_count) {
            overwrite_history();
        }
        uint64_t cursors[RIG_SHARDS] = {0};
        cursors[rig_shard_of("a")] = rig_write(&rig, "a", 1) - 1;
        struct nk_buf token = {0};
        resume_token_encode(&(struct resume_token){.cluster_id = {1}, .shards = {0, RIG_SHARDS}},
                            cursors, &token);
        client_open(&clients[i], &rig,
                    OPTIONS(.prefix = i % 2 == 0 ? "a" : "quiet", .token = nk_buf_bytes(&token)));
        nk_buf_deinit(&token);
    }
    return clients;
}

static void expect_caught_up(const struct client *clients, size_t first)
{
    for (size_t i = first; i < RESUMER_COUNT; i++) {
        cr_assert(clients[i].err == NK_OK && clients[i].synced_count == 1, "client %zu", i);
        const struct nk_buf *indexes = &clients[i].indexes[rig_shard_of("a")];
        cr_assert_eq(indexes->size / sizeof(uint64_t), i % 2 == 0 ? RESUMER_COUNT - i : 0);
        for (size_t offset = 0; offset < indexes->size; offset += sizeof(uint64_t)) {
            uint64_t index;
            memcpy(&index, indexes->data + offset, sizeof index);
            cr_assert_eq(index, i + 1 + offset / sizeof index);
        }
    }
}

static void finish_resumers(struct client *clients, size_t lost_count)
{
    for (size_t i = 0; i < RESUMER_COUNT; i++) {
        cr_expect_eq(clients[i].err, i < lost_count ? NK_OUT_OF_RANGE : NK_OK, "client %zu", i);
        client_close(&clients[i]);
    }
    nk_free(clients);
    rig_close(&rig);
}

/* Each tick ends with a response, and the model returns all eight entries at once. */
static void expect_entries_in_several_ticks(const struct client *client)
{
    const struct nk_buf *indexes = &client->indexes[rig_shard_of("a")];
    cr_assert_eq(indexes->size, 8 * 3 * sizeof(uint64_t));
    const char *first_end = memchr(client->trace.data, '|', client->trace.size);
    cr_assert_null(memmem(client->trace.data,
                          (size_t)(first_end - (const char *)client->trace.data), "@8", 2));
}

Test(gateway_key_watches, a_response_with_many_matches_takes_several_ticks)
{
    static struct client clients[256];
    struct nk_buf token = {0};
    for (size_t i = 0; i < NK_COUNT_OF(clients); i++) {
        open_synced(&clients[i], OPTIONS(.prefix = "a"));
    }
    nk_buf_append(&token, nk_buf_bytes(&clients[0].token));
    for (size_t i = 0; i < 8; i++) {
        (void)rig_write(&rig, "a a1 a2", 950);
    }
    rig_settle(&rig);
    for (size_t i = 0; i < NK_COUNT_OF(clients); i++) {
        expect_entries_in_several_ticks(&clients[i]);
        client_close(&clients[i]);
        client_open(&clients[i], &rig, OPTIONS(.prefix = "a", .token = nk_buf_bytes(&token)));
    }
    rig_settle(&rig);
    for (size_t i = 0; i < NK_COUNT_OF(clients); i++) {
        expect_entries_in_several_ticks(&clients[i]);
        client_close(&clients[i]);
    }
    nk_buf_deinit(&token);
    rig_close(&rig);
}

enum { CROWD_SIZE = 256, CROWD_ENTRY_COUNT = 200 };

/* Resumes watches that need many ticks for one response, and runs until they have their first
 * events. Stores their token in `token`. */
static void resume_crowd(struct client *crowd, struct nk_buf *token)
{
    rig.has_long_responses = true;
    open_synced(&crowd[0], OPTIONS(.prefix = "a"));
    nk_buf_append(token, nk_buf_bytes(&crowd[0].token));
    client_close(&crowd[0]);
    for (size_t i = 0; i < CROWD_ENTRY_COUNT; i++) {
        (void)rig_write(&rig, "a a1 a2", 950);
    }
    for (size_t i = 0; i < CROWD_SIZE; i++) {
        client_open(&crowd[i], &rig,
                    OPTIONS(.prefix = "a", .token = nk_buf_bytes(token), .user = GREEDY_USER));
    }
    while (crowd[0].value_bytes == 0 && crowd[0].err == NK_OK) {
        rig_tick(&rig, 1);
    }
}

static void finish_crowd(struct client *crowd, struct nk_buf *token)
{
    rig_settle(&rig);
    for (size_t i = 0; i < CROWD_SIZE; i++) {
        cr_assert_eq(crowd[i].err, NK_OK);
        cr_assert_eq(crowd[i].value_bytes, CROWD_ENTRY_COUNT * 3 * 950);
        client_close(&crowd[i]);
    }
    nk_buf_deinit(token);
    rig_close(&rig);
}

Test(gateway_key_watches, the_jobs_that_read_the_history_take_turns)
{
    static struct client crowd[CROWD_SIZE];
    struct nk_buf token = {0};
    resume_crowd(crowd, &token);
    struct client other;
    client_open(&other, &rig,
                OPTIONS(.prefix = "a", .token = nk_buf_bytes(&token), .user = OTHER_USER));
    while (other.synced_count == 0 && other.err == NK_OK) {
        rig_tick(&rig, 1);
    }
    cr_assert_eq(other.value_bytes, CROWD_ENTRY_COUNT * 3 * 950);
    cr_assert_lt(crowd[0].value_bytes, other.value_bytes / 2);
    client_close(&other);
    finish_crowd(crowd, &token);
}

Test(gateway_key_watches, a_history_that_waits_for_the_gateway_has_not_stalled)
{
    static struct client crowd[CROWD_SIZE];
    struct nk_buf token = {0};
    resume_crowd(crowd, &token);
    for (size_t i = 0; i < 24; i++) {
        rig_tick(&rig, 250);
    }
    cr_assert_eq(crowd[0].synced_count, 0);
    finish_crowd(crowd, &token);
}

Test(gateway_key_watches, watches_that_resume_together_share_their_polls)
{
    struct client *clients = resume_together(0);
    rig_settle(&rig);
    expect_caught_up(clients, 0);

    /* The model returns eight entries per poll. */
    cr_expect_leq(metric("gateway_key_watch_polls_total"), RESUMER_COUNT / 8 + 5);
    finish_resumers(clients, 0);
}

Test(gateway_key_watches, expired_tokens_fail_alone_and_need_few_polls)
{
    struct client *clients = resume_together(150);
    rig_settle(&rig);
    expect_caught_up(clients, 150);
    cr_expect_lt(metric("gateway_key_watch_polls_total"), 150);
    finish_resumers(clients, 150);
}

Test(gateway_key_watches, a_token_that_waits_for_an_offline_replica_does_not_delay_other_watches)
{
    rig.hosts[2].silent = true;
    rig_run(&rig, 2000);
    struct client *clients = resume_together(1);
    rig_settle(&rig);
    expect_caught_up(clients, 1);
    cr_expect_eq(clients[0].err, NK_OK);
    rig_run(&rig, 5100);
    finish_resumers(clients, 1);
}

/* Resumes a watch of "a" that has missed the entries after `index`. */
static void resume_as(struct client *client, nk_user_id user, uint64_t index)
{
    uint64_t cursors[RIG_SHARDS] = {0};
    cursors[rig_shard_of("a")] = index;
    struct nk_buf token = {0};
    resume_token_encode(&(struct resume_token){.cluster_id = {1}, .shards = {0, RIG_SHARDS}},
                        cursors, &token);
    client_open(client, &rig, OPTIONS(.prefix = "a", .token = nk_buf_bytes(&token), .user = user));
    nk_buf_deinit(&token);
}

/* The resumptions of the greedy user wait for an offline replica. */
Test(gateway_key_watches, one_user_cannot_take_all_jobs_that_read_the_history)
{
    enum { GREEDY_COUNT = 900 };
    reopen_rig(8 * NK_MIB);
    rig.hosts[2].silent = true;
    rig_run(&rig, 2000);
    (void)rig_write(&rig, "a", 1);
    overwrite_history();
    (void)rig_write(&rig, "a", 1);
    struct client *greedy = nk_alloc_zero(GREEDY_COUNT, sizeof *greedy);
    for (size_t i = 0; i < GREEDY_COUNT; i++) {
        resume_as(&greedy[i], GREEDY_USER, i < GREEDY_COUNT - 1 ? 0 : 1);
    }
    rig_settle(&rig);
    struct client other;
    resume_as(&other, OTHER_USER, 1);
    rig_settle(&rig);
    cr_expect_eq(other.synced_count, 1);
    cr_expect_eq(greedy[GREEDY_COUNT - 1].synced_count, 0);
    rig_run(&rig, 40000);
    cr_expect_eq(greedy[GREEDY_COUNT - 1].synced_count, 1);
    for (size_t i = 0; i < GREEDY_COUNT; i++) {
        client_close(&greedy[i]);
    }
    nk_free(greedy);
    finish(&other);
}

Test(gateway_key_watches, a_stalled_client_does_not_delay_the_watches_that_resume_with_it)
{
    struct client first;
    struct client stalled;
    struct client reading;
    open_synced(&first, OPTIONS(.prefix = ""));
    struct nk_buf token = {0};
    nk_buf_append(&token, nk_buf_bytes(&first.token));
    client_close(&first);
    for (size_t i = 0; i < 12; i++) {
        (void)rig_write(&rig, "a", NK_MIB);
    }
    client_open(&stalled, &rig, OPTIONS(.key = "a", .token = nk_buf_bytes(&token)));
    stalled.stalled = true;
    client_open(&reading, &rig, OPTIONS(.prefix = "a", .token = nk_buf_bytes(&token)));
    rig_settle(&rig);
    cr_expect_eq(metric("gateway_key_watch_overflows_total"), 1);
    cr_expect(reading.synced_count == 1 && reading.value_bytes == 12 * NK_MIB);
    continue_reading(&stalled);
    cr_expect(stalled.synced_count == 1 && stalled.value_bytes == 12 * NK_MIB);
    nk_buf_deinit(&token);
    client_close(&stalled);
    finish(&reading);
}

Test(gateway_key_watches, an_expired_lease_delays_synced)
{
    rig.hosts[0].lease_age_ms = 100;
    struct client client;
    client_open(&client, &rig, OPTIONS(.key = "a"));
    rig_run(&rig, 100);
    client_expect(&client, "");
    rig_run(&rig, 200);
    client_expect(&client, "synced |");
    finish(&client);
}

Test(gateway_key_watches, reads_from_a_follower_if_the_leader_lacks_the_history)
{
    struct client client;
    open_synced(&client, OPTIONS(.key = "a"));
    (void)rig_write(&rig, "a", 1);
    rig_discard_history(&rig, 0);
    rig_discard_history(&rig, 1);
    rig_run(&rig, 100);
    client_expect(&client, "a@1 |");

    /* The feed returns to the leader, which alone can confirm progress. */
    rig_run(&rig, 6000);
    write_and_settle("a", 1);
    client_expect(&client, "a@2 |");
    finish(&client);
}

Test(gateway_key_watches, a_quiet_watch_survives_the_eviction_of_other_keys_when_a_watch_opens)
{
    struct client quiet;
    struct client opened;
    open_synced(&quiet, OPTIONS(.prefix = "quiet"));
    write_and_settle("a", 1);
    for (size_t host = 0; host < RIG_HOSTS; host++) {
        rig_discard_history(&rig, host);
    }
    open_synced(&opened, OPTIONS(.key = "b"));
    rig_run(&rig, 100);
    client_expect(&quiet, "");
    client_close(&opened);
    finish(&quiet);
}

Test(gateway_key_watches, fails_only_the_watches_of_a_shard_whose_history_is_lost)
{
    cr_assert_neq(rig_shard_of("a"), rig_shard_of("b"));
    struct client lost;
    struct client other;
    open_synced(&lost, OPTIONS(.key = "a"));
    open_synced(&other, OPTIONS(.key = "b"));
    (void)rig_write(&rig, "a", 1);
    for (size_t host = 0; host < RIG_HOSTS; host++) {
        rig_discard_history(&rig, host);
    }
    rig_run(&rig, 100);
    cr_expect_eq(lost.err, NK_OUT_OF_RANGE);
    client_expect(&other, "");
    cr_expect_eq(
        fake_env_metric(&rig.fake, "gateway_key_watch_failures_total{reason=\"out_of_range\"}"), 1);
    client_close(&lost);
    finish(&other);
}

Test(gateway_key_watches, history_that_only_an_offline_replica_may_have_is_lost)
{
    struct client client;
    open_synced(&client, OPTIONS(.key = "a"));
    rig.hosts[2].silent = true;
    rig_run(&rig, 2000);
    (void)rig_write(&rig, "a", 1);
    rig_discard_history(&rig, 0);
    rig_discard_history(&rig, 1);
    rig_run(&rig, 5000);
    cr_expect_eq(client.err, NK_OUT_OF_RANGE);
    finish(&client);
}

Test(gateway_key_watches, shards_that_did_not_fit_in_a_response_are_polled_without_a_delay)
{
    struct client client;
    open_synced(&client, OPTIONS(.prefix = ""));
    for (size_t i = 0; i < 400; i++) {
        char key[16];
        (void)snprintf(key, sizeof key, "k%zu", i);
        (void)rig_write(&rig, key, 1);
    }

    /* The clock does not advance, so a shard that backs off is not polled again. */
    rig_settle(&rig);
    cr_expect_eq(fake_env_metric(&rig.fake, "gateway_key_watch_events_total"), 400);
    finish(&client);
}

Test(gateway_key_watches, follows_a_new_leader)
{
    struct client client;
    open_synced(&client, OPTIONS(.key = "a"));
    rig.hosts[0].silent = true;
    (void)rig_write(&rig, "a", 1);
    rig_elect(&rig, 1);
    rig_run(&rig, 600);
    client_expect(&client, "a@1 |");

    /* A former leader that is still reachable causes no delay. */
    rig.hosts[1].unapplied[rig_shard_of("a")] = 1;
    (void)rig_write(&rig, "a", 1);
    rig_elect(&rig, 2);
    rig_settle(&rig);
    client_expect(&client, "a@2 |");
    rig_run(&rig, 8000);
    client_expect(&client, "");
    finish(&client);
}

Test(gateway_key_watches, a_leader_without_a_lease_fails_the_watch_after_five_seconds)
{
    struct client client;
    open_synced(&client, OPTIONS(.key = "a"));
    rig.hosts[0].without_lease = true;
    rig_run(&rig, 4900);
    client_expect(&client, "");
    rig_run(&rig, 100);
    cr_expect_eq(client.err, NK_INTERRUPTED);
    finish(&client);
}

Test(gateway_key_watches, a_deposed_leader_with_a_lease_does_not_sync_a_watch)
{
    (void)rig_write(&rig, "a", 1);
    rig.hosts[0].unapplied[rig_shard_of("a")] = 1;
    rig.hosts[0].is_deposed = true;
    struct client client;
    client_open(&client, &rig, OPTIONS(.key = "a"));
    rig_run(&rig, 200);
    client_expect(&client, "");

    /* The write was acknowledged before the watch was opened, so it is not delivered. */
    rig_elect(&rig, 1);
    rig_run(&rig, 200);
    client_expect(&client, "synced |");
    finish(&client);
}

Test(gateway_key_watches, the_five_seconds_start_when_the_lease_expires)
{
    struct client client;
    open_synced(&client, OPTIONS(.key = "a"));
    for (uint32_t age_ms = 100; age_ms <= 3000; age_ms += 100) {
        rig.hosts[0].lease_age_ms = age_ms;
        rig_run(&rig, 100);
    }
    rig.hosts[0].without_lease = true;
    rig_run(&rig, 1500);
    cr_expect_eq(client.err, NK_OK);
    rig_run(&rig, 1000);
    cr_expect_eq(client.err, NK_INTERRUPTED);
    finish(&client);
}

Test(gateway_key_watches, a_partition_fails_the_watch_after_five_seconds)
{
    struct client client;
    open_synced(&client, OPTIONS(.prefix = ""));
    for (size_t host = 0; host < RIG_HOSTS; host++) {
        rig.hosts[host].silent = true;
    }
    rig_run(&rig, 5000);
    cr_expect_eq(client.err, NK_INTERRUPTED);
    finish(&client);
}

Test(gateway_key_watches, a_recovery_invalidates_streams_and_tokens)
{
    struct client first;
    struct client second;
    open_synced(&first, OPTIONS(.key = "a"));
    rig.recovery = 1;
    write_and_settle("a", 1);
    cr_expect_eq(first.err, NK_OUT_OF_RANGE);
    cr_expect_eq(first.trace.size, 0);
    client_open(&second, &rig, OPTIONS(.key = "a", .token = nk_buf_bytes(&first.token)));
    rig_settle(&rig);
    cr_expect_eq(second.err, NK_OUT_OF_RANGE);
    client_close(&first);
    client_close(&second);
    open_synced(&second, OPTIONS(.key = "a"));
    finish(&second);
}

Test(gateway_key_watches, a_stalled_client_has_a_bounded_backlog_and_catches_up)
{
    struct client slow;
    struct client fast;
    open_synced(&slow, OPTIONS(.key = "a"));
    open_synced(&fast, OPTIONS(.key = "a"));
    slow.stalled = true;
    for (size_t i = 0; i < 40; i++) {
        write_and_settle("a", 100 * NK_KIB);
    }
    cr_expect_eq(fast.value_bytes, 4000 * NK_KIB);
    cr_expect_leq(slow.backlog_bytes, NK_MIB + 101 * NK_KIB);
    cr_expect_eq(fake_env_metric(&rig.fake, "gateway_key_watches_lagging"), 1);
    slow.stalled = false;
    client_consume(&slow);
    rig_settle(&rig);
    uint32_t shard = rig_shard_of("a");
    cr_expect(
        nk_bytes_equal(nk_buf_bytes(&slow.indexes[shard]), nk_buf_bytes(&fast.indexes[shard])));
    cr_expect_eq(fake_env_metric(&rig.fake, "gateway_key_watches_lagging"), 0);
    client_close(&slow);
    finish(&fast);
}

Test(gateway_key_watches, a_slow_client_outlasts_the_history)
{
    struct client client;
    open_synced(&client, OPTIONS(.key = "a", .window_bytes = 1));
    client.stalled = true;
    write_and_settle("a", 1);
    write_and_settle("a", 1);
    write_and_settle("a", 1);
    overwrite_history();
    continue_reading(&client);
    client_expect(&client, "a@1 | a@2 | a@3 |");
    finish(&client);
}

Test(gateway_key_watches, a_resumed_watch_reads_the_history_without_waiting_for_its_client)
{
    struct client first;
    struct client second;
    open_synced(&first, OPTIONS(.key = "a"));
    for (size_t i = 0; i < 3; i++) {
        write_and_settle("a", 1);
    }
    client_open(&second, &rig,
                OPTIONS(.key = "a", .token = nk_buf_bytes(&first.token), .window_bytes = 1));
    second.stalled = true;

    /* The watch receives a token for its progress although it is not synced yet. */
    rig_run(&rig, 1100);
    client_expect(&second, "a@1 |");
    expect_resumed(&second, "a", "a@2 a@3 synced |");
    overwrite_history();
    continue_reading(&second);
    client_expect(&second, "a@2 | a@3 synced |");
    client_close(&first);
    finish(&second);
}

Test(gateway_key_watches, tokens_advance_as_the_history_is_overwritten)
{
    struct client reading;
    struct client stalled;
    open_synced(&reading, OPTIONS(.prefix = "quiet"));
    open_synced(&stalled, OPTIONS(.prefix = "quiet", .window_bytes = 1));
    stalled.stalled = true;
    rig.hosts[0].history_position = 255;
    rig_run(&rig, 1000);
    cr_expect_eq(reading.token_count, 1);
    for (size_t quarter = 1; quarter <= 2; quarter++) {
        (void)rig_write(&rig, "a", 1);
        rig.hosts[0].history_position = 256 * quarter;
        rig_run(&rig, 1000);
        cr_expect_eq(reading.token_count, 1 + quarter);
    }

    /* A client that has stopped reading receives the token as soon as it continues. */
    cr_expect_eq(stalled.token_count, 2);
    continue_reading(&stalled);
    overwrite_history();
    expect_resumed(&reading, "a", "synced |");
    expect_resumed(&stalled, "a", "synced |");
    client_close(&stalled);
    finish(&reading);
}

/* Writes to a key until the queue of a stalled watch has overflowed. */
static void overflow_queue(const char *key)
{
    uint64_t overflow_count = metric("gateway_key_watch_overflows_total");
    for (size_t i = 0; i < 10; i++) {
        write_and_settle(key, NK_MIB);
    }
    cr_assert_eq(metric("gateway_key_watch_overflows_total"), overflow_count + 1);
}

Test(gateway_key_watches, a_shard_that_has_caught_up_is_attached_even_if_the_window_is_full)
{
    struct client client;
    open_synced(&client, OPTIONS(.prefix = "", .window_bytes = 1));
    client.stalled = true;
    overflow_queue("a");
    write_and_settle("b", 1);

    /* The window is full again after each entry, including the last entry of a shard. */
    for (size_t i = 0; i < 10; i++) {
        client_consume(&client);
        rig_settle(&rig);
    }
    continue_reading(&client);
    rig_run(&rig, 6000);
    cr_expect_eq(client.err, NK_OK);
    cr_expect_eq(metric("gateway_key_watch_events_total"), 11);
    cr_expect_eq(metric("gateway_key_watches_lagging"), 0);
    finish(&client);
}

Test(gateway_key_watches, a_client_that_falls_out_of_the_history_fails_alone)
{
    struct client slow;
    struct client fast;
    open_synced(&slow, OPTIONS(.key = "a", .window_bytes = 1));
    open_synced(&fast, OPTIONS(.key = "a"));
    slow.stalled = true;
    overflow_queue("a");
    overwrite_history();
    client_consume(&slow);
    rig_run(&rig, 100);
    cr_expect_eq(slow.err, NK_OUT_OF_RANGE);
    cr_expect_eq(fast.err, NK_OK);
    cr_expect_eq(fast.value_bytes, 10 * NK_MIB);
    client_close(&slow);
    finish(&fast);
}

Test(gateway_key_watches, the_longest_queues_overflow_first)
{
    static const char *const keys[] = {"a", "b", "c", "d"};
    reopen_rig(36 * NK_MIB);
    struct client clients[NK_COUNT_OF(keys)];
    for (size_t i = 0; i < NK_COUNT_OF(keys); i++) {
        open_synced(&clients[i], OPTIONS(.key = keys[i], .window_bytes = 1));
        clients[i].stalled = true;
        for (size_t count = 0; count < (i == 0 ? 2 : 8); count++) {
            write_and_settle(keys[i], NK_MIB);
        }
    }
    cr_expect_gt(metric("gateway_key_watch_overflows_total"), 0);
    cr_expect_leq(metric("gateway_key_watch_buffered_bytes"), 21 * NK_MIB);
    for (size_t i = NK_COUNT_OF(keys) - 1; i > 0; i--) {
        continue_reading(&clients[i]);
        cr_expect_eq(clients[i].value_bytes, 8 * NK_MIB);
        client_close(&clients[i]);
    }
    overwrite_history();
    continue_reading(&clients[0]);
    client_expect(&clients[0], "a@1 | a@2 |");
    finish(&clients[0]);
}

Test(gateway_key_watches, watches_share_the_memory_of_an_event)
{
    enum { COUNT = 100 };
    struct client *clients = nk_alloc_zero(COUNT, sizeof *clients);
    open_synced(&clients[0], OPTIONS(.key = "a"));
    struct nk_buf token = {0};
    nk_buf_append(&token, nk_buf_bytes(&clients[0].token));

    /* Half of the watches receive the first event from the history. */
    for (size_t i = 1; i < COUNT; i++) {
        if (i == COUNT / 2) {
            write_and_settle("a", NK_MIB);
        }
        client_open(&clients[i], &rig, OPTIONS(.key = "a", .token = nk_buf_bytes(&token)));
        clients[i].stalled = true;
        rig_settle(&rig);
    }
    write_and_settle("a", NK_MIB);
    rig_run(&rig, 3000);
    cr_expect_leq(metric("gateway_key_watch_buffered_bytes"), 2 * NK_MIB + 64 * NK_KIB);
    cr_expect_leq(budget_bytes(), COUNT * GATEWAY_WATCH_BYTES + 2 * NK_MIB + 128 * NK_KIB);
    for (size_t i = 0; i < COUNT; i++) {
        continue_reading(&clients[i]);
        cr_expect(clients[i].err == NK_OK && clients[i].value_bytes == 2 * NK_MIB, "client %zu", i);
        client_close(&clients[i]);
    }
    nk_buf_deinit(&token);
    nk_free(clients);
    rig_close(&rig);
}

Test(gateway_key_watches, watches_of_one_range_share_their_queue)
{
    enum { COUNT = 100, EVENT_COUNT = 300 };
    reopen_rig(NK_MIB);
    struct client *clients = nk_alloc_zero(COUNT, sizeof *clients);

    /* The watches fall behind at different events, and every second one has a narrower range. */
    for (size_t i = 0; i < EVENT_COUNT; i++) {
        if (i < COUNT) {
            open_synced(&clients[i], OPTIONS(.prefix = i % 2 == 0 ? "a" : "ab", .window_bytes = 1));
            clients[i].stalled = true;
        }
        write_and_settle(i % 2 == 0 ? "aa" : "ab", 1);
    }
    cr_expect_eq(metric("gateway_key_watch_overflows_total"), 0);
    overwrite_history();
    for (size_t i = 0; i < COUNT; i++) {
        continue_reading(&clients[i]);
        size_t event_count = i % 2 == 0 ? EVENT_COUNT - i : (EVENT_COUNT - i + 1) / 2;
        cr_expect(clients[i].err == NK_OK && clients[i].value_bytes == event_count, "client %zu",
                  i);
        client_close(&clients[i]);
    }
    nk_free(clients);
    rig_close(&rig);
}

Test(gateway_key_watches, responses_are_charged_until_the_frontend_releases_them)
{
    struct client client;
    open_synced(&client, OPTIONS(.key = "a"));
    client.stalled = true;
    write_and_settle("a", NK_MIB);
    cr_expect_gt(budget_bytes(), NK_MIB);
    client_consume(&client);
    cr_expect_lt(budget_bytes(), 32 * NK_KIB);

    /* A reclaimed watch ends with a token that follows its unread response. */
    write_and_settle("a", NK_MIB);
    nk_charge_reclaim(&client.watch.charge, "test");
    rig_settle(&rig);
    cr_expect_eq(client.err, NK_BUSY);
    cr_expect_gt(budget_bytes(), NK_MIB);
    expect_resumed(&client, "a", "synced |");
    client_close(&client);
    cr_expect_eq(budget_bytes(), 0);
    rig_close(&rig);
}

/* This many stalled watches, each with a value of its own, need more than the budget. */
enum { STALLED_COUNT = 40, STALLED_BUDGET_BYTES = 32 * NK_MIB };

/* Fills the budget and its margin with the stalled watches of `user`, and checks that an anonymous
 * client receives an event while the clock stands still. */
static void expect_no_delay(nk_user_id user, size_t value_size, bool reports_stall)
{
    reopen_rig(STALLED_BUDGET_BYTES);
    struct client healthy;
    open_synced(&healthy, OPTIONS(.key = "b"));
    struct client *stalled = nk_alloc_zero(STALLED_COUNT, sizeof *stalled);
    char keys[STALLED_COUNT][8];
    for (size_t i = 0; i < STALLED_COUNT; i++) {
        (void)snprintf(keys[i], sizeof keys[i], "a%zu", i);
        open_synced(&stalled[i], OPTIONS(.key = keys[i], .user = user));
        stalled[i].stalled = true;
    }
    for (size_t i = 0; i < STALLED_COUNT; i++) {
        write_and_settle(keys[i], NK_MIB);
    }
    cr_expect_eq(stalled[STALLED_COUNT - 1].value_bytes, 0);
    cr_expect_leq(budget_bytes(), STALLED_BUDGET_BYTES + 3 * NK_MIB);
    nk_charge_set_stall(&stalled[0].connection, reports_stall ? NK_STALLED_US : 0);
    write_and_settle("b", value_size);
    cr_expect_eq(healthy.value_bytes, value_size);

    /* The throttled watches catch up when their client reads again. */
    for (size_t i = 0; i < STALLED_COUNT; i++) {
        continue_reading(&stalled[i]);
    }
    rig_run(&rig, 100);
    for (size_t i = 0; i < STALLED_COUNT; i++) {
        cr_expect_eq(stalled[i].err, i == 0 && reports_stall ? NK_BUSY : NK_OK);
        cr_expect_eq(stalled[i].value_bytes, NK_MIB);
        client_close(&stalled[i]);
    }
    nk_free(stalled);
    finish(&healthy);
}

Test(gateway_key_watches, a_stalled_user_does_not_delay_another_user)
{
    expect_no_delay(GREEDY_USER, 100 * NK_KIB, false);
}

Test(gateway_key_watches, stalled_connections_do_not_delay_a_small_event_for_their_user)
{
    expect_no_delay(NK_USER_ID_ANONYMOUS, 1, false);
}

Test(gateway_key_watches, a_large_event_reclaims_a_stalled_connection_of_its_user)
{
    expect_no_delay(NK_USER_ID_ANONYMOUS, 100 * NK_KIB, true);
}

Test(gateway_key_watches, an_anonymous_host_cannot_queue_at_the_expense_of_a_larger_host)
{
    reopen_rig(4 * NK_MIB);
    struct client larger;
    struct client stalled;
    open_synced(&larger, OPTIONS(.key = "b", .address.ip = {1}));
    nk_charge_add(&larger.connection, 100 * NK_KIB);
    open_synced(&stalled, OPTIONS(.key = "a"));
    stalled.stalled = true;
    for (size_t i = 0; i < 60; i++) {
        write_and_settle("a", 100 * NK_KIB);
    }
    cr_expect_lt(budget_bytes(), 4 * NK_MIB);
    client_expect(&larger, "");
    client_close(&larger);
    finish(&stalled);
}

Test(gateway_key_watches, established_watches_continue_while_their_user_fills_the_budget)
{
    struct client client;
    open_synced(&client, OPTIONS(.prefix = ""));
    nk_charge_add(&client.connection, RIG_BYTES_MAX - budget_bytes());
    client.stalled = true;
    for (size_t i = 0; i < 3; i++) {
        write_and_settle("a", 100 * NK_KIB);
    }
    continue_reading(&client);
    rig_run(&rig, 100);
    client_expect(&client, "a@1 | a@2 | a@3 |");
    finish(&client);
}

Test(gateway_key_watches, the_fan_out_of_a_small_event_fits_into_a_full_budget)
{
    enum { COUNT = 250 };
    reopen_rig(NK_MIB);
    struct client *clients = nk_alloc_zero(COUNT, sizeof *clients);
    for (size_t i = 0; i < COUNT; i++) {
        open_synced(&clients[i], OPTIONS(.key = "a"));
    }
    write_and_settle("a", 900);
    rig_settle(&rig);
    for (size_t i = 0; i < COUNT; i++) {
        client_expect(&clients[i], "a@1 |");
        client_close(&clients[i]);
    }
    nk_free(clients);
    rig_close(&rig);
}

Test(gateway_key_watches, shutdown_interrupts_all_watches)
{
    struct client synced;
    struct client opening;
    open_synced(&synced, OPTIONS(.key = "a"));
    client_open(&opening, &rig, OPTIONS(.prefix = ""));
    key_watches_stop(rig.watches);
    cr_expect_eq(synced.err, NK_INTERRUPTED);
    cr_expect_eq(opening.err, NK_INTERRUPTED);
    client_close(&opening);
    finish(&synced);
}

Test(gateway_key_watches, the_final_token_follows_the_last_event_that_was_sent)
{
    struct client fast;
    struct client slow;
    open_synced(&fast, OPTIONS(.key = "a"));
    open_synced(&slow, OPTIONS(.key = "a", .window_bytes = 1));
    slow.stalled = true;
    write_and_settle("a", 1);
    write_and_settle("a", 1);
    key_watches_stop(rig.watches);
    expect_resumed(&fast, "a", "synced |");
    expect_resumed(&slow, "a", "a@2 synced |");
    client_close(&slow);
    finish(&fast);
}

/* Checks that a client has received exactly the entries of a shard whose key starts with "a". */
static void expect_all_entries(const struct client *client, uint32_t shard)
{
    struct nk_buf expected = {0};
    for (uint64_t index = 1; index <= rig.log_sizes[shard]; index++) {
        if (rig.logs[shard][index - 1].keys[0][0] == 'a') {
            nk_buf_append(&expected, nk_bytes_of(&index, sizeof index));
        }
    }
    cr_expect(nk_bytes_equal(nk_buf_bytes(&client->indexes[shard]), nk_buf_bytes(&expected)));
    nk_buf_deinit(&expected);
}

Test(gateway_key_watches, never_skips_or_repeats_with_random_delays)
{
    struct nk_prng prng;
    nk_prng_init(&prng, 1);
    struct client clients[12];
    open_synced(&clients[0], OPTIONS(.prefix = "a"));
    struct nk_buf first_token = {0};
    nk_buf_append(&first_token, nk_buf_bytes(&clients[0].token));
    size_t count = 1;
    for (size_t step = 1; step <= 3000; step++) {
        for (uint64_t i = nk_prng_below(&prng, 4); i > 0; i--) {
            char key[] = {nk_prng_below(&prng, 4) == 0 ? 'b' : 'a',
                          (char)('a' + nk_prng_below(&prng, 26)), '\0'};
            (void)rig_write(&rig, key, 1);
        }
        struct rig_host *host = &rig.hosts[nk_prng_below(&prng, RIG_HOSTS)];
        host->unapplied[nk_prng_below(&prng, RIG_SHARDS)] = nk_prng_below(&prng, 3);
        if (step % 97 == 0) {
            rig_elect(&rig, nk_prng_below(&prng, RIG_HOSTS));
        }
        if (step % 250 == 0 && count < NK_COUNT_OF(clients)) {
            client_open(&clients[count++], &rig,
                        OPTIONS(.prefix = "a", .token = nk_buf_bytes(&first_token),
                                .window_bytes = (uint32_t)nk_prng_between(&prng, 1, 2000)));
        }
        struct client *client = &clients[nk_prng_below(&prng, count)];
        client->stalled = nk_prng_below(&prng, 3) == 0;
        client_consume(client);
        rig_run(&rig, nk_prng_below(&prng, 20));
    }
    for (size_t host = 0; host < RIG_HOSTS; host++) {
        memset(rig.hosts[host].unapplied, 0, sizeof rig.hosts[host].unapplied);
    }
    for (size_t i = 0; i < count; i++) {
        clients[i].stalled = false;
        client_consume(&clients[i]);
    }
    rig_run(&rig, 6000);
    for (size_t i = 0; i < count; i++) {
        cr_expect(clients[i].err == NK_OK && clients[i].synced_count == 1, "client %zu", i);
        for (uint32_t shard = 0; shard < RIG_SHARDS; shard++) {
            expect_all_entries(&clients[i], shard);
        }
        client_close(&clients[i]);
    }
    nk_buf_deinit(&first_token);
    rig_close(&rig);
}
