#include "services/shardhost/replica/scheduler.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/keyspace_instance.h"
#include "common/base/map.h"
#include "proto/wire.h"
#include "services/shardhost/replica/keyspace_usage.h"

/* The numbers of the fields `purge`, `drop` and `instance` of a KeyspaceWrite, and of the field
 * `instance` of a KeyspaceRead. */
#define PURGE_FIELD          14
#define DROP_FIELD           15
#define WRITE_INSTANCE_FIELD 23
#define READ_INSTANCE_FIELD  9

/* The usage of all tenants is halved at this interval. A tenant that has been idle can therefore
 * overtake a busy tenant for about this long. */
#define USAGE_HALF_LIFE_US   (100 * NK_US_PER_MS)

/* A log entry is charged one microsecond for each of these units. The charge stands for the work
 * that is not measured, which is the entry's replication, its flush and its compactions. */
#define LOG_UNIT_BYTES       ((size_t)64)

/* A window holds the work of this many time slices, according to the recent measurements. */
#define WINDOW_SLICES        10

/* A window also holds at most this many records, which take about as long to apply. A lookup on
 * disk counts as several records, and so does a large entry. */
#define WINDOW_RECORDS       ((size_t)16384)
#define RECORDS_PER_LOOKUP   ((size_t)16)
#define RECORD_BYTES         ((size_t)256)

/* Once the other tenants have started more than one part in COMPETITION_DIVISOR of the recent
 * records of a resource, a window holds only SHARED_RECORDS. */
#define COMPETITION_DIVISOR  16
#define SHARED_RECORDS       (WINDOW_RECORDS / 8)

/* The latest measurement has a weight of one in this number in a window's average. */
#define AVERAGE_DIVISOR      8

/* There are as many slots as can have SLOT_BYTES each, but at least SLOTS_MIN. */
#define SLOT_BYTES           ((size_t)(16 * NK_MIB))
#define SLOTS_MIN            ((size_t)4)

/* The queues of all tenants, and the started requests of one keyspace, may use these fractions of
 * memory.pending_bytes. */
#define QUEUE_DIVISOR        4
#define STARTED_DIVISOR      8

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
    uint64_t usage_us;

    /* The time that has not been added to the keyspace's counters (keyspace_usage.h), and the
     * instance of the latest request or entry, to which that time belongs. */
    uint64_t uncounted_us;
    uint64_t instance;

    /* The tenant is linked into scheduler->waiting at least while any of its queues has a request.
     * The queues take turns, starting with `next_resource`. */
    struct nk_list link;
    struct pending_queue queues[SCHEDULER_RESOURCE_COUNT];
    unsigned next_resource;

    /* The requests of a keyspace that wait outside of its queues, for example for an election, for
     * an entry to be applied or for a worker. */
    struct pending_total started;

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
    tenant->log.recent_total = &scheduler->recent_log_total;
    tenant->jobs.recent_total = &scheduler->recent_jobs_total;
    nk_list_init(&tenant->link);
    for (size_t i = 0; i < SCHEDULER_RESOURCE_COUNT; i++) {
        pending_queue_init(&tenant->queues[i]);
    }
}

static void free_tenant(struct tenant *tenant)
{
    NK_ASSERT(tenant->started.count == 0);
    nk_list_remove(&tenant->link);
    nk_buf_deinit(&tenant->entries);
    nk_free(tenant);
}

struct tenant *scheduler_tenant(struct host *host, struct nk_bytes name)
{
    struct scheduler *scheduler = host->scheduler;
    if (name.size == 0) {
        return &scheduler->native;
    }
    struct tenant *tenant = nk_map_get(&scheduler->keyspaces, name);
    if (tenant == NULL) {
        tenant = nk_alloc_zero(1, sizeof *tenant);
        init_tenant(scheduler, tenant);
        (void)nk_map_put(&scheduler->keyspaces, name, tenant);
    }
    return tenant;
}

/* The name is the first field of every request to a keyspace. A request without a valid name is
 * rejected later, or lists the keyspaces for an operator. */
