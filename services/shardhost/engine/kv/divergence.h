#pragma once

/* Decodes and applies the command KV_OP_DIVERGENCE. */

#include "services/shardhost/engine/kv/kv.h"

/* Decodes a request. Returns false if it is malformed. */
bool kv_divergence_request_decode(struct nk_bytes request, struct kv_divergence_request *out);

/* Applies a request that kv_divergence_request_decode accepts to *divergence. Returns NK_CONFLICT,
 * and has no effect, if a divergence has been resolved since the request's digests were computed.
 * The tree is not read, so the result is the same on replicas that have diverged. */
enum nk_err kv_divergence_execute(const struct kv *kv, uint64_t index, struct nk_bytes request,
                                  struct kv_divergence *divergence);
