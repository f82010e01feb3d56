/* Sends the requests of the large-data benchmark to NoriKV. A request for several records is a
 * Batch. Requests have no idempotency keys, because repeating one does not change its effect. */

#include <stdio.h>

#include "common/base/alloc.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "proto/wire.h"
#include "services/ctl/client/client.h"
#include "services/ctl/loadgen/protocol.h"
#include "tests/bench/engine/process.h"
#include "tests/bench/large/store.h"

#define NODES_MAX       8
#define CONNECTIONS_MAX 4

/* The default of limits.request_timeout_ms, so that a stall is reported as a failure. */
#define TIMEOUT_MS      5000

/* The field numbers of kv.proto. */
enum { FIELD_KEY = 1, FIELD_VALUE = 2, FIELD_BATCH_OPS = 1 };
enum { FIELD_RANGE_PREFIX = 1, FIELD_RANGE_START = 2 };
enum { FIELD_SCAN_RANGE = 1, FIELD_SCAN_LIMIT = 2, FIELD_SCAN_PAGE_TOKEN = 3 };
enum { FIELD_SCAN_SEGMENT = 7, FIELD_SCAN_TOTAL_SEGMENTS = 8 };

static const struct {
    const char *path;
    uint32_t op_field;
} methods[] = {
    [REQUEST_PUT] = {"/norikv.v1.Kv/Put", NORIKV__V1__OP__OP_PUT},
    [REQUEST_DELETE] = {"/norikv.v1.Kv/Delete", NORIKV__V1__OP__OP_DELETE},
    [REQUEST_GET] = {"/norikv.v1.Kv/Get", NORIKV__V1__OP__OP_GET},
};

static struct {
    const struct dataset *dataset;
    char *addresses;
    struct client_node node_items[NODES_MAX];
    struct client_nodes nodes;
    struct client client;
    struct client_pool *pool;

    /* Buffers for a request and for two levels of nested messages. */
    struct nk_buf message;
    struct nk_buf op;
    struct nk_buf inner;
} store;

uint32_t store_open(const char *target, const struct dataset *dataset, uint32_t callers)
{
    store.dataset = dataset;
    store.addresses = nk_strdup(target);
    store.nodes.items = store.node_items;
    for (char *address = strtok(store.addresses, ",");
         address != NULL && store.nodes.count < NODES_MAX; address = strtok(NULL, ",")) {
        store.node_items[store.nodes.count++].address = address;
    }
    store.client = (struct client){.nodes = &store.nodes, .timeout_ms = TIMEOUT_MS};
    char error[CLIENT_ERROR_BYTES_MAX];
    struct nk_text reason;
    nk_text_init(&reason, error, sizeof error);
    store.pool = client_pool_open(&store.client, CONNECTIONS_MAX, &reason);
    if (store.pool == NULL) {
        bench_fail("%s", error);
    }
    return callers;
}

void store_close(void)
{
    client_pool_close(&store.pool);
    nk_free(store.addresses);
    nk_buf_deinit(&store.message);
    nk_buf_deinit(&store.op);
    nk_buf_deinit(&store.inner);
}

/* ---- Requests ---- */

static void encode_record(const struct request *request, uint64_t i, struct nk_buf *out)
{
    char key[DATASET_KEY_BYTES + 1];
    uint8_t value[DATASET_VALUE_BYTES];
    uint64_t number = request->first + i * request->stride;
    nk_buf_clear(out);
    loadgen_append_field(out, FIELD_KEY, dataset_key(number, key));
    if (request->kind == REQUEST_PUT) {
        loadgen_append_field(out, FIELD_VALUE, dataset_value(store.dataset, number, value));
    }
}

static void encode_batch(const struct request *request)
{
    for (uint64_t i = 0; i < request->count; i++) {
        encode_record(request, i, &store.inner);
        nk_buf_clear(&store.op);
        loadgen_append_field(&store.op, methods[request->kind].op_field,
                             nk_buf_bytes(&store.inner));
        loadgen_append_field(&store.message, FIELD_BATCH_OPS, nk_buf_bytes(&store.op));
    }
}

