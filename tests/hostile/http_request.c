#include "tests/hostile/http_request.h"

#include <ctype.h>

#include "common/base/assert.h"
#include "common/data_json/data_json.h"
#include "proto/wire.h"
#include "tests/hostile/call.h"

static void append_escaped(struct nk_buf *out, struct nk_bytes bytes)
{
    for (size_t i = 0; i < bytes.size; i++) {
        if (isalnum(bytes.data[i]) || bytes.data[i] == '.') {
            nk_buf_append_u8(out, bytes.data[i]);
        } else {
            nk_buf_printf(out, "%%%02X", bytes.data[i]);
        }
    }
}

struct query_request {
    struct nk_buf *target;
    struct nk_buf *body;
    char separator;
};

static void append_parameters(struct query_request *request, const ProtobufCMessageDescriptor *type,
                              struct nk_bytes message)
{
    struct nk_buf *target = request->target;
    struct wire_field value;
    for (size_t position = 0; wire_next(message, &position, &value) == NK_OK;) {
        const ProtobufCFieldDescriptor *field =
            protobuf_c_message_descriptor_get_field(type, value.number);
        if (strcmp(field->name, "value") == 0) {
            nk_buf_append(request->body, value.bytes);
        } else if (target->data[target->size - 1] == '/') {
            append_escaped(target, value.bytes);
        } else if (field->type == PROTOBUF_C_TYPE_MESSAGE) {
            append_parameters(request, field->descriptor, value.bytes);
        } else {
            bool is_delta = field->type == PROTOBUF_C_TYPE_SINT64;
            nk_buf_printf(target, "%c%s=", request->separator,
                          is_delta ? "increment" : field->name);
            request->separator = '&';
            if (value.type == WIRE_BYTES) {
                append_escaped(target, value.bytes);
            } else if (field->type == PROTOBUF_C_TYPE_BOOL) {
                nk_buf_append_string(target, "true");
            } else {
                nk_buf_printf(target, "%" PRIu64, value.value >> is_delta);
            }
        }
    }
}

static void append_message(const struct method *method, struct nk_bytes packed,
                           struct nk_buf *target, struct nk_buf *body)
{
    const ProtobufCMessageDescriptor *type = method->descriptor->input;
    if (method->http_format == HTTP_ETCD_JSON) {
        struct nk_etcd_json_writer writer;
        nk_etcd_json_writer_init(&writer, type, packed);
        while (!nk_etcd_json_write_chunk(&writer, body)) {
        }
        nk_etcd_json_writer_deinit(&writer);
    } else if (method->http_format == HTTP_NATIVE_JSON) {
        ProtobufCMessage *message =
            protobuf_c_message_unpack(type, nullptr, packed.size, packed.data);
        NK_ASSERT(message != nullptr);
        struct nk_json json;
        nk_json_init(&json, body);
        nk_data_json_write(&json, message, 0);
        protobuf_c_message_free_unpacked(message, nullptr);
    } else {
        append_parameters(&(struct query_request){target, body, '?'}, type, packed);
    }
}

void http_request_append(const struct method *method, const char *token, struct nk_bytes messages,
                         struct nk_buf *out)
{
    struct nk_buf body = {};
    nk_buf_append_string(out, method->http_route);
    for (struct nk_bytes message; message_take(&messages, &message);) {
        append_message(method, message, out, &body);
    }
    nk_buf_printf(out,
                  " HTTP/1.1\r\nHost: norikv\r\nAuthorization: Bearer %s\r\n"
                  "Content-Length: %zu\r\n\r\n",
                  token, body.size);
    nk_buf_append(out, nk_buf_bytes(&body));
    nk_buf_deinit(&body);
}
