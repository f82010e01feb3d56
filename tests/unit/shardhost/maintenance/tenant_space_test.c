/* Tests that a nearly full disk restricts its largest tenants first. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/prng.h"
#include "services/shardhost/api/host_problems.h"
#include "services/shardhost/maintenance/lease_table.h"
#include "services/shardhost/maintenance/tenant_margin.h"
#include "services/shardhost/maintenance/tenant_sizes.h"
#include "services/shardhost/maintenance/tenant_space.h"

#include "tests/unit/shardhost/test_cluster.h"
#include "tests/unit/shardhost/test_keyspace.h"

/* An eighth of the disk is reserved, and the margin is half of the reserve. */
#define DISK_BYTES   (16 * NK_MIB)
#define DATA_BYTES   (DISK_BYTES / 8 * 7)
#define MARGIN_BYTES (DISK_BYTES / 16)
#define VALUE_BYTES  (16 * NK_KIB)
#define KEY_BYTES    4000

/* The name that stands for the native tenant. */
#define NATIVE       ""

static struct test_cluster cluster;
static bool is_cluster;
static struct test_host *node = &cluster.hosts[0];
static struct nk_prng prng;

static void open_host(void)
{
    test_host_open(node);
    node->fake.config.lsm.memtable_bytes = 128 * NK_KIB;
    node->fake.config.lsm.table_bytes = DISK_BYTES / 64;
    node->fake.config.raft.segment_bytes = 256 * NK_KIB;
    node->fake.config.limits.step_keys = 256;
    node->timeout_ms = 60000;
    sim_fs_limit_space(node->fake.fs, DISK_BYTES);
    test_host_restart_cold(node);
    nk_prng_init(&prng, 1);
}

static void close_host(void)
{
    cr_expect_eq(sim_fs_space_faults(node->fake.fs), 0);
    test_host_close(node);
}

static void open_cluster(void)
{
    test_cluster_open(&cluster);
    is_cluster = true;
    node->timeout_ms = 60000;
    nk_prng_init(&prng, 1);
}

static void close_cluster(void)
{
    test_cluster_close(&cluster);
}

TestSuite(shardhost_tenant_space, .init = open_host, .fini = close_host, .timeout = 120);
TestSuite(shardhost_tenant_quorum, .init = open_cluster, .fini = close_cluster, .timeout = 120);

static struct host *host(void)
{
    return node->role;
}

static void run_for(uint64_t span_ms)
{
    for (uint64_t i = 0; i < span_ms / 100; i++) {
        fake_env_advance(&node->fake, 100);
        test_host_settle(node);
    }
}

static void await_reply(uint64_t id)
{
    if (is_cluster) {
        while (test_host_reply(node, id) == NULL) {
            test_cluster_run(&cluster, 1);
        }
        return;
    }

    /* The search for a response visits all sent frames. */
    fake_env_clear_sent(&node->fake);
    for (test_host_settle(node); test_host_reply(node, id) == NULL;) {
        run_for(100);
    }
}

/* The revision of the last response to a write. */
static int64_t revision;

/* Returns the result of a write, with NK_NO_SPACE for the error NO_SPACE of a keyspace. */
static enum nk_err write_keyspace(const char *tenant, write_message *request)
{
    request->keyspace = test_host_key(node, tenant);
    request->step_keys = node->fake.config.limits.step_keys;
    uint64_t id = test_host_send_message(
        node, NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_KEYSPACE_WRITE, &request->base);
    await_reply(id);
    if (test_host_err(node, id) != NK_OK) {
        return test_host_err(node, id);
    }
    ProtobufCBinaryData packed = test_host_reply(node, id)->response;
    const response_message *response = test_keyspace_unpack(nk_bytes_of(packed.data, packed.len));
    revision = response->revision;
    cr_assert(response->error == KEYSPACE_ERROR(NONE) ||
                  response->error == KEYSPACE_ERROR(NO_SPACE),
              "%s", test_keyspace_format(response));
    return response->error == KEYSPACE_ERROR(NONE) ? NK_OK : NK_NO_SPACE;
}

