#include "divergence.h"

#include "common/base/codec.h"

#include "state.h"

void kv_divergence_request_encode(const struct kv_divergence_request *request, struct nk_buf *out)
{
    nk_put_u64(nk_buf_extend(out, 8), request->compared_index);
    *nk_buf_extend(out, 1) = request->resolved;
    for (size_t i = 0; i < request->rebuild_count; i++) {
        nk_put_u64(nk_buf_extend(out, 8), request->rebuild[i]);
    }
}

bool kv_divergence_request_decode(struct nk_bytes request, struct kv_divergence_request *out)
{
    struct nk_reader reader = nk_reader_of(request);
    *out = (struct kv_divergence_request){.compared_index = nk_read_u64(&reader)};
    uint8_t resolved = nk_read_u8(&reader);
    out->resolved = resolved == 1;
    while (out->resolved && nk_reader_remaining(&reader) >= 8 &&
           out->rebuild_count < KV_REBUILD_REPLICAS_MAX) {
        out->rebuild[out->rebuild_count++] = nk_read_u64(&reader);
    }
    return !reader.failed && resolved <= 1 && nk_reader_remaining(&reader) == 0;
}

enum nk_err kv_divergence_execute(const struct kv *kv, uint64_t index, struct nk_bytes request,
                                  struct kv_divergence *divergence)
{
    struct kv_divergence_request decoded;
    bool valid = kv_divergence_request_decode(request, &decoded);
    NK_ASSERT(valid);
    if (decoded.compared_index < divergence->resolved_index) {
        return NK_CONFLICT;
    }
    divergence->command_index = index;
    if (!decoded.resolved) {
        /* A divergence of the other replicas does not cancel the order to rebuild this replica. */
        if (divergence->state == KV_DIVERGENCE_NONE) {
            divergence->state = KV_DIVERGENCE_UNRESOLVED;
        }
        return NK_OK;
    }
    divergence->state = KV_DIVERGENCE_NONE;
    divergence->resolved_index = index;
    for (size_t i = 0; i < decoded.rebuild_count; i++) {
        if (decoded.rebuild[i] == kv->replica) {
            divergence->state = KV_DIVERGENCE_REBUILD;
        }
    }
    return NK_OK;
}

struct kv_divergence kv_divergence(const struct kv *kv)
{
    return kv->divergence;
}

bool kv_is_independent(const struct kv *kv)
{
    return kv->independent;
}

void kv_set_independent(struct kv *kv, bool independent)
{
    kv->independent = independent;
}
