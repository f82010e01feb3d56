/* A scan waits until its shards are ready (scan_shards.h), and then merges their snapshots
 * (kv/scan.c), one slice at a time. It returns to waiting if the merge must be repeated.
 *
 * The first page of a scan is often the only one, and a client is waiting for it. Like a get, it is
 * read on the event loop if it is small and in memory, and otherwise in the read lane. Later pages
 * belong to a long scan, which must not slow down gets. They run in the scan lane, which has a
 * lower priority. */

#include "services/shardhost/api/scan.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/codec.h"
#include "proto/binary.h"
#include "proto/frame.h"
#include "proto/norikv/internal/v1/scan.pb-c.h"
#include "services/shardhost/api/load.h"
#include "services/shardhost/api/scan_shards.h"
#include "services/shardhost/replica/scheduler.h"

/* The number of accepted scans, and the total number of shards that they may list. */
#define SCANS_MAX          ((size_t)4096)
#define SCAN_SHARDS_MAX    ((size_t)1 << 20)

/* The work of a slice and of a page, in the units of kv_scan_run. A slice takes about a millisecond
 * if its blocks are cached. */
#define SLICE_WORK         ((size_t)4096)
#define PAGE_WORK          ((size_t)32768)

/* The work that a page may do on the event loop. It takes about as long as waking a worker. */
#define LOOP_WORK          ((size_t)256)

/* The number of memtables and sorted runs that a first page probes on the event loop, which takes a
 * few milliseconds at most. A worker searches the remaining shards. */
#define PROBED_RUNS_MAX    ((size_t)4096)

/* One call of scan_resume starts scans until they have this many shards, and counts at least
 * START_SHARDS_MIN for each scan. Scans that complete on the event loop never occupy a slot, so a
 * burst of them could otherwise stall the loop. */
#define STARTED_SHARDS_MAX ((size_t)1024)
#define START_SHARDS_MIN   ((size_t)64)

/* ShardScanRequest.snapshot holds the four fields of struct scan_point. A reference of another size
 * matches no snapshot. */
#define POINT_BYTES        ((size_t)32)

typedef Norikv__Internal__V1__ShardScanRequest scan_request;

struct scan {
    struct host *host;

    /* The link in scans->waiting. It is unlinked while the scan is running. */
    struct nk_list link;

    /* The request, or NULL if it has expired or was canceled. */
    struct pending *pending;
    enum scan_snapshot_use snapshot_use;

    /* The range of the options points into `bounds`. */
    struct kv_scan_options options;
    struct nk_buf bounds;
    struct scan_shards *shards;
    size_t shard_count;

    /* The remaining fields are valid while the scan is running. The worker uses only `merge`,
     * `err`, `slice_us` and the host's clock. */
    struct nk_job job;
    enum nk_lane lane;
    struct kv_scan *merge;
    enum nk_err err;
    uint64_t slice_us;
};

struct scans {
    /* The scans that are not running, in order of arrival. */
    struct nk_list waiting;

    /* The `pending` of every scan, through which a gateway can cancel it. */
    struct nk_list requests;

    /* The number of scans, and the sum of their shard counts. */
    size_t count;
    size_t shard_count;

    /* The number of running scans that read a later page. */
    size_t continued_count;

    /* Set while a slice is in the read lane. Scans use at most one thread of that lane. */
    bool read_lane_in_use;

    /* The earliest deadline among the waiting scans, or 0 if a scan must be polled again
     * immediately. */
    uint64_t next_us;
};

static void submit_slice(struct scan *scan);

static struct tenant *native_tenant(struct host *host)
{
    return scheduler_tenant(host, (struct nk_bytes){0});
}

static void free_scan(struct scan *scan)
{
    struct host *host = scan->host;
    struct scans *scans = host->scans;
    scans->count--;
    scans->shard_count -= scan->shard_count;
    nk_gauge_set(&host->metrics.scans, (int64_t)scans->count);
    nk_list_remove(&scan->link);
    pending_free(&host->pending, &scan->pending);
    kv_scan_close(&scan->merge);
    scan_shards_close(&scan->shards);
    nk_buf_deinit(&scan->bounds);
    nk_free(scan);
}

