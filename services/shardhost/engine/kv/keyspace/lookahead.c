#include "execute.h"

#include "records.h"

static void prefetch_head(struct kv *kv, uint64_t id, ProtobufCBinaryData key,
                          struct nk_buf *out_keys)
{
    struct kv_key name;
    struct lsm_entry entry;
    keyspace_head_key(&name, id, nk_bytes_of_binary(key));
    if (lsm_get(kv->db, kv_key_bytes(&name), LSM_MEMORY, &entry, NULL) == NK_WOULD_BLOCK) {
        kv_key_list_add(out_keys, &name);
    }
}

/* Only the heads of the written keys are covered, because conditions usually name the same keys. */
void keyspace_prefetch(struct kv *kv, const write_message *request, struct nk_buf *out_keys)
{
    struct kv_key name;
    struct lsm_entry entry;
    struct keyspace_meta meta;
    kv_key_make(&name, KV_SPACE_KEYSPACE_NAME, nk_bytes_of_binary(request->keyspace));
    enum nk_err err = lsm_get(kv->db, kv_key_bytes(&name), LSM_MEMORY, &entry, &kv->scratch);
    if (err == NK_WOULD_BLOCK) {
        kv_key_list_add(out_keys, &name);
    }
    if (err != NK_OK || request->command_case != KEYSPACE_COMMAND(TXN) ||
        keyspace_meta_decode(nk_buf_bytes(&kv->scratch), &meta) != NK_OK) {
        return;
    }
    for (size_t i = 0; i < nk_min_size(request->txn->n_ops, NK_TXN_OPS_MAX); i++) {
        const op_message *op = request->txn->ops[i];
        if (op->op_case == KEYSPACE_OP(PUT)) {
            prefetch_head(kv, meta.id, op->put->key, out_keys);
        } else if (op->op_case == KEYSPACE_OP(DELETE_RANGE)) {
            prefetch_head(kv, meta.id, op->delete_range->key, out_keys);
        }
    }
}