struct nk_bytes scheduler_keyspace_of(const struct request *request)
{
    struct wire_field name;
    bool has_name = request_is_for_keyspace(request) &&
                    wire_next(request->bytes, &(size_t){0}, &name) == NK_OK && name.number == 1 &&
                    name.type == WIRE_BYTES && name.bytes.size <= NK_KEYSPACE_NAME_BYTES_MAX;
    return has_name ? name.bytes : (struct nk_bytes){0};
}

struct tenant *scheduler_tenant_of(const struct request *request)
{
    return request->total != NULL
               ? NK_CONTAINER_OF(request->total, struct tenant, started)
               : scheduler_tenant(request->replica->host, scheduler_keyspace_of(request));
}

bool tenant_precedes(const struct tenant *tenant, const struct tenant *other)
{
    return tenant->usage_us <= other->usage_us;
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

void tenant_charge(struct tenant *tenant, uint64_t duration_us)
{
    add_usage(tenant, cost_us(duration_us));
}

/* ---- Counters ---- */

/* The keyspace that pays for a request. */
struct payer {
    /* NK_KEYSPACE_DELETED if the request removes the data of a deleted keyspace. */
    uint64_t instance;
    bool is_drop;
};

/* Reads a packed KeyspaceWrite or KeyspaceRead without decoding it. */
static struct payer parse_payer(struct nk_bytes message, bool is_write)
{
    struct payer payer = {0};
    bool is_purge = false;
    struct wire_field field;
    for (size_t position = 0; wire_next(message, &position, &field) == NK_OK;) {
        if (field.number == (is_write ? WRITE_INSTANCE_FIELD : READ_INSTANCE_FIELD)) {
            payer.instance = field.value;
        }
        is_purge |= is_write && field.number == PURGE_FIELD;
        payer.is_drop |= is_write && field.number == DROP_FIELD;
    }
    payer.instance = is_purge || payer.is_drop ? NK_KEYSPACE_DELETED : payer.instance;
    return payer;
}

static void count_time(struct host *host, struct tenant *tenant, struct nk_bytes name)
{
    if (tenant->uncounted_us > 0 && tenant->instance != NK_KEYSPACE_DELETED) {
        keyspace_usage_add_time(host, name, tenant->instance, tenant->uncounted_us);
    }
    tenant->uncounted_us = 0;
}

/* Assigns the following charges to an instance. All instances of a name share one tenant. */
static void select_instance(struct host *host, struct tenant *tenant, struct nk_bytes name,
                            uint64_t instance)
{
    if (instance != tenant->instance) {
        count_time(host, tenant, name);
        tenant->instance = instance;
    }
}

void scheduler_observe_result(struct replica *replica, const struct kv_result *result,
                              uint64_t duration_us)
{
    struct host *host = replica->host;
    struct nk_bytes name = result->keyspace_name;
    if (name.size > 0 && (replica->is_leader || result->keyspace_id == 0)) {
        struct payer payer = parse_payer(result->keyspace_request, true);
        select_instance(host, scheduler_tenant(host, name), name, payer.instance);

        /* A keyspace that still has data has rejected the deletion. */
        if (payer.is_drop && result->keyspace_id == 0) {
            keyspace_usage_forget(host, name);
        }
    }
    if (replica->is_leader) {
        tenant_charge_entry(scheduler_tenant(host, name), duration_us);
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

void scheduler_add_entry(const struct request *write, raft_index index, size_t record_count)
{
    struct replica *replica = write->replica;
    struct tenant *tenant = scheduler_tenant_of(write);
    add_usage(tenant, write->bytes.size / LOG_UNIT_BYTES);

    /* With little memory, the entries of one keyspace must still leave space for other requests. */
    size_t window_bytes = replica->host->config->memory.pending_bytes / NK_GROUP_COMMIT_DIVISOR;
    size_t record_bytes = nk_min_size(RECORD_BYTES, window_bytes / WINDOW_RECORDS + 1);
    struct proposed_entry entry = {index, record_count + write->bytes.size / record_bytes};
    set_recent_count(&tenant->log, tenant->log.recent_count + entry.record_count);
    if (!request_is_for_keyspace(write)) {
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
    return waiting != holder && waiting->slot_count == 0 && tenant_precedes(waiting, holder);
}

bool scheduler_slot_is_wanted(const struct host *host, const struct tenant *tenant)
{
    const struct scheduler *scheduler = host->scheduler;
    NK_LIST_FOR_EACH (struct tenant, other, &scheduler->waiting, link) {
        if (other->queues[SCHEDULER_SLOT].count > 0 && may_claim_slot(other, tenant)) {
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

static bool has_memory(const struct host *host, const struct tenant *tenant)
{
    return weigh_requests(host, tenant->started.count, tenant->started.bytes) <
           host->config->memory.pending_bytes / STARTED_DIVISOR;
}

static bool is_available(const struct host *host, struct tenant *tenant,
                         enum scheduler_resource resource)
{
    const struct scheduler *scheduler = host->scheduler;
    unsigned thread_count = host->env->worker.read_threads > 0 ? host->env->worker.read_threads : 1;
    switch (resource) {
    case SCHEDULER_LOOP:
        return scheduler->served_us < host->config->limits.time_slice_us &&
               has_memory(host, tenant);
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

static bool may_start(const struct request *request, struct tenant *tenant,
                      enum scheduler_resource resource)
{
    return (tenant->queues[resource].count == 0 || request_has_awaited(request, resource)) &&
           is_available(request->replica->host, tenant, resource);
}

bool scheduler_admits(const struct request *request, enum scheduler_resource resource)
{
    return may_start(request, scheduler_tenant_of(request), resource);
}

static void add_queues(const struct tenant *tenant, struct scheduler_backlog *backlog)
{
    for (size_t i = 0; i < SCHEDULER_RESOURCE_COUNT; i++) {
        backlog->count += tenant->queues[i].count;
        backlog->bytes += tenant->queues[i].bytes;
    }
}

static bool has_requests(const struct tenant *tenant)
{
    struct scheduler_backlog backlog = {0};
    add_queues(tenant, &backlog);
    return backlog.count > 0;
}

struct scheduler_backlog scheduler_backlog(const struct host *host)
{
    struct scheduler_backlog backlog = {0};
    NK_LIST_FOR_EACH (struct tenant, tenant, &host->scheduler->waiting, link) {
        add_queues(tenant, &backlog);
    }
    return backlog;
}

static size_t queue_bytes(const struct host *host, const struct pending_queue *queue)
{
    return weigh_requests(host, queue->count, queue->bytes);
}

/* Returns the largest queue of the tenant with the largest queues, or NULL if the queues of all
 * tenants are within their limit. */
static struct pending_queue *find_excess_queue(const struct host *host)
{
    struct pending_queue *excess = NULL;
    size_t excess_bytes = 0;
    size_t total_bytes = 0;
    NK_LIST_FOR_EACH (struct tenant, tenant, &host->scheduler->waiting, link) {
        struct pending_queue *largest = &tenant->queues[0];
        size_t tenant_bytes = 0;
        for (size_t i = 0; i < SCHEDULER_RESOURCE_COUNT; i++) {
            size_t bytes = queue_bytes(host, &tenant->queues[i]);
            largest = bytes > queue_bytes(host, largest) ? &tenant->queues[i] : largest;
            tenant_bytes += bytes;
        }
        if (tenant_bytes > excess_bytes) {
            excess = largest;
            excess_bytes = tenant_bytes;
        }
        total_bytes += tenant_bytes;
    }
    return total_bytes > host->config->memory.pending_bytes / QUEUE_DIVISOR ? excess : NULL;
}

static void enqueue(const struct request *request, struct tenant *tenant,
                    enum scheduler_resource resource)
{
    struct host *host = request->replica->host;
    struct request queued = *request;
    queued.total = NULL;
    struct pending *pending = pending_new(&host->pending, &queued);
    pending->request.awaited_resources |= 1u << resource;

    /* Only a read that has waited for its read index needs a worker. */
    pending->request.read_index_applied |= resource != SCHEDULER_LOOP && !request_is_write(request);

    /* A request does not wait twice in one queue, nor resume behind those that have not started. A
     * watch does not wait for all the listings of its keyspace. */
    bool is_first = request_has_awaited(request, resource) ||
                    (resource == SCHEDULER_LOOP && request->total != NULL) ||
                    (resource == SCHEDULER_SLOT &&
                     request->op == NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_KEYSPACE_POLL);
    (is_first ? pending_queue_prepend : pending_queue_append)(&host->pending,
                                                              &tenant->queues[resource], pending);
    pending_set_reject_time(&host->pending, pending);
    if (!nk_list_linked(&tenant->link)) {
        nk_list_append(&host->scheduler->waiting, &tenant->link);
    }
    nk_counter_add(&host->metrics.tenant_waits, 1);

    struct pending_queue *excess;
    while ((excess = find_excess_queue(host)) != NULL) {
        struct pending *newest = NK_CONTAINER_OF(excess->list.prev, struct pending, link);
        replies_add(host->replies, newest->request.caller, NK_BUSY,
                    "OVERLOADED: too many pending requests of this tenant", NULL);
        pending_free(&host->pending, &newest);
        nk_counter_add(&host->metrics.tenant_rejections, 1);
    }
}

void scheduler_enqueue(const struct request *request, enum scheduler_resource resource)
{
    enqueue(request, scheduler_tenant_of(request), resource);
}

void scheduler_take_requests(struct replica *replica, struct nk_list *out_requests)
{
    NK_LIST_FOR_EACH (struct tenant, tenant, &replica->host->scheduler->waiting, link) {
        for (size_t i = 0; i < SCHEDULER_RESOURCE_COUNT; i++) {
            NK_LIST_FOR_EACH_SAFE (struct pending, pending, &tenant->queues[i].list, link) {
                if (pending->request.replica == replica) {
                    pending_move(pending, out_requests);
                }
            }
        }
    }
}

/* ---- Serving ---- */

static void run_step(const struct request *request, struct tenant *tenant,
                     void (*serve)(const struct request *request))
{
    struct host *host = request->replica->host;
    uint64_t started_us = host_now_us(host);

    /* Native requests are not counted, because one unavailable shard would delay all others. */
    struct request started = *request;
    started.total = tenant != &host->scheduler->native ? &tenant->started : NULL;
    if (started.total != NULL) {
        select_instance(host, tenant, scheduler_keyspace_of(request),
                        parse_payer(request->bytes, request_is_write(request)).instance);
    }
    serve(&started);
    uint64_t duration_us = host_now_us(host) - started_us;
    tenant_charge(tenant, duration_us);
    host->scheduler->served_us += cost_us(duration_us);
}

void scheduler_serve(const struct request *request, void (*serve)(const struct request *request))
{
    struct tenant *tenant = scheduler_tenant_of(request);
    if (may_start(request, tenant, SCHEDULER_LOOP)) {
        run_step(request, tenant, serve);
    } else {
        enqueue(request, tenant, SCHEDULER_LOOP);
    }
}

/* The queue whose first request is served next. `tenant` is NULL if there is none. */
struct choice {
    struct tenant *tenant;
    enum scheduler_resource resource;
};

/* Ignores the time slice, which the caller checks. */
static bool queue_is_ready(const struct host *host, struct choice queue,
                           scheduler_write_check *can_proceed)
{
    const struct pending *first = pending_first(&queue.tenant->queues[queue.resource].list);
    if (first == NULL || queue.resource == SCHEDULER_LOOP) {
        return first != NULL && has_memory(host, queue.tenant);
    }
    return queue.resource == SCHEDULER_LOG ? can_proceed(&first->request)
                                           : is_available(host, queue.tenant, queue.resource);
}

static struct choice choose_queue(const struct host *host, scheduler_write_check *can_proceed)
{
    struct choice best = {0};
    NK_LIST_FOR_EACH (struct tenant, tenant, &host->scheduler->waiting, link) {
        for (unsigned i = 0; i < SCHEDULER_RESOURCE_COUNT &&
                             (best.tenant == NULL || !tenant_precedes(best.tenant, tenant));
             i++) {
            struct choice queue = {tenant, (tenant->next_resource + i) % SCHEDULER_RESOURCE_COUNT};
            best = queue_is_ready(host, queue, can_proceed) ? queue : best;
        }
    }
    return best;
}

bool scheduler_resume(struct host *host, const struct tenant *last,
                      scheduler_write_check *can_proceed,
                      void (*serve)(const struct request *request))
{
    bool resumed = false;
    struct choice choice;
    while (host->scheduler->served_us < host->config->limits.time_slice_us &&
           (choice = choose_queue(host, can_proceed)).tenant != NULL &&
           (last == NULL || tenant_precedes(choice.tenant, last))) {
        struct pending *pending = pending_first(&choice.tenant->queues[choice.resource].list);
        choice.tenant->next_resource = choice.resource + 1;
        pending_resume(pending);
        if (pending->request.deadline_us > host_now_us(host)) {
            run_step(&pending->request, choice.tenant, serve);
        }
        pending_free(&host->pending, &pending);
        resumed = true;
    }
    return resumed;
}

bool scheduler_has_work(const struct host *host, scheduler_write_check *can_proceed)
{
    return choose_queue(host, can_proceed).tenant != NULL;
}

static void decay_tenant(struct tenant *tenant, uint64_t shift)
{
    tenant->usage_us >>= shift;
    set_recent_count(&tenant->log, tenant->log.recent_count >> shift);
    set_recent_count(&tenant->jobs, tenant->jobs.recent_count >> shift);
}

/* Logs a keyspace whose requests are waiting while it uses about half of a core or more. */
static void report_busy_keyspace(struct host *host, struct tenant *tenant, struct nk_bytes name)
{
    if (!tenant->is_reported && tenant->usage_us >= USAGE_HALF_LIFE_US && has_requests(tenant)) {
        char text[NK_KEYSPACE_NAME_BYTES_MAX + 1] = {0};
        memcpy(text, name.data, nk_min_size(name.size, NK_KEYSPACE_NAME_BYTES_MAX));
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
        struct nk_bytes name = nk_bytes_of(entry->key, entry->key_size);
        count_time(host, tenant, name);
        report_busy_keyspace(host, tenant, name);
        decay_tenant(tenant, shift);
        release_entries(host, tenant);
        if (tenant->usage_us == 0 && !has_requests(tenant) && tenant->log.item_count == 0 &&
            tenant->jobs.item_count == 0 && tenant->slot_count == 0 && tenant->started.count == 0) {
            (void)nk_map_remove(&scheduler->keyspaces, name);
            decay_tenant(tenant, 63);
            free_tenant(tenant);
        }
    }
}

uint64_t scheduler_tick(struct host *host)
{
    struct scheduler *scheduler = host->scheduler;
    scheduler->served_us = 0;
    NK_LIST_FOR_EACH_SAFE (struct tenant, tenant, &scheduler->waiting, link) {
        if (!has_requests(tenant)) {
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
    host->scheduler = scheduler;
}

void scheduler_close(struct host *host)
{
    struct scheduler *scheduler = host->scheduler;
    NK_ASSERT(scheduler_backlog(host).count == 0);
    NK_ASSERT(scheduler->used_slot_count == 0);
    struct nk_map_entry *entry;
    for (size_t position = 0; (entry = nk_map_next(&scheduler->keyspaces, &position)) != NULL;) {
        free_tenant(entry->value);
    }
    nk_map_deinit(&scheduler->keyspaces);
    nk_buf_deinit(&scheduler->native.entries);
    nk_free(scheduler);
    host->scheduler = NULL;
}
