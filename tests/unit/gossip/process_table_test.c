/* Tests registrations, incarnations and leases. */

#include <criterion/criterion.h>
#include <signal.h>
#include <stdio.h>

#include "services/gossip/process_table.h"

TestSuite(gossip_process_table, .timeout = 10);

#define LEASE_US  (GOSSIP_LEASE_MS * NK_US_PER_MS)
#define FORGET_US (GOSSIP_FORGET_AFTER_MS * NK_US_PER_MS)

static struct nk_cluster_member process(const char *node_id, const char *role, uint64_t incarnation)
{
    struct nk_cluster_member member = {.incarnation = incarnation, .state = NK_MEMBER_ALIVE};
    (void)snprintf(member.node_id, sizeof member.node_id, "%s", node_id);
    (void)snprintf(member.role, sizeof member.role, "%s", role);
    return member;
}

/* Collects the callbacks of gossip_process_table_expire as text. */
struct changes {
    char text[256];
    size_t size;
};

static void record_change(void *ctx, const struct gossip_registration *registration, bool forgotten)
{
    struct changes *changes = ctx;
    cr_expect_eq(registration->member.state, NK_MEMBER_FAILED);
    int size = snprintf(changes->text + changes->size, sizeof changes->text - changes->size,
                        "%s/%s %s;", registration->member.node_id, registration->member.role,
                        forgotten ? "forgotten" : "failed");
    changes->size += (size_t)size;
}

static void expect_expired(struct gossip_process_table *table, uint64_t now_us, const char *text)
{
    struct changes changes = {.text = ""};
    gossip_process_table_expire(table, now_us, record_change, &changes);
    cr_expect_str_eq(changes.text, text);
}

/* Each case registers incarnation 10 and then checks how a second registration is classified. */
Test(gossip_process_table, classifies_registrations)
{
    static const struct {
        uint64_t incarnation;
        bool other_address;
        bool expired;
        enum nk_err err;
        enum gossip_registered change;
    } cases[] = {
        {10, false, false, NK_OK, GOSSIP_REGISTERED_UNCHANGED},
        {10, true, false, NK_OK, GOSSIP_REGISTERED_CHANGED},
        {11, false, false, NK_OK, GOSSIP_REGISTERED_RESTARTED},
        {11, true, true, NK_OK, GOSSIP_REGISTERED_RESTARTED},
        {10, false, true, NK_OK, GOSSIP_REGISTERED_RECOVERED},
        {9, false, false, NK_CONFLICT, GOSSIP_REGISTERED_UNCHANGED},
        /* A lower incarnation can replace a process whose lease has expired. */
        {9, false, true, NK_OK, GOSSIP_REGISTERED_RESTARTED},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct gossip_process_table table;
        gossip_process_table_init(&table);
        struct nk_cluster_member member = process("n1", "shardhost", 10);
        enum gossip_registered change;
        cr_assert_eq(gossip_process_table_register(&table, &member, 0, &change), NK_OK);
        cr_expect_eq(change, GOSSIP_REGISTERED_NEW);
        uint64_t now_us = cases[i].expired ? LEASE_US : 1;
        expect_expired(&table, now_us, cases[i].expired ? "n1/shardhost failed;" : "");
        struct gossip_registration *registration =
            gossip_process_table_find(&table, "n1", "shardhost");
        registration->unsaved = false;
        registration->reported = true;

        member.incarnation = cases[i].incarnation;
        member.bus_address[0] = cases[i].other_address ? 'x' : '\0';
        change = GOSSIP_REGISTERED_UNCHANGED;
        cr_expect_eq(gossip_process_table_register(&table, &member, now_us, &change), cases[i].err,
                     "case %zu", i);
        cr_expect_eq(change, cases[i].change, "case %zu", i);
        bool accepted = cases[i].err == NK_OK;
        bool restarted = accepted && cases[i].change == GOSSIP_REGISTERED_RESTARTED;
        cr_expect_eq(registration->member.incarnation, accepted ? cases[i].incarnation : 10,
                     "case %zu", i);
        cr_expect_eq(registration->member.state, NK_MEMBER_ALIVE, "case %zu", i);
        cr_expect_eq(registration->due_us, (accepted ? now_us : 0) + LEASE_US, "case %zu", i);
        cr_expect_eq(registration->reported, !restarted, "case %zu", i);
        cr_expect_eq(registration->unsaved,
                     restarted || cases[i].change == GOSSIP_REGISTERED_CHANGED, "case %zu", i);
        gossip_process_table_deinit(&table);
    }
}