/* Returns incompressible text that starts with the number. It is valid until the next call. */
static const char *random_text(size_t number, size_t size)
{
    static char text[VALUE_BYTES + 1];
    for (size_t i = (size_t)snprintf(text, sizeof text, "%05zu", number); i < size; i++) {
        text[i] = (char)nk_prng_between(&prng, 1, 255);
    }
    text[size] = '\0';
    return text;
}

static enum nk_err put(const char *tenant, size_t number, size_t value_bytes)
{
    const char *key = test_keyspace_printf("%05zu", number);
    const char *value = random_text(number, value_bytes);
    if (tenant[0] != '\0') {
        return write_keyspace(tenant, test_write_txn(TEST_OPS({.put = key, .value = value})));
    }
    uint64_t id = test_host_send_put(node, key, value);
    await_reply(id);
    return test_host_err(node, id);
}

static void load(const char *tenant, size_t bytes)
{
    for (size_t i = 0; i < bytes / VALUE_BYTES; i++) {
        cr_assert_eq(put(tenant, i, VALUE_BYTES), NK_OK, "put %zu", i);
    }
}

/* Adds large values until a put fails, and returns their total size. */
static size_t fill(const char *tenant)
{
    size_t count = 0;
    enum nk_err err;
    while ((err = put(tenant, count, VALUE_BYTES)) == NK_OK) {
        count++;
    }
    cr_assert_eq(err, NK_NO_SPACE, "%s", nk_err_name(err));
    return count * VALUE_BYTES;
}

static bool reports_problem(void)
{
    struct nk_problem_list list;
    nk_problem_list_init(&list);
    host_problems_find(host(), &list);
    bool is_reported = nk_problem_find(&list, NK_PROBLEM(TENANTS_NEED_SPACE)) != NULL;
    nk_problem_list_deinit(&list);
    return is_reported;
}

static void expect_small_tenants_to_write(void)
{
    cr_assert_eq(put("small", 0, 100), NK_OK);
    cr_assert_eq(put(NATIVE, 0, 100), NK_OK);
    cr_expect_not(condition_is_active(&host()->disk.fullness));
}

Test(shardhost_tenant_space, the_largest_keyspace_leaves_a_margin)
{
    cr_assert_eq(put("small", 0, 100), NK_OK);
    cr_expect_not(reports_problem());
    cr_expect_geq(fill("large"), DATA_BYTES - 3 * MARGIN_BYTES);
    expect_small_tenants_to_write();
    cr_expect_eq(write_keyspace("small", test_write_grant(1, 60)), NK_OK);
    cr_expect_eq(put("new", 0, 100), NK_OK);
    cr_expect_eq(write_keyspace("large", test_write_grant(1, 60)), NK_NO_SPACE);
    cr_expect(reports_problem());
}

Test(shardhost_tenant_space, native_keys_in_all_shards_are_one_tenant)
{
    cr_assert_eq(put("small", 0, 100), NK_OK);
    load("medium", DATA_BYTES / 3);
    node->shard = 0;
    load(NATIVE, DATA_BYTES / 4);
    node->shard = 1;
    (void)fill(NATIVE);
    node->shard = TEST_HOST_SHARD;
    cr_expect_eq(put(NATIVE, 0, 100), NK_NO_SPACE);
    cr_expect_eq(put("medium", 0, 100), NK_OK);
    cr_expect_eq(put("small", 0, 100), NK_OK);
    uint64_t id = test_host_send_delete(node, "00000");
    await_reply(id);
    cr_expect_eq(test_host_err(node, id), NK_OK);
}

