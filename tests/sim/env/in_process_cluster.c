#include "tests/sim/env/in_process_cluster.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "proto/frame.h"
#include "common/base/hash.h"
#include "common/base/list.h"
#include "common/base/map.h"
#include "common/base/units.h"

#define SCHEME         "memory://"
#define IPC            "ipc://"

/* A cluster that needs more iterations than this is assumed never to become idle. */
#define ITERATIONS_MAX 10000

/* A role and its environment. */
struct member {
    struct sim_cluster *cluster;
    const struct nk_role_ops *ops;
    void *role;
    struct nk_env env;
    struct nk_service_context context;
    struct sim_net net;
    struct sim_meta meta;
};

struct frame {
    struct nk_list list;
    struct member *to;

    /* The receiver's handle for the connection. */
    nk_peer from;
    size_t size;
    uint8_t data[];
};

struct sim_cluster {
    struct sim_cluster_options options;
    struct member members[SIM_CLUSTER_ROLES_MAX];
    size_t member_count;

    /* The frames in flight, oldest first. */
    struct nk_list frames;

    /* The submitted jobs. The queue is used only if the caller has not provided a worker. */
    struct nk_mpsc jobs;

    /* Set when a role has requested a tick. */
    bool tick_requested;
    bool closing;
};

/* ---- Frames ---- */

static void queue_frame(struct member *to, nk_peer from, struct nk_bytes bytes)
{
    struct frame *frame = nk_alloc(sizeof *frame + bytes.size);
    nk_list_init(&frame->list);
    frame->to = to;
    frame->from = from;
    frame->size = bytes.size;
    if (bytes.size > 0) {
        memcpy(frame->data, bytes.data, bytes.size);
    }
    nk_list_append(&to->cluster->frames, &frame->list);
}

static struct member *member_at(struct sim_cluster *cluster, const char *bus_address)
{
    for (size_t i = 0; i < cluster->member_count; i++) {
        if (strcmp(cluster->members[i].net.bus_address, bus_address) == 0) {
            return &cluster->members[i];
        }
    }
    return NULL;
}

static void notify_sent(struct member *member, nk_peer to, struct nk_bytes frame)
{
    const struct sim_cluster_options *options = &member->cluster->options;
    if (options->sent != NULL) {
        options->sent(options->ctx, member->ops->name, to, frame);
    }
}

static enum nk_err net_open(void *, const char *address)
{
    return strncmp(address, SCHEME, strlen(SCHEME)) == 0 || strncmp(address, IPC, strlen(IPC)) == 0
               ? NK_OK
               : NK_INVALID;
}

/* Returns whether the test impersonates the address. This includes the gossip socket in the data
 * directory. */
static bool is_test_address(const char *address)
{
    return strncmp(address, SIM_CLUSTER_TEST, strlen(SIM_CLUSTER_TEST)) == 0 ||
           strncmp(address, IPC, strlen(IPC)) == 0;
}

static enum nk_err net_send(void *ctx, struct sim_peer *peer, struct nk_bytes frame)
{
    struct member *member = ctx;
    bool outbound = peer->address[0] != '\0';
    struct member *to = outbound ? member_at(member->cluster, peer->address)
                                 : (struct member *)(uintptr_t)peer->from;
    bool is_test_peer = outbound ? is_test_address(peer->address) : to == NULL;
    if (member->cluster->closing || (to == NULL && !is_test_peer)) {
        return NK_UNAVAILABLE;
    }
    notify_sent(member, peer->number, frame);
    if (to != NULL) {
        nk_peer from =
            outbound ? sim_net_inbound(&to->net, member, 0, peer->number) : peer->from_number;
        queue_frame(to, from, frame);
    }
    return NK_OK;
}

static void net_publish(void *ctx, struct nk_bytes frame)
{
    struct member *member = ctx;
    struct sim_cluster *cluster = member->cluster;
    notify_sent(member, 0, frame);
    for (size_t i = 0; i < cluster->member_count; i++) {
        struct member *to = &cluster->members[i];
        for (size_t p = 0; p < to->net.peer_count; p++) {
            if (strcmp(to->net.peers[p].address, member->net.publish_address) == 0) {
                queue_frame(to, to->net.peers[p].number, frame);
            }
        }
    }
}

