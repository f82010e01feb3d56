/* Tests how connections and hosts share the memory for responses. */

#include <criterion/criterion.h>

#include "services/gateway/request/response_budget.h"

#define TOTAL_BYTES ((size_t)(64 * NK_MIB))

static struct response_budget budget;
static struct response_reservation reservations[8192];
static size_t reservation_count;

static void set_up(void)
{
    response_budget_init(&budget, TOTAL_BYTES);
}

static void tear_down(void)
{
    for (size_t i = 0; i < reservation_count; i++) {
        response_budget_release(&budget, &reservations[i]);
    }
    response_budget_deinit(&budget);
}

TestSuite(gateway_response_budget, .init = set_up, .fini = tear_down, .timeout = 20);

static struct gateway_caller client_of(uint8_t host, uint16_t port)
{
    return (struct gateway_caller){.address = {.ip = {0x20, host}, .port = port}};
}

static struct response_reservation *wait_for_mib(struct gateway_caller client)
{
    struct response_reservation *reservation = &reservations[reservation_count++];
    response_budget_wait(&budget, reservation, &client, NK_MIB, reservation_count);
    return reservation;
}

/* Reserves as much as the client may, and returns the number of MiB. */
static size_t fill(struct gateway_caller client)
{
    size_t count = 0;
    while (wait_for_mib(client) == response_budget_next(&budget)) {
        count++;
    }
    return count;
}

Test(gateway_response_budget, a_connection_and_a_host_leave_memory_for_the_others)
{
    cr_expect_eq(fill(client_of(1, 1)), 12);
    cr_expect_eq(fill(client_of(1, 2)), 6);
    for (uint16_t port = 3; port < 100; port++) {
        (void)fill(client_of(1, port));
    }
    cr_expect_eq(budget.bytes, TOTAL_BYTES / 2);
    cr_expect_eq(fill(client_of(2, 1)), 8);
    for (uint8_t host = 3; host < 100; host++) {
        (void)fill(client_of(host, 1));
    }
    cr_expect_eq(budget.bytes, TOTAL_BYTES);
}

Test(gateway_response_budget, a_user_leaves_memory_for_another_user_on_its_host)
{
    struct gateway_caller client;
    for (uint16_t port = 1; port < 100; port++) {
        client = client_of(1, port);
        client.user = nk_share_user_of(nk_bytes_of_string("greedy"), false);
        (void)fill(client);
    }
    client.user = nk_share_user_of(nk_bytes_of_string("other"), false);
    cr_expect_gt(fill(client), 0);
}

Test(gateway_response_budget, waiting_connections_take_turns)
{
    struct gateway_caller stalled = client_of(1, 1);
    struct response_charge *charge = response_budget_charge(&budget, &stalled, TOTAL_BYTES + 1);
    struct response_reservation *first = wait_for_mib(client_of(2, 1));
    struct response_reservation *second = wait_for_mib(client_of(2, 1));
    struct response_reservation *other = wait_for_mib(client_of(3, 1));
    cr_expect_null(response_budget_next(&budget));
    cr_expect(response_budget_is_overdrawn(&budget, &stalled));
    cr_expect_not(
        response_budget_is_overdrawn(&budget, &(struct gateway_caller){.address.port = 1}));

    cr_expect(response_budget_return(&budget, charge));
    response_budget_collect(&budget);
    cr_expect_eq(response_budget_next(&budget), first);
    cr_expect_eq(response_budget_next(&budget), other);
    cr_expect_eq(response_budget_next(&budget), second);
    cr_expect_eq(budget.waiting_count, 0);
}

/* Keeps 16 connections busy with reads of 1 MiB, and checks that a read of 4 MiB on another
 * connection is granted. The connections come from `host_count` hosts. */