Test(shardhost_tenant_space, a_sole_keyspace_uses_the_whole_disk)
{
    cr_assert_eq(put(NATIVE, 0, 100), NK_OK);
    await_reply(test_host_send_delete(node, "00000"));
    (void)fill("large");
    cr_expect(host()->disk.full);
    cr_expect_not(reports_problem());
}

static enum keyspace_inlining inlining_of(const char *tenant)
{
    const struct lease_keyspace *keyspace;
    cr_assert_eq(lease_table_find(host()->by_shard[node->shard],
                                  nk_bytes_of_binary(test_host_key(node, tenant)), &keyspace),
                 NK_OK);
    return keyspace->state.inlining;
}

Test(shardhost_tenant_space, inline_values_do_not_reduce_the_capacity_of_a_disk)
{
    constexpr size_t value_bytes = 4000;
    size_t count = 0;
    enum nk_err err;
    for (; (err = put("large", count, value_bytes)) == NK_OK; count++) {
        if (count % 50 == 0) {
            run_for(500);
        }
        if (count == 100) {
            cr_assert_eq(inlining_of("large"), KEYSPACE_INLINING_ALL);
        }
    }
    cr_expect_eq(err, NK_NO_SPACE);
    cr_expect_eq(inlining_of("large"), KEYSPACE_INLINING_NONE);
    cr_expect_geq(count * value_bytes, DATA_BYTES - 2 * MARGIN_BYTES);
    cr_expect_lt(host()->disk.usage.data_bytes, count * value_bytes / 100 * 105);
}

Test(shardhost_tenant_space, an_empty_keyspace_is_a_tenant)
{
    write_message bind = NORIKV__INTERNAL__V1__KEYSPACE_WRITE__INIT;
    bind.command_case = KEYSPACE_COMMAND(BIND);
    bind.bind = true;
    bind.new_instance = 2;
    cr_assert_eq(write_keyspace("empty", &bind), NK_OK);
    (void)fill("large");
    write_message *request = test_write_txn(TEST_OPS({.put = "a", .value = "1"}));
    request->instance = bind.new_instance;
    cr_expect_eq(write_keyspace("empty", request), NK_OK);
}

Test(shardhost_tenant_space, further_tenants_cannot_use_up_the_margin)
{
    cr_assert_eq(put("small", 0, 100), NK_OK);
    size_t previous_bytes = fill("first");
    const char *names[] = {"second", "third", "fourth"};
    for (size_t i = 0; i < NK_COUNT_OF(names); i++) {
        size_t bytes = fill(names[i]);
        cr_expect(bytes > 0 && bytes < previous_bytes, "%s: %zu bytes", names[i], bytes);
        previous_bytes = bytes;
        expect_small_tenants_to_write();
    }
}

Test(shardhost_tenant_space, dead_records_only_delay_the_largest_tenant)
{
    cr_assert_eq(put("small", 0, 100), NK_OK);
    size_t count = DISK_BYTES * 68 / 100 / VALUE_BYTES;
    load(NATIVE, count * VALUE_BYTES);
    for (size_t i = 0; i < count / 2; i++) {
        cr_assert_eq(put(NATIVE, nk_prng_below(&prng, count), VALUE_BYTES), NK_OK, "put %zu", i);
    }
}

/* Puts long keys until that fails, and returns their number. Unless `ttl_s` is 0, each lease
 * has eight of them, and two leases expire in each second after that time. */
static size_t fill_with_long_keys(const char *tenant, int64_t ttl_s, size_t keys_per_lease)
{
    for (size_t count = 0;; count++) {
        int64_t lease = ttl_s != 0 ? (int64_t)(count / keys_per_lease) + 1 : 0;
        enum nk_err err = lease != 0 && count % keys_per_lease == 0
                              ? write_keyspace(tenant, test_write_grant(lease, ttl_s + lease / 2))
                              : NK_OK;
        struct test_op op = {.put = random_text(count, KEY_BYTES), .value = "", .lease = lease};
        if (err != NK_OK || write_keyspace(tenant, test_write_txn(&op, 1)) != NK_OK) {
            return count;
        }
    }
}

