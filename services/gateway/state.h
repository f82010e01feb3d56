#pragma once

/* The state of the gateway role, which only the files of this directory may access.
 *
 * The frontends pass requests and watches to the event loop thread through four lock-free queues.
 * Completion and cancellation can race, and the first thread to change `progress` from LIVE wins. A
 * canceled request is pushed onto the cancellation queue, and its `done` callback runs when the
 * event loop dequeues it.
 *
 * `submitted_count` counts the submitted requests and watches, and `released_count` counts those
 * whose final callback has run. Shutdown is complete when the two are equal. A frontend increments
 * `submitted_count` before it checks `stopping`, so shutdown cannot miss a request. */

#include "common/service/shared_bytes.h"
#include "services/gateway/api/cluster_watch.h"
#include "services/gateway/etcd/elections.h"
#include "services/gateway/gateway.h"
#include "services/gateway/health_poller.h"
#include "services/gateway/locks/lock_waits.h"
#include "services/gateway/metrics.h"
#include "services/gateway/request/deadlines.h"
#include "services/gateway/request/rate_limit.h"
#include "services/gateway/watch/key_watches.h"

struct gateway {
    /* The context is constant after init. */
    struct nk_service_context context;

    /* The frontend threads write the fields in this group, and the event loop reads them. */
    struct nk_mpsc submits;
    struct nk_mpsc cancels;
    struct nk_mpsc watch_opens;
    struct nk_mpsc watch_closes;
    _Atomic uint64_t submitted_count;
    _Atomic bool stopping;

    /* The time of the gRPC port's last heartbeat, or 0 if there has been no heartbeat. */
    _Atomic uint64_t port_heartbeat_us;

    /* A copy of `authorized_generation` at the end of the last tick. */
    _Atomic uint64_t permissions_generation;

    /* A copy for other threads. It does not change once it is nonzero. */
    _Atomic uint64_t short_cluster_id;

    /* The remaining fields belong to the event loop thread unless noted otherwise. */
    uint64_t released_count;
    struct nk_gossip_client *gossip_client;

    /* The generation of the cluster state that was last passed to the dispatcher and the
     * watches. */
    uint64_t generation;

    /* The generation of the router that was last passed to the health monitor. */
    uint64_t reported_generation;

    /* The watches that the budget has reclaimed. Any thread may add one. */
    struct nk_reclaim_queue reclaimed_watches;
    struct gateway_scheduler scheduler;
    struct gateway_step key_watches_step;
    struct gateway_deadlines deadlines;
    struct gateway_dispatcher *dispatcher;
    struct gateway_scans *scans;
    struct gateway_batches *batches;

    /* The RPC client that the admin proxy and the authorizer share. */
    struct nk_calls *calls;
    struct admin_proxy *admin;

    /* Any thread may check permissions. */
    struct gateway_authorizer *authorizer;

    /* The authorities for client certificates, or NULL without TLS. */
    struct nk_trust *trust;

    /* The generation of the authorizer against which the watches were last checked. */
    uint64_t authorized_generation;
    struct rate_limit rate_limit;

    /* The requests and watches that arrived before the user list was loaded, by deadline. */
    struct nk_heap waiting_requests;
    struct nk_heap waiting_watches;

    /* The generation of the authorizer against which those waiters were last checked. */
    uint64_t waiters_generation;

    /* Any thread may read the published JSON documents. */
    struct cluster_watches *cluster_watches;

    /* Any thread may report consumed responses. */
    struct key_watches *key_watches;
    struct lock_waits *lock_waits;

    /* The etcd API. Any thread may report consumed responses to `etcd_watches`. */
    struct keyspace_client keyspace_client;
    struct etcd_calls etcd_calls;
    struct etcd_watches *etcd_watches;
    struct etcd_elections etcd_elections;

    /* Any thread may count a rejection. */
    struct usage_meter *usage_meter;

    /* The heartbeats of all kinds of watches. */
    struct nk_heap heartbeats;

    /* The open watches that no module authorizes. See watch_kind.authorize. */
    struct nk_list plain_watches;

    /* The metrics registry points into this struct, so the registry must not be rendered after
     * deinit. */
    struct gateway_metrics metrics;

    /* An array of struct process_address for this node. Any thread may read it. */
    struct nk_shared_bytes processes;
    struct health_monitor *monitor;
    struct ok_to_stop *ok_to_stop;
    struct problem_queries *problem_queries;
    struct gateway_load *load;
    struct health_poller poller;

    /* During shutdown, the time at which the remaining requests are aborted. */
    uint64_t drain_deadline_us;
};

/* The HTTP address of a process on this node. */
struct process_address {
    char role[sizeof((struct nk_cluster_member *)0)->role];
    char address[sizeof((struct nk_cluster_member *)0)->http_address];
};

static inline uint64_t gateway_now_us(const struct gateway *gateway)
{
    return nk_mono_us(&gateway->context.env->clock);
}

/* Moves a request or watch out of the LIVE state. Returns false if another thread did so first. */
static inline bool transition_from_live(_Atomic int *progress, enum gateway_progress to)
{
    int live = GATEWAY_PROGRESS_LIVE;
    return atomic_compare_exchange_strong(progress, &live, (int)to);
}
