/* Drives a bridge with three connections. Bit 0 of the first byte enables TLS. Each further
 * operation is one byte, whose two low bits select the connection and whose remaining bits select
 * an `enum operation`. A send is followed by a length byte and its data.
 *
 * Each side must receive a prefix of what the other side has sent, every header block must carry
 * the ID of its own connection, and a connection that stays open must eventually deliver all data.
 * The bridge must never spin, and must free every connection whose sockets are closed. */

#include <sys/socket.h>

#include "tests/unit/gateway/grpc/bridge_rig.h"

#define CONNECTION_COUNT 3

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

enum operation {
    CLIENT_SEND,
    SERVER_SEND,
    /* These two operations repeat their data, in order to fill the sockets. */
    CLIENT_FLOOD,
    SERVER_FLOOD,
    CLIENT_RECEIVE,
    SERVER_RECEIVE,
    CLIENT_CLOSE,
    SERVER_CLOSE,
    RECONNECT,
    /* Sends the data without encrypting it, which corrupts a TLS stream. */
    CLIENT_SEND_RAW,
    ADVANCE_CLOCK,
    RUN,
    OPERATION_COUNT,
};

static struct nk_bytes take_data(struct nk_bytes *input)
{
    if (input->size == 0) {
        return *input;
    }
    struct nk_bytes data =
        nk_bytes_of(input->data + 1, nk_min_size(input->data[0], input->size - 1));
    *input = nk_bytes_of(data.data + data.size, input->size - 1 - data.size);
    return data;
}

static void flood(struct rig *rig, struct rig_socket *socket, struct nk_bytes data)
{
    struct nk_buf repeated = {0};
    while (data.size > 0 && repeated.size + data.size <= 16 * NK_KIB) {
        nk_buf_append(&repeated, data);
    }
    for (int i = 0; i < 16 && socket->sent.size < NK_MIB; i++) {
        (void)rig_send(socket, nk_buf_bytes(&repeated));
        rig_run(rig);
    }
    nk_buf_deinit(&repeated);
}

static void execute(struct rig *rig, struct rig_connection *connection, enum operation operation,
                    struct nk_bytes *input)
{
    struct rig_socket *socket = operation % 2 == 0 ? &connection->client : &connection->server;
    if (operation == CLIENT_SEND || operation == SERVER_SEND) {
        (void)rig_send(socket, take_data(input));
    } else if (operation == CLIENT_FLOOD || operation == SERVER_FLOOD) {
        flood(rig, socket, take_data(input));
    } else if (operation == CLIENT_RECEIVE || operation == SERVER_RECEIVE) {
        (void)rig_receive(socket);
    } else if (operation == CLIENT_CLOSE || operation == SERVER_CLOSE) {
        rig_close_socket(socket);
    } else if (operation == RECONNECT) {
        uint8_t host = (uint8_t)(connection->address.ip[15] + 4);
        (void)rig_verify(rig, connection);
        rig_disconnect(connection);
        rig_run(rig);
        rig_connect(rig, connection, host, true);
    } else if (operation == CLIENT_SEND_RAW && rig->has_tls) {
        struct nk_bytes data = take_data(input);
        (void)send(connection->client.fd, data.data, data.size, MSG_NOSIGNAL);
        (void)rig_receive(&connection->client);
        rig_close_socket(&connection->client);
    } else {
        rig_advance(rig, operation == ADVANCE_CLOCK ? 12 * NK_US_PER_SEC : 0);
    }
}

/* Receives the remaining data. */
static void drain(struct rig *rig, struct rig_connection *connection)
{
    for (int idle_count = 0; idle_count < 2;) {
        rig_run(rig);
        size_t size = rig_receive(&connection->client) + rig_receive(&connection->server);
        idle_count = size > 0 ? 0 : idle_count + 1;
    }
    bool is_complete = rig_verify(rig, connection);
    NK_ASSERT(is_complete || connection->client.fd < 0 || connection->client.has_eof);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    if (size == 0) {
        return 0;
    }
    struct rig rig;
    struct rig_connection connections[CONNECTION_COUNT];
    rig_open(&rig, (data[0] & 1) != 0);
    for (uint8_t i = 0; i < CONNECTION_COUNT; i++) {
        rig_connect(&rig, &connections[i], i, true);
    }
    for (struct nk_bytes input = nk_bytes_of(data + 1, nk_min_size(size - 1, 4096));
         input.size > 0;) {
        uint8_t byte = input.data[0];
        input = nk_bytes_of(input.data + 1, input.size - 1);
        execute(&rig, &connections[byte % 4 % CONNECTION_COUNT], byte / 4 % OPERATION_COUNT,
                &input);
    }
    for (size_t i = 0; i < CONNECTION_COUNT; i++) {
        drain(&rig, &connections[i]);
        rig_disconnect(&connections[i]);
    }
    rig_run(&rig);
    NK_ASSERT(nk_bridge_connection_count(rig.bridge) == 0);
    rig_close(&rig);
    return 0;
}
