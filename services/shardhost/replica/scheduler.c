#include "services/shardhost/replica/scheduler.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/fair_queue.h"
#include "common/base/keyspace_instance.h"
#include "common/base/map.h"
#include "services/shardhost/replica/keyspace_usage.h"

/* The recent usage of all tenants is halved at this interval, which also limits a debt of time. */
#define USAGE_HALF_LIFE_US  (100 * NK_US_PER_MS)

/* A log entry is charged one microsecond for each of these units. The charge stands for the work
 * that is not measured, which is the entry's replication, its flush and its compactions. */
#define LOG_UNIT_BYTES      ((size_t)64)

/* A window holds the work of this many time slices, according to the recent measurements. */
#define WINDOW_SLICES       10

/* A window also holds at most this many records, which take about as long to apply. A lookup on
 * disk counts as several records, and so does a large entry. */
#define WINDOW_RECORDS      ((size_t)16384)
#define RECORDS_PER_LOOKUP  ((size_t)16)
#define RECORD_BYTES        ((size_t)256)

/* Once the other tenants have started more than one part in COMPETITION_DIVISOR of the recent
 * records of a resource, a window holds only SHARED_RECORDS. */
#define COMPETITION_DIVISOR 16
#define SHARED_RECORDS      (WINDOW_RECORDS / 8)

/* The latest measurement has a weight of one in this number in a window's average. */
#define AVERAGE_DIVISOR     8

/* There are as many slots as can have SLOT_BYTES each, but at least SLOTS_MIN. */
#define SLOT_BYTES          ((size_t)(16 * NK_MIB))
#define SLOTS_MIN           ((size_t)4)

/* The queues of all tenants, and the started requests of one keyspace, may use these fractions of
 * memory.pending_bytes. */
#define QUEUE_DIVISOR       4
#define STARTED_DIVISOR     8

/* The work that a tenant has started and that cannot be canceled. The work of other tenants may
 * have to wait for all of it. */
struct window {
    size_t item_count;
    size_t record_count;

    /* The records that have been started recently, which decay like the usage, and their sum over
     * all tenants. */
    uint64_t recent_count;
    uint64_t *recent_total;

    /* The moving average of the duration of an item, multiplied by AVERAGE_DIVISOR. */
    uint64_t scaled_average_us;
};

struct proposed_entry {
    raft_index index;
    size_t record_count;
};

struct tenant {
    struct scheduler *scheduler;

    struct nk_bytes name;

    /* The recent usage, by which a busy tenant is logged and an idle tenant is forgotten. */
    uint64_t usage_us;

    /* The time that has not been added to the keyspace's counters (keyspace_usage.h), and the
     * instance of the latest request or entry, to which that time belongs. */
    uint64_t uncounted_us;
    uint64_t instance;

    /* The tenant is linked into scheduler->waiting at least while any of its lanes has a request.
     * The native tenant's lanes for SCHEDULER_LOG are part of the replicas instead. */
    struct nk_list link;
    struct pending_lane lanes[SCHEDULER_RESOURCE_COUNT];
    struct pending_total queued;

    /* The requests and the renewals that wait outside of the lanes, for example for an election,
     * for an entry to be applied or for a worker. */
    struct pending_total started;
    struct pending_total started_renewals;

    /* The entries that this host has proposed for a keyspace in `shard` and `term`. `entries` is an
     * array of struct proposed_entry, whose last log.item_count elements may be unapplied. */
    uint32_t shard;
    raft_term term;
    struct nk_buf entries;
    struct window log;

    struct window jobs;
    size_t slot_count;

    /* Set once the tenant has been logged as busy, which is repeated only after it has been
     * idle. */
    bool is_reported;
};

struct scheduler {
    /* Maps the names of keyspaces to their tenants. */
    struct nk_map keyspaces;
    struct tenant native;
    struct nk_list waiting;
    struct pending_total queued;

    /* The lanes for SCHEDULER_LOG, and all other lanes. */
    struct fair_queue by_bytes;
    struct fair_queue by_time;

    /* The sums of window.recent_count. */
    uint64_t recent_log_total;
    uint64_t recent_jobs_total;

    /* The time for which requests have been served since the last tick began. */
    uint64_t served_us;

    /* The monotonic time at which the usage was last halved. */
    uint64_t decayed_us;
    size_t used_slot_count;

