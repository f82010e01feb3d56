/* Tests the lifetime of the connections over which snapshots are fetched. */

#include "services/shardhost/catchup/snapshot_links.h"

#include <criterion/criterion.h>

#include "common/base/send_window.h"
#include "tests/unit/shardhost/test_cluster.h"

#define SOURCE_STORE 101

static struct test_cluster cluster;
static struct fake_env *const fake = &cluster.hosts[0].fake;
static struct snapshot_links *links;
static struct snapshot_link *source;
static struct chunk_request request = {.file = "MANIFEST", .max_bytes = 1};

static void setup(void)
{
    test_cluster_open(&cluster);
    snapshot_links_open(cluster.hosts[0].role, &links);
}

static void teardown(void)
{
    snapshot_link_release(&source, &request);
    snapshot_links_close(&links);
    test_cluster_close(&cluster);
}

TestSuite(shardhost_snapshot_links, .init = setup, .fini = teardown, .timeout = 60);

static void flush_after(uint64_t span_ms)
{
    fake_env_advance(fake, span_ms);
    snapshot_links_flush(links);
}

/* Acquires the link and sends the request. Returns the connection that was used. */
static nk_peer start_fetch(void)
{
    source = snapshot_link_acquire(links, SOURCE_STORE);
    snapshot_link_submit(source, &request);
    flush_after(0);
    cr_assert_eq(request.state, CHUNK_REQUEST_SENT);
    return fake->frames[fake->frame_count - 1].to;
}

static bool is_open(nk_peer connection)
{
    return fake_env_address(fake, connection)[0] != '\0';
}

Test(shardhost_snapshot_links, reuses_a_connection_until_it_has_been_unused_for_two_seconds)
{
    nk_peer connection = start_fetch();
    snapshot_link_release(&source, &request);
    flush_after(1999);
    cr_assert(is_open(connection));
    cr_assert_eq(start_fetch(), connection);
    flush_after(2000);
    snapshot_link_release(&source, &request);
    flush_after(1999);
    cr_expect(is_open(connection));
    flush_after(1);
    cr_expect_not(is_open(connection));
}

Test(shardhost_snapshot_links, canceled_requests_do_not_fill_the_window_of_a_reused_link)
{
    request.max_bytes = NK_MIB;
    for (size_t i = 0; i < 100; i++) {
        (void)start_fetch();
        snapshot_link_release(&source, &request);
    }
}

Test(shardhost_snapshot_links, the_chunks_in_flight_fit_into_the_window)
{
    struct chunk_request requests[8];
    struct snapshot_link *references[NK_COUNT_OF(requests)];
    for (size_t i = 0; i < NK_COUNT_OF(requests); i++) {
        requests[i] = (struct chunk_request){.shard = i, .file = "1.sst", .max_bytes = NK_MIB};
        references[i] = snapshot_link_acquire(links, SOURCE_STORE);
        snapshot_link_submit(references[i], &requests[i]);
    }
    flush_after(0);
    size_t requested_bytes = 0;
    for (size_t i = 0; i < NK_COUNT_OF(requests); i++) {
        requested_bytes += requests[i].state == CHUNK_REQUEST_SENT ? requests[i].reserved_bytes : 0;
        snapshot_link_release(&references[i], &requests[i]);
    }
    cr_expect_gt(requested_bytes, 0);
    cr_expect_leq(requested_bytes, NK_SEND_WINDOW_DEFAULT_BYTES);
}

Test(shardhost_snapshot_links, shutdown_closes_an_unused_connection)
{
    nk_peer connection = start_fetch();
    snapshot_link_release(&source, &request);
    snapshot_links_close(&links);
    cr_expect_not(is_open(connection));
}