Test(gossip_process_table, different_store_waits_for_lease_expiry)
{
    struct gossip_process_table table;
    gossip_process_table_init(&table);
    struct nk_cluster_member live = process("n1", "shardhost", 10);
    struct nk_cluster_member empty = process("n1", "shardhost", 11);
    live.store = 1;
    empty.store = 2;
    enum gossip_registered change;
    cr_assert_eq(gossip_process_table_register(&table, &live, 0, &change), NK_OK);
    cr_expect_eq(gossip_process_table_register(&table, &empty, 1, &change), NK_CONFLICT);
    cr_expect_eq(gossip_process_table_heartbeat(&table, "n1", "shardhost", 10, 2), NK_OK);

    /* The process restarts with the same store. */
    live.incarnation = 12;
    cr_expect_eq(gossip_process_table_register(&table, &live, 3, &change), NK_OK);
    cr_expect_eq(change, GOSSIP_REGISTERED_RESTARTED);
    expect_expired(&table, 3 + LEASE_US, "n1/shardhost failed;");
    cr_expect_eq(gossip_process_table_register(&table, &empty, 3 + LEASE_US, &change), NK_OK);
    cr_expect_eq(change, GOSSIP_REGISTERED_RESTARTED);
    gossip_process_table_deinit(&table);
}

Test(gossip_process_table, identifies_processes_by_node_and_role)
{
    static const char *const names[][2] = {
        {"n1", "gateway"}, {"n1", "shardhost"}, {"n2", "gateway"}, {"n1.gateway", "admin"}};
    struct gossip_process_table table;
    gossip_process_table_init(&table);
    for (size_t i = 0; i < NK_COUNT_OF(names); i++) {
        struct nk_cluster_member member = process(names[i][0], names[i][1], 10 + i);
        enum gossip_registered change;
        cr_assert_eq(gossip_process_table_register(&table, &member, 0, &change), NK_OK);
        cr_expect_eq(change, GOSSIP_REGISTERED_NEW, "case %zu", i);
    }
    for (size_t i = 0; i < NK_COUNT_OF(names); i++) {
        struct gossip_registration *registration =
            gossip_process_table_find(&table, names[i][0], names[i][1]);
        cr_assert_not_null(registration, "case %zu", i);
        cr_expect_eq(registration->member.incarnation, 10 + i, "case %zu", i);
    }
    cr_expect_null(gossip_process_table_find(&table, "n2", "shardhost"));
    gossip_process_table_deinit(&table);
}

Test(gossip_process_table, heartbeat_renews_only_live_leases)
{
    static const struct {
        const char *node_id;
        uint64_t incarnation;
        bool expired;
        enum nk_err err;
    } cases[] = {
        {"n1", 10, false, NK_OK},
        {"n1", 9, false, NK_CONFLICT},
        /* The table knows only an earlier incarnation. */
        {"n1", 11, false, NK_NOT_FOUND},
        {"n2", 10, false, NK_NOT_FOUND},
        {"n1", 10, true, NK_NOT_FOUND},
        {"n1", 9, true, NK_NOT_FOUND},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct gossip_process_table table;
        gossip_process_table_init(&table);
        struct nk_cluster_member member = process("n1", "gateway", 10);
        enum gossip_registered change;
        cr_assert_eq(gossip_process_table_register(&table, &member, 0, &change), NK_OK);
        uint64_t now_us = cases[i].expired ? LEASE_US : 1000;
        expect_expired(&table, now_us, cases[i].expired ? "n1/gateway failed;" : "");
        uint64_t due_us = gossip_process_table_next_us(&table);
        cr_expect_eq(gossip_process_table_heartbeat(&table, cases[i].node_id, "gateway",
                                                    cases[i].incarnation, now_us),
                     cases[i].err, "case %zu", i);
        cr_expect_eq(gossip_process_table_next_us(&table),
                     cases[i].err == NK_OK ? now_us + LEASE_US : due_us, "case %zu", i);
        gossip_process_table_deinit(&table);
    }
}