static const struct sim_net_ops net_ops = {net_open, net_send, net_publish};

/* ---- Synchronous worker ---- */

static enum nk_err submit_job(void *ctx, enum nk_lane, struct nk_job *job)
{
    struct sim_cluster *cluster = ctx;

    /* Running jobs in submission order satisfies the ordering rules of every lane. */
    (void)nk_mpsc_push(&cluster->jobs, &job->node);
    return NK_OK;
}

static void request_tick(void *ctx)
{
    struct sim_cluster *cluster = ctx;
    cluster->tick_requested = true;
}

static const struct nk_worker_ops worker_ops = {submit_job, request_tick};

static bool run_jobs(struct sim_cluster *cluster)
{
    struct nk_mpsc_node *node = nk_mpsc_take_all(&cluster->jobs);
    bool any = node != NULL;
    while (node != NULL) {
        struct nk_job *job = NK_CONTAINER_OF(node, struct nk_job, node);
        node = node->next;
        job->run(job);
        job->done(job);
    }
    return any;
}

/* ---- Log ---- */

static void log_event(void *, enum nk_log_level, const char *target, const char *message,
                      const struct nk_log_field *fields, size_t field_count)
{
    NK_ASSERT(target[0] != '\0');
    NK_ASSERT(message[0] != '\0');
    for (size_t i = 0; i < field_count; i++) {
        NK_ASSERT(fields[i].name[0] != '\0');
    }
}

static const struct nk_log_ops log_ops = {log_event};

/* ---- Lifecycle ---- */

void sim_cluster_new(const struct sim_cluster_options *options, struct sim_cluster **out_cluster)
{
    struct sim_cluster *cluster = nk_alloc_zero(1, sizeof *cluster);
    cluster->options = *options;
    nk_list_init(&cluster->frames);
    nk_mpsc_init(&cluster->jobs);
    if (cluster->options.worker.ops == NULL) {
        cluster->options.worker = (struct nk_worker){&worker_ops, cluster, 1, 1};
    }
    *out_cluster = cluster;
}

void *sim_cluster_add(struct sim_cluster *cluster, const struct nk_role_ops *ops,
                      uint64_t incarnation)
{
    NK_ASSERT(cluster->member_count < SIM_CLUSTER_ROLES_MAX);
    struct member *member = &cluster->members[cluster->member_count];
    const struct sim_cluster_options *options = &cluster->options;
    member->cluster = cluster;
    member->ops = ops;
    sim_net_init(&member->net, &net_ops, member);
    struct nk_text address;
    nk_text_init(&address, member->net.bus_address, sizeof member->net.bus_address);
    nk_service_bus_address(ops->name, &address);
    (void)snprintf(member->net.publish_address, sizeof member->net.publish_address,
                   SCHEME "%s/state", ops->name);
    sim_meta_init(&member->meta);
    member->env = (struct nk_env){
        .clock = options->clock,
        .fs = options->fs,
        .net = sim_net_handle(&member->net),
        .worker = options->worker,
        .log = {&log_ops, member, NK_LOG_INFO},
        .meta = sim_meta_handle(&member->meta),
        .random_seed = incarnation,
    };
    member->context = (struct nk_service_context){
        .env = &member->env,
        .config = options->config,
        .incarnation = incarnation,
        .rpc_address = "127.0.0.1:7447",
        .http_address = "127.0.0.1:8080",
    };
    sim_context_open(&member->context, ops->name);
    if (options->prepare != NULL) {
        options->prepare(options->ctx, &member->context);
    }
    char buffer[512];
    struct nk_text reason;
    nk_text_init(&reason, buffer, sizeof buffer);
    enum nk_err err = ops->init(&member->context, &member->role, &reason);
    NK_ASSERT(err == NK_OK);
    cluster->member_count++;
    return member->role;
}

static void free_member(struct member *member)
{
    member->ops->deinit(&member->role);
    sim_context_close(&member->context);
    sim_meta_deinit(&member->meta);
    sim_net_deinit(&member->net);
}

