#include "services/gateway/api/scans.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/utf8.h"
#include "proto/binary.h"
#include "proto/frame.h"
#include "proto/norikv/internal/v1/scan.pb-c.h"
#include "services/gateway/api/scan_merge.h"
#include "services/gateway/request/status.h"

/* Each part may return this much more than its share of the page. */
#define EXTRA_ITEMS ((size_t)16)
#define EXTRA_BYTES ((size_t)(64 * NK_KIB))

typedef Norikv__Internal__V1__ShardScanResponse part_response;

struct part {
    struct scan *scan;

    /* The links in scan->parts and in scans->completed. */
    struct nk_list link;
    struct nk_list completed_link;
    struct gateway_internal_request internal;
    struct nk_buf message;

    /* The response, which is allocated in `arena`. It is NULL until the part has succeeded, and if
     * the response cannot be decoded. */
    const part_response *response;
    struct nk_arena arena;

    /* The requested shards, in ascending order. */
    size_t shard_count;
    uint32_t shards[];
};

struct scan {
    struct gateway_scans *scans;
    struct gateway_request *request;
    struct scan_query query;
    uint64_t deadline_us;

    /* The number of shards to read, and how many of them the processed responses cover. */
    size_t shard_count;
    size_t covered_count;
    struct nk_list parts;
    size_t part_count;
};

struct gateway_scans {
    struct gateway_scans_options options;

    /* The number of scans in progress. */
    size_t count;

    /* The parts that the dispatcher has completed since the last tick. They are processed later,
     * because the dispatcher's callback must not call into the dispatcher. */
    struct nk_list completed;

    /* The page that is being passed to the `completed` callback. */
    struct nk_buf page;
};

/* ---- Completion ---- */

static void free_scan(struct scan *scan)
{
    struct gateway_scans *scans = scan->scans;
    NK_LIST_FOR_EACH_SAFE (struct part, part, &scan->parts, link) {
        gateway_dispatcher_cancel(scans->options.dispatcher, &part->internal.request);
        nk_list_remove(&part->completed_link);
        nk_buf_deinit(&part->message);
        nk_arena_deinit(&part->arena);
        nk_free(part);
    }
    scans->count--;
    scan->request->entry = NULL;
    nk_free(scan);
}

/* Frees a scan whose request has its result, and returns the request to its owner. */
static void complete_scan(struct scan *scan)
{
    const struct gateway_scans_options *options = &scan->scans->options;
    struct gateway_request *request = scan->request;
    free_scan(scan);
    options->completed(options->ctx, request);
}

static void fail_with_invalid_response(struct scan *scan)
{
    struct gateway_request *request = scan->request;
    struct nk_text text;
    nk_text_init(&text, request->text, sizeof request->text);
    request->err = NK_CORRUPT;
    gateway_dispatcher_fault(scan->scans->options.dispatcher, request->err,
                             "a shardhost sent an invalid ShardScanResponse", &text);
    complete_scan(scan);
}

/* Fails a scan with the error of one of its parts, which concerns the part's first shard. */
static void fail_with_part(const struct part *part)
{
    struct gateway_request *request = part->scan->request;
    struct nk_text text;
    nk_text_init(&text, request->text, sizeof request->text);
    request->err = part->internal.request.err;
    nk_text_printf(&text, "%s (shard %u)", part->internal.request.text, part->shards[0]);
    nk_utf8_sanitize(request->text);
    complete_scan(part->scan);
}

/* Records whether a first page comes from a snapshot. Returns false if the response is invalid. */
static bool adopt_snapshot(struct scan_query *query, const part_response *response)
{
    query->is_snapshot = response->is_snapshot;
    return !response->is_snapshot || response->snapshot.len == 0 ||
           scan_query_set_snapshot(query, nk_bytes_of_string(response->snapshot_node),
                                   nk_bytes_of_binary(response->snapshot));
}

static void complete_with_page(struct scan *scan)
{
    /* A scan that involves a snapshot has only one part. */
    const part_response *first = NK_LIST_FIRST(struct part, &scan->parts, link)->response;
    if ((scan->query.is_snapshot && !first->is_snapshot) ||
        (scan->query.prefer_snapshot && !adopt_snapshot(&scan->query, first))) {
        fail_with_invalid_response(scan);
        return;
    }
    struct gateway_scans *scans = scan->scans;
    struct scan_merge_input *inputs = nk_alloc_zero(scan->part_count, sizeof *inputs);
    size_t count = 0;
    NK_LIST_FOR_EACH (const struct part, part, &scan->parts, link) {
        inputs[count++] = (struct scan_merge_input){
            .items = nk_bytes_of(part->response->items.data, part->response->items.len),
            .last_key = nk_bytes_of(part->response->last_key.data, part->response->last_key.len),
        };
    }
    nk_buf_clear(&scans->page);
    enum nk_err err = scan_merge(&scan->query, inputs, count, &scans->page);
    nk_free(inputs);
    if (err != NK_OK) {
        fail_with_invalid_response(scan);
        return;
    }
    scan->request->err = NK_OK;
    scan->request->response = nk_buf_bytes(&scans->page);
    complete_scan(scan);
}

