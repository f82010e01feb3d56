/* Tests backpressure, scheduling, charges, stalls and the closing of the two sockets of a
 * connection in common/bridge, together with the HTTP/2 protocol. */

#include <criterion/criterion.h>
#include <sys/socket.h>
#include <unistd.h>

#include "tests/unit/gateway/connection.h"
#include "tests/unit/gateway/grpc/bridge_rig.h"

#define FRAME(text) nk_bytes_of(text, sizeof(text) - 1)
#define SETTINGS    "\0\0\0\4\0\0\0\0\0"
#define HEADERS     "\0\0\1\1\4\0\0\0\1x"

static struct rig rig;
static struct rig_connection connection;

static void connect_client(bool has_tls)
{
    rig_open(&rig, has_tls);
    rig_connect(&rig, &connection, 1, true);
    (void)rig_send(&connection.client, FRAME(SETTINGS));
    rig_run(&rig);
}

static void close_rig(void)
{
    rig_disconnect(&connection);
    rig_run(&rig);
    cr_expect_eq(nk_bridge_connection_count(rig.bridge), 0);
    cr_expect_eq(budget_used_bytes(rig.budget), 0);
    rig_close(&rig);
}

TestSuite(bridge, .fini = close_rig);

/* A socket can outlive its descriptor, for example while another process inspects /proc. */
Test(bridge, freed_connection_receives_no_events_from_a_socket_that_is_still_referenced)
{
    connect_client(false);
    int pair[2];
    cr_assert_eq(socketpair(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK, 0, pair), 0);
    int reference = dup(pair[1]);
    nk_bridge_add(rig.bridge, pair[1], &connection.address);
    rig_run(&rig);
    cr_assert_eq(close(pair[0]), 0);
    cr_assert_eq(nk_poller_dispatch(&rig.poller), 1);
    nk_bridge_tick(rig.bridge);
    cr_assert_eq(nk_bridge_connection_count(rig.bridge), 1);
    cr_expect_eq(nk_poller_dispatch(&rig.poller), 0);
    cr_assert_eq(close(reference), 0);
}

/* Sends DATA frames until the socket is full, and returns their total size. */
static size_t fill_socket(struct rig_socket *socket)
{
    static const uint8_t frame[9 + 4096] = {0, 0x10, 0, 0, 0, 0, 0, 0, 1};
    size_t size = 0;
    for (; rig_send(socket, nk_bytes_of(frame, sizeof frame)) > 0; size += sizeof frame) {
        cr_assert_lt(size, 2 * NK_MIB, "the bridge does not exert backpressure");
        rig_run(&rig);
    }
    return size;
}

static void receive_all(struct rig_socket *socket)
{
    do {
        rig_run(&rig);
    } while (rig_receive(socket) > 0);
}

Test(bridge, a_header_block_gains_the_connection_id_however_it_is_split)
{
    static const char frames[] = "\0\0\1\1\0\0\0\0\1a\0\0\0\11\4\0\0\0\1\0\0\1\1\5\0\0\0\3b";
    connect_client(true);
    for (size_t i = 0; i < sizeof frames - 1; i++) {
        (void)rig_send(&connection.client, nk_bytes_of(frames + i, 1));
        rig_run(&rig);
    }
    receive_all(&connection.server);
    cr_expect(rig_verify(&rig, &connection));
    cr_expect_eq(rig.connections.progress.stream_count, 2);
}

Test(bridge, each_direction_stops_and_resumes_without_losing_data)
{
    connect_client(false);
    cr_expect_gt(fill_socket(&connection.client), 0);
    size_t used_bytes = budget_used_bytes(rig.budget);
    size_t output_bytes = fill_socket(&connection.server);
    cr_expect_gt(budget_used_bytes(rig.budget), used_bytes + output_bytes / 2);
    receive_all(&connection.server);
    receive_all(&connection.client);
    cr_expect_lt(budget_used_bytes(rig.budget), used_bytes);
    cr_expect(rig_verify(&rig, &connection));
}