    /* Whether a scan is waiting for a slot. Scans wait in api/scan.c instead of a queue. */
    bool scan_is_waiting;
};

/* ---- Tenants ---- */

static void init_tenant(struct scheduler *scheduler, struct tenant *tenant)
{
    tenant->scheduler = scheduler;
    tenant->queued.parent = &scheduler->queued;
    tenant->log.recent_total = &scheduler->recent_log_total;
    tenant->jobs.recent_total = &scheduler->recent_jobs_total;
    nk_list_init(&tenant->link);
    for (size_t i = 0; i < SCHEDULER_RESOURCE_COUNT; i++) {
        pending_lane_init(&tenant->lanes[i]);
    }
}

static bool holds_requests(const struct tenant *tenant)
{
    return tenant->queued.count + tenant->started.count + tenant->started_renewals.count > 0;
}

static void deinit_tenant(struct tenant *tenant)
{
    NK_ASSERT(!holds_requests(tenant));
    nk_list_remove(&tenant->link);
    for (size_t i = 0; i < SCHEDULER_RESOURCE_COUNT; i++) {
        nk_list_remove(&tenant->lanes[i].turn);
    }
    nk_buf_deinit(&tenant->entries);
}

struct tenant *scheduler_tenant(struct host *host, struct nk_bytes name)
{
    struct scheduler *scheduler = host->scheduler;
    if (name.size == 0) {
        return &scheduler->native;
    }
    struct tenant *tenant = nk_map_get(&scheduler->keyspaces, name);
    if (tenant == NULL) {
        tenant = nk_alloc_zero(1, sizeof *tenant + name.size + 1);
        tenant->name = nk_bytes_of(memcpy(tenant + 1, name.data, name.size), name.size);
        init_tenant(scheduler, tenant);
        (void)nk_map_put(&scheduler->keyspaces, name, tenant);
    }
    return tenant;
}

struct tenant *scheduler_tenant_of(const struct request *request)
{
    return scheduler_tenant(request->replica->host, request_tenant(request));
}

/* Returns the owner of a lane in its fair queue. That of the renewals is the name followed by a
 * null byte, so that the cost of a tenant's other requests does not delay them. */
static struct nk_bytes owner_of(const struct tenant *tenant, bool is_renewal)
{
    return nk_bytes_of(tenant->name.data,
                       tenant->name.size + (is_renewal && tenant->name.size > 0));
}

static bool is_native(const struct tenant *tenant)
{
    return tenant->name.size == 0;
}

/* Returns the cost of a step. It is never 0, so that tenants also alternate in the simulator, whose
 * clocks do not advance during a step. */
static uint64_t cost_us(uint64_t duration_us)
{
    return nk_max_u64(duration_us, 1);
}

static void add_usage(struct tenant *tenant, uint64_t usage_us)
{
    tenant->usage_us += usage_us;
    tenant->uncounted_us += usage_us;
}

/* Workers run in parallel with the event loop, so a long query could otherwise leave a debt that
 * keeps its tenant from the loop for seconds. */
static void charge_time(struct tenant *tenant, bool is_renewal, uint64_t duration_us)
{
    struct fair_queue *turns = &tenant->scheduler->by_time;
    struct nk_bytes owner = owner_of(tenant, is_renewal);
    uint64_t headroom_us = nk_subtract_or_zero(USAGE_HALF_LIFE_US, fair_queue_debt(turns, owner));
    add_usage(tenant, cost_us(duration_us));
    fair_queue_charge(turns, owner, nk_min_u64(cost_us(duration_us), headroom_us));
}

void tenant_charge(struct tenant *tenant, uint64_t duration_us)
{
    charge_time(tenant, false, duration_us);
}

/* ---- Counters ---- */

static void count_time(struct host *host, struct tenant *tenant)
{
    if (tenant->uncounted_us > 0 && tenant->instance != NK_KEYSPACE_DELETED) {
        keyspace_usage_add_time(host, tenant->name, tenant->instance, tenant->uncounted_us);
    }
    tenant->uncounted_us = 0;
}

/* Assigns the following charges to the instance of a request. All instances of a name share one
 * tenant, and no instance pays for removing the data of a deleted keyspace. */
