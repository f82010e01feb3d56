/* Implements grpc.reflection.v1 and v1alpha, which differ only in name. Each request on the
 * bidirectional stream gets one response, until the client half-closes the stream. */

#include "services/gateway/grpc/stream.h"

#include <grpc/byte_buffer.h>

#include "common/base/assert.h"
#include "common/base/units.h"
#include "common/base/utf8.h"
#include "proto/grpc/reflection/v1/reflection.pb-c.h"
#include "proto/frame.h"
#include "services/gateway/grpc/descriptors.h"
#include "services/gateway/request/status.h"

/* Bounds the memory that a malicious request can use. A valid request holds only a few names. */
#define REQUEST_BYTES_MAX ((size_t)(16 * NK_KIB))
#define FILES_MAX         ((size_t)16)
#define SERVICES_MAX      ((size_t)16)
#define NAME_BYTES_MAX    ((size_t)128)

typedef Grpc__Reflection__V1__ServerReflectionRequest reflection_request;
typedef Grpc__Reflection__V1__ServerReflectionResponse reflection_response;

#define REQUEST_CASE(message)                                                                      \
    GRPC__REFLECTION__V1__SERVER_REFLECTION_REQUEST__MESSAGE_REQUEST_##message
#define RESPONSE_CASE(message)                                                                     \
    GRPC__REFLECTION__V1__SERVER_REFLECTION_RESPONSE__MESSAGE_RESPONSE_##message

/* A response and the storage that it points to. */
struct reply {
    reflection_response response;
    Grpc__Reflection__V1__FileDescriptorResponse files;
    ProtobufCBinaryData file[FILES_MAX];
    Grpc__Reflection__V1__ListServiceResponse services;
    Grpc__Reflection__V1__ServiceResponse service[SERVICES_MAX];
    Grpc__Reflection__V1__ServiceResponse *service_pointers[SERVICES_MAX];
    char service_name[SERVICES_MAX][NAME_BYTES_MAX];
    Grpc__Reflection__V1__ExtensionNumberResponse extensions;
    Grpc__Reflection__V1__ErrorResponse error;
};

static grpc_byte_buffer *handle_request(struct nk_bytes message);
static bool build_response(const reflection_request *request, struct reply *reply);
static void reply_with_file(struct reply *reply, const char *name);
static void reply_with_symbol(struct reply *reply, const char *symbol);
static void reply_with_extensions(struct reply *reply, char *type);
static void reply_with_services(struct reply *reply);
static void reply_not_found(struct reply *reply, const char *message);
static void add_file_and_imports(struct reply *reply, struct descriptor_file file);
static bool find_declaring_file(const char *symbol, struct descriptor_file *out_file);

/* ---- The stream ---- */

static void send_response(struct frontend_stream *stream, struct nk_bytes request)
{
    grpc_byte_buffer *buffer = handle_request(request);
    if (buffer == NULL) {
        frontend_stream_fail(stream, NK_INVALID,
                             "the request is not a valid ServerReflectionRequest");
        return;
    }
    frontend_stream_send(stream, frontend_message_new(buffer, FRONTEND_MESSAGE_APPEND,
                                                      grpc_byte_buffer_length(buffer)));
}

/* A small request has a large response, so the next request waits until it has been sent. */
static bool has_sent_response(const struct frontend_stream *stream)
{
    return stream->current == NULL;
}

static const struct frontend_stream_ops reflection_ops = {
    .receive = send_response,
    .can_receive = has_sent_response,
};

const struct frontend_handler frontend_reflection_handler = {
    .call_bytes = sizeof(struct frontend_stream),
    .is_public = true,
    .start = frontend_stream_start,
    .stream_ops = &reflection_ops,
};

/* ---- Responses ---- */

/* Returns the serialized response, or NULL if the request is invalid. */
static grpc_byte_buffer *handle_request(struct nk_bytes message)
{
    struct nk_arena arena;
    nk_arena_init(&arena, NK_KIB, REQUEST_BYTES_MAX);
    reflection_request *request = (reflection_request *)nk_unpack(
        &grpc__reflection__v1__server_reflection_request__descriptor, message, &arena);
    grpc_byte_buffer *buffer = NULL;
    struct reply reply;
    if (request != NULL && build_response(request, &reply)) {
        reply.response.original_request = request;
        reply.response.valid_host = request->host;
        struct nk_buf out = {0};
        nk_pack(&reply.response.base, &out);
        buffer = frontend_copy_to_buffer(nk_buf_bytes(&out));
        nk_buf_deinit(&out);
    }
    nk_arena_deinit(&arena);
    return buffer;
}

/* Builds the response. Returns false if the request is empty or contains invalid UTF-8, which
 * cannot be echoed back. */
