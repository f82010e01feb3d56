/* Tests the pools that the clients of a small node cannot fill, because they reach another limit
 * first. tests/system/security/fair_shares_test.py tests the other pools. */

#include <criterion/criterion.h>

#include "common/base/alloc.h"
#include "proto/frame.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/gateway/api/cluster_watch.h"
#include "services/gateway/api/scans.h"
#include "services/gateway/auth/wait_queue.h"
#include "services/gateway/watch/subscription.h"
#include "tests/unit/gateway/watch/rig.h"

#define ITEMS_MAX ((size_t)2048)

TestSuite(gateway_fair_shares, .timeout = 60);

/* Tries to add item number `index` to a pool, and returns whether the pool granted it. */
typedef bool take_item(size_t index, nk_share_user user);

/* Lets a greedy user, a second user and an administrator take items until each is denied, and
 * checks that each gets at least one. Returns the number of attempts. */
static size_t fill_pool(take_item *take)
{
    static const char *const names[] = {"greedy", "other", "admin"};
    size_t count = 0;
    for (size_t i = 0; i < NK_COUNT_OF(names); i++) {
        nk_share_user user = nk_share_user_of(nk_bytes_of_string(names[i]), i == 2);
        cr_assert(take(count++, user), "%s was denied its first item", names[i]);
        do {
            cr_assert_lt(count, ITEMS_MAX - 1);
        } while (take(count++, user));
    }
    return count;
}

/* ---- Cluster watches ---- */

static struct cluster_watches *cluster_watches;
static struct gateway_watch *watches;

static bool take_cluster_watch(size_t index, nk_share_user user)
{
    watches[index].caller.user = user;
    return cluster_watches_add(cluster_watches, &watches[index]) == NK_OK;
}

Test(gateway_fair_shares, cluster_watches)
{
    watches = nk_alloc_zero(ITEMS_MAX, sizeof *watches);
    cluster_watches_open(256, "n1", &cluster_watches);
    (void)fill_pool(take_cluster_watch);
    struct gateway_watch *watch;
    while ((watch = cluster_watches_next(cluster_watches, NULL)) != NULL) {
        cluster_watches_remove(cluster_watches, watch);
    }
    cluster_watches_close(&cluster_watches);
    nk_free(watches);
}

/* ---- The queue that waits for the user list ---- */

static struct wait_queue *queue;
static struct gateway_waiter waiters[ITEMS_MAX];

static bool take_waiter(size_t index, nk_share_user user)
{
    return wait_queue_add(queue, &waiters[index], user, 64 * NK_KIB, 0) == NK_OK;
}

Test(gateway_fair_shares, bytes_that_wait_for_the_user_list)
{
    wait_queue_open(ITEMS_MAX, 4 * NK_MIB, &queue);
    for (size_t i = fill_pool(take_waiter); i > 0; i--) {
        wait_queue_remove(queue, &waiters[i - 1]);
    }
    wait_queue_close(&queue);
}

/* ---- Scans ---- */

static struct gateway_scans *scans;
static struct gateway_request *requests;
static struct nk_buf scan_message;

static void expect_too_many_scans(void *ctx, struct gateway_request *request)
{
    (void)ctx;
    cr_expect_str_eq(request->text, "OVERLOADED: too many scans in progress on this gateway");
}

static bool take_scan(size_t index, nk_share_user user)
{
    requests[index] = (struct gateway_request){.op = GATEWAY_OP_SCAN,
                                               .caller.user = user,
                                               .message = nk_buf_bytes(&scan_message),
                                               .deadline_us = UINT64_MAX};
    gateway_scans_accept(scans, &requests[index], 0);
    return requests[index].entry != NULL;
}

/* Fills the pools with scans that wait for a shardhost. Returns the number of attempts. */
static size_t fill_scans(size_t bytes_max)
{
    struct fake_env fake;
    fake_env_open(&fake);
    struct gateway_dispatcher_options dispatcher = {.env = &fake.env,
                                                    .metrics = fake.context.metrics,
                                                    .node_id = "n1",
                                                    .total_shards = 4,
                                                    .request_timeout_us = NK_US_PER_SEC,
                                                    .inflight_max = ITEMS_MAX,
                                                    .inflight_bytes_max = NK_MIB};
    struct gateway_scans_options options = {
        .total_shards = 4, .bytes_max = bytes_max, .completed = expect_too_many_scans};
    gateway_dispatcher_open(&dispatcher, &options.dispatcher);
    gateway_scans_open(&options, &scans);
    Norikv__V1__ScanRequest scan = NORIKV__V1__SCAN_REQUEST__INIT;
    scan.limit = 1;
    nk_pack(&scan.base, &scan_message);
    requests = nk_alloc_zero(ITEMS_MAX, sizeof *requests);

    size_t count = fill_pool(take_scan);
    for (size_t i = 0; i < count; i++) {
        gateway_scans_cancel(&requests[i]);
    }
    nk_free(requests);
    nk_buf_deinit(&scan_message);
    gateway_scans_close(&scans);
    gateway_dispatcher_close(&options.dispatcher);
    fake_env_close(&fake);
    return count;
}

Test(gateway_fair_shares, number_of_scans)
{
    cr_expect_gt(fill_scans(NK_GATEWAY_SCAN_BYTES_MAX), NK_GATEWAY_SCANS_MAX / 16 * 15);
}

Test(gateway_fair_shares, memory_of_scans)
{
    cr_expect_lt(fill_scans(256 * NK_KIB), NK_GATEWAY_SCANS_MAX / 2);
}

/* ---- Key watches ---- */

static struct rig rig;
static struct client *clients;

static void fill_key_watches(size_t bytes_max, take_item *take)
{
    rig_open(&rig, bytes_max);
    rig.holds_scans = true;
    clients = nk_alloc_zero(ITEMS_MAX, sizeof *clients);
    for (size_t i = fill_pool(take); i > 0; i--) {
        client_close(&clients[i - 1]);
    }
    nk_free(clients);
    rig_close(&rig);
}

static bool take_cursors(size_t index, nk_share_user user)
{
    client_open(&clients[index], &rig, (struct client_options){.prefix = "a", .user = user});
    cr_assert_eq(clients[index].err, NK_OK);
    struct subscription *subscription = clients[index].watch.entry;
    subscription_set_cursor(subscription, 0, 1);
    return subscription->state != SUBSCRIPTION_FAILED;
}

Test(gateway_fair_shares, cursors_of_watches)
{
    fill_key_watches(8 * NK_KIB, take_cursors);
}

/* Each watch has its own connection, because a connection may use only some of the jobs. */
static bool take_scan_job(size_t index, nk_share_user user)
{
    size_t scan_count = rig.held_scan_count;
    const struct client_options options = {
        .prefix = "a", .send_initial_state = true, .address.port = (uint16_t)index, .user = user};
    client_open(&clients[index], &rig, options);
    rig_settle(&rig);
    return rig.held_scan_count > scan_count;
}

Test(gateway_fair_shares, scans_of_initial_states)
{
    fill_key_watches(RIG_BYTES_MAX, take_scan_job);
}