/* ---- Parts ---- */

static void handle_part_done(struct gateway_request *request)
{
    struct part *part = NK_CONTAINER_OF(request, struct part, internal.request);
    struct gateway_scans *scans = part->scan->scans;
    if (request->err == NK_OK) {
        part->response =
            (const part_response *)nk_unpack(&norikv__internal__v1__shard_scan_response__descriptor,
                                             request->response, &part->arena);
        gateway_dispatcher_hold_result(part->scan->request, part->arena.total_bytes);
    }
    nk_list_append(&scans->completed, &part->completed_link);
}

/* Returns the number of items to request from a part. Keys are hashed to shards, so the part's
 * share of the page is approximately binomial. Two standard deviations and a constant are added, so
 * that the page is rarely short although little more than `limit` items are read in total. */
static uint32_t items_for(const struct part *part)
{
    size_t limit = part->scan->query.limit;
    size_t share = limit * part->shard_count / part->scan->shard_count;
    size_t deviation = 0;
    while (deviation * deviation < share) {
        deviation++;
    }
    return (uint32_t)nk_min_size(share + 2 * deviation + EXTRA_ITEMS, limit);
}

static void pack_part_request(struct part *part)
{
    struct scan_query *query = &part->scan->query;
    struct nk_key_range range = query->remaining;
    Norikv__Internal__V1__ShardScanRequest request = NORIKV__INTERNAL__V1__SHARD_SCAN_REQUEST__INIT;
    request.shards = part->shards;
    request.n_shards = part->shard_count;
    request.start = nk_binary_of(range.start);
    request.end = nk_binary_of(range.end);
    request.reverse = query->reverse;
    request.keys_only = query->keys_only;
    request.consistency = query->consistency;
    request.items_max = items_for(part);
    request.bytes_max =
        (uint32_t)((uint64_t)NK_SCAN_PAGE_BYTES * part->shard_count / part->scan->shard_count +
                   EXTRA_BYTES);
    request.continued = query->continued;
    request.prefer_snapshot = query->prefer_snapshot;
    request.snapshot = nk_binary_of(query->snapshot);
    if (query->prefer_snapshot || query->is_snapshot) {
        request.user = part->scan->request->caller.user;
    }
    nk_pack(&request.base, &part->message);
}

static void submit_part(struct scan *scan, const uint32_t *shards, size_t count, bool any_replica,
                        uint64_t now_us)
{
    size_t size = sizeof(struct part) + count * sizeof *shards;
    struct part *part = nk_alloc_zero(1, size);
    part->scan = scan;
    part->shard_count = count;
    memcpy(part->shards, shards, count * sizeof *shards);
    nk_list_init(&part->completed_link);
    nk_list_append(&scan->parts, &part->link);
    scan->part_count++;
    nk_arena_init(&part->arena, 4 * NK_KIB, NK_FRAME_BYTES_MAX);
    pack_part_request(part);
    gateway_dispatcher_hold_result(scan->request, size + part->message.capacity);

    part->internal.parent = scan->request;
    part->internal.part_count = (uint32_t)((scan->shard_count + count - 1) / count);
    part->internal.request.op = GATEWAY_OP_SCAN_SHARDS;
    part->internal.request.message = nk_buf_bytes(&part->message);
    part->internal.request.deadline_us = scan->deadline_us;
    part->internal.request.done = handle_part_done;
    part->internal.destination = GATEWAY_TO_SHARD;
    part->internal.shard = shards[0];
    part->internal.any_replica = any_replica;
    part->internal.preferred_node = scan->query.is_snapshot ? scan->query.snapshot_node : NULL;
    gateway_dispatcher_submit(scan->scans->options.dispatcher, &part->internal, now_us);
}

/* Returns the node that the dispatcher would try first, or GATEWAY_NODE_NONE. */
static uint32_t expected_node(const struct gateway_router *router, uint32_t shard, bool any_replica)
{
    uint32_t node = any_replica ? gateway_router_nearest(router, shard) : GATEWAY_NODE_NONE;
    return node != GATEWAY_NODE_NONE ? node
                                     : gateway_router_pick(router, shard, GATEWAY_NODE_NONE, 0);
}

/* Submits one part for each group of shards that have the same expected node. `shards` is in
 * ascending order, and is overwritten. */
static void submit_parts(struct scan *scan, uint32_t *shards, size_t count, bool any_replica,
                         uint64_t now_us)
{
    const struct gateway_router *router =
        gateway_dispatcher_router(scan->scans->options.dispatcher);
    uint32_t *nodes = nk_alloc(2 * count * sizeof *nodes);
    uint32_t *group = nodes + count;
    for (size_t i = 0; i < count; i++) {
        nodes[i] = expected_node(router, shards[i], any_replica);
    }
    while (count > 0) {
        uint32_t node = nodes[0];
        size_t group_count = 0;
        size_t other_count = 0;
        for (size_t i = 0; i < count; i++) {
            if (nodes[i] == node) {
                group[group_count++] = shards[i];
            } else {
                nodes[other_count] = nodes[i];
                shards[other_count++] = shards[i];
            }
        }
        submit_part(scan, group, group_count, any_replica, now_us);
        count = other_count;
    }
    nk_free(nodes);
}

