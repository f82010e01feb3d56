#pragma once

/* Encodes the requests of the load generator, and inspects the responses. The messages are encoded
 * by hand, because the requests of NoriKV and etcd have nearly the same field numbers and the build
 * does not have etcd's protocol definitions. The functions are not thread-safe. */

#include "common/base/buf.h"
#include "common/base/prng.h"

/* The number of keys that share a prefix, and the size of a key. */
#define WORKLOAD_GROUP_KEYS 100
#define WORKLOAD_KEY_BYTES  16

enum workload_read {
    WORKLOAD_READ_GET,
    /* Lists the keys of one group. */
    WORKLOAD_READ_LIST,
    /* Reads the next page of a scan of all keys, and starts again after the last page. */
    WORKLOAD_READ_SCAN,
};

struct workload {
    /* The caller sets the fields in this group before workload_init. */
    bool etcd;
    uint64_t keys;
    size_t value_bytes;
    uint64_t ttl_ms;
    enum workload_read read;

    /* Whether the prefix of each group is a hash tag. */
    bool tagged;

    /* Whether to write the keys in order rather than at random. */
    bool fill;

    /* The number of operations in a Batch or an etcd transaction, or 0 for single operations. */
    size_t batch;

    struct nk_prng prng;
    uint64_t next_fill;
    struct nk_buf random_bytes;
    struct nk_buf page_token;
    struct nk_buf operation;
    struct nk_buf wrapper;
    struct nk_buf request;
};

void workload_init(struct workload *workload, uint64_t seed);
void workload_deinit(struct workload *workload);

/* Returns the gRPC path of the workload's puts or reads. */
const char *workload_method(const struct workload *workload, bool is_put);

/* Returns the next request, which is valid until the next call. */
struct nk_bytes workload_next_request(struct workload *workload, bool is_put);

/* Returns whether the responses must be passed to workload_inspect_response. */
bool workload_needs_responses(const struct workload *workload);

/* Returns the number of keys that a successful batch, listing or scan has read or written, and sets
 * *out_failed to the number of operations that failed. */
uint64_t workload_inspect_response(struct workload *workload, bool is_put, struct nk_bytes response,
                                   uint64_t *out_failed);