/* The second keyspace has the larger size as counted for quotas. */
Test(shardhost_tenant_space, heads_and_attachments_count)
{
    load("values", DATA_BYTES * 35 / 100);
    size_t count = fill_with_long_keys("keys", 3600, 8);
    cr_assert_lt(count * KEY_BYTES, DATA_BYTES / 4);
    cr_expect_eq(put("values", 0, 100), NK_OK);
    ProtobufCBinaryData name = test_host_key(node, "keys");
    uint64_t bytes = tenant_sizes_get(host(), nk_bytes_of(name.data, name.len))->bytes;
    cr_expect(bytes > 3 * count * KEY_BYTES && bytes < 5 * count * KEY_BYTES,
              "%zu keys have %zu bytes", count, (size_t)bytes);
}

static enum nk_err delete_key(const char *tenant, size_t number)
{
    return write_keyspace(
        tenant, test_write_txn(TEST_OPS({.remove = test_keyspace_printf("%05zu", number),
                                         .end = test_keyspace_printf("%05zu", number + 1)})));
}

Test(shardhost_tenant_space, the_largest_tenant_shrinks_in_steps)
{
    cr_assert_eq(put("small", 0, 100), NK_OK);
    size_t count = fill_with_long_keys("large", 0, 8) / 8;
    size_t deleted = 0;
    size_t step_count = 0;
    while (deleted < count) {
        size_t first = deleted;
        while (deleted < count && delete_key("large", deleted) == NK_OK) {
            deleted++;
        }
        cr_assert_gt(deleted, first, "step %zu", step_count);
        int64_t last_revision = revision;
        expect_small_tenants_to_write();
        write_message *compaction = test_write_number(KEYSPACE_COMMAND(COMPACT), last_revision);
        cr_assert_eq(write_keyspace("large", compaction), NK_OK);
        run_for(3000);
        step_count++;
    }
    cr_expect_gt(step_count, 1);
    run_for(15000);
    cr_expect_eq(put("large", 0, VALUE_BYTES), NK_OK);
}

Test(shardhost_tenant_space, expirations_do_not_use_up_the_margin)
{
    cr_assert_eq(put("small", 0, 100), NK_OK);
    (void)fill_with_long_keys("large", 120, 8);
    run_for(115000);

    /* Compactions are held, as if the expirations were much faster than they are. */
    lsm_hold_compactions(host()->by_shard[node->shard]->db, true);
    run_for(20000);
    expect_small_tenants_to_write();
}

static bool has_lease(const char *tenant, int64_t id)
{
    ProtobufCBinaryData name = test_host_key(node, tenant);
    const struct lease_keyspace *keyspace;
    cr_assert_eq(lease_table_find(host()->by_shard[node->shard], nk_bytes_of(name.data, name.len),
                                  &keyspace),
                 NK_OK);
    const struct lease *lease = lease_table_find_lease(keyspace, id);
    return lease != NULL && lease_exists(lease);
}

Test(shardhost_tenant_space, a_lock_expires_behind_leases_that_must_wait)
{
    enum { LOCK_LEASE = 1000000 };
    node->fake.config.etcd.history_ms = 0;
    cr_assert_eq(put("small", 0, 100), NK_OK);
    cr_assert_eq(write_keyspace("large", test_write_grant(LOCK_LEASE, 200)), NK_OK);
    struct test_op lock = {.put = "lock", .value = "", .lease = LOCK_LEASE};
    cr_assert_eq(write_keyspace("large", test_write_txn(&lock, 1)), NK_OK);
    (void)fill_with_long_keys("large", 100, 8);
    run_for(202000);
    cr_expect_not(has_lease("large", LOCK_LEASE));
    cr_expect(has_lease("large", 30));
    expect_small_tenants_to_write();
}

