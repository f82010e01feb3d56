#pragma once

/* Translates the calls of the load generator to and from the gRPC messages of a key-value store. */

#include "workload.h"

/* A call that the load generator wants to make. */
struct loadgen_call {
    /* The index of the caller that waits for the response. */
    uint32_t caller;

    /* LOADGEN_GET, LOADGEN_PUT or LOADGEN_SCAN. */
    enum loadgen_operation operation;

    /* The distinct numbers of the keys. A scan has one key, at which it starts. */
    const uint64_t *keys;
    size_t key_count;

    /* The number of keys that a scan still needs, and the token from its previous page. */
    uint32_t scan_limit;
    struct nk_bytes page_token;
};

struct loadgen_response {
    /* The gRPC status and error message of the call, or of a failed operation in a batch. */
    uint32_t status;
    struct nk_bytes message;

    /* The number of keys that were read or written. */
    uint64_t key_count;

    /* Empty unless a scan has another page. */
    struct nk_bytes page_token;
};

/* The size of an idempotency key, including its terminating NUL. */
#define LOADGEN_IDEMPOTENCY_KEY_SIZE ((size_t)33)

/* The state that the functions of a protocol share. The buffers start zeroed. */
struct loadgen_codec {
    struct loadgen_dataset *dataset;

    /* The lifetime of written keys, or 0 if they do not expire. */
    uint64_t ttl_ms;

    /* If not 0, every put has this retry window and a new idempotency key. */
    uint64_t retry_until_ms;
    void (*new_idempotency_key)(char out_key[LOADGEN_IDEMPOTENCY_KEY_SIZE]);

    /* The most recently encoded request. */
    struct nk_buf request;

    /* Temporary storage for nested messages. */
    struct nk_buf nested;
};

void loadgen_codec_deinit(struct loadgen_codec *codec);

struct loadgen_protocol {
    /* Appends the message to codec->request, which is empty. Returns the method's path, which must
     * be a string constant. */
    const char *(*encode)(struct loadgen_codec *codec, const struct loadgen_call *call);

    /* Decodes the response to a successful call. The result borrows `message`. */
    struct loadgen_response (*decode)(const struct loadgen_call *call, struct nk_bytes message);
};

extern const struct loadgen_protocol loadgen_norikv_protocol;

/* ---- Building blocks for protocols ---- */

/* Appends a length-delimited field whose number is below 16. */
void loadgen_append_field(struct nk_buf *out, uint32_t number, struct nk_bytes bytes);

/* Encodes a get or put as a GetRequest or PutRequest if it has one key. Otherwise, encodes an Op
 * for each key in the repeated field `batch_field`. */
void loadgen_encode_keys(struct loadgen_codec *codec, const struct loadgen_call *call,
                         uint32_t batch_field);

/* Encodes a ScanRequest whose KeyRange is in codec->nested, and returns the method's path. */
const char *loadgen_encode_scan(struct loadgen_codec *codec, uint32_t limit,
                                struct nk_bytes page_token);
