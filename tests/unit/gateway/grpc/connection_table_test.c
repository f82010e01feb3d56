/* Tests which connections are rejected and evicted. The table of the rig holds 16 connections
 * and 8 MiB of blocked buffers. */

#include <criterion/criterion.h>

#include "tests/unit/gateway/grpc/bridge_rig.h"

static struct rig rig;
static struct connection_entry entries[18];

static void open_rig(void)
{
    rig_open(&rig, false);
}

static void close_rig(void)
{
    for (size_t i = 0; i < NK_COUNT_OF(entries); i++) {
        connection_table_remove(&rig.table, &entries[i]);
    }
    rig_close(&rig);
}

TestSuite(connection_table, .init = open_rig, .fini = close_rig);

static enum nk_err add(size_t index, uint8_t host, uint64_t now_us)
{
    entries[index] = (struct connection_entry){.fd = -1, .peer.ip = {0x20, host}};
    return connection_table_add(&rig.table, &entries[index], now_us);
}

static void use(size_t index, enum connection_phase phase, size_t cost_mib, uint64_t now_us)
{
    connection_table_update(&rig.table, &entries[index],
                            (struct connection_usage){phase, cost_mib * NK_MIB, 0, now_us, 0});
}

static bool is_evicted(size_t index)
{
    return entries[index].host == NULL;
}

Test(connection_table, a_host_gets_half_of_the_connections)
{
    for (size_t i = 0; i < 8; i++) {
        cr_assert_eq(add(i, 1, 0), NK_OK);
    }
    cr_expect_eq(add(8, 1, 0), NK_DENIED);
    cr_expect_eq(add(8, 2, 0), NK_OK);
}

Test(connection_table, a_full_port_evicts_idle_connections_without_calls_first)
{
    for (size_t i = 0; i < 16; i++) {
        cr_assert_eq(add(i, (uint8_t)i, 0), NK_OK);
        use(i, i == 9 ? CONNECTION_WITHOUT_CALLS : CONNECTION_USED, 0, i == 5 ? 1 : 100);
    }
    cr_expect_eq(add(16, 16, NK_US_PER_SEC), NK_BUSY);
    cr_expect_eq(add(16, 16, 2 * NK_US_PER_SEC), NK_OK);
    cr_expect(is_evicted(9) && !is_evicted(5));
    cr_expect_eq(add(17, 17, 2 * NK_US_PER_SEC), NK_OK);
    cr_expect(is_evicted(5));
    cr_expect_eq(nk_gauge_get(&rig.table.count), 16);
}

Test(connection_table, a_host_over_its_memory_loses_its_most_expensive_connection)
{
    for (size_t i = 0; i < 3; i++) {
        cr_assert_eq(add(i, i < 2 ? 1 : 2, 0), NK_OK);
    }
    use(2, CONNECTION_USED, 310, 0);
    use(0, CONNECTION_USED, 300, 0);
    use(1, CONNECTION_USED, 20, 0);
    cr_expect_not(is_evicted(0));
    use(1, CONNECTION_USED, 21, 0);
    cr_expect(is_evicted(0) && !is_evicted(1) && !is_evicted(2));
}

static void block(size_t index, size_t mib)
{
    connection_table_update(&rig.table, &entries[index],
                            (struct connection_usage){.blocked_bytes = mib * NK_MIB});
}

Test(connection_table, blocked_buffers_of_all_hosts_evict_the_connection_blocked_the_longest)
{
    for (size_t i = 0; i < 3; i++) {
        cr_assert_eq(add(i, (uint8_t)i, 0), NK_OK);
        block(i, 2);
    }
    block(0, 0);
    block(0, 4);
    cr_expect_not(is_evicted(1));
    block(2, 3);
    cr_expect(!is_evicted(0) && is_evicted(1) && !is_evicted(2));
}

static void add_for_user(size_t index, uint8_t host, const char *name)
{
    cr_assert_eq(add(index, host, index), NK_OK);
    connection_table_set_user(&rig.table, &entries[index],
                              nk_share_user_of(nk_bytes_of_string(name), false));
}

Test(connection_table, a_full_host_evicts_a_connection_of_its_largest_user)
{
    connection_table_enable_users(&rig.table, 80 * NK_MIB);
    for (size_t i = 0; i < 8; i++) {
        add_for_user(i, 1, i == 0 ? "other" : "greedy");
    }
    cr_expect_eq(add(8, 1, 8), NK_OK);
    cr_expect(is_evicted(1) && !is_evicted(0));
}

Test(connection_table, unauthenticated_connections_do_not_displace_a_user)
{
    connection_table_enable_users(&rig.table, 80 * NK_MIB);
    for (size_t i = 0; i < 11; i++) {
        add_for_user(i, (uint8_t)i, "user");
    }
    for (size_t i = 11; i < 17; i++) {
        cr_assert_eq(add(i, (uint8_t)i, i), NK_OK);
    }
    cr_expect(is_evicted(11) && !is_evicted(0));
}

Test(connection_table, the_user_with_the_most_memory_is_evicted_when_another_client_arrives)
{
    connection_table_enable_users(&rig.table, 80 * NK_MIB);
    for (size_t i = 0; i < 4; i++) {
        add_for_user(i, 1, "greedy");
    }
    for (size_t i = 0; i < 4; i++) {
        use(i, CONNECTION_USED, 18 + i, 0);
    }
    cr_expect_eq(nk_gauge_get(&rig.table.count), 4);
    add_for_user(4, 1, "other");
    use(4, CONNECTION_USED, 25, 0);
    cr_expect(is_evicted(3) && is_evicted(2) && !is_evicted(1) && !is_evicted(4));
}

Test(connection_table, memory_outside_of_the_quota_does_not_select_the_user_to_evict)
{
    connection_table_enable_users(&rig.table, 80 * NK_MIB);
    add_for_user(0, 1, "watcher");
    add_for_user(1, 2, "greedy");
    const struct connection_usage watches = {.cost_bytes = 100 * NK_MIB,
                                             .unmetered_bytes = 80 * NK_MIB};
    connection_table_update(&rig.table, &entries[0], watches);
    use(1, CONNECTION_USED, 51, 0);
    cr_expect(is_evicted(1) && !is_evicted(0));
}

Test(connection_table, the_memory_of_unauthenticated_connections_does_not_displace_a_user)
{
    connection_table_enable_users(&rig.table, 80 * NK_MIB);
    add_for_user(0, 1, "user");
    use(0, CONNECTION_USED, 50, 0);
    cr_assert_eq(add(1, 2, 1), NK_OK);
    use(1, CONNECTION_USED, 21, 0);
    cr_expect(is_evicted(1) && !is_evicted(0));
}

Test(connection_table, blocked_buffers_evict_a_connection_of_the_user_that_holds_the_most)
{
    connection_table_enable_users(&rig.table, 80 * NK_MIB);
    for (size_t i = 0; i < 3; i++) {
        add_for_user(i, 1, i == 0 ? "other" : "greedy");
        block(i, i == 0 ? 3 : 4);
    }
    cr_expect(!is_evicted(0) && is_evicted(1) && !is_evicted(2));
    cr_assert_eq(add(3, 1, 3), NK_OK);
    connection_table_set_user(&rig.table, &entries[3],
                              nk_share_user_of(nk_bytes_of_string("admin"), true));
    block(3, 2);
    cr_expect(!is_evicted(0) && is_evicted(2) && !is_evicted(3));
}