Test(bridge, a_blocked_client_pays_for_the_responses_to_rejected_calls_and_not_for_their_streams)
{
    connect_client(false);
    (void)fill_socket(&connection.server);
    size_t used_bytes = budget_used_bytes(rig.budget);
    for (uint32_t stream = 1; stream < 4000; stream += 2) {
        uint8_t request[] = HEADERS;
        request[7] = (uint8_t)(stream >> 8);
        request[8] = (uint8_t)stream;
        const uint8_t rejection[] = {0, 0, 0, 1, 5, 0, 0, request[7], request[8]};
        cr_assert_gt(rig_send(&connection.client, nk_bytes_of(request, sizeof request - 1)), 0);
        receive_all(&connection.server);
        (void)rig_send(&connection.server, nk_bytes_of(rejection, sizeof rejection));
    }
    cr_expect_not(connection.server.has_eof);
    cr_expect_lt(budget_used_bytes(rig.budget), used_bytes + NK_MIB);
    receive_all(&connection.client);
    cr_expect(rig_verify(&rig, &connection));
}

Test(bridge, a_blocked_client_pays_for_the_responses_of_canceled_calls)
{
    connect_client(false);
    (void)fill_socket(&connection.server);
    size_t used_bytes = budget_used_bytes(rig.budget);
    size_t position = 0;
    http2_connection_add_canceled(nk_map_next(&rig.connections.by_id, &position)->value, NK_MIB);
    rig_advance(&rig, NK_BRIDGE_CHECK_US);
    (void)fill_socket(&connection.server);
    cr_expect_gt(budget_used_bytes(rig.budget), used_bytes + NK_MIB);
}

Test(bridge, a_slow_client_receives_the_output_of_a_closed_server)
{
    connect_client(true);
    (void)fill_socket(&connection.server);
    receive_all(&connection.server);
    rig_close_socket(&connection.server);
    receive_all(&connection.client);
    cr_expect(rig_verify(&rig, &connection));
    cr_expect(connection.client.has_eof);
}

Test(bridge, input_counts_as_unread_until_the_server_has_read_it)
{
    connect_client(false);
    cr_expect_eq(nk_bridge_unread_count(rig.bridge), 1);
    receive_all(&connection.server);
    cr_expect_eq(nk_bridge_unread_count(rig.bridge), 0);
    rig_close_socket(&connection.client);
    receive_all(&connection.server);
    cr_expect(connection.server.has_eof);
    cr_expect_eq(nk_bridge_unread_count(rig.bridge), 1);
    rig_close_socket(&connection.server);
    rig_run(&rig);
    cr_expect_eq(nk_bridge_unread_count(rig.bridge), 0);
}

Test(bridge, a_client_that_accepts_no_output_is_closed_after_the_stall_timeout)
{
    connect_client(false);
    rig_advance(&rig, 100 * NK_US_PER_SEC);
    (void)fill_socket(&connection.server);
    rig_advance(&rig, NK_STALL_TIMEOUT_US);
    receive_all(&connection.server);
    cr_expect_not(connection.server.has_eof);
    rig_advance(&rig, NK_US_PER_SEC);
    receive_all(&connection.server);
    cr_expect(connection.server.has_eof);
}

Test(bridge, an_incomplete_frame_times_out_only_without_progress)
{
    connect_client(false);
    for (size_t i = 0; i < 3; i++) {
        (void)rig_send(&connection.client, FRAME("\0"));
        rig_run(&rig);
        rig_advance(&rig, NK_STALL_TIMEOUT_US);
        receive_all(&connection.client);
        cr_expect_not(connection.client.has_eof);
    }
    rig_advance(&rig, NK_US_PER_SEC);
    receive_all(&connection.client);
    cr_expect(connection.client.has_eof);
}