/* One command cannot measure all of the larger leases, which expire together with the lock. */
Test(shardhost_tenant_space, a_lock_expires_although_an_expiration_has_ended_before_it)
{
    enum { LEASE_COUNT = 200, LOCK_LEASE = LEASE_COUNT + 1, KEY_COUNT = 20 };
    node->fake.config.etcd.history_ms = 0;
    cr_assert_eq(put("small", 0, 100), NK_OK);
    for (int64_t id = 1; id <= LOCK_LEASE; id++) {
        cr_assert_eq(write_keyspace("large", test_write_grant(id, 200)), NK_OK);
        struct test_op ops[KEY_COUNT];
        for (size_t i = 0; i < KEY_COUNT; i++) {
            const char *key = test_keyspace_printf("k%zu", (size_t)id * KEY_COUNT + i);
            ops[i] = (struct test_op){.put = key, .value = "", .lease = id};
        }
        cr_assert_eq(write_keyspace("large", test_write_txn(ops, id == LOCK_LEASE ? 1 : KEY_COUNT)),
                     NK_OK);
    }
    (void)fill_with_long_keys("large", 0, 8);
    for (size_t i = 0; delete_key("large", i) == NK_OK; i++) {
    }
    for (int64_t id = 1; id <= LOCK_LEASE; id++) {
        write_message *renewal = test_write_number(KEYSPACE_COMMAND(RENEW_LEASE), id);
        cr_assert_eq(write_keyspace("large", renewal), NK_OK);
    }
    run_for(202000);
    cr_expect_not(has_lease("large", LOCK_LEASE));
    cr_expect(has_lease("large", 1));

    /* The larger leases are not proposed again while they wait. */
    uint64_t entry_count = test_host_count_entries(node);
    run_for(5000);
    cr_expect_leq(test_host_count_entries(node), entry_count + 2);
}

Test(shardhost_tenant_space, large_leases_expire_without_a_compaction_by_a_client)
{
    cr_assert_eq(put("small", 0, 100), NK_OK);
    (void)fill_with_long_keys("large", 600, 2);
    run_for(590000);
    for (int i = 0; i < 24; i++) {
        run_for(10000);
        expect_small_tenants_to_write();
    }
    ProtobufCBinaryData name = test_host_key(node, "large");
    const struct lease_keyspace *keyspace;
    cr_assert_eq(
        lease_table_find(host()->by_shard[node->shard], nk_bytes_of_binary(name), &keyspace),
        NK_OK);
    cr_expect_eq(keyspace->leases.size, 0);
}

Test(shardhost_tenant_space, one_deletion_of_long_keys_cannot_use_up_the_margin)
{
    cr_assert_eq(put("small", 0, 100), NK_OK);
    cr_assert_eq(write_keyspace("large", test_write_grant(1, 3600)), NK_OK);
    for (size_t i = 0; i < 100; i++) {
        struct test_op op = {.put = random_text(90000 + i, KEY_BYTES), .value = "", .lease = 1};
        cr_assert_eq(write_keyspace("large", test_write_txn(&op, 1)), NK_OK);
    }
    (void)fill_with_long_keys("large", 0, 8);
    write_message *deletions[] = {
        test_write_txn(TEST_OPS({.remove = "00000", .end = "00200"})),
        test_write_txn(
            TEST_OPS({.remove = "00200", .end = "00300"}, {.remove = "00300", .end = "00400"})),
        test_write_number(KEYSPACE_COMMAND(REVOKE_LEASE), 1),
    };
    for (size_t i = 0; i < NK_COUNT_OF(deletions); i++) {
        cr_expect_eq(write_keyspace("large", deletions[i]), NK_NO_SPACE, "deletion %zu", i);
        run_for(2000);
        expect_small_tenants_to_write();
    }
    cr_expect(has_lease("large", 1));
    cr_expect_eq(
        write_keyspace("large", test_write_txn(TEST_OPS({.remove = "00000", .end = "00008"}))),
        NK_OK);
}

