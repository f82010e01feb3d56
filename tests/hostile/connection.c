#include "tests/hostile/connection.h"

#include "common/base/units.h"
#include "tests/hostile/grpc_session.h"

/* A connection transfers this much in each direction before the others have their turn. */
constexpr size_t TURN_BYTES = 64 * NK_KIB;

void connection_open(struct connection *connection, struct tls_network *network,
                     const struct sockaddr_in *address, enum protocol protocol,
                     uint32_t window_bytes)
{
    connection_close(connection);
    tls_socket_open(&connection->socket, network, address, protocol == PROTOCOL_GRPC);
    if (protocol == PROTOCOL_GRPC) {
        connection->session = session_new(window_bytes);
    }
}

void connection_close(struct connection *connection)
{
    tls_socket_close(&connection->socket);
    session_free(connection->session);
    nk_buf_deinit(&connection->http_response.head);
    *connection = (struct connection){};
}

bool connection_start_call(struct connection *connection, struct call *call,
                           const struct method *method, const char *token, uint64_t timeout_ms)
{
    if (connection->session != nullptr) {
        return session_start_call(connection->session, call, method->path, token, timeout_ms);
    }
    connection->http_call = call;
    nk_buf_deinit(&connection->http_response.head);
    connection->http_response = (struct http_response){};
    return true;
}

void connection_resume_call(struct connection *connection, const struct call *call)
{
    session_resume_call(connection->session, call);
}

void connection_cancel_call(struct connection *connection, const struct call *call)
{
    if (connection->session != nullptr) {
        session_cancel_call(connection->session, call);
    } else {
        connection_close(connection);
    }
}

static size_t receive_input(struct connection *connection)
{
    static uint8_t input[TURN_BYTES];
    size_t limit = nk_min_u64(sizeof input, connection->read_allowance_bytes);
    size_t total = 0;
    for (size_t size = 1; size > 0 && total < limit; total += size) {
        size = tls_socket_read(&connection->socket, input + total, limit - total);
    }
    connection->read_allowance_bytes -= total;
    if (total == 0) {
        return 0;
    }
    if (connection->session != nullptr) {
        if (!session_receive(connection->session, nk_bytes_of(input, total))) {
            connection_close(connection);
        }
    } else if (connection->http_call != nullptr &&
               http_response_receive(&connection->http_response, nk_bytes_of(input, total),
                                     connection->http_call)) {
        /* The server can reject a request before it has received all of it. */
        struct call *call = connection->http_call;
        call->state = CALL_ENDED;
        connection->http_call = nullptr;
        if (call->taken_bytes < call->request.size) {
            connection_close(connection);
        }
    }
    return total;
}

/* Fills the socket's buffer up to one turn, and returns the number of bytes added. */
static size_t prepare_output(struct connection *connection)
{
    struct nk_buf *output = &connection->socket.output;
    size_t previous_size = output->size;
    if (connection->session != nullptr) {
        session_send(connection->session, TURN_BYTES, output);
    } else if (connection->http_call != nullptr && output->size == 0) {
        nk_buf_append(output, call_take_request(connection->http_call, TURN_BYTES));
    }
    return output->size - previous_size;
}

static size_t send_output(struct connection *connection)
{
    if (!tls_socket_flush(&connection->socket)) {
        return 0;
    }
    size_t size = prepare_output(connection);
    connection->has_sent |= size > 0;
    (void)tls_socket_flush(&connection->socket);
    return size;
}

bool connection_transfer(struct connection *connection, bool may_send)
{
    size_t received_bytes = receive_input(connection);
    bool holds_output = !may_send && connection->has_sent && connection_is_open(connection);
    size_t output_bytes = holds_output ? prepare_output(connection) : send_output(connection);
    return received_bytes + output_bytes > 0;
}
