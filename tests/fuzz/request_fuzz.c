/* Checks that the gateway and the shardhost parse client requests consistently. The first byte
 * selects put, get or delete, and the rest is the encoded message.
 *
 * The gateway validates and routes a request in place, whereas the shardhost uses a different
 * parser. If the gateway accepts a request, the shardhost must decode the same key within its size
 * and memory limits, and the gateway must also accept the re-encoded request. */

#include "common/base/assert.h"
#include "common/base/limits.h"
#include "common/base/utf8.h"
#include "proto/frame.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/gateway/request/validation.h"
#include "services/shardhost/engine/kv/command.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

static const struct gateway_limits limits = {
    .key_bytes_max = NK_KEY_BYTES_MAX,
    .value_bytes_max = NK_VALUE_BYTES_MAX,
};

static const ProtobufCMessageDescriptor *const types[] = {
    [GATEWAY_OP_PUT] = &norikv__v1__put_request__descriptor,
    [GATEWAY_OP_GET] = &norikv__v1__get_request__descriptor,
    [GATEWAY_OP_DELETE] = &norikv__v1__delete_request__descriptor,
};

/* Runs the gateway's validation. A rejection must include a valid UTF-8 error message. */
static bool gateway_accepts(enum gateway_op op, struct nk_bytes message,
                            struct gateway_validated_request *out_checked)
{
    char memory[GATEWAY_TEXT_BYTES_MAX];
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    enum nk_err err = gateway_validate_key_value(op, message, &limits, out_checked, &text);
    NK_ASSERT(err == NK_OK || err == NK_INVALID || err == NK_TOO_LARGE);
    NK_ASSERT(!text.truncated);
    NK_ASSERT((err == NK_OK) == (text.size == 0));
    NK_ASSERT(nk_utf8_valid(nk_bytes_of_string(memory)));
    if (err == NK_OK) {
        NK_ASSERT(out_checked->key.size >= 1);
        NK_ASSERT(out_checked->key.size <= NK_KEY_BYTES_MAX);
        NK_ASSERT(out_checked->key.data >= message.data);
        NK_ASSERT(out_checked->key.data + out_checked->key.size <= message.data + message.size);
    }
    return err == NK_OK;
}

static void check_write(enum gateway_op op, struct nk_bytes message, struct nk_arena *arena,
                        const struct gateway_validated_request *checked)
{
    struct kv_command command = {0};
    enum kv_op kv_op = op == GATEWAY_OP_PUT ? KV_OP_PUT : KV_OP_DELETE;
    bool decodes = kv_command_decode_request(kv_op, message, arena, &command);
    NK_ASSERT(decodes);
    NK_ASSERT(kv_request_within_limits(&command));
    NK_ASSERT(nk_bytes_equal(command.ops[0].key, checked->key));
    NK_ASSERT((command.idempotency_key.size > 0) == (checked->idempotency_key.size > 0));
}

static void check_get(struct nk_bytes message, struct nk_arena *arena,
                      const struct gateway_validated_request *checked)
{
    const Norikv__V1__GetRequest *get = (const Norikv__V1__GetRequest *)nk_unpack(
        &norikv__v1__get_request__descriptor, message, arena);
    NK_ASSERT(get != NULL);
    NK_ASSERT(nk_bytes_equal(nk_bytes_of(get->key.data, get->key.len), checked->key));
    NK_ASSERT(checked->idempotency_key.size == 0);
}

static void check_repacked(enum gateway_op op, struct nk_bytes message,
                           const struct gateway_validated_request *checked)
{
    struct nk_arena arena;
    nk_arena_init(&arena, 4096, KV_REQUEST_ARENA_BYTES_MAX);
    const ProtobufCMessage *decoded = nk_unpack(types[op], message, &arena);
    NK_ASSERT(decoded != NULL);
    struct nk_buf packed = {0};
    size_t size = protobuf_c_message_get_packed_size(decoded);
    (void)protobuf_c_message_pack(decoded, nk_buf_extend(&packed, size));
    struct gateway_validated_request again = {0};
    bool passes = gateway_accepts(op, nk_buf_bytes(&packed), &again);
    NK_ASSERT(passes);
    NK_ASSERT(nk_bytes_equal(again.key, checked->key));
    NK_ASSERT(nk_bytes_equal(again.idempotency_key, checked->idempotency_key));
    nk_buf_deinit(&packed);
    nk_arena_deinit(&arena);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    if (size == 0) {
        return 0;
    }
    enum gateway_op op = (enum gateway_op)(GATEWAY_OP_PUT + data[0] % 3);
    struct nk_bytes message = nk_bytes_of(data + 1, size - 1);
    struct nk_arena arena;
    nk_arena_init(&arena, 4096, KV_REQUEST_ARENA_BYTES_MAX);
    struct gateway_validated_request checked = {0};
    if (!gateway_accepts(op, message, &checked)) {
        /* The shardhost must handle invalid messages safely without relying on the gateway. */
        (void)nk_unpack(types[op], message, &arena);
    } else if (op == GATEWAY_OP_GET) {
        check_get(message, &arena, &checked);
    } else {
        check_write(op, message, &arena, &checked);
    }
    NK_ASSERT(arena.used_bytes <= KV_REQUEST_ARENA_BYTES_MAX);
    nk_arena_deinit(&arena);
    if (checked.key.size > 0) {
        check_repacked(op, message, &checked);
    }
    return 0;
}
