#include "services/admin/backup/throttle.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/send_window.h"
#include "services/admin/backup/pace.h"
#include "services/admin/backup/manager.h"

/* A response that arrives later than this is too old to describe the interval for which it was
 * requested. */
#define POLL_TIMEOUT_US     (900 * NK_US_PER_MS)

#define WINDOW_RETRY_US     (5 * NK_US_PER_MS)
#define WINDOW_BYTES_MAX    ((size_t)(16 * NK_MIB))

/* The minimum cost of a file, because even a small file requires syncs and round trips. */
#define COST_BYTES_MIN      (32 * NK_KIB)

/* The window for the target tolerates this multiple of the normal delay, because objects cannot be
 * split and an object store needs many parallel requests to reach its full throughput. */
#define TARGET_DELAY_FACTOR 4

struct link_window {
    struct nk_send_window window;
    size_t in_flight;

    /* Set if the last transfer failed. The window is then not enforced, so that all tasks time out
     * on an unresponsive node concurrently instead of one after another. */
    bool failing;
};

struct node {
    struct link_window link;
    struct pace_node pace;
};

struct poll {
    struct nk_call call;
    struct nk_list link;
    struct throttle *throttle;
    bool is_baseline;
};

struct throttle {
    struct admin *admin;
    struct pace pace;

    /* Maps node IDs to struct node. */
    struct nk_map nodes;
    struct nk_list polls;
    struct link_window target;
    size_t transfer_count;
};

struct throttle *throttle_new(struct admin *admin)
{
    struct throttle *throttle = nk_alloc_zero(1, sizeof *throttle);
    throttle->admin = admin;
    pace_init(&throttle->pace);
    nk_map_init(&throttle->nodes);
    nk_list_init(&throttle->polls);
    nk_send_window_init(&throttle->target.window, NK_SEND_WINDOW_DEFAULT_BYTES,
                        NK_SEND_WINDOW_DEFAULT_BYTES, WINDOW_BYTES_MAX);
    return throttle;
}

static void free_poll(struct poll *poll)
{
    nk_list_remove(&poll->link);
    nk_free(poll);
}

void throttle_free(struct throttle **throttle)
{
    struct throttle *freed = *throttle;
    if (freed == NULL) {
        return;
    }
    NK_LIST_FOR_EACH_SAFE (struct poll, poll, &freed->polls, link) {
        nk_call_cancel(&poll->call);
        free_poll(poll);
    }
    for (size_t i = 0; i < freed->nodes.entry_count; i++) {
        nk_free(freed->nodes.entries[i].value);
    }
    nk_map_deinit(&freed->nodes);
    backup_report_pace(freed->admin, 0);
    nk_free(freed);
    *throttle = NULL;
}

static struct node *find_or_add_node(struct throttle *throttle, const char *node_id)
{
    struct node *node = nk_map_get(&throttle->nodes, nk_bytes_of_string(node_id));
    if (node == NULL) {
        node = nk_alloc_zero(1, sizeof *node);
        nk_send_window_init(&node->link.window, NK_SEND_WINDOW_DEFAULT_BYTES,
                            NK_SEND_WINDOW_DEFAULT_BYTES, WINDOW_BYTES_MAX);
        (void)nk_map_put(&throttle->nodes, nk_bytes_of_string(node_id), node);
    }
    return node;
}

/* ---- Client latency ---- */

/* A failed node serves no clients, so its missing reports must not slow down the backup. */
static bool is_live_shardhost(const struct nk_cluster_member *member)
{
    return member->store != 0 && member->state != NK_MEMBER_FAILED;
}

static void add_report(const struct poll *poll, const Norikv__Internal__V1__ClientLatencies *totals)
{
    struct throttle *throttle = poll->throttle;
    uint64_t now_us = admin_now_us(throttle->admin);
    struct pace_report report = {.rejected = totals->rejected, .pending = totals->pending};
    memcpy(report.latencies.counts, totals->counts, sizeof report.latencies.counts);
    struct pace_node *node = &find_or_add_node(throttle, poll->call.node_id)->pace;
    pace_add_report(&throttle->pace, node, &report, poll->is_baseline, now_us);

    uint64_t oldest_us = node->measured_us;
    const struct nk_cluster *cluster = nk_gossip_client_cluster(throttle->admin->gossip_client);
    for (size_t i = 0; i < nk_cluster_member_count(cluster); i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        if (is_live_shardhost(member)) {
            node = &find_or_add_node(throttle, member->node_id)->pace;
            oldest_us = nk_min_u64(oldest_us, node->measured_us);
        }
    }
    pace_set_oldest_measurement(&throttle->pace, oldest_us);
}

