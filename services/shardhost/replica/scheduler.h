#pragma once

/* Divides a shardhost among its tenants. Each keyspace is a *tenant*, and all native requests
 * together are one more.
 *
 * A request proceeds at once if the resource that it needs is available. Otherwise, a copy waits in
 * its tenant's queue for that resource. The next request to be served belongs to the tenant with
 * the lowest *usage*, which is the time that the tenant's recent requests have taken on the event
 * loop, on workers and in apply, plus a charge for their log entries. The section "Tenants" of
 * services/shardhost/README.md gives the reasons.
 *
 * All functions must be called on the event loop thread. */

#include "services/shardhost/replica/replica.h"

enum scheduler_resource {
    /* Time on the event loop. Each iteration serves requests for one time slice. A keyspace also
     * waits here while its started requests hold an eighth of memory.pending_bytes. */
    SCHEDULER_LOOP,

    /* Space among the unapplied entries of a keyspace's shard. Native writes do not wait for it,
     * because write.h limits them for each shard. */
    SCHEDULER_LOG,

    /* A worker for a read of a fixed number of records. */
    SCHEDULER_WORKER,

    /* A share of memory.scan_bytes, which a query or a scan holds from its first slice to its last
     * one. */
    SCHEDULER_SLOT,
    SCHEDULER_RESOURCE_COUNT,
};

/* A tenant is forgotten when it is idle. A pointer is therefore valid only during the current call,
 * or while the tenant holds a job, a slot or a waiting request. */
struct tenant;

void scheduler_open(struct host *host);
void scheduler_close(struct host *host);

/* Returns the tenant of the keyspace `name`, or the native tenant if `name` is empty. */
struct tenant *scheduler_tenant(struct host *host, struct nk_bytes name);
struct tenant *scheduler_tenant_of(const struct request *request);

/* Returns the name of the request's keyspace, which is empty for the native tenant. */
struct nk_bytes scheduler_keyspace_of(const struct request *request);

/* Returns whether `tenant` has used no more than `other`. */
bool tenant_precedes(const struct tenant *tenant, const struct tenant *other);

/* ---- Waiting ---- */

/* Returns whether a request may use the resource now, which requires that no earlier request of its
 * tenant is waiting for it. */
bool scheduler_admits(const struct request *request, enum scheduler_resource resource);

/* Queues a copy of a request that has had no effect. The copy is served again from the start, with
 * the bit of `resource` set in `awaited_resources`.
 *
 * The queues share a quarter of memory.pending_bytes. When that is exhausted, the newest requests
 * of the tenant with the largest queues are rejected with NK_BUSY, which may include this one. */
void scheduler_enqueue(const struct request *request, enum scheduler_resource resource);

/* Passes a request to `serve` and charges the time, or queues the request for SCHEDULER_LOOP. */
void scheduler_serve(const struct request *request, void (*serve)(const struct request *request));

/* Starts a new time slice. Must be called once in each tick, before scheduler_resume. */
uint64_t scheduler_tick(struct host *host);

/* Returns whether a write that waits for SCHEDULER_LOG would now be proposed or rejected. */
typedef bool scheduler_write_check(const struct request *write);

/* Passes waiting requests to `serve` until the time slice ends. Unless `last` is NULL, only the
 * tenants that precede it are served. Returns whether there were any such requests. */
bool scheduler_resume(struct host *host, const struct tenant *last,
                      scheduler_write_check *can_proceed,
                      void (*serve)(const struct request *request));

/* Returns whether a waiting request could be served now. */
bool scheduler_has_work(const struct host *host, scheduler_write_check *can_proceed);

/* Returns the number of waiting requests, and their size. */
struct scheduler_backlog {
    size_t count;
    size_t bytes;
};
struct scheduler_backlog scheduler_backlog(const struct host *host);

/* Moves the waiting requests for a replica to the wait list `out_requests` (pending_move). */
void scheduler_take_requests(struct replica *replica, struct nk_list *out_requests);

/* ---- Accounting ---- */

/* Adds time to the usage of a tenant. */
void tenant_charge(struct tenant *tenant, uint64_t duration_us);

/* Records that `write` has been proposed at `index`. Applying it reads or writes at most about
 * `record_count` records. */
void scheduler_add_entry(const struct request *write, raft_index index, size_t record_count);

/* Charges the time that a leader has taken to apply an entry. */
void tenant_charge_entry(struct tenant *tenant, uint64_t duration_us);

/* Charges an applied entry if the replica leads, and discards the counters of a keyspace that the
 * entry has deleted. Every replica must call it, because any of them can have counters. */
void scheduler_observe_result(struct replica *replica, const struct kv_result *result,
                              uint64_t duration_us);

/* Record the start and the end of a job for SCHEDULER_WORKER that looks up `key_count` keys. */
void tenant_begin_job(struct tenant *tenant, size_t key_count);
void tenant_end_job(struct tenant *tenant, size_t key_count, uint64_t duration_us);

/* Returns the number of slots, each of which stands for an equal share of memory.scan_bytes. */
size_t scheduler_slot_count(const struct host *host);
bool scheduler_has_free_slot(const struct host *host);

/* Records whether the native tenant has a scan that is waiting only for a slot. */
void scheduler_set_scan_waiting(struct host *host, bool is_waiting);

/* Returns whether another tenant that precedes `tenant` is waiting for a slot, and holds none. */
bool scheduler_slot_is_wanted(const struct host *host, const struct tenant *tenant);

size_t tenant_slot_count(const struct tenant *tenant);
void scheduler_take_slot(struct host *host, struct tenant *tenant);
void scheduler_release_slot(struct host *host, struct tenant *tenant);
