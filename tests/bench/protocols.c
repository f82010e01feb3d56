#include "tests/bench/protocols.h"

#include "proto/wire.h"

/* The field numbers of etcd's rpc.proto. Its PutRequest, RangeRequest and RequestOp use the same
 * numbers for keys, values, gets and puts as NoriKV's messages. */
enum { ETCD_RANGE_KEY = 1, ETCD_RANGE_END = 2, ETCD_RANGE_LIMIT = 3 };
enum { ETCD_RANGE_RESPONSE_KVS = 2 };
enum { ETCD_TXN_SUCCESS = 2 };

enum { NORIKV_RANGE_PREFIX = 1 };

#define ETCD_RANGE_PATH "/etcdserverpb.KV/Range"

uint32_t list_digits = 2;
uint32_t list_offset;

static struct nk_buf full_scan_token;

static struct nk_bytes list_prefix(struct loadgen_codec *codec, const struct loadgen_call *call)
{
    struct nk_bytes key = loadgen_dataset_key(codec->dataset, call->keys[0] + list_offset);
    return nk_bytes_of(key.data, key.size - list_digits);
}

/* Encodes a request for the keys from `start` to the end of `prefix`. A limit of 0 selects all. */
static const char *encode_etcd_range(struct nk_buf *out, struct nk_bytes start,
                                     struct nk_bytes prefix, uint32_t limit)
{
    loadgen_append_field(out, ETCD_RANGE_KEY, start);
    loadgen_append_field(out, ETCD_RANGE_END, prefix);
    out->data[out->size - 1]++;
    wire_add_header(out, ETCD_RANGE_LIMIT, WIRE_VARINT, limit);
    return ETCD_RANGE_PATH;
}

static const char *encode_etcd_call(struct loadgen_codec *codec, const struct loadgen_call *call)
{
    if (call->operation == LOADGEN_SCAN) {
        return encode_etcd_range(&codec->request,
                                 loadgen_dataset_key(codec->dataset, call->keys[0]),
                                 nk_bytes_of_string(codec->dataset->prefix), call->scan_limit);
    }
    loadgen_encode_keys(codec, call, ETCD_TXN_SUCCESS);
    if (call->key_count > 1) {
        return "/etcdserverpb.KV/Txn";
    }
    return call->operation == LOADGEN_PUT ? "/etcdserverpb.KV/Put" : ETCD_RANGE_PATH;
}

static struct loadgen_response decode_etcd_response(const struct loadgen_call *call,
                                                    struct nk_bytes message)
{
    if (call->operation != LOADGEN_SCAN) {
        return (struct loadgen_response){.key_count = call->key_count};
    }
    struct loadgen_response response = {0};
    struct wire_field field;
    for (size_t position = 0; wire_next(message, &position, &field) == NK_OK;) {
        response.key_count += field.number == ETCD_RANGE_RESPONSE_KVS;
    }
    return response;
}

static const char *encode_etcd_list(struct loadgen_codec *codec, const struct loadgen_call *call)
{
    if (call->operation != LOADGEN_SCAN) {
        return encode_etcd_call(codec, call);
    }
    struct nk_bytes prefix = list_prefix(codec, call);
    return encode_etcd_range(&codec->request, prefix, prefix, 0);
}

static const char *encode_norikv_list(struct loadgen_codec *codec, const struct loadgen_call *call)
{
    if (call->operation != LOADGEN_SCAN) {
        return loadgen_norikv_protocol.encode(codec, call);
    }
    nk_buf_clear(&codec->nested);
    loadgen_append_field(&codec->nested, NORIKV_RANGE_PREFIX, list_prefix(codec, call));
    return loadgen_encode_scan(codec, 0, (struct nk_bytes){0});
}

static const char *encode_full_scan(struct loadgen_codec *codec, const struct loadgen_call *call)
{
    if (call->operation != LOADGEN_SCAN) {
        return loadgen_norikv_protocol.encode(codec, call);
    }
    nk_buf_clear(&codec->nested);
    return loadgen_encode_scan(codec, 0, nk_buf_bytes(&full_scan_token));
}

/* Withholds the page token from the generator, so that each page counts as a request. */
static struct loadgen_response decode_single_page(const struct loadgen_call *call,
                                                  struct nk_bytes message)
{
    struct loadgen_response response = loadgen_norikv_protocol.decode(call, message);
    if (call->operation == LOADGEN_SCAN) {
        nk_buf_clear(&full_scan_token);
        nk_buf_append(&full_scan_token, response.page_token);
        response.page_token = (struct nk_bytes){0};
    }
    return response;
}

const struct loadgen_protocol etcd_protocol = {encode_etcd_call, decode_etcd_response};
const struct loadgen_protocol etcd_list_protocol = {encode_etcd_list, decode_etcd_response};
const struct loadgen_protocol norikv_list_protocol = {encode_norikv_list, decode_single_page};
const struct loadgen_protocol norikv_full_scan_protocol = {encode_full_scan, decode_single_page};
