#include "tests/unit/fake_env/fake_env.h"

#include <stdio.h>
#include <stdlib.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "proto/norikv/internal/v1/gossip.pb-c.h"
#include "proto/norikv/internal/v1/peer.pb-c.h"
#include "proto/norikv/internal/v1/shard.pb-c.h"

struct fake_env_job {
    struct nk_list link;
    struct nk_job *job;
};

/* The network of the role that most recently sent a frame. fake_env_deliver uses this network's
 * cluster ID. */
static const struct sim_net *last_sender;

/* Counts a call, and returns the error to inject or NK_OK. */
static enum nk_err count_call(struct fake_env *fake, enum fake_env_call which)
{
    struct fake_env_fault *fault = &fake->faults[which];
    fake->calls[which]++;
    fake->loop_calls[which] += !fake->in_job;
    if (fault->countdown == 0) {
        return NK_OK;
    }
    if (fault->countdown > 1) {
        fault->countdown--;
        return NK_OK;
    }
    fault->countdown = fault->lasting ? 1 : 0;
    return fault->err;
}

/* ---- Clock and log ---- */

static uint64_t clock_mono_us(void *ctx)
{
    struct fake_env *fake = ctx;
    fake->now_us += fake->us_per_clock_read;
    return fake->now_us;
}

static uint64_t clock_wall_ms(void *ctx)
{
    const struct fake_env *fake = ctx;
    return fake->wall_ms;
}

static const struct nk_clock_ops clock_ops = {clock_mono_us, clock_wall_ms};

static void log_event(void *ctx, enum nk_log_level level, const char *, const char *message,
                      const struct nk_log_field *, size_t)
{
    struct fake_env *fake = ctx;
    fake->log_counts[level]++;
    (void)snprintf(fake->log_message, sizeof fake->log_message, "%s", message);
    if (level == NK_LOG_ERROR) {
        (void)snprintf(fake->error_message, sizeof fake->error_message, "%s", message);
    }
}

static const struct nk_log_ops log_ops = {log_event};

/* ---- Net ---- */

static enum nk_err net_open(void *ctx, const char *)
{
    return count_call(ctx, FAKE_ENV_NET_OPEN);
}

static void record_frame(struct fake_env *fake, nk_peer to, struct nk_bytes bytes)
{
    fake->frames =
        nk_grow(fake->frames, fake->frame_count, &fake->frame_capacity, sizeof *fake->frames);
    struct fake_env_frame *frame = &fake->frames[fake->frame_count++];
    *frame = (struct fake_env_frame){.to = to};
    nk_buf_append(&frame->bytes, bytes);
    struct nk_frame decoded;
    enum nk_err err = nk_frame_decode(bytes, &decoded);
    NK_ASSERT(err == NK_OK);
    frame->type = decoded.type;
}

static enum nk_err net_send(void *ctx, struct sim_peer *to, struct nk_bytes frame)
{
    last_sender = &((struct fake_env *)ctx)->net;
    enum nk_err err = count_call(ctx, FAKE_ENV_NET_SEND);
    if (err == NK_OK) {
        record_frame(ctx, to->number, frame);
    }
    return err;
}

static void net_publish(void *ctx, struct nk_bytes frame)
{
    last_sender = &((struct fake_env *)ctx)->net;
    record_frame(ctx, 0, frame);
}

static const struct sim_net_ops net_ops = {net_open, net_send, net_publish};

/* ---- Meta ---- */

static enum nk_err meta_fault(void *ctx, enum sim_meta_call which, bool *out_happens)
{
    static const enum fake_env_call calls[] = {
        [SIM_META_GET] = FAKE_ENV_META_GET,
        [SIM_META_PUT] = FAKE_ENV_META_PUT,
        [SIM_META_REMOVE] = FAKE_ENV_META_REMOVE,
        [SIM_META_LIST] = FAKE_ENV_META_LIST,
    };
    enum nk_err err = count_call(ctx, calls[which]);
    *out_happens = err == NK_OK;
    return err;
}

/* ---- Worker ---- */

static enum nk_err worker_submit(void *ctx, enum nk_lane, struct nk_job *job)
{
    struct fake_env *fake = ctx;
    enum nk_err err = count_call(fake, FAKE_ENV_WORKER_SUBMIT);
    if (err == NK_OK) {
        struct fake_env_job *submitted = nk_alloc(sizeof *submitted);
        submitted->job = job;
        nk_list_init(&submitted->link);
        nk_list_append(&fake->jobs, &submitted->link);
    }
    return err;
}

static void worker_wake(void *ctx)
{
    struct fake_env *fake = ctx;
    fake->wakes++;
}

static const struct nk_worker_ops worker_ops = {worker_submit, worker_wake};