static void select_instance(struct host *host, struct tenant *tenant, uint64_t instance,
                            uint32_t command)
{
    if (command == KEYSPACE_COMMAND(PURGE) || command == KEYSPACE_COMMAND(DROP)) {
        instance = NK_KEYSPACE_DELETED;
    }
    if (instance != tenant->instance && !is_native(tenant)) {
        count_time(host, tenant);
        tenant->instance = instance;
    }
}

void scheduler_observe_result(struct replica *replica, const struct kv_result *result,
                              size_t entry_bytes, uint64_t duration_us)
{
    struct host *host = replica->host;

    /* A follower's tree fills the same write buffer, so it can cause the host's backpressure. */
    if (!replica->is_leader) {
        fair_queue_charge(&host->scheduler->by_bytes, result->keyspace_name,
                          nk_max_size(entry_bytes, result->rewritten_bytes));
    }

    /* A keyspace that still has data has rejected the deletion. */
    bool is_dropped =
        result->keyspace_command == KEYSPACE_COMMAND(DROP) && result->keyspace_id == 0;
    if (!replica->is_leader && !is_dropped) {
        return;
    }
    struct tenant *tenant = scheduler_tenant(host, result->keyspace_name);
    select_instance(host, tenant, result->keyspace_instance, result->keyspace_command);
    if (is_dropped) {
        keyspace_usage_forget(host, tenant->name);
    }
    if (!replica->is_leader) {
        return;
    }
    tenant_charge_entry(tenant, duration_us);

    /* Only applying a command shows what it writes, such as the values that a put keeps. */
    if (!is_native(tenant) && result->rewritten_bytes > result->keyspace_request.size) {
        size_t bytes = result->rewritten_bytes - result->keyspace_request.size;
        replica_charge_tree(replica, bytes);
        fair_queue_charge(&host->scheduler->by_bytes, tenant->name, bytes);
    }
}

/* ---- Windows ---- */

static void measure_item(struct tenant *tenant, struct window *window, uint64_t duration_us)
{
    tenant_charge(tenant, duration_us);
    window->scaled_average_us -= window->scaled_average_us / AVERAGE_DIVISOR;
    window->scaled_average_us += cost_us(duration_us);
}

static void set_recent_count(struct window *window, uint64_t count)
{
    *window->recent_total += count - window->recent_count;
    window->recent_count = count;
}

/* Returns whether another item may start. `thread_count` threads process the items. */
static bool window_is_open(const struct host *host, const struct window *window,
                           unsigned thread_count)
{
    uint64_t expected_us =
        window->item_count / thread_count * window->scaled_average_us / AVERAGE_DIVISOR;
    bool is_shared =
        *window->recent_total - window->recent_count > *window->recent_total / COMPETITION_DIVISOR;
    return window->record_count < (is_shared ? SHARED_RECORDS : WINDOW_RECORDS) &&
           expected_us < WINDOW_SLICES * host->config->limits.time_slice_us;
}

/* Removes the entries that have been applied from the window, or all entries if the host has ceased
 * to lead their shard. */
static void release_entries(const struct host *host, struct tenant *tenant)
{
    struct window *log = &tenant->log;
    if (log->item_count == 0) {
        return;
    }
    const struct replica *replica = host->by_shard[tenant->shard];
    bool is_leading = replica != NULL && replica->state == REPLICA_RUNNING && replica->is_leader &&
                      replica->term == tenant->term;
    struct lsm_sequence applied = {.index = UINT64_MAX};
    if (is_leading) {
        lsm_applied(replica->db, &applied, &(struct nk_bytes){0});
    }
    struct proposed_entry *entries = (struct proposed_entry *)tenant->entries.data;
    size_t first = tenant->entries.size / sizeof *entries - log->item_count;
    for (; log->item_count > 0 && entries[first].index <= applied.index; log->item_count--) {
        log->record_count -= entries[first++].record_count;
    }
    if (first >= log->item_count) {
        tenant->entries.size = log->item_count * sizeof *entries;
        memmove(entries, entries + first, tenant->entries.size);
    }
}

static uint64_t write_cost(const struct request *write)
{
    return write->bytes.size + LOG_UNIT_BYTES;
}

bool scheduler_write_may_overtake(const struct request *write, uint64_t allowance_bytes)
{
    return fair_queue_may_overtake(&write->replica->host->scheduler->by_bytes,
                                   request_tenant(write), write_cost(write), allowance_bytes);
}

bool scheduler_has_several_writers(const struct host *host)
{
    return fair_queue_owner_count(&host->scheduler->by_bytes) > 1;
}

