#include "tests/bench/workload.h"

#include <inttypes.h>
#include <stdio.h>

#include "common/base/units.h"
#include "proto/wire.h"

/* Values are taken from a pool of random bytes, at one of this many offsets. */
#define VALUE_OFFSETS ((size_t)(64 * NK_KIB))

/* The last two digits of a key distinguish the keys of a group. */
#define PREFIX_BYTES  (WORKLOAD_KEY_BYTES - 2)

struct key {
    char text[WORKLOAD_KEY_BYTES + 16];
};

void workload_init(struct workload *workload, uint64_t seed)
{
    nk_prng_init(&workload->prng, seed);
    for (size_t i = 0; i < workload->value_bytes + VALUE_OFFSETS; i++) {
        nk_buf_append_u8(&workload->random_bytes, (uint8_t)nk_prng_next(&workload->prng));
    }
}

void workload_deinit(struct workload *workload)
{
    nk_buf_deinit(&workload->random_bytes);
    nk_buf_deinit(&workload->page_token);
    nk_buf_deinit(&workload->operation);
    nk_buf_deinit(&workload->wrapper);
    nk_buf_deinit(&workload->request);
}

const char *workload_method(const struct workload *workload, bool is_put)
{
    if (!is_put && workload->read != WORKLOAD_READ_GET) {
        return workload->etcd ? "/etcdserverpb.KV/Range" : "/norikv.v1.Kv/Scan";
    }
    if (workload->batch > 0) {
        return workload->etcd ? "/etcdserverpb.KV/Txn" : "/norikv.v1.Kv/Batch";
    }
    if (workload->etcd) {
        return is_put ? "/etcdserverpb.KV/Put" : "/etcdserverpb.KV/Range";
    }
    return is_put ? "/norikv.v1.Kv/Put" : "/norikv.v1.Kv/Get";
}

static void append_varint(struct nk_buf *out, uint64_t value)
{
    for (; value >= 0x80; value >>= 7) {
        nk_buf_append_u8(out, (uint8_t)(value | 0x80));
    }
    nk_buf_append_u8(out, (uint8_t)value);
}

static void append_field(struct nk_buf *out, uint32_t number, struct nk_bytes bytes)
{
    append_varint(out, number << 3 | WIRE_BYTES);
    append_varint(out, bytes.size);
    nk_buf_append(out, bytes);
}

static struct key format_key(const struct workload *workload, uint64_t number)
{
    struct key key;
    (void)snprintf(key.text, sizeof key.text,
                   workload->tagged ? "{%012" PRIu64 "}%02u" : "k%013" PRIu64 "%02u",
                   number / WORKLOAD_GROUP_KEYS, (unsigned)(number % WORKLOAD_GROUP_KEYS));
    return key;
}

/* Encodes a PutRequest or GetRequest. etcd's PutRequest and RangeRequest use the same numbers for
 * the key and the value. */
static void encode_operation(struct workload *workload, uint64_t number, bool is_put,
                             struct nk_buf *out)
{
    struct key key = format_key(workload, number);
    nk_buf_clear(out);
    append_field(out, 1, nk_bytes_of(key.text, WORKLOAD_KEY_BYTES));
    if (!is_put) {
        return;
    }
    size_t offset = nk_prng_below(&workload->prng, VALUE_OFFSETS);
    append_field(out, 2, nk_bytes_of(workload->random_bytes.data + offset, workload->value_bytes));
    if (workload->ttl_ms > 0) {
        append_varint(out, 3 << 3 | WIRE_VARINT);
        append_varint(out, workload->ttl_ms);
    }
}

/* Encodes a BatchRequest, or an etcd TxnRequest without conditions. Each key comes from a different
 * part of the key space, because both systems reject a request that writes a key twice. */
static void encode_batch(struct workload *workload, bool is_put)
{
    uint64_t stride = workload->keys / workload->batch;
    for (size_t i = 0; i < workload->batch; i++) {
        uint64_t number = workload->fill ? workload->next_fill++
                                         : i * stride + nk_prng_below(&workload->prng, stride);
        encode_operation(workload, number, is_put, &workload->operation);
        nk_buf_clear(&workload->wrapper);
        append_field(&workload->wrapper, is_put ? 2 : 1, nk_buf_bytes(&workload->operation));
        append_field(&workload->request, workload->etcd ? 2 : 1, nk_buf_bytes(&workload->wrapper));
    }
}

/* Encodes a ScanRequest or an etcd RangeRequest for the prefix of a random group. */
static void encode_listing(struct workload *workload)
{
    struct key key = format_key(workload, nk_prng_below(&workload->prng, workload->keys));
    struct nk_bytes prefix = nk_bytes_of(key.text, PREFIX_BYTES);
    if (workload->etcd) {
        append_field(&workload->request, 1, prefix);
        key.text[PREFIX_BYTES - 1]++;
        append_field(&workload->request, 2, prefix);
    } else {
        nk_buf_clear(&workload->wrapper);
        append_field(&workload->wrapper, 1, prefix);
        append_field(&workload->request, 1, nk_buf_bytes(&workload->wrapper));
    }
}

struct nk_bytes workload_next_request(struct workload *workload, bool is_put)
{
    nk_buf_clear(&workload->request);
    if (!is_put && workload->read == WORKLOAD_READ_LIST) {
        encode_listing(workload);
    } else if (!is_put && workload->read == WORKLOAD_READ_SCAN) {
        append_field(&workload->request, 3, nk_buf_bytes(&workload->page_token));
    } else if (workload->batch > 0) {
        encode_batch(workload, is_put);
    } else {
        uint64_t number =
            workload->fill ? workload->next_fill++ : nk_prng_below(&workload->prng, workload->keys);
        encode_operation(workload, number, is_put, &workload->request);
    }
    return nk_buf_bytes(&workload->request);
}

bool workload_needs_responses(const struct workload *workload)
{
    return workload->batch > 0 || workload->read != WORKLOAD_READ_GET;
}

uint64_t workload_inspect_response(struct workload *workload, bool is_put, struct nk_bytes response,
                                   uint64_t *out_failed)
{
    bool is_range = !is_put && workload->read != WORKLOAD_READ_GET;

    /* The repeated field of ScanResponse, BatchResponse, or etcd's RangeResponse or TxnResponse. */
    uint32_t items_field = !workload->etcd ? 1 : is_range ? 2 : 3;
    uint64_t items = 0;
    *out_failed = 0;
    if (is_range) {
        nk_buf_clear(&workload->page_token);
    }
    size_t position = 0;
    struct wire_field field;
    while (wire_next(response, &position, &field) == NK_OK) {
        if (field.number == items_field) {
            items++;
        } else if (!workload->etcd && is_range) {
            nk_buf_append(&workload->page_token, field.bytes);
        } else if (!workload->etcd) {
            *out_failed = field.value;
        }
    }
    return items - *out_failed;
}
