#include "request.h"

#include "common/base/hash.h"
#include "proto/frame.h"

#include "keyspace.h"
#include "records.h"

const write_message *keyspace_request_decode(struct nk_bytes packed, struct nk_arena *arena)
{
    return (const write_message *)nk_unpack(&norikv__internal__v1__keyspace_write__descriptor,
                                            packed, arena);
}

static bool name_is_valid(ProtobufCBinaryData name)
{
    return name.len > 0 && name.len <= NK_KEYSPACE_NAME_BYTES_MAX;
}

static bool guard_is_valid(const txn_message *txn, size_t i)
{
    int64_t guard = txn->ops[i]->guard;
    size_t number = (size_t)(guard < 0 ? -guard : guard);
    return number == 0 || (number <= i && txn->ops[number - 1]->op_case == KEYSPACE_OP(CONDITION));
}

static bool op_is_valid(const op_message *op, bool may_write)
{
    if (op->position != NULL && (may_write || op->op_case != KEYSPACE_OP(RANGE))) {
        return false;
    }
    switch (op->op_case) {
    case KEYSPACE_OP(CONDITION):
        for (size_t i = 0; i < op->condition->n_compare; i++) {
            if (op->condition->compare[i]->key.len == 0) {
                return false;
            }
        }
        return true;
    case KEYSPACE_OP(RANGE):
        return op->range->key.len > 0;
    case KEYSPACE_OP(PUT):
        return may_write && op->put->key.len > 0 && op->put->key.len <= NK_KEYSPACE_KEY_BYTES_MAX;
    case KEYSPACE_OP(DELETE_RANGE):
        return may_write && op->delete_range->key.len > 0;
    default:
        return false;
    }
}

static bool txn_is_valid(const txn_message *txn, bool may_write)
{
    size_t count = txn->n_ops;
    for (size_t i = 0; i < txn->n_ops; i++) {
        const op_message *op = txn->ops[i];
        if (!op_is_valid(op, may_write) || !guard_is_valid(txn, i)) {
            return false;
        }
        count += op->op_case == KEYSPACE_OP(CONDITION) ? op->condition->n_compare : 0;
    }
    return count <= NK_KEYSPACE_OPS_MAX;
}

static bool chunk_key_is_valid(const chunk_message *chunk, const Mvccpb__KeyValue *kv)
{
    bool has_lease = kv->lease == 0;
    for (size_t i = 0; i < chunk->n_lease_id && !has_lease; i++) {
        has_lease = chunk->lease_id[i] == kv->lease;
    }
    return has_lease && kv->key.len > 0 && kv->key.len <= NK_KEYSPACE_KEY_BYTES_MAX &&
           kv->version > 0 && kv->version <= chunk->revision && kv->create_revision > 0 &&
           kv->value.len <= NK_KEYSPACE_PACKED_BYTES_MAX &&
           kv->create_revision <= kv->mod_revision && kv->mod_revision <= chunk->revision;
}

static bool chunk_is_valid(const chunk_message *chunk)
{
    /* The revision is limited to half of the maximum, which leaves room for the floor and for later
     * writes. */
    bool valid = chunk->revision > 0 && chunk->revision <= KEYSPACE_REVISION_MAX / 2 &&
                 chunk->n_kvs == chunk->n_event && chunk->n_lease_id == chunk->n_lease_ttl_s &&
                 chunk->n_kvs <= NK_KEYSPACE_CHUNK_KEYS_MAX &&
                 chunk->n_lease_id <= NK_KEYSPACE_CHUNK_KEYS_MAX;
    for (size_t i = 0; i < chunk->n_lease_id && valid; i++) {
        valid = chunk->lease_id[i] != 0 && chunk->lease_ttl_s[i] >= 0 &&
                chunk->lease_ttl_s[i] <= NK_KEYSPACE_LEASE_TTL_S_MAX;
    }
    for (size_t i = 0; i < chunk->n_kvs && valid; i++) {
        valid = chunk_key_is_valid(chunk, chunk->kvs[i]);
    }
    return valid;
}

/* The IDs must be distinct, because a plan does not see its own writes. */
static bool expired_leases_are_valid(const Norikv__Internal__V1__KeyspaceLeaseIds *leases)
{
    for (size_t i = 1; i < leases->n_ids; i++) {
        if ((uint64_t)leases->ids[i - 1] >= (uint64_t)leases->ids[i]) {
            return false;
        }
    }
    return leases->n_ids <= KV_EXPIRED_LEASES_MAX;
}

bool keyspace_request_is_valid(const write_message *request, size_t packed_size, bool in_restore)
{
    bool is_chunk = request->command_case == KEYSPACE_COMMAND(CHUNK);
    bool needs_copy_id = (is_chunk && !in_restore) ||
                         request->command_case == KEYSPACE_COMMAND(START_COPY) ||
                         request->command_case == KEYSPACE_COMMAND(FINISH_COPY) ||
                         request->command_case == KEYSPACE_COMMAND(DISCARD_COPY);
    if (!name_is_valid(request->keyspace) || request->step_keys > NK_KEYSPACE_READ_KEYS_MAX ||
        packed_size > NK_KEYSPACE_PACKED_BYTES_MAX + (is_chunk ? KEYSPACE_CHUNK_BYTES : 0) ||
        (in_restore && !is_chunk) || needs_copy_id != (request->copy_id != 0)) {
        return false;
    }
    switch (request->command_case) {
    case KEYSPACE_COMMAND(TXN):
        return txn_is_valid(request->txn, true) &&
               (request->fence == NULL || (request->fence->key.len > 0 &&
                                           request->fence->key.len <= NK_KEYSPACE_KEY_BYTES_MAX));
    case KEYSPACE_COMMAND(GRANT_LEASE):
        return request->grant_lease->id != 0 && request->grant_lease->ttl > 0 &&
               request->grant_lease->ttl <= NK_KEYSPACE_LEASE_TTL_S_MAX;
    case KEYSPACE_COMMAND(CONTINUE_DELETION):
        return request->step_keys > 0;
    case KEYSPACE_COMMAND(EXPIRE_LEASES):
        return expired_leases_are_valid(request->expire_leases);
    case KEYSPACE_COMMAND(CHUNK):
        return chunk_is_valid(request->chunk);
    default:
        return request->command_case != KEYSPACE_COMMAND(_NOT_SET);
    }
}

bool keyspace_read_is_valid(const read_message *request, size_t packed_size)
{
    for (size_t i = 0; i < request->n_expected_names; i++) {
        if (!name_is_valid(request->expected_names[i])) {
            return false;
        }
    }
    return (name_is_valid(request->keyspace) ||
            request->query_case == KEYSPACE_QUERY(LIST_KEYSPACES)) &&
           packed_size <= NK_KEYSPACE_PACKED_BYTES_MAX &&
           (request->query_case != KEYSPACE_QUERY(TXN) || txn_is_valid(request->txn, false)) &&
           (request->query_case != KEYSPACE_QUERY(EXPORT_CURSOR) ||
            request->export_cursor->next_record.len <= 1 + NK_KEYSPACE_KEY_BYTES_MAX) &&
           (request->query_case != KEYSPACE_QUERY(EVENTS) || request->events->start != NULL);
}

uint64_t kv_keyspace_bit(struct nk_bytes name)
{
    /* The seed differs from that of the routing hash, which is similar within one shard. */
    return (uint64_t)1 << (nk_xxh64(name, 1) % 64);
}