void scheduler_forget_idle_writers(struct host *host)
{
    fair_queue_forget_idle(&host->scheduler->by_bytes);
}

void scheduler_begin_write_turn(const struct request *write)
{
    fair_queue_begin_turn(&write->replica->host->scheduler->by_bytes, request_tenant(write));
}

void scheduler_add_entry(const struct request *write, raft_index index, size_t record_count)
{
    struct replica *replica = write->replica;
    struct tenant *tenant = scheduler_tenant_of(write);
    add_usage(tenant, write->bytes.size / LOG_UNIT_BYTES);
    fair_queue_charge(&tenant->scheduler->by_bytes, tenant->name, write_cost(write));

    /* With little memory, the entries of one keyspace must still leave space for other requests. */
    size_t window_bytes = replica->host->config->memory.pending_bytes / NK_GROUP_COMMIT_DIVISOR;
    size_t record_bytes = nk_min_size(RECORD_BYTES, window_bytes / WINDOW_RECORDS + 1);
    struct proposed_entry entry = {index, record_count + write->bytes.size / record_bytes};
    set_recent_count(&tenant->log, tenant->log.recent_count + entry.record_count);
    if (is_native(tenant)) {
        return;
    }
    release_entries(replica->host, tenant);
    nk_buf_append(&tenant->entries, nk_bytes_of(&entry, sizeof entry));
    tenant->shard = replica->shard_id;
    tenant->term = replica->term;
    tenant->log.item_count++;
    tenant->log.record_count += entry.record_count;
}

void tenant_charge_entry(struct tenant *tenant, uint64_t duration_us)
{
    measure_item(tenant, &tenant->log, duration_us);
}

void tenant_begin_job(struct tenant *tenant, size_t key_count)
{
    tenant->jobs.item_count++;
    tenant->jobs.record_count += key_count * RECORDS_PER_LOOKUP;
    set_recent_count(&tenant->jobs, tenant->jobs.recent_count + key_count);
}

void tenant_end_job(struct tenant *tenant, size_t key_count, uint64_t duration_us)
{
    NK_ASSERT(tenant->jobs.item_count > 0);
    tenant->jobs.item_count--;
    tenant->jobs.record_count -= key_count * RECORDS_PER_LOOKUP;
    measure_item(tenant, &tenant->jobs, duration_us);
}

/* ---- Slots ---- */

size_t scheduler_slot_count(const struct host *host)
{
    return nk_max_size(host->config->memory.scan_bytes / SLOT_BYTES, SLOTS_MIN);
}

bool scheduler_has_free_slot(const struct host *host)
{
    return host->scheduler->used_slot_count < scheduler_slot_count(host);
}

void scheduler_set_scan_waiting(struct host *host, bool is_waiting)
{
    host->scheduler->scan_is_waiting = is_waiting;
}

static bool may_claim_slot(const struct tenant *waiting, const struct tenant *holder)
{
    const struct fair_queue *turns = &waiting->scheduler->by_time;
    return waiting != holder && waiting->slot_count == 0 &&
           fair_queue_debt(turns, waiting->name) <= fair_queue_debt(turns, holder->name);
}

bool scheduler_slot_is_wanted(const struct host *host, const struct tenant *tenant)
{
    const struct scheduler *scheduler = host->scheduler;
    NK_LIST_FOR_EACH (struct tenant, other, &scheduler->waiting, link) {
        if (other->lanes[SCHEDULER_SLOT].queue.count > 0 && may_claim_slot(other, tenant)) {
            return true;
        }
    }
    return scheduler->scan_is_waiting && may_claim_slot(&scheduler->native, tenant);
}

size_t tenant_slot_count(const struct tenant *tenant)
{
    return tenant->slot_count;
}

void scheduler_take_slot(struct host *host, struct tenant *tenant)
{
    NK_ASSERT(scheduler_has_free_slot(host));
    host->scheduler->used_slot_count++;
    tenant->slot_count++;
}

void scheduler_release_slot(struct host *host, struct tenant *tenant)
{
    NK_ASSERT(tenant->slot_count > 0);
    host->scheduler->used_slot_count--;
    tenant->slot_count--;
}

/* ---- Waiting ---- */

/* Returns the size of waiting requests, in which each request also counts with its share of the
 * memory. One limit on that size therefore bounds the number of requests too. */