static void expect_large_read_is_granted(uint8_t host_count)
{
    enum { CONNECTIONS = 16, READS = 800 };
    for (size_t i = 0; i < READS; i++) {
        uint16_t port = i % CONNECTIONS;
        (void)wait_for_mib(client_of((uint8_t)(port % host_count), port));
    }
    while (response_budget_next(&budget) != NULL) {
    }
    struct gateway_caller client = client_of(0, CONNECTIONS);
    struct response_reservation *large = &reservations[reservation_count++];
    response_budget_wait(&budget, large, &client, 4 * NK_MIB, reservation_count);
    cr_assert_null(response_budget_next(&budget));
    for (size_t i = 0; i < READS / 8; i++) {
        response_budget_release(&budget, &reservations[i]);
        while (response_budget_next(&budget) != NULL) {
        }
    }
    cr_expect_eq(large->state, RESERVATION_FIRM);
}

Test(gateway_response_budget, smaller_reads_of_other_hosts_do_not_starve_a_large_read)
{
    expect_large_read_is_granted(16);
}

Test(gateway_response_budget, smaller_reads_of_the_same_host_do_not_starve_a_large_read)
{
    expect_large_read_is_granted(1);
}

Test(gateway_response_budget, speculation_is_bounded_and_counts_toward_the_share_of_its_connection)
{
    struct gateway_caller client = client_of(1, 1);
    while (response_budget_speculate(&budget, &reservations[reservation_count++], &client,
                                     GATEWAY_OP_GET, NK_MIB)) {
    }
    cr_expect_eq(reservations[0].bytes, NK_MIB);
    cr_expect_leq(budget.speculative_bytes + budget.bytes_max, TOTAL_BYTES);
    cr_expect_eq(fill(client), (25 * NK_MIB - budget.speculative_bytes) / 2 / NK_MIB);
}

Test(gateway_response_budget, the_small_gets_of_batches_are_limited_to_the_share_of_a_connection)
{
    struct gateway_caller client = client_of(1, 1);
    while (response_budget_reserve_small(&budget, &reservations[reservation_count++], &client,
                                         RESPONSE_SMALL_BYTES)) {
    }
    cr_expect_eq(budget.expected_bytes, budget.bytes_max / 2);
    cr_expect_gt(fill(client_of(1, 2)), 0);
}

Test(gateway_response_budget, only_a_connection_that_reads_its_responses_may_overdraw_its_share)
{
    struct gateway_caller clients[] = {client_of(1, 1), client_of(2, 1), client_of(3, 1)};
    struct response_reservation *reads[NK_COUNT_OF(clients)];
    for (size_t i = 0; i < NK_COUNT_OF(clients); i++) {
        response_budget_add_partial(&budget, &reservations[reservation_count++], &clients[i],
                                    budget.bytes_max / 3);
        reads[i] = wait_for_mib(clients[i]);
    }
    struct response_reservation *second_read = wait_for_mib(clients[1]);

    /* The first client is not reading its responses. */
    struct response_charge *charge = response_budget_charge(&budget, &clients[0], NK_MIB);
    cr_expect_eq(response_budget_next(&budget), reads[1]);
    cr_expect_eq(response_budget_next(&budget), reads[2]);
    cr_expect_eq(response_budget_next(&budget), second_read);
    cr_expect_null(response_budget_next(&budget));
    cr_expect_eq(fill(client_of(4, 1)), 3);
    cr_expect(response_budget_return(&budget, charge));
    response_budget_collect(&budget);
    cr_expect_eq(response_budget_next(&budget), reads[0]);
}

Test(gateway_response_budget, a_connection_at_its_limit_cannot_speculate)
{
    struct gateway_caller full = client_of(1, 1);
    struct gateway_caller other = client_of(1, 2);
    (void)fill(full);
    struct response_reservation *reservation = &reservations[reservation_count++];
    cr_expect_not(response_budget_speculate(&budget, reservation, &full, GATEWAY_OP_GET, NK_MIB));
    cr_expect(response_budget_speculate(&budget, reservation, &other, GATEWAY_OP_GET, NK_MIB));
}