size_t fake_env_run_jobs(struct fake_env *fake)
{
    size_t count = 0;
    while (!nk_list_empty(&fake->jobs)) {
        struct fake_env_job *submitted =
            NK_CONTAINER_OF(fake->jobs.next, struct fake_env_job, link);
        struct nk_job *job = submitted->job;
        nk_list_remove(&submitted->link);
        nk_free(submitted);
        fake->in_job = true;
        job->run(job);
        fake->in_job = false;
        job->done(job);
        count++;
    }
    return count;
}

void fake_env_settle(struct fake_env *fake, const struct nk_role_ops *ops, void *role)
{
    do {
        (void)ops->tick(role);
    } while (fake_env_run_jobs(fake) > 0);
}

uint64_t fake_env_metric(struct fake_env *fake, const char *series)
{
    struct nk_buf text = {0};
    nk_buf_append_u8(&text, '\n');
    nk_registry_render(fake->context.metrics, NK_METRICS_TEXT, &text);
    nk_buf_append_u8(&text, '\0');
    char line[160];
    (void)snprintf(line, sizeof line, "\n%s ", series);
    const char *found = strstr((const char *)text.data, line);
    NK_ASSERT(found != NULL);
    uint64_t value = strtoull(found + strlen(line), NULL, 10);
    nk_buf_deinit(&text);
    return value;
}

/* ---- Open and close ---- */

void fake_env_open(struct fake_env *fake)
{
    *fake = (struct fake_env){.now_us = NK_US_PER_SEC, .wall_ms = 1600000000000};
    fake->fs = sim_fs_new(1);
    sim_net_init(&fake->net, &net_ops, fake);
    (void)snprintf(fake->net.bus_address, sizeof fake->net.bus_address, "fake://bus");
    (void)snprintf(fake->net.publish_address, sizeof fake->net.publish_address, "fake://state");
    sim_meta_init(&fake->meta);
    fake->meta.fault = meta_fault;
    fake->meta.ctx = fake;
    nk_list_init(&fake->jobs);
    nk_arena_init(&fake->unpacked, 16 * NK_KIB, 0);
    fake->env = (struct nk_env){
        .clock = {&clock_ops, fake},
        .fs = sim_fs_handle(fake->fs),
        .net = sim_net_handle(&fake->net),
        .worker = {.ops = &worker_ops, .ctx = fake},
        .log = {&log_ops, fake, NK_LOG_DEBUG},
        .meta = sim_meta_handle(&fake->meta),
        .random_seed = 7,
    };
    nk_config_defaults(&fake->config);
    fake->config.node_id = "n1";
    fake->config.data_dir = "/data";
    fake->config.cluster.total_shards = 16;
    fake->config.watch.history_bytes = SIM_WATCH_HISTORY_BYTES;
    fake->context = (struct nk_service_context){
        .env = &fake->env,
        .config = &fake->config,
        .incarnation = 1000,
        .rpc_address = "127.0.0.1:7447",
        .http_address = "127.0.0.1:8080",
    };
    sim_context_open(&fake->context, "fake");
}

void fake_env_restart(struct fake_env *fake)
{
    NK_ASSERT(nk_list_empty(&fake->jobs));
    sim_context_close(&fake->context);
    sim_net_close_connections(&fake->net, NULL);
    fake_env_clear_sent(fake);
    fake->context.incarnation++;
    fake->env.random_seed++;
    sim_context_open(&fake->context, "fake");
}

void fake_env_close(struct fake_env *fake)
{
    NK_ASSERT(nk_list_empty(&fake->jobs));
    sim_context_close(&fake->context);
    fake_env_clear_sent(fake);
    last_sender = last_sender != &fake->net ? last_sender : NULL;
    nk_free(fake->frames);
    sim_meta_deinit(&fake->meta);
    sim_net_deinit(&fake->net);
    nk_arena_deinit(&fake->unpacked);
    sim_fs_free(&fake->fs);
}

void fake_env_advance(struct fake_env *fake, uint64_t span_ms)
{
    fake->now_us += span_ms * NK_US_PER_MS;
    fake->wall_ms += span_ms;
}

void fake_env_fail(struct fake_env *fake, enum fake_env_call call_kind, uint64_t nth,
                   enum nk_err err)
{
    fake->faults[call_kind] = (struct fake_env_fault){nth, false, err};
}

void fake_env_fail_from(struct fake_env *fake, enum fake_env_call call_kind, uint64_t nth,
                        enum nk_err err)
{
    fake->faults[call_kind] = (struct fake_env_fault){nth, true, err};
}

void fake_env_clear_fault(struct fake_env *fake, enum fake_env_call call_kind)
{
    fake->faults[call_kind] = (struct fake_env_fault){0};
}

/* ---- Inspecting links and frames ---- */