static size_t weigh_requests(const struct host *host, size_t count, size_t bytes)
{
    return bytes + count * (host->config->memory.pending_bytes / NK_SHARDHOST_REQUESTS_MAX);
}

static size_t weigh_total(const struct host *host, const struct pending_total *total)
{
    return weigh_requests(host, total->count, total->bytes);
}

static bool has_memory(const struct host *host, const struct pending_total *started)
{
    return weigh_total(host, started) <= host->config->memory.pending_bytes / STARTED_DIVISOR;
}

bool scheduler_is_within_share(struct host *host, const struct request *request)
{
    const struct tenant *tenant = scheduler_tenant(host, request_tenant(request));
    size_t held = request_is_renewal(request)
                      ? weigh_total(host, &tenant->started_renewals)
                      : weigh_total(host, &tenant->started) + weigh_total(host, &tenant->queued);
    size_t other_count = host->scheduler->keyspaces.count;
    return other_count > 0 &&
           held <= host->config->memory.pending_bytes / STARTED_DIVISOR / other_count;
}

/* Ignores the time slice, which the caller checks. */
static bool is_available(const struct host *host, struct tenant *tenant,
                         enum scheduler_resource resource)
{
    const struct scheduler *scheduler = host->scheduler;
    unsigned thread_count = host->env->worker.read_threads > 0 ? host->env->worker.read_threads : 1;
    switch (resource) {
    case SCHEDULER_LOOP:
        /* One unavailable shard must not delay the native requests to all others. */
        return is_native(tenant) || has_memory(host, &tenant->started);
    case SCHEDULER_RENEWAL:
        return has_memory(host, &tenant->started_renewals);
    case SCHEDULER_LOG:
        release_entries(host, tenant);
        return window_is_open(host, &tenant->log, 1);
    case SCHEDULER_WORKER:
        return window_is_open(host, &tenant->jobs, thread_count);
    default:
        /* Two queries for each thread keep the threads busy. A query can hold its slot for long, so
         * the last slot is reserved for the tenants that have none. */
        return tenant->slot_count < 2 * (size_t)thread_count &&
               scheduler->used_slot_count + (tenant->slot_count > 0) < scheduler_slot_count(host);
    }
}

static struct pending_lane *lane_of(const struct request *request, struct tenant *tenant,
                                    enum scheduler_resource resource)
{
    return resource == SCHEDULER_LOG && is_native(tenant)
               ? &request->replica->requests.native_writes
               : &tenant->lanes[resource];
}

static struct pending_lane *lane_of_turn(struct nk_list *turn)
{
    return NK_CONTAINER_OF(turn, struct pending_lane, turn);
}

/* Returns whether a request has waited for a resource, or for a prefetch after it was admitted. */
static bool has_had_turn(const struct request *request, enum scheduler_resource resource)
{
    return request_has_awaited(request, resource) ||
           (resource == SCHEDULER_LOG && request->blocks_prefetched);
}

static bool may_start(const struct request *request, struct tenant *tenant,
                      enum scheduler_resource resource)
{
    return (lane_of(request, tenant, resource)->queue.count == 0 ||
            has_had_turn(request, resource)) &&
           is_available(request->replica->host, tenant, resource);
}

bool scheduler_admits(const struct request *request, enum scheduler_resource resource)
{
    return may_start(request, scheduler_tenant_of(request), resource);
}

const struct pending_total *scheduler_backlog(const struct host *host)
{
    return &host->scheduler->queued;
}

/* Returns the largest lane of the tenant that has queued the most. */
static struct pending_queue *find_largest_lane(const struct host *host)
{
    struct scheduler *scheduler = host->scheduler;
    const struct tenant *largest = &scheduler->native;
    NK_LIST_FOR_EACH (struct tenant, tenant, &scheduler->waiting, link) {
        if (weigh_total(host, &tenant->queued) > weigh_total(host, &largest->queued)) {
            largest = tenant;
        }
    }
    struct fair_queue *queues[] = {&scheduler->by_bytes, &scheduler->by_time, &scheduler->by_time};
    struct pending_queue *found = NULL;
    size_t found_bytes = 0;
    for (size_t i = 0; i < NK_COUNT_OF(queues); i++) {
        struct nk_list *lanes = fair_queue_items(queues[i], owner_of(largest, i == 2));
        NK_LIST_FOR_EACH (struct pending_lane, lane, lanes, turn) {
            size_t bytes = weigh_requests(host, lane->queue.count, lane->queue.bytes);
            found = bytes > found_bytes ? &lane->queue : found;
            found_bytes = nk_max_size(bytes, found_bytes);
        }
    }
    return found;
}

