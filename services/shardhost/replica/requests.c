/* Maintains the wait lists of a replica (struct replica_requests). */

#include "services/shardhost/replica/replica_internal.h"

#include "common/base/assert.h"
#include "services/shardhost/replica/scheduler.h"

static void fail_requests(struct replica *replica, struct nk_list *list);

void replica_init_requests(struct replica *replica)
{
    pending_lane_init(&replica->requests.native_writes);
    nk_list_init(&replica->requests.awaiting_space);
    nk_list_init(&replica->requests.awaiting_leader);
    nk_list_init(&replica->requests.awaiting_apply);
    pending_queue_init(&replica->requests.awaiting_read_index);
    nk_list_init(&replica->requests.awaiting_tables);
    nk_list_init(&replica->requests.awaiting_events);
    nk_list_init(&replica->requests.awaiting_deletion);
}

/* ---- Waiting ---- */

void replica_await_space(const struct request *write)
{
    struct pending_table *table = &write->replica->host->pending;
    struct pending *pending = pending_new(table, write);
    pending->awaits_space = true;
    pending_wait(table, &write->replica->requests.awaiting_space, pending);
    pending_set_reject_time(table, pending);
    work_queue_add(write->replica, WORK_SPACE);
}

void replica_await_leader(const struct request *request)
{
    struct pending_table *table = &request->replica->host->pending;
    pending_wait(table, &request->replica->requests.awaiting_leader, pending_new(table, request));
}

struct pending *replica_await_tables(const struct request *request)
{
    struct pending_table *table = &request->replica->host->pending;
    struct pending *pending = pending_new(table, request);
    pending_wait(table, &request->replica->requests.awaiting_tables, pending);
    return pending;
}

void replica_await_events(const struct request *poll, uint64_t keyspace_bit, uint64_t resume_us)
{
    struct pending_table *table = &poll->replica->host->pending;
    struct pending *pending = pending_new(table, poll);
    pending->keyspace_bit = keyspace_bit;
    pending->resume_us = resume_us;
    pending_wait(table, &poll->replica->requests.awaiting_events, pending);
    work_queue_add(poll->replica, WORK_POLLS);
}

struct pending *replica_await_deletion(const struct request *request, uint64_t keyspace_id)
{
    struct pending_table *table = &request->replica->host->pending;
    struct pending *pending = pending_new(table, request);
    pending->keyspace_id = keyspace_id;
    pending_wait(table, &request->replica->requests.awaiting_deletion, pending);
    return pending;
}

void replica_await_applied(const struct request *get, raft_index index)
{
    replica_enqueue_by_index(pending_new(&get->replica->host->pending, get), index);
}

void replica_enqueue_by_index(struct pending *pending, raft_index index)
{
    struct replica *replica = pending->request.replica;
    NK_ASSERT(index > 0);
    pending->index = index;
    pending->term = replica->term;
    struct nk_list *after = replica->requests.awaiting_apply.prev;
    while (after != &replica->requests.awaiting_apply &&
           NK_CONTAINER_OF(after, struct pending, link)->index > index) {
        after = after->prev;
    }
    pending_move(pending, after->next);
}

/* ---- Resuming ---- */

void replica_resume_read(struct replica *replica, struct pending *get)
{
    get->request.read_index_applied = true;
    work_queues_add_resumable(replica->host, get);
}

void replica_resume_waiting(struct replica *replica)
{
    while (!nk_list_empty(&replica->requests.awaiting_leader)) {
        work_queues_add_resumable(replica->host, pending_first(&replica->requests.awaiting_leader));
    }
}

/* ---- Rejecting ---- */

const char *replica_leader_node(const struct replica *replica)
{
    const struct host *host = replica->host;
    if (replica->is_leader) {
        return host->config->node_id;
    }
    if (replica->leader_store == host->identity.store) {
        /* The local replica is corrupt and is about to transfer leadership. */
        return "";
    }
    return nk_cluster_node_of(nk_gossip_client_cluster(host->gossip_client), replica->leader_store);
}