nk_peer fake_env_link(const struct fake_env *fake, const char *address)
{
    for (size_t i = 0; i < fake->net.peer_count; i++) {
        if (strcmp(fake->net.peers[i].address, address) == 0) {
            return fake->net.peers[i].number;
        }
    }
    return 0;
}

const char *fake_env_address(const struct fake_env *fake, nk_peer peer)
{
    for (size_t i = 0; i < fake->net.peer_count; i++) {
        if (fake->net.peers[i].number == peer) {
            return fake->net.peers[i].address;
        }
    }
    return "";
}

size_t fake_env_link_count(const struct fake_env *fake)
{
    size_t count = 0;
    for (size_t i = 0; i < fake->net.peer_count; i++) {
        count += fake->net.peers[i].address[0] != '\0';
    }
    return count;
}

nk_peer fake_env_inbound_peer(struct fake_env *fake)
{
    return sim_net_inbound(&fake->net, NULL, 0, fake->net.next_number);
}

size_t fake_env_sent_count(const struct fake_env *fake, enum nk_frame_type type)
{
    size_t count = 0;
    for (size_t i = 0; i < fake->frame_count; i++) {
        count += fake->frames[i].type == type;
    }
    return count;
}

const ProtobufCMessage *fake_env_message(struct fake_env *fake, const struct fake_env_frame *frame)
{
    static const ProtobufCMessageDescriptor *const descriptors[NK_FRAME_TYPE_LIMIT] = {
        [NK_FRAME_SHARD_REQUESTS] = &norikv__internal__v1__shard_requests__descriptor,
        [NK_FRAME_SHARD_REPLIES] = &norikv__internal__v1__shard_replies__descriptor,
        [NK_FRAME_REGISTER] = &norikv__internal__v1__register__descriptor,
        [NK_FRAME_REGISTERED] = &norikv__internal__v1__registered__descriptor,
        [NK_FRAME_HEARTBEAT] = &norikv__internal__v1__heartbeat__descriptor,
        [NK_FRAME_SHARD_REPORT] = &norikv__internal__v1__shard_report__descriptor,
        [NK_FRAME_STATE_REQUEST] = &norikv__internal__v1__state_request__descriptor,
        [NK_FRAME_STATE_UPDATE] = &norikv__internal__v1__state_update__descriptor,
        [NK_FRAME_GOSSIP_STATE_REQUEST] = &norikv__internal__v1__gossip_state_request__descriptor,
        [NK_FRAME_PEER] = &norikv__internal__v1__peer_frame__descriptor,
        [NK_FRAME_CHECKPOINT_REQUEST] = &norikv__internal__v1__checkpoint_request__descriptor,
        [NK_FRAME_CHECKPOINT_CHUNK] = &norikv__internal__v1__checkpoint_chunk__descriptor,
    };
    struct nk_frame decoded;
    enum nk_err err = nk_frame_decode(nk_buf_bytes(&frame->bytes), &decoded);
    NK_ASSERT(err == NK_OK);
    const ProtobufCMessage *message =
        nk_unpack(descriptors[decoded.type], decoded.message, &fake->unpacked);
    NK_ASSERT(message != NULL);
    return message;
}

const ProtobufCMessage *fake_env_sent(struct fake_env *fake, enum nk_frame_type type)
{
    for (size_t i = fake->frame_count; i > 0; i--) {
        if (fake->frames[i - 1].type == type) {
            return fake_env_message(fake, &fake->frames[i - 1]);
        }
    }
    return NULL;
}

void fake_env_clear_sent(struct fake_env *fake)
{
    for (size_t i = 0; i < fake->frame_count; i++) {
        nk_buf_deinit(&fake->frames[i].bytes);
    }
    fake->frame_count = 0;
}

Norikv__Internal__V1__Member fake_env_gossip_member(uint64_t publisher, uint8_t cluster_id[16])
{
    Norikv__Internal__V1__Member member = NORIKV__INTERNAL__V1__MEMBER__INIT;
    member.node_id = (char *)"n1";
    member.role = (char *)"gossip";
    member.incarnation = publisher;
    member.state = NORIKV__INTERNAL__V1__MEMBER_STATE__MEMBER_STATE_ALIVE;
    member.cluster_id = (ProtobufCBinaryData){NK_CLUSTER_ID_BYTES, cluster_id};
    return member;
}

void fake_env_deliver(const struct nk_role_ops *ops, void *role, nk_peer from,
                      enum nk_frame_type type, const ProtobufCMessage *message)
{
    struct nk_buf frame = {0};
    nk_frame_pack(&frame, type, message);
    static const struct sim_net no_cluster;
    sim_net_add_identity(last_sender != NULL ? last_sender : &no_cluster, &frame);
    ops->receive(role, from, nk_buf_bytes(&frame));
    nk_buf_deinit(&frame);
}