static void reject_excess_requests(struct host *host)
{
    struct pending_queue *lane;
    while (weigh_total(host, &host->scheduler->queued) >
               host->config->memory.pending_bytes / QUEUE_DIVISOR &&
           (lane = find_largest_lane(host)) != NULL) {
        struct pending *newest = NK_CONTAINER_OF(lane->list.prev, struct pending, link);
        replies_add(host->replies, newest->request.caller, NK_BUSY,
                    "OVERLOADED: too many pending requests of this tenant", NULL);
        pending_free(&host->pending, &newest);
        nk_counter_add(&host->metrics.tenant_rejections, 1);
    }
}

/* Puts a lane behind the other lanes of its owner, and returns that owner. */
static struct nk_bytes await_turn(struct tenant *tenant, struct pending_lane *lane, bool is_log)
{
    struct scheduler *scheduler = tenant->scheduler;
    struct nk_bytes owner = owner_of(tenant, lane == &tenant->lanes[SCHEDULER_RENEWAL]);
    nk_list_remove(&lane->turn);
    nk_list_append(fair_queue_items(is_log ? &scheduler->by_bytes : &scheduler->by_time, owner),
                   &lane->turn);
    return owner;
}

static void enqueue(const struct request *request, struct tenant *tenant,
                    enum scheduler_resource resource)
{
    struct host *host = request->replica->host;
    struct request queued = *request;
    queued.total = &tenant->queued;
    struct pending *pending = pending_new(&host->pending, &queued);
    pending->request.awaited_resources |= 1u << resource;

    /* Only a read that has waited for its read index needs a worker. */
    bool needs_loop = resource == SCHEDULER_LOOP || resource == SCHEDULER_RENEWAL;
    pending->request.read_index_applied |= !needs_loop && !request_is_write(request);

    /* A request does not wait twice in one lane, nor resume behind those that have not started. A
     * watch does not wait for all the listings of its keyspace. */
    bool is_first = has_had_turn(request, resource) || (needs_loop && request->total != NULL) ||
                    (resource == SCHEDULER_SLOT &&
                     request->op == NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_KEYSPACE_POLL);
    struct pending_lane *lane = lane_of(request, tenant, resource);
    (is_first ? pending_queue_prepend : pending_queue_append)(&host->pending, &lane->queue,
                                                              pending);
    pending_set_reject_time(&host->pending, pending);
    if (!nk_list_linked(&lane->turn)) {
        (void)await_turn(tenant, lane, resource == SCHEDULER_LOG);
    }
    if (!nk_list_linked(&tenant->link)) {
        nk_list_append(&host->scheduler->waiting, &tenant->link);
    }
    nk_counter_add(&host->metrics.tenant_waits, 1);
    reject_excess_requests(host);
}

void scheduler_enqueue(const struct request *request, enum scheduler_resource resource)
{
    enqueue(request, scheduler_tenant_of(request), resource);
}

static void take_from_lane(struct pending_lane *lane, const struct replica *replica,
                           struct nk_list *out_requests)
{
    NK_LIST_FOR_EACH_SAFE (struct pending, pending, &lane->queue.list, link) {
        if (pending->request.replica == replica) {
            pending_move(pending, out_requests);
        }
    }
}

void scheduler_take_writes(struct replica *replica, struct nk_list *out_requests)
{
    take_from_lane(&replica->requests.native_writes, replica, out_requests);
    nk_list_remove(&replica->requests.native_writes.turn);
    NK_LIST_FOR_EACH (struct tenant, tenant, &replica->host->scheduler->waiting, link) {
        take_from_lane(&tenant->lanes[SCHEDULER_LOG], replica, out_requests);
    }
}

void scheduler_take_requests(struct replica *replica, struct nk_list *out_requests)
{
    scheduler_take_writes(replica, out_requests);
    NK_LIST_FOR_EACH (struct tenant, tenant, &replica->host->scheduler->waiting, link) {
        for (size_t i = 0; i < SCHEDULER_RESOURCE_COUNT; i++) {
            take_from_lane(&tenant->lanes[i], replica, out_requests);
        }
    }
}