static enum nk_err touch(size_t number, uint64_t ttl_ms)
{
    Norikv__V1__TouchRequest request = NORIKV__V1__TOUCH_REQUEST__INIT;
    request.key = test_host_key(node, test_keyspace_printf("%05zu", number));
    request.ttl_ms = ttl_ms;
    uint64_t id =
        test_host_send_message(node, NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_TOUCH, &request.base);
    await_reply(id);
    return test_host_err(node, id);
}

/* A longer TTL makes each key look like a lock that is due. Compactions are held, as if the client
 * were much faster than they are. */
Test(shardhost_tenant_space, touches_do_not_use_up_the_margin)
{
    enum { FIRST = 10000, END = FIRST + 2 * MARGIN_BYTES / VALUE_BYTES, HOUR_MS = 3600000 };
    cr_assert_eq(put("small", 0, 100), NK_OK);
    for (size_t i = FIRST; i <= END; i++) {
        cr_assert_eq(put(NATIVE, i, VALUE_BYTES), NK_OK);
        cr_assert_eq(touch(i, HOUR_MS), NK_OK);
    }
    (void)fill(NATIVE);
    lsm_hold_compactions(host()->by_shard[node->shard]->db, true);
    cr_assert_eq(touch(END, 60000), NK_OK);
    for (size_t i = FIRST; i < END && touch(i, 24 * HOUR_MS) == NK_OK; i++) {
        run_for(100);
    }
    run_for(2000);
    cr_expect_eq(put("small", 0, 100), NK_OK);
    cr_expect_eq(touch(END, 60000), NK_OK);
}

/* Lets other files take the disk, except for `spare_bytes` above the reserve. */
static void leave_spare(int64_t spare_bytes)
{
    uint64_t foreign_bytes = (uint64_t)(tenant_margin_of(host()).spare_bytes - spare_bytes);
    cr_assert_lt(foreign_bytes, MARGIN_BYTES);
    sim_fs_limit_space(node->fake.fs, DISK_BYTES - foreign_bytes);
    sim_fs_set_foreign_bytes(node->fake.fs, foreign_bytes);
    run_for(2000);
}

static void drop(const char *tenant)
{
    write_message request = NORIKV__INTERNAL__V1__KEYSPACE_WRITE__INIT;
    request.command_case = KEYSPACE_COMMAND(DROP);
    request.drop = true;
    cr_assert_eq(write_keyspace(tenant, &request), NK_OK);
}

Test(shardhost_tenant_space, a_deleted_keyspace_does_not_make_a_small_one_the_largest)
{
    expect_small_tenants_to_write();
    (void)fill("large");
    leave_spare(MARGIN_BYTES * 3 / 8);
    lsm_hold_compactions(host()->by_shard[node->shard]->db, true);
    drop("large");

    /* The records occupy the disk both before and after their purge. */
    for (size_t i = 0; i < 5; i++) {
        run_for(2000);
        expect_small_tenants_to_write();
        cr_expect_eq(tenant_sizes_totals(host()).count, 2);
    }
    cr_expect_eq(put("large", 0, 100), NK_OK);
}

Test(shardhost_tenant_space, collections_of_neighbors_do_not_starve_a_purge)
{
    enum { NEIGHBOR_COUNT = 100 };
    for (size_t i = 0; i < NEIGHBOR_COUNT; i++) {
        cr_assert_eq(put(test_keyspace_printf("a%zu-", i), 0, 100), NK_OK);
    }
    (void)fill("large");
    leave_spare(MARGIN_BYTES / 2);
    for (size_t i = 0; i < NEIGHBOR_COUNT; i++) {
        write_message *compaction = test_write_number(KEYSPACE_COMMAND(COMPACT), 2);
        cr_assert_eq(write_keyspace(test_keyspace_printf("a%zu-", i), compaction), NK_OK);
    }
    run_for(KV_COLLECTION_DELAY_MS);
    drop("large");
    run_for(20000);
    cr_expect_lt(host()->disk.usage.data_bytes, DATA_BYTES / 2);
}