/* A 0.5.0 shardhost rejects the poll, so a cluster that contains one is never considered idle. */
static void poll_done(struct nk_call *call, enum nk_err err, const char *text,
                      struct nk_bytes response)
{
    (void)text;
    struct poll *poll = NK_CONTAINER_OF(call, struct poll, call);
    Norikv__Internal__V1__ClientLatencies *totals =
        err == NK_OK
            ? norikv__internal__v1__client_latencies__unpack(NULL, response.size, response.data)
            : NULL;
    if (totals != NULL && totals->n_counts == NK_LATENCY_BUCKETS) {
        add_report(poll, totals);
    } else if (err == NK_UNAVAILABLE) {
        pace_add_timeout(&poll->throttle->pace, admin_now_us(poll->throttle->admin));
    }
    message_free(totals);
    free_poll(poll);
}

static void poll_shardhosts(struct throttle *throttle, bool is_baseline)
{
    const struct nk_cluster *cluster = nk_gossip_client_cluster(throttle->admin->gossip_client);
    for (size_t i = 0; i < nk_cluster_member_count(cluster); i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        if (!is_live_shardhost(member)) {
            continue;
        }
        struct poll *poll = nk_alloc_zero(1, sizeof *poll);
        poll->throttle = throttle;
        poll->is_baseline = is_baseline;
        poll->call = (struct nk_call){
            .callee = NK_CALLEE_SHARDHOST,
            .op = SHARD_OP(CLIENT_LATENCIES),
            .timeout_us = POLL_TIMEOUT_US,
            .done = poll_done,
        };
        (void)snprintf(poll->call.node_id, sizeof poll->call.node_id, "%s", member->node_id);
        nk_list_append(&throttle->polls, &poll->link);
        nk_call_begin(throttle->admin->calls, &poll->call);
    }
}

bool throttle_admit(struct throttle *throttle, struct task *task, uint64_t bytes,
                    task_function *retry)
{
    struct pace *pace = &throttle->pace;
    uint64_t now_us = admin_now_us(throttle->admin);
    bool is_baseline;
    if (pace_end_interval(pace, now_us, throttle->transfer_count == 0, &is_baseline)) {
        poll_shardhosts(throttle, is_baseline);
    }
    backup_report_pace(throttle->admin, pace_is_idle(pace, now_us) ? 0 : pace->rate);
    uint64_t wait_us = pace_admit(pace, nk_max_u64(bytes, COST_BYTES_MIN), now_us);
    if (wait_us > 0) {
        task_pause(task, wait_us, retry);
    }
    return wait_us == 0;
}

/* ---- Bytes in flight ---- */

static bool has_space(const struct link_window *link, struct task *task, task_function *retry)
{
    if (link->in_flight < link->window.bytes || link->failing) {
        return true;
    }
    task_pause(task, WINDOW_RETRY_US, retry);
    return false;
}

static struct transfer reserve(struct throttle *throttle, struct link_window *link, size_t bytes)
{
    link->in_flight += bytes;
    throttle->transfer_count++;
    return (struct transfer){link, bytes, link->in_flight, admin_now_us(throttle->admin)};
}

bool throttle_begin_download(struct throttle *throttle, struct task *task, const char *node_id,
                             size_t bytes, struct transfer *out_transfer, task_function *retry)
{
    struct link_window *link = &find_or_add_node(throttle, node_id)->link;
    if (!has_space(link, task, retry)) {
        return false;
    }
    size_t space = link->window.bytes - nk_min_size(link->in_flight, link->window.bytes);
    *out_transfer = reserve(throttle, link,
                            nk_min_size(bytes, nk_max_size(space, NK_SEND_WINDOW_DEFAULT_BYTES)));
    return true;
}

void throttle_end_download(struct throttle *throttle, struct transfer *transfer, bool succeeded,
                           uint64_t service_us)
{
    uint64_t now_us = admin_now_us(throttle->admin);
    uint64_t elapsed_us = now_us - transfer->began_us;
    transfer->link->in_flight -= transfer->bytes;
    throttle->transfer_count--;
    transfer->link->failing = !succeeded;
    if (succeeded) {
        nk_send_window_acknowledge(&transfer->link->window, transfer->in_flight,
                                   elapsed_us - nk_min_u64(service_us, elapsed_us), now_us);
    }
}

bool throttle_begin_target_job(struct throttle *throttle, struct task *task, size_t bytes,
                               struct transfer *out_transfer, task_function *retry)
{
    if (!has_space(&throttle->target, task, retry)) {
        return false;
    }
    *out_transfer = reserve(throttle, &throttle->target, bytes);
    return true;
}

void throttle_end_target_job(struct throttle *throttle, struct transfer *transfer, bool is_sample)
{
    uint64_t now_us = admin_now_us(throttle->admin);
    transfer->link->in_flight -= transfer->bytes;
    throttle->transfer_count--;
    if (is_sample) {
        nk_send_window_acknowledge(&transfer->link->window, transfer->in_flight,
                                   (now_us - transfer->began_us) / TARGET_DELAY_FACTOR, now_us);
    }
}