/* ---- Serving ---- */

static void run_step(const struct request *request, struct tenant *tenant,
                     void (*serve)(const struct request *request))
{
    struct host *host = request->replica->host;
    uint64_t started_us = host_now_us(host);
    struct request started = *request;
    started.total = request_is_renewal(request) ? &tenant->started_renewals : &tenant->started;
    select_instance(host, tenant, request->outline.instance, request->outline.command);
    serve(&started);
    uint64_t duration_us = host_now_us(host) - started_us;
    charge_time(tenant, request_is_renewal(request), duration_us);
    host->scheduler->served_us += cost_us(duration_us);
}

static bool has_time(const struct host *host)
{
    return host->scheduler->served_us < host->config->limits.time_slice_us;
}

void scheduler_serve(const struct request *request, void (*serve)(const struct request *request))
{
    struct tenant *tenant = scheduler_tenant_of(request);
    enum scheduler_resource resource =
        request_is_renewal(request) ? SCHEDULER_RENEWAL : SCHEDULER_LOOP;
    if (has_time(request->replica->host) && may_start(request, tenant, resource)) {
        fair_queue_begin_turn(&tenant->scheduler->by_time,
                              owner_of(tenant, resource == SCHEDULER_RENEWAL));
        run_step(request, tenant, serve);
    } else {
        enqueue(request, tenant, resource);
    }
}

/* Accepts a lane whose first request can be served, and an empty lane, which the caller unlinks.
 * `context` points to the check for a lane of writes, and is NULL for the other lanes. */
static bool lane_is_ready(struct nk_list *turn, void *context)
{
    const struct pending_lane *lane = lane_of_turn(turn);
    const struct pending *first = pending_first(&lane->queue.list);
    if (first == NULL || context != NULL) {
        return first == NULL || (*(scheduler_write_check **)context)(&first->request);
    }
    struct tenant *tenant = NK_CONTAINER_OF(first->request.total, struct tenant, queued);
    return is_available(first->request.replica->host, tenant,
                        (enum scheduler_resource)(lane - tenant->lanes));
}

/* Returns the next lane of writes if `can_proceed` is set, and otherwise the next other lane. */
static struct pending_lane *find_lane(const struct host *host, scheduler_write_check *can_proceed)
{
    struct scheduler *scheduler = host->scheduler;
    for (;;) {
        if (can_proceed == NULL) {
            fair_queue_forget_idle(&scheduler->by_time);
        }
        struct nk_list *turn =
            can_proceed != NULL
                ? fair_queue_find(&scheduler->by_bytes, lane_is_ready, (void *)&can_proceed)
                : fair_queue_find(&scheduler->by_time, lane_is_ready, NULL);
        if (turn == NULL || lane_of_turn(turn)->queue.count > 0) {
            return turn != NULL ? lane_of_turn(turn) : NULL;
        }
        nk_list_remove(turn);
    }
}

bool scheduler_write_is_next(const struct request *write, scheduler_write_check *can_proceed)
{
    const struct host *host = write->replica->host;
    const struct fair_queue *turns = &host->scheduler->by_bytes;
    const struct pending_lane *lane = can_proceed != NULL ? find_lane(host, can_proceed) : NULL;
    return lane == NULL ||
           fair_queue_debt(turns, request_tenant(write)) <=
               fair_queue_debt(turns, request_tenant(&pending_first(&lane->queue.list)->request));
}

static bool resume_request(struct host *host, scheduler_write_check *can_proceed,
                           void (*serve)(const struct request *request))
{
    struct pending_lane *lane = has_time(host) ? find_lane(host, can_proceed) : NULL;
    if (lane == NULL) {
        return false;
    }
    struct pending *pending = pending_first(&lane->queue.list);
    struct tenant *tenant = NK_CONTAINER_OF(pending->request.total, struct tenant, queued);
    struct nk_bytes owner = await_turn(tenant, lane, can_proceed != NULL);
    if (can_proceed == NULL) {
        fair_queue_begin_turn(&host->scheduler->by_time, owner);
    }
    pending_resume(pending);
    if (pending->request.deadline_us > host_now_us(host)) {
        run_step(&pending->request, tenant, serve);
    }
    pending_free(&host->pending, &pending);
    return true;
}