Test(bridge, a_stalled_handshake_times_out)
{
    rig_open(&rig, true);
    rig_connect(&rig, &connection, 1, false);
    (void)rig_send(&connection.client, FRAME("\26\3"));
    rig_run(&rig);
    rig_advance(&rig, NK_STALL_TIMEOUT_US);
    cr_expect_eq(nk_bridge_connection_count(rig.bridge), 1);
    rig_advance(&rig, NK_US_PER_SEC);
    cr_expect_eq(nk_bridge_connection_count(rig.bridge), 0);
}

Test(bridge, a_reclaimed_connection_is_closed_on_both_sides)
{
    struct rig_connection others[RIG_CONNECTIONS_MAX];
    connect_client(false);
    for (size_t i = 0; i < NK_COUNT_OF(others); i++) {
        rig_connect(&rig, &others[i], 1, true);
    }
    receive_all(&connection.client);
    receive_all(&connection.server);
    cr_expect(connection.client.has_eof && connection.server.has_eof);
    for (size_t i = 0; i < NK_COUNT_OF(others); i++) {
        receive_all(&others[i].client);
        cr_expect_not(others[i].client.has_eof);
        rig_disconnect(&others[i]);
    }
}

Test(bridge, a_burst_of_streams_does_not_delay_another_connection)
{
    struct rig_connection other;
    connect_client(false);
    rig_connect(&rig, &other, 2, true);
    uint8_t frame[] = HEADERS;
    for (; frame[8] < 200; frame[8] += 2) {
        (void)rig_send(&connection.client, nk_bytes_of(frame, sizeof frame - 1));
    }
    (void)rig_send(&other.client, FRAME(HEADERS));
    (void)nk_poller_dispatch(&rig.poller);
    cr_expect(nk_bridge_read_next(rig.bridge) && nk_bridge_read_next(rig.bridge));
    cr_expect_eq(rig.connections.progress.stream_count, FRAMES_SLICE_STREAMS + 1);
    receive_all(&connection.server);
    cr_expect(rig_verify(&rig, &connection));
    rig_disconnect(&other);
}

static void assign_new_connections(nk_user_id user)
{
    struct nk_map_entry *entry;
    for (size_t position = 0; (entry = nk_map_next(&rig.connections.by_id, &position)) != NULL;) {
        struct nk_account *account = ((struct http2_connection *)entry->value)->base->account;
        cr_assert(nk_account_user(account) != NK_USER_ID_UNKNOWN ||
                  nk_account_assign(account, user));
    }
}

Test(bridge, a_user_does_not_wait_for_every_connection_of_another_user)
{
    struct rig_connection others[RIG_CONNECTIONS_MAX - 1];
    connect_client(false);
    assign_new_connections(2);
    receive_all(&connection.server);
    for (size_t i = 0; i < NK_COUNT_OF(others); i++) {
        rig_connect(&rig, &others[i], 1, true);
        assign_new_connections(3);
    }
    for (size_t i = 0; i < NK_COUNT_OF(others); i++) {
        (void)rig_send(&others[i].client, FRAME(HEADERS));
    }
    (void)nk_poller_dispatch(&rig.poller);
    (void)rig_send(&connection.client, FRAME(HEADERS));
    (void)nk_poller_dispatch(&rig.poller);
    cr_expect(nk_bridge_read_next(rig.bridge) && nk_bridge_read_next(rig.bridge));
    cr_expect_gt(rig_receive(&connection.server), 0);
    cr_expect(nk_bridge_is_shared(rig.bridge));
    for (size_t i = 0; i < NK_COUNT_OF(others); i++) {
        rig_disconnect(&others[i]);
    }
}

Test(bridge, a_connection_that_waits_for_its_turn_does_not_hide_other_sockets)
{
    connect_client(false);
    (void)rig_send(&connection.client, FRAME(HEADERS));
    cr_expect_eq(nk_poller_dispatch(&rig.poller), 1);
    (void)nk_poller_dispatch(&rig.poller);
    cr_expect_eq(nk_poller_dispatch(&rig.poller), 0);
    receive_all(&connection.server);
    (void)rig_send(&connection.client, FRAME(SETTINGS));
    rig_run(&rig);
    cr_expect_gt(rig_receive(&connection.server), 0);
}