/* Returns whether the gateway has stopped waiting for the response. */
static bool is_abandoned(const struct scan *scan, uint64_t now_us)
{
    return scan->pending == NULL || scan->pending->request.deadline_us <= now_us;
}

static void encode_point(struct scan_point point, uint8_t out[POINT_BYTES])
{
    nk_put_u64(out, point.id);
    nk_put_u64(out + 8, point.index);
    nk_put_u64(out + 16, point.applied_ms);
    nk_put_u64(out + 24, point.now_ms);
}

static struct scan_point decode_point(ProtobufCBinaryData bytes)
{
    if (bytes.len != POINT_BYTES) {
        return (struct scan_point){0};
    }
    return (struct scan_point){.id = nk_get_u64(bytes.data),
                               .index = nk_get_u64(bytes.data + 8),
                               .applied_ms = nk_get_u64(bytes.data + 16),
                               .now_ms = nk_get_u64(bytes.data + 24)};
}

/* ---- Running ---- */

static void respond_with_page(const struct scan *scan)
{
    struct host *host = scan->host;
    struct kv_scan_page page = kv_scan_page(scan->merge);
    Norikv__Internal__V1__ShardScanResponse response =
        NORIKV__INTERNAL__V1__SHARD_SCAN_RESPONSE__INIT;
    response.shards = nk_alloc(scan->shard_count * sizeof *response.shards);
    response.n_shards = scan_shards_included(scan->shards, response.shards);
    response.items = nk_binary_of(page.items);
    response.last_key = nk_binary_of(page.last_key);
    response.is_snapshot = scan->snapshot_use != SCAN_SNAPSHOT_NONE;
    uint8_t point[POINT_BYTES];
    if (scan->snapshot_use == SCAN_SNAPSHOT_RETAIN && page.last_key.size > 0) {
        encode_point(scan_shards_point(scan->shards), point);
        response.snapshot = (ProtobufCBinaryData){sizeof point, point};
        response.snapshot_node = (char *)(uintptr_t)host->config->node_id;
    }
    replies_add(host->replies, scan->pending->request.caller, NK_OK, NULL, &response.base);
    nk_free(response.shards);
    nk_counter_add(&host->metrics.scanned_records, page.record_count);
    nk_counter_add(&host->metrics.scan_skipped_records, page.skipped_count);
    nk_counter_add(&host->metrics.scanned_shards, page.searched_count);
}

/* Ends the merge, whose result is scan->err. NK_WOULD_BLOCK means that the merge is unfinished. */
static void finish_merge(struct scan *scan)
{
    struct host *host = scan->host;
    scheduler_release_slot(host, native_tenant(host));
    host->scans->continued_count -= scan->options.continued;
    bool valid = scan_shards_release(scan->shards, scan->merge, scan->err);
    if (is_abandoned(scan, host_now_us(host)) ||
        scan_shards_reject_if_failed(scan->shards, scan->pending->request.caller)) {
        free_scan(scan);
    } else if (valid) {
        respond_with_page(scan);
        free_scan(scan);
    } else if (scan->err == NK_WOULD_BLOCK) {
        replies_add(
            host->replies, scan->pending->request.caller, host->stopping ? NK_UNAVAILABLE : NK_BUSY,
            host->stopping ? HOST_STOPPING_TEXT : "OVERLOADED: too many pending disk reads", NULL);
        free_scan(scan);
    } else {
        kv_scan_close(&scan->merge);
        nk_list_prepend(&host->scans->waiting, &scan->link);
        host->scans->next_us = 0;
    }
}

static void run_slice(struct nk_job *job)
{
    struct scan *scan = NK_CONTAINER_OF(job, struct scan, job);
    uint64_t started_us = host_now_us(scan->host);
    scan->err = kv_scan_run(scan->merge, SLICE_WORK);
    scan->slice_us = host_now_us(scan->host) - started_us;
}

static void handle_slice_done(struct nk_job *job)
{
    struct scan *scan = NK_CONTAINER_OF(job, struct scan, job);
    struct host *host = scan->host;
    job_counter_end(&host->jobs);
    tenant_charge(native_tenant(host), scan->slice_us);
    if (scan->lane == NK_LANE_READ) {
        host->scans->read_lane_in_use = false;
    }
    if (scan->err == NK_WOULD_BLOCK && !is_abandoned(scan, host_now_us(host))) {
        submit_slice(scan);
    } else {
        finish_merge(scan);
    }
}

