/* A command consists of a header with the values that the leader chose, followed by the client's
 * request verbatim, so that a put is copied rather than encoded again. FORMAT.md specifies the
 * encoding.
 *
 * Commands persist in the Raft log across upgrades, so every released version must remain
 * readable. */

#include "command.h"

#include "common/base/assert.h"
#include "common/base/codec.h"
#include "common/base/limits.h"
#include "proto/frame.h"
#include "proto/norikv/v1/kv.pb-c.h"

#include "expire.h"

#define COMMAND_VERSION      2
#define COMMAND_HEADER_BYTES ((size_t)30)

void kv_command_encode(enum kv_op op, const struct kv_stamp *stamp, struct nk_bytes request,
                       struct nk_buf *out)
{
    if (op == KV_OP_CLOCK) {
        NK_ASSERT(request.size == 0);
    }
    nk_buf_reserve(out, COMMAND_HEADER_BYTES + request.size);
    uint8_t *header = nk_buf_extend(out, COMMAND_HEADER_BYTES);
    header[0] = COMMAND_VERSION;
    header[1] = (uint8_t)op;
    nk_put_u64(header + 2, stamp->time.log_ms);
    nk_put_u64(header + 10, stamp->time.wall_ms);
    nk_put_u64(header + 18, stamp->session_ttl_ms);
    nk_put_u32(header + 26, stamp->session_count_max);
    nk_buf_append(out, request);
}

static enum nk_err decode_header(struct nk_bytes payload, struct kv_command *out_command,
                                 struct nk_bytes *out_request);

enum nk_err kv_command_decode(struct nk_bytes payload, struct nk_arena *arena,
                              struct kv_command *out_command)
{
    struct kv_command command = {0};
    struct nk_bytes request;
    enum nk_err err = decode_header(payload, &command, &request);
    if (err != NK_OK) {
        return err;
    }
    if (!kv_request_decode(command.op, request, arena, &command)) {
        return NK_CORRUPT;
    }
    *out_command = command;
    return NK_OK;
}

void kv_time_follow(struct kv_time *last, struct nk_bytes payload)
{
    struct kv_command command = {0};
    struct nk_bytes request;
    if (decode_header(payload, &command, &request) == NK_OK) {
        kv_time_raise(last, command.stamp.time);
    }
}

static enum nk_err decode_header(struct nk_bytes payload, struct kv_command *out_command,
                                 struct nk_bytes *out_request)
{
    struct nk_reader reader = nk_reader_of(payload);
    uint8_t version = nk_read_u8(&reader);
    if (version > COMMAND_VERSION) {
        return NK_FORMAT_TOO_NEW;
    }
    out_command->op = (enum kv_op)nk_read_u8(&reader);
    struct kv_stamp *stamp = &out_command->stamp;
    stamp->time.log_ms = nk_read_u64(&reader);
    stamp->time.wall_ms = nk_read_u64(&reader);
    stamp->session_ttl_ms = nk_read_u64(&reader);
    stamp->session_count_max = nk_read_u32(&reader);
    *out_request = nk_read_bytes(&reader, nk_reader_remaining(&reader));
    return reader.failed || version != COMMAND_VERSION ? NK_CORRUPT : NK_OK;
}

static struct nk_bytes bytes_of(ProtobufCBinaryData data)
{
    return nk_bytes_of(data.data, data.len);
}

static void set_if_match(const Norikv__V1__Version *if_match, struct kv_command *command)
{
    command->has_if_match = if_match != NULL;
    if (if_match != NULL) {
        command->if_match.term = if_match->term;
        command->if_match.index = if_match->index;
    }
}

static bool decode_put(struct nk_bytes request, struct nk_arena *arena, struct kv_command *command);
static bool decode_delete(struct nk_bytes request, struct nk_arena *arena,
                          struct kv_command *command);

bool kv_request_decode(enum kv_op op, struct nk_bytes request, struct nk_arena *arena,
                       struct kv_command *command)
{
    switch (op) {
    case KV_OP_PUT:
        return decode_put(request, arena, command);
    case KV_OP_DELETE:
        return decode_delete(request, arena, command);
    case KV_OP_CLOCK:
        return request.size == 0;
    case KV_OP_RESTORE:
        command->restore = (const Norikv__Internal__V1__RestoreCommand *)nk_unpack(
            &norikv__internal__v1__restore_command__descriptor, request, arena);
        return command->restore != NULL;
    }
    return false;
}

static bool decode_put(struct nk_bytes request, struct nk_arena *arena, struct kv_command *command)
{
    const Norikv__V1__PutRequest *put = (const Norikv__V1__PutRequest *)nk_unpack(
        &norikv__v1__put_request__descriptor, request, arena);
    if (put == NULL) {
        return false;
    }
    command->key = bytes_of(put->key);
    command->value = bytes_of(put->value);
    command->idempotency_key = nk_bytes_of_string(put->idempotency_key);
    command->ttl_ms = put->ttl_ms;
    set_if_match(put->if_match, command);
    return true;
}

static bool decode_delete(struct nk_bytes request, struct nk_arena *arena,
                          struct kv_command *command)
{
    const Norikv__V1__DeleteRequest *delete_request = (const Norikv__V1__DeleteRequest *)nk_unpack(
        &norikv__v1__delete_request__descriptor, request, arena);
    if (delete_request == NULL) {
        return false;
    }
    command->key = bytes_of(delete_request->key);
    command->idempotency_key = nk_bytes_of_string(delete_request->idempotency_key);
    set_if_match(delete_request->if_match, command);
    return true;
}

static bool restore_within_limits(const Norikv__Internal__V1__RestoreCommand *command)
{
    bool imports = command->step == NORIKV__INTERNAL__V1__RESTORE_COMMAND__STEP__IMPORT;
    bool within = (uint32_t)command->step <= NORIKV__INTERNAL__V1__RESTORE_COMMAND__STEP__ABANDON &&
                  (imports || command->operation > 0) &&
                  command->n_records <= KV_RESTORE_RECORDS_MAX;
    for (size_t i = 0; i < command->n_records && within; i++) {
        const Norikv__Internal__V1__RestoredRecord *record = command->records[i];
        size_t key_max = record->session ? NK_IDEMPOTENCY_KEY_BYTES_MAX : NK_KEY_BYTES_MAX;
        within = record->key.len >= 1 && record->key.len <= key_max &&
                 record->value.len <= NK_VALUE_BYTES_MAX &&
                 (!record->session || record->ttl_ms > 0);
    }
    return within;
}

bool kv_request_within_limits(const struct kv_command *command)
{
    if (command->restore != NULL) {
        return restore_within_limits(command->restore);
    }
    return command->key.size >= 1 && command->key.size <= NK_KEY_BYTES_MAX &&
           command->value.size <= NK_VALUE_BYTES_MAX &&
           command->idempotency_key.size <= NK_IDEMPOTENCY_KEY_BYTES_MAX;
}