Test(bridge, the_output_of_a_tenant_does_not_wait_for_every_connection_of_another)
{
    /* These bytes are empty DATA frames. */
    static const uint8_t output[9 * 20000];
    static struct rig_connection others[24];
    rig_open_with_limit(&rig, false, NK_COUNT_OF(others) + 1);
    rig_connect(&rig, &connection, 1, true);
    assign_new_connections(2);
    for (size_t i = 0; i < NK_COUNT_OF(others); i++) {
        rig_connect(&rig, &others[i], 1, true);
        assign_new_connections(3);
    }
    for (size_t i = 0; i < NK_COUNT_OF(others); i++) {
        cr_assert_eq(rig_send(&others[i].server, nk_bytes_of(output, sizeof output)),
                     sizeof output);
    }
    (void)rig_send(&connection.server, FRAME(SETTINGS));
    (void)nk_poller_dispatch(&rig.poller);
    nk_bridge_tick(rig.bridge);
    cr_expect_gt(rig_receive(&connection.client), 0);
    size_t served_count = 0;
    for (size_t i = 0; i < NK_COUNT_OF(others); i++) {
        served_count += rig_receive(&others[i].client) > 0;
    }
    cr_expect_lt(served_count, NK_COUNT_OF(others));
    for (size_t i = 0; i < NK_COUNT_OF(others); i++) {
        receive_all(&others[i].client);
        cr_expect_eq(others[i].client.received.size, sizeof output);
        rig_disconnect(&others[i]);
    }
}

Test(bridge, a_started_handshake_runs_before_a_new_one)
{
    struct rig_connection other;
    rig_open(&rig, true);
    rig_connect(&rig, &connection, 1, false);
    rig_connect(&rig, &other, 2, false);
    cr_assert_not(rig_continue_handshake(&rig, &connection.client));
    rig_run(&rig);
    cr_assert_not(rig_continue_handshake(&rig, &other.client));
    cr_assert(rig_continue_handshake(&rig, &connection.client));

    /* With this clock, each tick has time for one step. */
    rig.us_per_clock_read = NK_US_PER_SEC;
    (void)nk_poller_dispatch(&rig.poller);
    nk_bridge_tick(rig.bridge);
    cr_expect_not(rig_continue_handshake(&rig, &other.client));
    nk_bridge_tick(rig.bridge);
    cr_expect(rig_continue_handshake(&rig, &other.client));
    rig_disconnect(&other);
}

Test(bridge, the_handshakes_of_one_host_do_not_starve_another_host)
{
    struct rig_connection flood[RIG_CONNECTIONS_MAX - 1];
    rig_open(&rig, true);
    for (size_t i = 0; i < NK_COUNT_OF(flood); i++) {
        rig_connect(&rig, &flood[i], 2, false);
    }
    rig_connect(&rig, &connection, 1, false);

    /* The flood has two new handshakes, and keeps a started one busy with single bytes. */
    (void)rig_send(&flood[0].client, FRAME("\26\3\1\1\0"));
    rig_run(&rig);
    for (size_t i = 1; i < NK_COUNT_OF(flood); i++) {
        cr_assert_not(rig_continue_handshake(&rig, &flood[i].client));
    }
    (void)nk_poller_dispatch(&rig.poller);
    rig.us_per_clock_read = NK_US_PER_SEC;
    for (size_t tick = 0; !rig_continue_handshake(&rig, &connection.client); tick++) {
        cr_assert_lt(tick, 4);
        (void)rig_send(&flood[0].client, FRAME("\1"));
        (void)nk_poller_dispatch(&rig.poller);
        nk_bridge_tick(rig.bridge);
    }
    for (size_t i = 0; i < NK_COUNT_OF(flood); i++) {
        rig_disconnect(&flood[i]);
    }
}