static void encode_scan(const struct request *request)
{
    nk_buf_clear(&store.inner);
    loadgen_append_field(&store.inner,
                         request->prefix_bytes > 0 ? FIELD_RANGE_PREFIX : FIELD_RANGE_START,
                         nk_bytes_of_string(request->start));
    loadgen_append_field(&store.message, FIELD_SCAN_RANGE, nk_buf_bytes(&store.inner));
    wire_add_header(&store.message, FIELD_SCAN_LIMIT, WIRE_VARINT,
                    request->count > 0 ? request->count - request->returned : STORE_PAGE_KEYS);
    loadgen_append_field(&store.message, FIELD_SCAN_PAGE_TOKEN, nk_buf_bytes(&request->page_token));
    if (request->segment_count > 1) {
        wire_add_header(&store.message, FIELD_SCAN_SEGMENT, WIRE_VARINT, request->segment);
        wire_add_header(&store.message, FIELD_SCAN_TOTAL_SEGMENTS, WIRE_VARINT,
                        request->segment_count);
    }
}

void store_send(struct request *request)
{
    const char *path = "/norikv.v1.Kv/Batch";
    nk_buf_clear(&store.message);
    if (request->kind == REQUEST_SCAN) {
        path = "/norikv.v1.Kv/Scan";
        encode_scan(request);
    } else if (request->count == 1) {
        path = methods[request->kind].path;
        encode_record(request, 0, &store.message);
    } else {
        encode_batch(request);
    }
    client_pool_send(store.pool, path, nk_buf_bytes(&store.message), request);
}

/* ---- Responses ---- */

static struct nk_bytes bytes_of(ProtobufCBinaryData data)
{
    return nk_bytes_of(data.data, data.len);
}

static void *unpack_response(const ProtobufCMessageDescriptor *descriptor, struct nk_bytes payload)
{
    void *message = protobuf_c_message_unpack(descriptor, NULL, payload.size, payload.data);
    if (message == NULL) {
        bench_fail("malformed %s", descriptor->name);
    }
    return message;
}

/* The response for a missing key has no version. */
static void receive_get(struct request *request, uint64_t i, const Norikv__V1__GetResponse *get)
{
    char key[DATASET_KEY_BYTES + 1];
    if (get->version != NULL && get->version->index != 0) {
        request_receive_record(request, dataset_key(request->first + i * request->stride, key),
                               bytes_of(get->value));
    }
}

static void receive_batch(struct request *request, struct nk_bytes payload)
{
    Norikv__V1__BatchResponse *batch =
        unpack_response(&norikv__v1__batch_response__descriptor, payload);
    if (batch->n_results != request->count) {
        bench_fail("a batch of %u operations has %zu results", request->count, batch->n_results);
    }
    for (size_t i = 0; i < batch->n_results; i++) {
        const Norikv__V1__OpResult *result = batch->results[i];
        if (result->code != 0) {
            (void)snprintf(request->error, sizeof request->error, "status %d: %s", result->code,
                           result->message);
        }
    }
    for (size_t i = 0;
         i < batch->n_results && request->kind == REQUEST_GET && request->error[0] == '\0'; i++) {
        receive_get(request, i, batch->results[i]->get);
    }
    norikv__v1__batch_response__free_unpacked(batch, NULL);
}

static void receive_page(struct request *request, struct nk_bytes payload)
{
    Norikv__V1__ScanResponse *page =
        unpack_response(&norikv__v1__scan_response__descriptor, payload);
    for (size_t i = 0; i < page->n_items; i++) {
        request_receive_record(request, bytes_of(page->items[i]->key),
                               bytes_of(page->items[i]->value));
    }
    nk_buf_clear(&request->page_token);
    if (request->count == 0 || request->returned < request->count) {
        nk_buf_append(&request->page_token, bytes_of(page->next_page_token));
    }
    norikv__v1__scan_response__free_unpacked(page, NULL);
}

struct request *store_receive(uint64_t timeout_us)
{
    struct client_completion completion;
    if (!client_pool_receive(store.pool, timeout_us, &completion)) {
        return NULL;
    }
    struct request *request = (struct request *)(uintptr_t)completion.tag;
    struct nk_bytes payload = completion.payload;
    if (completion.status != 0) {
        (void)snprintf(request->error, sizeof request->error, "status %u: %.*s", completion.status,
                       (int)payload.size, (const char *)payload.data);
    } else if (request->kind == REQUEST_SCAN) {
        receive_page(request, payload);
    } else if (request->count > 1) {
        receive_batch(request, payload);
    } else if (request->kind == REQUEST_GET) {
        Norikv__V1__GetResponse *get =
            unpack_response(&norikv__v1__get_response__descriptor, payload);
        receive_get(request, 0, get);
        norikv__v1__get_response__free_unpacked(get, NULL);
    }
    return request;
}