Test(gossip_process_table, fails_and_later_drops_expired_processes)
{
    struct gossip_process_table table;
    gossip_process_table_init(&table);
    cr_expect_eq(gossip_process_table_next_us(&table), UINT64_MAX);
    enum gossip_registered change;
    struct nk_cluster_member first = process("n1", "gateway", 10);
    struct nk_cluster_member second = process("n2", "gateway", 10);
    cr_assert_eq(gossip_process_table_register(&table, &first, 0, &change), NK_OK);
    cr_assert_eq(gossip_process_table_register(&table, &second, 500, &change), NK_OK);
    cr_expect_eq(gossip_process_table_next_us(&table), LEASE_US);
    expect_expired(&table, LEASE_US - 1, "");
    expect_expired(&table, LEASE_US, "n1/gateway failed;");
    expect_expired(&table, LEASE_US, "");
    expect_expired(&table, LEASE_US + 500, "n2/gateway failed;");
    cr_expect_eq(gossip_process_table_next_us(&table), LEASE_US + FORGET_US);
    expect_expired(&table, LEASE_US + FORGET_US, "n1/gateway forgotten;");
    cr_expect_null(gossip_process_table_find(&table, "n1", "gateway"));
    cr_expect_not_null(gossip_process_table_find(&table, "n2", "gateway"));
    expect_expired(&table, LEASE_US + FORGET_US + 500, "n2/gateway forgotten;");
    cr_expect_eq(gossip_process_table_next_us(&table), UINT64_MAX);
    gossip_process_table_deinit(&table);
}

/* An offline node must stay in the table so that `norikvctl nodes` lists it. */
Test(gossip_process_table, retains_an_offline_node_until_it_is_removed)
{
    struct gossip_process_table table;
    gossip_process_table_init(&table);
    enum gossip_registered change;
    struct nk_cluster_member members[] = {process("n1", "gateway", 10),
                                          process("n1", "shardhost", 10),
                                          process("n2", "shardhost", 10)};
    members[1].store = 11;
    members[1].cluster_id[0] = members[2].cluster_id[0] = 1;
    for (size_t i = 0; i < NK_COUNT_OF(members); i++) {
        cr_assert_eq(gossip_process_table_register(&table, &members[i], 0, &change), NK_OK);
    }
    expect_expired(&table, LEASE_US, "n1/gateway failed;n1/shardhost failed;n2/shardhost failed;");
    uint64_t now_us = LEASE_US + FORGET_US;
    expect_expired(&table, now_us, "");
    members[2].removed_stores[members[2].removed_count++] = 11;
    cr_assert_eq(gossip_process_table_register(&table, &members[2], now_us, &change), NK_OK);
    gossip_process_table_mark_removed(&table, now_us);
    expect_expired(&table, now_us, "n1/gateway forgotten;n1/shardhost forgotten;");
    gossip_process_table_deinit(&table);
}

Test(gossip_process_table, expires_multiple_leases_at_once)
{
    struct gossip_process_table table;
    gossip_process_table_init(&table);
    static const char *const nodes[] = {"a", "b", "c"};
    for (size_t i = 0; i < NK_COUNT_OF(nodes); i++) {
        struct nk_cluster_member member = process(nodes[i], "admin", 1);
        enum gossip_registered change;
        cr_assert_eq(gossip_process_table_register(&table, &member, i, &change), NK_OK);
    }
    expect_expired(&table, LEASE_US + 2, "a/admin failed;b/admin failed;c/admin failed;");
    expect_expired(&table, UINT64_MAX - FORGET_US,
                   "a/admin forgotten;b/admin forgotten;c/admin forgotten;");
    gossip_process_table_deinit(&table);
}

Test(gossip_process_table, restored_process_has_one_lease_to_register)
{
    struct gossip_process_table table;
    gossip_process_table_init(&table);
    struct nk_cluster_member member = process("n1", "shardhost", 10);
    cr_assert_eq(gossip_process_table_restore(&table, &member, 1000), NK_OK);
    cr_expect_eq(gossip_process_table_next_us(&table), 1000 + LEASE_US);
    cr_expect_eq(gossip_process_table_heartbeat(&table, "n1", "shardhost", 10, 1001), NK_NOT_FOUND);
    /* A lower incarnation is accepted, because the data directory may have been restored. */
    member.incarnation = 9;
    enum gossip_registered change;
    cr_assert_eq(gossip_process_table_register(&table, &member, 1001, &change), NK_OK);
    cr_expect_eq(change, GOSSIP_REGISTERED_RESTARTED);
    cr_expect_eq(gossip_process_table_heartbeat(&table, "n1", "shardhost", 9, 1002), NK_OK);
    gossip_process_table_deinit(&table);
}