/* Writes the requested shards that the response does not cover to `out_shards`. Returns false
 * unless the covered shards are a subsequence of the requested shards that includes the first. */
static bool find_uncovered(const struct part *part, uint32_t *out_shards, size_t *out_count)
{
    const part_response *response = part->response;
    size_t covered = 0;
    for (size_t i = 0; i < part->shard_count; i++) {
        if (covered < response->n_shards && response->shards[covered] == part->shards[i]) {
            covered++;
        } else {
            out_shards[i - covered] = part->shards[i];
        }
    }
    *out_count = part->shard_count - covered;
    return covered == response->n_shards && covered > 0 && response->shards[0] == part->shards[0];
}

static void process_part(struct part *part, uint64_t now_us)
{
    struct scan *scan = part->scan;
    if (part->internal.request.err != NK_OK) {
        fail_with_part(part);
        return;
    }
    uint32_t *uncovered = nk_alloc(part->shard_count * sizeof *uncovered);
    size_t uncovered_count = 0;
    if (part->response == NULL || !find_uncovered(part, uncovered, &uncovered_count)) {
        fail_with_invalid_response(scan);
    } else if ((scan->covered_count += part->response->n_shards) == scan->shard_count) {
        complete_with_page(scan);
    } else {
        /* As with a get, only the first attempt of a stale read goes to the nearest replica. */
        submit_parts(scan, uncovered, uncovered_count, false, now_us);
    }
    nk_free(uncovered);
}

void gateway_scans_tick(struct gateway_scans *scans, uint64_t now_us)
{
    struct part *part;
    while ((part = NK_LIST_FIRST(struct part, &scans->completed, completed_link)) != NULL) {
        nk_list_remove(&part->completed_link);
        process_part(part, now_us);
    }
}

uint64_t gateway_scans_next_us(const struct gateway_scans *scans)
{
    return nk_list_empty(&scans->completed) ? UINT64_MAX : 0;
}

/* ---- Requests ---- */

static enum nk_err admit_scan(struct scan *scan, struct nk_text *text)
{
    const struct gateway_scans *scans = scan->scans;
    const struct gateway_request *request = scan->request;
    enum nk_err err = scan_query_parse(request->message, &scan->query, text);
    if (err == NK_OK && scans->options.authorizer != NULL) {
        err = gateway_authorizer_check_range(scans->options.authorizer, &request->caller,
                                             scan->query.range, text);
    }
    return err;
}

/* Writes the shards that can hold keys of the page to `out_shards`, and returns their count. */
static size_t select_shards(const struct scan *scan, uint32_t *out_shards)
{
    const struct gateway_scans_options *options = &scan->scans->options;
    const struct scan_query *query = &scan->query;
    if (nk_key_range_is_empty(query->remaining)) {
        return 0;
    }
    if (gateway_router_shard_of_range(gateway_dispatcher_router(options->dispatcher), query->range,
                                      &out_shards[0])) {
        return out_shards[0] % query->total_segments == query->segment ? 1 : 0;
    }
    size_t count = 0;
    for (uint64_t id = query->segment; id < options->total_shards; id += query->total_segments) {
        out_shards[count++] = (uint32_t)id;
    }
    return count;
}

void gateway_scans_accept(struct gateway_scans *scans, struct gateway_request *request,
                          uint64_t now_us)
{
    struct scan *scan = nk_alloc_zero(1, sizeof *scan);
    scan->scans = scans;
    scan->request = request;
    nk_list_init(&scan->parts);
    request->entry = scan;
    scans->count++;

    char memory[GATEWAY_TEXT_BYTES_MAX];
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    enum nk_err err = admit_scan(scan, &text);
    if (err != NK_OK) {
        gateway_request_set_error(request, err, memory);
        complete_scan(scan);
        return;
    }
    scan->deadline_us =
        request->deadline_us != UINT64_MAX
            ? request->deadline_us
            : now_us + gateway_dispatcher_default_timeout_us(scans->options.dispatcher);
    uint32_t *shards = nk_alloc(scans->options.total_shards * sizeof *shards);
    scan->shard_count = select_shards(scan, shards);
    if (scan->shard_count > 0) {
        submit_parts(scan, shards, scan->shard_count, scan->query.any_replica, now_us);
    } else {
        request->err = NK_OK;
        request->response = (struct nk_bytes){0};
        complete_scan(scan);
    }
    nk_free(shards);
}

void gateway_scans_cancel(struct gateway_request *request)
{
    if (request->entry != NULL) {
        free_scan(request->entry);
    }
}

void gateway_scans_open(const struct gateway_scans_options *options,
                        struct gateway_scans **out_scans)
{
    struct gateway_scans *scans = nk_alloc_zero(1, sizeof *scans);
    scans->options = *options;
    nk_list_init(&scans->completed);
    *out_scans = scans;
}

void gateway_scans_close(struct gateway_scans **scans)
{
    NK_ASSERT((*scans)->count == 0);
    nk_buf_deinit(&(*scans)->page);
    nk_free(*scans);
    *scans = NULL;
}
