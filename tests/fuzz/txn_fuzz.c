/* Checks that the gateway and the shardhost parse transactions consistently, and that a stored
 * outcome is parsed safely. The input is used both as a TxnRequest and as an outcome.
 *
 * If the gateway accepts a transaction, protobuf-c must decode the same operations on the same
 * keys, because the shardhost would otherwise execute an operation that was not authorized. The
 * state machine must also accept a transaction that writes. */

#include "common/base/assert.h"
#include "common/base/hash.h"
#include "common/base/utf8.h"
#include "proto/frame.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/gateway/request/txn.h"
#include "services/shardhost/engine/kv/outcome.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

static void check_reads(struct nk_bytes message, const struct gateway_txn *txn,
                        struct nk_arena *arena)
{
    const Norikv__V1__TxnRequest *request = (const Norikv__V1__TxnRequest *)nk_unpack(
        &norikv__v1__txn_request__descriptor, message, arena);
    NK_ASSERT(request != NULL && request->n_ops == txn->count);
    for (size_t i = 0; i < txn->count; i++) {
        const Norikv__V1__Op *op = request->ops[i];
        NK_ASSERT(txn->ops[i].op == GATEWAY_OP_GET && op->op_case == NORIKV__V1__OP__OP_GET);
        NK_ASSERT(
            nk_bytes_equal(nk_bytes_of(op->get->key.data, op->get->key.len), txn->ops[i].key));
    }
}

static void check_writes(struct nk_bytes message, const struct gateway_txn *txn,
                         struct nk_bytes idempotency_key, struct nk_arena *arena)
{
    static const enum gateway_op ops[] = {
        [KV_KEY_PUT] = GATEWAY_OP_PUT,
        [KV_KEY_DELETE] = GATEWAY_OP_DELETE,
        [KV_KEY_INCREMENT] = GATEWAY_OP_INCREMENT,
        [KV_KEY_CHECK] = GATEWAY_OP_CHECK,
        [KV_KEY_TOUCH] = GATEWAY_OP_TOUCH,
    };
    struct kv_command command = {.op = KV_OP_TXN};
    bool decodes = kv_command_decode_request(KV_OP_TXN, message, arena, &command);
    NK_ASSERT(decodes && kv_request_within_limits(&command));
    NK_ASSERT(command.op_count == txn->count);
    NK_ASSERT(nk_bytes_equal(command.idempotency_key, idempotency_key));
    for (size_t i = 0; i < txn->count; i++) {
        NK_ASSERT(ops[command.ops[i].type] == txn->ops[i].op);
        NK_ASSERT(nk_bytes_equal(command.ops[i].key, txn->ops[i].key));
    }
}

static void check_accepted(struct nk_bytes message, const struct gateway_validated_request *checked,
                           const struct gateway_txn *txn)
{
    for (size_t i = 0; i < txn->count; i++) {
        NK_ASSERT(nk_bytes_equal(nk_routing_key(txn->ops[i].key), nk_routing_key(checked->key)));
    }
    struct nk_arena arena;
    kv_arena_init(&arena);
    if (gateway_txn_is_read_only(txn)) {
        check_reads(message, txn, &arena);
    } else {
        NK_ASSERT(!checked->any_replica);
        check_writes(message, txn, checked->idempotency_key, &arena);
    }
    nk_arena_deinit(&arena);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    static const struct gateway_limits limits = {NK_KEY_BYTES_MAX, NK_VALUE_BYTES_MAX};
    struct nk_bytes input = nk_bytes_of(data, size);
    char memory[GATEWAY_TEXT_BYTES_MAX];
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    struct gateway_validated_request checked;
    struct gateway_txn txn;
    enum nk_err err = gateway_validate_txn(input, &limits, &checked, &txn, &text);
    NK_ASSERT(err == NK_OK || err == NK_INVALID || err == NK_TOO_LARGE);
    NK_ASSERT((err == NK_OK) == (text.size == 0));
    NK_ASSERT(!text.truncated && nk_utf8_valid(nk_bytes_of_string(memory)));
    if (err == NK_OK) {
        check_accepted(input, &checked, &txn);
    }
    uint64_t key_hash;
    (void)kv_outcome_check(input, &key_hash);
    return 0;
}