bool scheduler_resume(struct host *host, scheduler_write_check *can_proceed,
                      void (*serve)(const struct request *request))
{
    bool has_resumed_write = can_proceed != NULL && resume_request(host, can_proceed, serve);
    return resume_request(host, NULL, serve) || has_resumed_write;
}

bool scheduler_has_work(const struct host *host, scheduler_write_check *can_proceed)
{
    return (can_proceed != NULL && find_lane(host, can_proceed) != NULL) ||
           find_lane(host, NULL) != NULL;
}

static void decay_tenant(struct tenant *tenant, uint64_t shift)
{
    tenant->usage_us >>= shift;
    set_recent_count(&tenant->log, tenant->log.recent_count >> shift);
    set_recent_count(&tenant->jobs, tenant->jobs.recent_count >> shift);
}

/* Logs a keyspace whose requests are waiting while it uses about half of a core or more. */
static void report_busy_keyspace(struct host *host, struct tenant *tenant)
{
    if (!tenant->is_reported && tenant->usage_us >= USAGE_HALF_LIFE_US &&
        tenant->queued.count > 0) {
        char text[NK_KEYSPACE_NAME_BYTES_MAX + 1] = {0};
        memcpy(text, tenant->name.data, nk_min_size(tenant->name.size, sizeof text - 1));
        nk_log_info(&host->env->log, "shardhost", "keyspace is using its whole share",
                    NK_LOG_TEXT("keyspace", text));
        tenant->is_reported = true;
    }
}

/* Counts the new usage of the keyspaces, halves the usage `count` times, and forgets the tenants
 * that have become idle. */
static void decay_usage(struct host *host, uint64_t count)
{
    struct scheduler *scheduler = host->scheduler;
    uint64_t shift = nk_min_u64(count, 63);
    decay_tenant(&scheduler->native, shift);
    struct nk_map_entry *entry;
    for (size_t position = 0; (entry = nk_map_next(&scheduler->keyspaces, &position)) != NULL;) {
        struct tenant *tenant = entry->value;
        count_time(host, tenant);
        report_busy_keyspace(host, tenant);
        decay_tenant(tenant, shift);
        release_entries(host, tenant);
        if (tenant->usage_us == 0 && !holds_requests(tenant) && tenant->log.item_count == 0 &&
            tenant->jobs.item_count == 0 && tenant->slot_count == 0) {
            (void)nk_map_remove(&scheduler->keyspaces, tenant->name);
            decay_tenant(tenant, 63);
            deinit_tenant(tenant);
            nk_free(tenant);
        }
    }
}

uint64_t scheduler_tick(struct host *host)
{
    struct scheduler *scheduler = host->scheduler;
    scheduler->served_us = 0;
    NK_LIST_FOR_EACH_SAFE (struct tenant, tenant, &scheduler->waiting, link) {
        if (tenant->queued.count == 0) {
            nk_list_remove(&tenant->link);
        }
    }
    uint64_t count = (host->tick_us - scheduler->decayed_us) / USAGE_HALF_LIFE_US;
    if (count > 0) {
        scheduler->decayed_us += count * USAGE_HALF_LIFE_US;
        decay_usage(host, count);
    }
    return UINT64_MAX;
}

void scheduler_open(struct host *host)
{
    struct scheduler *scheduler = nk_alloc_zero(1, sizeof *scheduler);
    nk_map_init(&scheduler->keyspaces);
    init_tenant(scheduler, &scheduler->native);
    nk_list_init(&scheduler->waiting);
    fair_queue_init(&scheduler->by_bytes, SHARED_QUEUE_SHARDHOST_LOG);
    fair_queue_init(&scheduler->by_time, SHARED_QUEUE_SHARDHOST_LOOP);
    host->scheduler = scheduler;
}

void scheduler_close(struct host *host)
{
    struct scheduler *scheduler = host->scheduler;
    NK_ASSERT(scheduler->used_slot_count == 0);
    struct nk_map_entry *entry;
    for (size_t position = 0; (entry = nk_map_next(&scheduler->keyspaces, &position)) != NULL;) {
        deinit_tenant(entry->value);
        nk_free(entry->value);
    }
    nk_map_deinit(&scheduler->keyspaces);
    deinit_tenant(&scheduler->native);
    fair_queue_deinit(&scheduler->by_bytes);
    fair_queue_deinit(&scheduler->by_time);
    nk_free(scheduler);
    host->scheduler = NULL;
}