void sim_cluster_free(struct sim_cluster **cluster_p)
{
    struct sim_cluster *cluster = *cluster_p;
    if (cluster == NULL) {
        return;
    }
    cluster->closing = true;
    while (run_jobs(cluster)) {
    }
    while (cluster->member_count > 0) {
        free_member(&cluster->members[cluster->member_count - 1]);
        cluster->member_count--;
    }
    while (!nk_list_empty(&cluster->frames)) {
        struct frame *frame = NK_CONTAINER_OF(cluster->frames.next, struct frame, list);
        nk_list_remove(&frame->list);
        nk_free(frame);
    }
    nk_free(cluster);
    *cluster_p = NULL;
}

/* ---- Running ---- */

/* Returns the role's handle for the test peer at `address`. */
static nk_peer test_peer(struct sim_net *net, const char *address)
{
    for (size_t i = 0; i < net->peer_count; i++) {
        if (strcmp(net->peers[i].address, address) == 0) {
            return net->peers[i].number;
        }
    }
    return sim_net_inbound(net, NULL, 0, nk_xxh64(nk_bytes_of_string(address), 0));
}

void sim_cluster_inject(struct sim_cluster *cluster, const char *role, const char *address,
                        struct nk_bytes frame)
{
    for (size_t i = 0; i < cluster->member_count; i++) {
        struct member *member = &cluster->members[i];
        if (strcmp(member->ops->name, role) == 0) {
            struct nk_buf copy = {0};
            struct nk_frame decoded;
            nk_buf_append(&copy, frame);
            if (nk_frame_decode(frame, &decoded) == NK_OK && !decoded.has_identity) {
                sim_net_add_identity(&member->net, &copy);
            }
            queue_frame(member, test_peer(&member->net, address), nk_buf_bytes(&copy));
            nk_buf_deinit(&copy);
        }
    }
}

/* Delivers the frames that are currently queued. Frames sent in response wait for the next
 * round. */
static bool deliver_frames(struct sim_cluster *cluster)
{
    struct nk_list batch;
    nk_list_init(&batch);
    while (!nk_list_empty(&cluster->frames)) {
        struct nk_list *node = cluster->frames.next;
        nk_list_remove(node);
        nk_list_append(&batch, node);
    }
    bool any = !nk_list_empty(&batch);
    while (!nk_list_empty(&batch)) {
        struct frame *frame = NK_CONTAINER_OF(batch.next, struct frame, list);
        struct member *to = frame->to;
        nk_list_remove(&frame->list);
        if (sim_net_peer(&to->net, frame->from) != NULL) {
            to->ops->receive(to->role, frame->from, nk_bytes_of(frame->data, frame->size));
        }
        nk_free(frame);
    }
    return any;
}

uint64_t sim_cluster_run_until_idle(struct sim_cluster *cluster)
{
    uint64_t next_us = UINT64_MAX;
    bool more = true;
    for (size_t i = 0; more; i++) {
        NK_ASSERT(i < ITERATIONS_MAX);
        cluster->tick_requested = false;
        more = deliver_frames(cluster);
        more = run_jobs(cluster) || more;
        next_us = UINT64_MAX;
        for (size_t s = 0; s < cluster->member_count; s++) {
            struct member *member = &cluster->members[s];
            next_us = nk_min_u64(next_us, member->ops->tick(member->role));
        }
        more = more || cluster->tick_requested || !nk_list_empty(&cluster->frames);
    }
    return next_us;
}

void sim_cluster_stop(struct sim_cluster *cluster)
{
    for (size_t i = 0; i < cluster->member_count; i++) {
        cluster->members[i].ops->stop(cluster->members[i].role);
    }
}

enum nk_err sim_cluster_fault(struct sim_cluster *cluster)
{
    for (size_t i = 0; i < cluster->member_count; i++) {
        char buffer[512];
        struct nk_text reason;
        nk_text_init(&reason, buffer, sizeof buffer);
        enum nk_err err = cluster->members[i].ops->fault(cluster->members[i].role, &reason);
        if (err != NK_OK) {
            NK_ASSERT(reason.size > 0);
            return err;
        }
    }
    return NK_OK;
}