static bool build_response(const reflection_request *request, struct reply *reply)
{
    grpc__reflection__v1__server_reflection_response__init(&reply->response);
    if (!nk_utf8_valid(nk_bytes_of_string(request->host))) {
        return false;
    }

    /* All string members of the union share this pointer. */
    char *text = request->list_services;
    if (request->message_request_case == REQUEST_CASE(FILE_CONTAINING_EXTENSION)) {
        text = request->file_containing_extension->containing_type;
    }
    if (request->message_request_case == REQUEST_CASE(_NOT_SET) ||
        !nk_utf8_valid(nk_bytes_of_string(text))) {
        return false;
    }
    switch (request->message_request_case) {
    case REQUEST_CASE(FILE_BY_FILENAME):
        reply_with_file(reply, text);
        break;
    case REQUEST_CASE(FILE_CONTAINING_SYMBOL):
        reply_with_symbol(reply, text);
        break;
    case REQUEST_CASE(ALL_EXTENSION_NUMBERS_OF_TYPE):
        reply_with_extensions(reply, text);
        break;
    case REQUEST_CASE(LIST_SERVICES):
        reply_with_services(reply);
        break;

    /* proto3 has no extensions. */
    default:
        reply_not_found(reply, "extension not found");
        break;
    }
    return true;
}

static void reply_with_file(struct reply *reply, const char *name)
{
    struct descriptor_file file;
    if (descriptors_find(nk_bytes_of_string(name), &file)) {
        add_file_and_imports(reply, file);
    } else {
        reply_not_found(reply, "file not found");
    }
}

static void reply_with_symbol(struct reply *reply, const char *symbol)
{
    struct descriptor_file file;
    if (find_declaring_file(symbol, &file)) {
        add_file_and_imports(reply, file);
    } else {
        reply_not_found(reply, "symbol not found");
    }
}

static void reply_with_extensions(struct reply *reply, char *type)
{
    struct descriptor_file file;
    if (!find_declaring_file(type, &file)) {
        reply_not_found(reply, "type not found");
        return;
    }
    grpc__reflection__v1__extension_number_response__init(&reply->extensions);
    reply->extensions.base_type_name = type;
    reply->response.message_response_case = RESPONSE_CASE(ALL_EXTENSION_NUMBERS_RESPONSE);
    reply->response.all_extension_numbers_response = &reply->extensions;
}

static void reply_with_services(struct reply *reply)
{
    grpc__reflection__v1__list_service_response__init(&reply->services);
    size_t count = 0;
    size_t position = 0;
    struct descriptor_file file;
    while (descriptors_next(&position, &file)) {
        size_t inner = 0;
        struct nk_bytes service;
        while (descriptor_next_field(file.bytes, DESCRIPTOR_FILE_SERVICE, &inner, &service)) {
            NK_ASSERT(count < SERVICES_MAX);
            size_t start = 0;
            struct nk_bytes name = nk_bytes_of(NULL, 0);
            (void)descriptor_next_field(service, DESCRIPTOR_NAME, &start, &name);
            struct nk_text text;
            nk_text_init(&text, reply->service_name[count], NAME_BYTES_MAX);
            nk_text_printf(&text, "%.*s.%.*s", (int)file.package.size,
                           (const char *)file.package.data, (int)name.size,
                           (const char *)name.data);
            NK_ASSERT(!text.truncated);
            grpc__reflection__v1__service_response__init(&reply->service[count]);
            reply->service[count].name = reply->service_name[count];
            reply->service_pointers[count] = &reply->service[count];
            count++;
        }
    }
    reply->services.n_service = count;
    reply->services.service = reply->service_pointers;
    reply->response.message_response_case = RESPONSE_CASE(LIST_SERVICES_RESPONSE);
    reply->response.list_services_response = &reply->services;
}

static void reply_not_found(struct reply *reply, const char *message)
{
    grpc__reflection__v1__error_response__init(&reply->error);
    reply->error.error_code = gateway_status_of(NK_NOT_FOUND)->grpc;

    /* The cast is safe, because packing does not modify the string. */
    reply->error.error_message = (char *)(uintptr_t)message;
    reply->response.message_response_case = RESPONSE_CASE(ERROR_RESPONSE);
    reply->response.error_response = &reply->error;
}

/* Adds a file and its transitive imports to the response, which saves the client a round trip per
 * import. */
static void add_file_and_imports(struct reply *reply, struct descriptor_file file)
{
    struct nk_bytes files[FILES_MAX] = {file.bytes};
    size_t count = 1;
    for (size_t i = 0; i < count; i++) {
        size_t position = 0;
        struct nk_bytes name;
        while (descriptor_next_field(files[i], DESCRIPTOR_FILE_DEPENDENCY, &position, &name)) {
            bool found = descriptors_find(name, &file);

            /* protoc runs with --include_imports. */
            NK_ASSERT(found);
            size_t known = 0;
            while (known < count && files[known].data != file.bytes.data) {
                known++;
            }
            if (known == count) {
                NK_ASSERT(count < FILES_MAX);
                files[count++] = file.bytes;
            }
        }
    }
    for (size_t i = 0; i < count; i++) {
        reply->file[i].len = files[i].size;

        /* The cast is safe, because packing does not modify the bytes. */
        reply->file[i].data = (uint8_t *)(uintptr_t)files[i].data;
    }
    grpc__reflection__v1__file_descriptor_response__init(&reply->files);
    reply->files.n_file_descriptor_proto = count;
    reply->files.file_descriptor_proto = reply->file;
    reply->response.message_response_case = RESPONSE_CASE(FILE_DESCRIPTOR_RESPONSE);
    reply->response.file_descriptor_response = &reply->files;
}

static bool find_declaring_file(const char *symbol, struct descriptor_file *out_file)
{
    size_t position = 0;
    while (descriptors_next(&position, out_file)) {
        if (descriptor_declares(out_file, nk_bytes_of_string(symbol))) {
            return true;
        }
    }
    return false;
}