Test(bridge, handshakes_do_not_delay_established_connections)
{
    struct rig_connection other;
    connect_client(true);
    receive_all(&connection.server);
    rig_connect(&rig, &other, 2, false);
    (void)rig_send(&other.client, FRAME("this is not a ClientHello"));
    (void)rig_send(&connection.client, FRAME(HEADERS));
    (void)nk_poller_dispatch(&rig.poller);
    cr_expect(nk_bridge_read_next(rig.bridge));
    cr_expect_not(nk_bridge_read_next(rig.bridge));
    cr_expect_gt(rig_receive(&connection.server), 0);
    cr_expect_eq(nk_bridge_connection_count(rig.bridge), 2);
    nk_bridge_tick(rig.bridge);
    cr_expect_eq(nk_bridge_connection_count(rig.bridge), 1);
    rig_disconnect(&other);
}

Test(bridge, another_protocol_never_reaches_the_server)
{
    rig_open(&rig, false);
    rig_connect(&rig, &connection, 1, false);
    (void)rig_send(&connection.client, FRAME("GET / HTTP/1.1\r\n"));
    receive_all(&connection.client);
    cr_expect(connection.client.has_eof);
    connection.server.fd = rig.attached_fd;
    cr_expect_eq(rig_receive(&connection.server), 0);
}

/* Sends a block with a priority, a size update and `count` fields of every kind, byte by byte. */
static void send_fields(uint8_t stream, size_t count)
{
    static const uint8_t long_value[2 + 2 + 200] = {0x7F, 1, 0x7F, 200 - 127};
    const struct nk_bytes fields[] = {FRAME("\x82"), FRAME("\xFF\x01"), FRAME("\0\1a\2\x82\x82"),
                                      FRAME("\x11\x81\x82"),
                                      nk_bytes_of(long_value, sizeof long_value)};
    struct nk_buf frame = {0};
    nk_buf_append(&frame, FRAME("\0\0\0\1\x24\0\0\0\0\x82\x82\x82\x82\x82\x3F\xE1\x1F"));
    for (size_t i = 0; i < count; i++) {
        nk_buf_append(&frame, fields[i % NK_COUNT_OF(fields)]);
    }
    frame.data[1] = (uint8_t)((frame.size - 9) >> 8);
    frame.data[2] = (uint8_t)(frame.size - 9);
    frame.data[8] = stream;
    for (size_t i = 0; i < frame.size; i++) {
        (void)rig_send(&connection.client, nk_bytes_of(frame.data + i, 1));
        receive_all(&connection.server);
    }
    nk_buf_deinit(&frame);
}

Test(bridge, a_header_block_with_too_many_fields_closes_the_connection)
{
    connect_client(false);
    send_fields(1, FRAMES_BLOCK_FIELDS_MAX);
    send_fields(3, FRAMES_BLOCK_FIELDS_MAX);
    cr_expect_not(connection.server.has_eof);
    send_fields(5, FRAMES_BLOCK_FIELDS_MAX + 1);
    cr_expect(connection.server.has_eof);
}

Test(bridge, a_large_control_frame_never_reaches_the_server)
{
    connect_client(false);
    receive_all(&connection.server);
    (void)rig_send(&connection.client, FRAME("\0\20\1\7\0\0\0\0\0"));
    rig_run(&rig);
    cr_expect_eq(rig_receive(&connection.server), 0);
    cr_expect(connection.server.has_eof);
}

Test(bridge, new_streams_are_hidden_during_shutdown)
{
    connect_client(false);
    receive_all(&connection.server);
    rig.connections.is_stopping = true;
    (void)rig_send(&connection.client, FRAME(HEADERS SETTINGS));
    rig_run(&rig);
    cr_expect_eq(rig_receive(&connection.server), sizeof SETTINGS - 1);
    cr_expect_eq(rig.connections.progress.stream_count, 0);
}
