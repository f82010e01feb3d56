#include "tests/hostile/grpc_session.h"

#include <nghttp2/nghttp2.h>
#include <stdio.h>

#include "common/base/assert.h"
#include "common/base/units.h"

constexpr size_t UNSENT_FRAMES_MAX = 4096;

/* Returns NULL if the stream has been canceled, after which its call may have another stream. */
static struct call *call_of(nghttp2_session *session, int32_t stream_id)
{
    struct call *call = nghttp2_session_get_stream_user_data(session, stream_id);
    return call != nullptr && call->state == CALL_OPEN && call->stream_id == stream_id ? call
                                                                                       : nullptr;
}

static ssize_t read_request(nghttp2_session *session, int32_t stream_id, uint8_t *out, size_t size,
                            uint32_t *flags, nghttp2_data_source *, void *)
{
    struct call *call = call_of(session, stream_id);
    if (call == nullptr) {
        return NGHTTP2_ERR_DEFERRED;
    }
    struct nk_bytes bytes = call_take_request(call, size);
    if (call->is_request_complete && call->taken_bytes == call->request.size) {
        *flags |= NGHTTP2_DATA_FLAG_EOF;
    } else if (bytes.size == 0) {
        return NGHTTP2_ERR_DEFERRED;
    }
    if (bytes.size > 0) {
        memcpy(out, bytes.data, bytes.size);
    }
    return (ssize_t)bytes.size;
}

static int receive_header(nghttp2_session *session, const nghttp2_frame *frame, const uint8_t *name,
                          size_t name_size, const uint8_t *value, size_t value_size, uint8_t,
                          void *)
{
    struct call *call = call_of(session, frame->hd.stream_id);
    struct nk_bytes header = nk_bytes_of(name, name_size);
    if (call != nullptr && nk_bytes_equal(header, nk_bytes_of_string("grpc-status"))) {
        call->has_failed = value[0] != '0';
        call->has_response |= !call->has_failed;
    } else if (call != nullptr && nk_bytes_equal(header, nk_bytes_of_string("grpc-message"))) {
        call_add_error(call, nk_bytes_of(value, value_size));
    }
    return 0;
}

static int receive_data(nghttp2_session *session, uint8_t, int32_t stream_id, const uint8_t *data,
                        size_t size, void *)
{
    struct call *call = call_of(session, stream_id);
    if (call != nullptr) {
        call->has_response = true;
        if (call->response != nullptr) {
            nk_buf_append(call->response, nk_bytes_of(data, size));
        }
    }
    return 0;
}

static int end_call(nghttp2_session *session, int32_t stream_id, uint32_t, void *)
{
    struct call *call = call_of(session, stream_id);
    if (call != nullptr) {
        call->state = CALL_ENDED;
    }
    return 0;
}

struct nghttp2_session *session_new(uint32_t window_bytes)
{
    nghttp2_session_callbacks *callbacks;
    int result = nghttp2_session_callbacks_new(&callbacks);
    NK_ASSERT(result == 0);
    nghttp2_session_callbacks_set_on_header_callback(callbacks, receive_header);
    nghttp2_session_callbacks_set_on_data_chunk_recv_callback(callbacks, receive_data);
    nghttp2_session_callbacks_set_on_stream_close_callback(callbacks, end_call);
    nghttp2_session *session;
    result = nghttp2_session_client_new(&session, callbacks, nullptr);
    NK_ASSERT(result == 0);
    nghttp2_session_callbacks_del(callbacks);

    nghttp2_settings_entry window = {NGHTTP2_SETTINGS_INITIAL_WINDOW_SIZE, window_bytes};
    (void)nghttp2_submit_settings(session, NGHTTP2_FLAG_NONE, &window, 1);
    if (window_bytes > NGHTTP2_INITIAL_CONNECTION_WINDOW_SIZE) {
        (void)nghttp2_session_set_local_window_size(session, NGHTTP2_FLAG_NONE, 0,
                                                    (int32_t)window_bytes);
    }
    return session;
}

void session_free(struct nghttp2_session *session)
{
    nghttp2_session_del(session);
}

static nghttp2_nv header_of(const char *name, const char *value)
{
    return (nghttp2_nv){(uint8_t *)name, (uint8_t *)value, strlen(name), strlen(value),
                        NGHTTP2_NV_FLAG_NONE};
}

bool session_start_call(struct nghttp2_session *session, struct call *call, const char *path,
                        const char *token, uint64_t timeout_ms)
{
    if (nghttp2_session_get_outbound_queue_size(session) > UNSENT_FRAMES_MAX ||
        !nghttp2_session_check_request_allowed(session)) {
        return false;
    }
    char timeout[24];
    char authorization[256];
    (void)snprintf(timeout, sizeof timeout, "%" PRIu64 "m", timeout_ms);
    (void)snprintf(authorization, sizeof authorization, "Bearer %s", token);
    const nghttp2_nv headers[] = {
        header_of(":method", "POST"),       header_of(":scheme", "https"),
        header_of(":path", path),           header_of(":authority", "norikv"),
        header_of("te", "trailers"),        header_of("content-type", "application/grpc"),
        header_of("grpc-timeout", timeout), header_of("authorization", authorization),
    };
    const nghttp2_data_provider body = {.read_callback = read_request};
    call->stream_id =
        nghttp2_submit_request(session, nullptr, headers, NK_COUNT_OF(headers), &body, call);
    return call->stream_id > 0;
}

void session_resume_call(struct nghttp2_session *session, const struct call *call)
{
    (void)nghttp2_session_resume_data(session, call->stream_id);
}

void session_cancel_call(struct nghttp2_session *session, const struct call *call)
{
    (void)nghttp2_submit_rst_stream(session, NGHTTP2_FLAG_NONE, call->stream_id, NGHTTP2_CANCEL);
}

bool session_receive(struct nghttp2_session *session, struct nk_bytes input)
{
    return nghttp2_session_mem_recv(session, input.data, input.size) >= 0 &&
           nghttp2_session_want_read(session);
}

void session_send(struct nghttp2_session *session, size_t size, struct nk_buf *out)
{
    const uint8_t *data;
    for (ssize_t sent; out->size < size && (sent = nghttp2_session_mem_send(session, &data)) > 0;) {
        nk_buf_append(out, nk_bytes_of(data, (size_t)sent));
    }
}