Test(gossip_process_table, incomplete_until_all_shardhosts_have_reported)
{
    struct gossip_process_table table;
    gossip_process_table_init(&table);
    cr_expect(!gossip_process_table_incomplete(&table));
    struct nk_cluster_member gateway = process("n1", "gateway", 10);
    cr_assert_eq(gossip_process_table_restore(&table, &gateway, 0), NK_OK);
    cr_expect(!gossip_process_table_incomplete(&table));
    struct nk_cluster_member shardhost = process("n1", "shardhost", 10);
    cr_assert_eq(gossip_process_table_restore(&table, &shardhost, 0), NK_OK);
    cr_expect(gossip_process_table_incomplete(&table));
    enum gossip_registered change;
    cr_assert_eq(gossip_process_table_register(&table, &shardhost, 0, &change), NK_OK);
    cr_expect_eq(change, GOSSIP_REGISTERED_UNCHANGED);
    cr_expect(gossip_process_table_incomplete(&table));
    gossip_process_table_find(&table, "n1", "shardhost")->reported = true;
    cr_expect(!gossip_process_table_incomplete(&table));
    gossip_process_table_deinit(&table);
}

Test(gossip_process_table, reserves_one_slot_for_gossip)
{
    struct gossip_process_table table;
    gossip_process_table_init(&table);
    enum gossip_registered change;
    for (size_t i = 0; i < NK_MEMBERS_MAX - 1; i++) {
        char node_id[16];
        (void)snprintf(node_id, sizeof node_id, "n%zu", i);
        struct nk_cluster_member member = process(node_id, "admin", 1);
        cr_assert_eq(gossip_process_table_register(&table, &member, 0, &change), NK_OK);
    }
    struct nk_cluster_member more = process("more", "admin", 1);
    cr_expect_eq(gossip_process_table_register(&table, &more, 0, &change), NK_BUSY);
    cr_expect_eq(gossip_process_table_restore(&table, &more, 0), NK_BUSY);
    struct nk_cluster_member known = process("n7", "admin", 2);
    cr_expect_eq(gossip_process_table_register(&table, &known, 0, &change), NK_OK);
    gossip_process_table_deinit(&table);
}

Test(gossip_process_table, aborts_on_registering_a_failed_process, .signal = SIGABRT)
{
    struct gossip_process_table table;
    gossip_process_table_init(&table);
    struct nk_cluster_member member = process("n1", "admin", 1);
    member.state = NK_MEMBER_FAILED;
    enum gossip_registered change;
    cr_expect_eq(gossip_process_table_register(&table, &member, 0, &change), NK_OK);
}

Test(gossip_process_table, same_store_on_another_machine_waits_for_the_lease)
{
    struct gossip_process_table table;
    gossip_process_table_init(&table);
    enum gossip_registered change;
    struct nk_cluster_member member = process("n1", "shardhost", 1);
    member.store = 7;
    (void)snprintf(member.bus_address, sizeof member.bus_address, "tcp://10.0.0.1:7000");
    cr_assert_eq(gossip_process_table_register(&table, &member, 0, &change), NK_OK);

    member.incarnation = 2;
    (void)snprintf(member.bus_address, sizeof member.bus_address, "tcp://10.0.0.1:7001");
    cr_expect_eq(gossip_process_table_register(&table, &member, 0, &change), NK_OK);

    member.incarnation = 3;
    (void)snprintf(member.bus_address, sizeof member.bus_address, "tcp://10.0.0.2:7001");
    cr_expect_eq(gossip_process_table_register(&table, &member, 0, &change), NK_CONFLICT);
    expect_expired(&table, LEASE_US, "n1/shardhost failed;");
    cr_expect_eq(gossip_process_table_register(&table, &member, LEASE_US, &change), NK_OK);
    gossip_process_table_deinit(&table);
}

Test(gossip_process_table, rejects_a_clone_with_the_same_advertised_host)
{
    struct gossip_process_table table;
    gossip_process_table_init(&table);
    struct nk_cluster_member member = {.node_id = "n1",
                                       .role = "shardhost",
                                       .incarnation = 1,
                                       .state = NK_MEMBER_ALIVE,
                                       .store = 7,
                                       .bus_address = "tcp://10.0.0.1:7501",
                                       .host_ip.ip[15] = 2};
    enum gossip_registered change;
    cr_assert_eq(gossip_process_table_register(&table, &member, 0, &change), NK_OK);
    member.incarnation++;
    cr_expect_eq(gossip_process_table_register(&table, &member, 1, &change), NK_OK);
    member.incarnation++;
    member.host_ip.ip[15]++;
    cr_expect_eq(gossip_process_table_register(&table, &member, 2, &change), NK_CONFLICT);
    gossip_process_table_deinit(&table);
}