Test(shardhost_tenant_space, nothing_is_measured_on_a_disk_with_space)
{
    cr_assert_eq(put("small", 0, 100), NK_OK);
    load("large", DATA_BYTES / 2);
    run_for(2000);
    cr_expect_eq(tenant_sizes_totals(host()).count, 0);
    cr_expect_not(tenant_margin_is_active(host()));
}

/* Lets other files take the disk of a host, except for half of its margin. */
static void use_half_of_the_margin(size_t at)
{
    struct sim_fs *fs = cluster.hosts[at].fake.fs;
    const struct host *peer = cluster.hosts[at].role;

    /* The host drops its log when it first lacks space. */
    uint64_t limit_bytes = sim_fs_used_bytes(fs) + DISK_BYTES / 8;
    for (size_t i = 0; i < 3; i++) {
        sim_fs_limit_space(fs, limit_bytes);
        sim_fs_set_foreign_bytes(fs, DISK_BYTES - limit_bytes);
        test_cluster_run(&cluster, 1200);
        limit_bytes += MARGIN_BYTES / 2 - (uint64_t)peer->disk.headroom_bytes;
    }
}

Test(shardhost_tenant_quorum, values_are_inlined_only_if_every_member_has_space)
{
    load("large", 4 * MARGIN_BYTES);
    cr_assert_eq(put("small", 0, 100), NK_OK);
    test_cluster_run(&cluster, 3000);
    cr_expect_eq(inlining_of("small"), KEYSPACE_INLINING_ALL);
    use_half_of_the_margin(2);
    test_cluster_run(&cluster, 3000);
    cr_expect_eq(inlining_of("small"), KEYSPACE_INLINING_NONE);
    cr_expect_eq(nk_gauge_get(&host()->metrics.keyspaces_not_inlined), 2);

    /* A member that is down may have the smallest disk. */
    test_cluster_kill(&cluster, 2);
    test_cluster_run(&cluster, 5000);
    cr_expect_eq(inlining_of("small"), KEYSPACE_INLINING_NONE);
    test_cluster_limit_disk(&cluster, 2, TEST_CLUSTER_NO_LIMIT);
    sim_fs_set_foreign_bytes(cluster.hosts[2].fake.fs, 0);
    test_cluster_start(&cluster, 2);
    test_cluster_run(&cluster, 5000);
    cr_expect_eq(inlining_of("small"), KEYSPACE_INLINING_ALL);
    cr_expect_eq(nk_gauge_get(&host()->metrics.keyspaces_not_inlined), 0);
}

Test(shardhost_tenant_quorum, the_disks_of_the_followers_count)
{
    cr_assert_eq(put("small", 0, 100), NK_OK);
    load("large", 4 * MARGIN_BYTES);
    use_half_of_the_margin(1);
    cr_expect_eq(put("large", 0, 100), NK_OK);
    cr_expect_eq(tenant_space_collection_bytes(host()->by_shard[node->shard]), UINT64_MAX);
    use_half_of_the_margin(2);
    cr_expect_lt(tenant_space_collection_bytes(host()->by_shard[node->shard]), MARGIN_BYTES / 8);
    cr_expect_eq(put("large", 0, 100), NK_NO_SPACE);
    expect_small_tenants_to_write();

    /* One follower with space completes a quorum, but only while it is reachable. */
    test_cluster_limit_disk(&cluster, 2, TEST_CLUSTER_NO_LIMIT);
    test_cluster_run(&cluster, 3000);
    cr_expect_eq(put("large", 0, 100), NK_OK);
    test_cluster_kill(&cluster, 2);
    test_cluster_run(&cluster, 5000);
    cr_expect_eq(put("large", 0, 100), NK_NO_SPACE);
    expect_small_tenants_to_write();
}