void replica_redirect_pending(struct replica *replica, struct pending *pending)
{
    struct host *host = replica->host;
    replies_not_leader(host->replies, pending->request.caller, replica_leader_node(replica));
    pending_free(&host->pending, &pending);
}

void replica_reject_deferred_writes(struct replica *replica)
{
    struct pending *pending;
    scheduler_take_writes(replica, &replica->requests.awaiting_space);
    while ((pending = pending_first(&replica->requests.awaiting_space)) != NULL) {
        replica_redirect_pending(replica, pending);
    }
}

static void redirect_reads(struct replica *replica, struct nk_list *list)
{
    NK_LIST_FOR_EACH_SAFE (struct pending, pending, list, link) {
        if (!request_is_write(&pending->request)) {
            replica_redirect_pending(replica, pending);
        }
    }
}

void replica_reject_waiting_gets(struct replica *replica)
{
    struct pending *poll;
    while ((poll = pending_first(&replica->requests.awaiting_events)) != NULL) {
        replica_redirect_pending(replica, poll);
    }
    replica->log.clock_index = 0;
    redirect_reads(replica, &replica->requests.awaiting_apply);
    redirect_reads(replica, &replica->requests.awaiting_deletion);
}

void replica_reject_request(const struct replica *replica, struct caller caller)
{
    struct replies *replies = replica->host->replies;
    if (replica->state == REPLICA_REPAIRING || replica->state == REPLICA_REMOVED) {
        replies_not_leader(replies, caller, replica_leader_node(replica));
    } else {
        replies_add(replies, caller, NK_QUARANTINED, SHARD_QUARANTINED_TEXT, NULL);
    }
}

void replica_fail_requests(struct replica *replica)
{
    scheduler_take_requests(replica, &replica->requests.awaiting_leader);
    fail_requests(replica, &replica->requests.awaiting_space);
    fail_requests(replica, &replica->requests.awaiting_leader);
    fail_requests(replica, &replica->requests.awaiting_read_index.list);
    fail_requests(replica, &replica->requests.awaiting_tables);
    fail_requests(replica, &replica->requests.awaiting_events);
    fail_requests(replica, &replica->requests.awaiting_apply);
    fail_requests(replica, &replica->requests.awaiting_deletion);
}

/* Fails all requests in a list. A proposed write fails with an unknown outcome, because its entry
 * may still be applied by other replicas or after a repair. All other requests had no effect. */
static void fail_requests(struct replica *replica, struct nk_list *list)
{
    struct host *host = replica->host;
    struct pending *pending;
    while ((pending = pending_first(list)) != NULL) {
        struct caller caller = pending->request.caller;
        if ((list == &replica->requests.awaiting_deletion ||
             list == &replica->requests.awaiting_apply) &&
            request_is_write(&pending->request)) {
            replies_add(host->replies, caller, NK_TIMEOUT,
                        "COMMIT_TIMEOUT: the replica was quarantined or removed", NULL);
        } else {
            replica_reject_request(replica, caller);
        }
        pending_free(&host->pending, &pending);
    }
}

void replica_fail_requests_in_snapshot(struct replica *replica, raft_index index)
{
    struct host *host = replica->host;
    struct pending *pending;
    while ((pending = pending_first(&replica->requests.awaiting_deletion)) != NULL ||
           ((pending = pending_first(&replica->requests.awaiting_apply)) != NULL &&
            pending->index <= index)) {
        replies_add(host->replies, pending->request.caller, NK_TIMEOUT,
                    "COMMIT_TIMEOUT: outcome unknown because a snapshot replaced the log", NULL);
        pending_free(&host->pending, &pending);
    }
}

void replica_expire_requests(struct replica *replica, uint64_t now_us)
{
    struct nk_list *lists[] = {
        &replica->requests.awaiting_leader,          &replica->requests.awaiting_apply,
        &replica->requests.awaiting_read_index.list, &replica->requests.awaiting_tables,
        &replica->requests.awaiting_events,          &replica->requests.awaiting_space,
        &replica->requests.awaiting_deletion};
    for (size_t i = 0; i < NK_COUNT_OF(lists); i++) {
        pending_expire(&replica->host->pending, lists[i], now_us);
    }
}