static void submit_slice(struct scan *scan)
{
    struct host *host = scan->host;
    struct scans *scans = host->scans;
    scan->lane = scan->options.continued || scans->read_lane_in_use ? NK_LANE_SCAN : NK_LANE_READ;
    if (nk_worker_submit(&host->env->worker, scan->lane, &scan->job) != NK_OK) {
        finish_merge(scan);
        return;
    }
    job_counter_begin(&host->jobs);
    scans->read_lane_in_use |= scan->lane == NK_LANE_READ;
}

static void start_merge(struct scan *scan)
{
    struct scans *scans = scan->host->scans;
    nk_list_remove(&scan->link);
    scheduler_take_slot(scan->host, native_tenant(scan->host));
    scans->continued_count += scan->options.continued;
    kv_scan_open(&scan->options, scan->shard_count, &scan->merge);
    scan_shards_acquire(scan->shards, scan->merge);

    /* Even without any work, this call completes a merge that has no sources. */
    bool complete = kv_scan_run_in_memory(scan->merge, scan->options.continued ? 0 : LOOP_WORK);
    scan->err = complete ? NK_OK : NK_WOULD_BLOCK;
    if (scan->err == NK_WOULD_BLOCK) {
        submit_slice(scan);
    } else {
        finish_merge(scan);
    }
}

/* ---- Waiting ---- */

/* Later pages leave one slot free, because they run at a low priority and would otherwise delay
 * every small listing. */
static bool has_free_slot(const struct scan *scan)
{
    const struct host *host = scan->host;
    return scheduler_has_free_slot(host) &&
           (!scan->options.continued ||
            host->scans->continued_count < scheduler_slot_count(host) - 1);
}

/* Starts or ends a waiting scan if possible, and adds a started scan to *started_shards. Returns
 * the time at which the scan needs another call even if no event occurs. */
static uint64_t resume_scan(struct scan *scan, uint64_t now_us, size_t *started_shards)
{
    if (is_abandoned(scan, now_us)) {
        free_scan(scan);
        return UINT64_MAX;
    }
    const struct request *request = &scan->pending->request;
    bool ready = scan_shards_poll(scan->shards);
    if (scan_shards_reject_if_failed(scan->shards, request->caller)) {
        free_scan(scan);
        return UINT64_MAX;
    }
    if (!ready) {
        return request->deadline_us;
    }
    if (!has_free_slot(scan)) {
        scheduler_set_scan_waiting(scan->host, true);
        return request->deadline_us;
    }
    if (*started_shards >= STARTED_SHARDS_MAX ||
        scheduler_slot_is_wanted(scan->host, native_tenant(scan->host))) {
        return 0;
    }
    *started_shards += nk_max_size(scan->shard_count, START_SHARDS_MIN);
    start_merge(scan);
    return UINT64_MAX;
}

void scan_resume(struct host *host)
{
    struct scans *scans = host->scans;
    scans->next_us = UINT64_MAX;
    scheduler_set_scan_waiting(host, false);
    if (nk_list_empty(&scans->waiting)) {
        return;
    }
    uint64_t now_us = host_now_us(host);
    size_t started_shards = 0;
    NK_LIST_FOR_EACH_SAFE (struct scan, scan, &scans->waiting, link) {
        uint64_t next_us = resume_scan(scan, now_us, &started_shards);
        scans->next_us = nk_min_u64(scans->next_us, next_us);
    }
}

uint64_t scan_next_us(const struct host *host)
{
    return host->scans->next_us;
}

/* ---- Accepting ---- */

static bool is_valid_request(const scan_request *message, const struct replica *first)
{
    if (message->n_shards == 0 || message->shards[0] != first->shard_id ||
        message->shards[message->n_shards - 1] >= first->host->total_shards) {
        return false;
    }
    if ((message->prefer_snapshot || message->snapshot.len > 0) && message->n_shards > 1) {
        return false;
    }
    for (size_t i = 1; i < message->n_shards; i++) {
        if (message->shards[i] <= message->shards[i - 1]) {
            return false;
        }
    }
    return message->start.len <= NK_KEY_BYTES_MAX + 1 && message->end.len <= NK_KEY_BYTES_MAX + 1;
}

static enum scan_snapshot_use snapshot_use_of(const scan_request *message)
{
    if (message->snapshot.len > 0) {
        return SCAN_SNAPSHOT_RESUME;
    }
    return message->prefer_snapshot ? SCAN_SNAPSHOT_RETAIN : SCAN_SNAPSHOT_NONE;
}

static void set_options(struct scan *scan, const scan_request *message)
{
    struct host *host = scan->host;
    nk_buf_reserve(&scan->bounds, message->start.len + message->end.len + 1);
    nk_buf_append(&scan->bounds, nk_bytes_of(message->start.data, message->start.len));
    nk_buf_append(&scan->bounds, nk_bytes_of(message->end.data, message->end.len));
    scan->options = (struct kv_scan_options){
        .range = {nk_bytes_of(scan->bounds.data, message->start.len),
                  nk_bytes_of(scan->bounds.data + message->start.len, message->end.len)},
        .reverse = message->reverse,
        .keys_only = message->keys_only,
        .continued = message->continued,
        .items_max = nk_min_size(message->items_max, NK_SCAN_ITEMS_MAX),
        .bytes_max = nk_min_size(message->bytes_max, NK_SCAN_PAGE_BYTES),
        .work_max = PAGE_WORK,
        .iterator_bytes_max = host->config->memory.scan_bytes / scheduler_slot_count(host),
        .probed_runs_max = message->continued ? 0 : PROBED_RUNS_MAX,
    };
}

void scan_serve(const struct request *request)
{
    struct host *host = request->replica->host;
    struct scans *scans = host->scans;
    nk_arena_reset(&host->decode);
    const scan_request *message = (const scan_request *)nk_unpack(
        &norikv__internal__v1__shard_scan_request__descriptor, request->bytes, &host->decode);
    enum nk_consistency mode;
    if (message == NULL || !is_valid_request(message, request->replica) ||
        !nk_consistency_parse(nk_bytes_of_string(message->consistency), &mode)) {
        read_reject(request, NK_INVALID, "malformed ShardScanRequest");
        return;
    }
    load_count_scan(request, message->shards, message->n_shards);
    if (scans->count == SCANS_MAX || scans->shard_count + message->n_shards > SCAN_SHARDS_MAX) {
        read_reject(request, NK_BUSY, "OVERLOADED: too many pending scans");
        return;
    }
    struct scan *scan = nk_alloc_zero(1, sizeof *scan);
    scan->host = host;
    scan->job = (struct nk_job){.run = run_slice, .done = handle_slice_done};
    scan->shard_count = message->n_shards;
    set_options(scan, message);
    scan->snapshot_use = snapshot_use_of(message);
    struct scan_shards_options options = {
        .mode = mode,
        .received_us = request->received_us,
        .snapshot_use = scan->snapshot_use,
        .user = message->user,
        .point = decode_point(message->snapshot),
    };
    scan_shards_open(host, message->shards, message->n_shards, &options, &scan->shards);

    /* The scan may outlive the replica, and does not need the packed request again. */
    struct request copy = *request;
    copy.replica = NULL;
    copy.bytes = (struct nk_bytes){0};
    scan->pending = pending_new(&host->pending, &copy);
    pending_wait(&host->pending, &scans->requests, scan->pending);
    pending_clear_on_free(scan->pending, &scan->pending);

    nk_list_init(&scan->link);
    nk_list_append(&scans->waiting, &scan->link);
    scans->count++;
    scans->shard_count += scan->shard_count;
    nk_gauge_set(&host->metrics.scans, (int64_t)scans->count);
}

void scan_open(struct host *host)
{
    host->scans = nk_alloc_zero(1, sizeof *host->scans);
    host->scans->next_us = UINT64_MAX;
    nk_list_init(&host->scans->waiting);
    nk_list_init(&host->scans->requests);
}

void scan_close(struct host *host)
{
    NK_LIST_FOR_EACH_SAFE (struct scan, scan, &host->scans->waiting, link) {
        free_scan(scan);
    }
    NK_ASSERT(host->scans->count == 0);
    nk_free(host->scans);
    host->scans = NULL;
}
