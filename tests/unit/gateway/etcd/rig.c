#include "tests/unit/gateway/etcd/rig.h"

#include <criterion/criterion.h>

#include "tests/unit/gateway/nodes.h"

typedef Norikv__Internal__V1__ShardReplies shard_replies;

static void send_frame(struct etcd_rig *rig, shard_replies *frame)
{
    frame->incarnation = 7;
    frame->number = ++rig->frame_number;
    struct nk_buf packed = {0};
    nk_pack(&frame->base, &packed);
    cr_assert(gateway_dispatcher_receive(rig->dispatcher, fake_env_link(&rig->fake, "fake://n1"),
                                         nk_buf_bytes(&packed), rig->fake.now_us));
    nk_buf_deinit(&packed);
    etcd_rig_settle(rig);
}

static void remove_request(struct etcd_rig *rig, uint64_t id)
{
    size_t count = 0;
    for (size_t i = 0; i < rig->request_count; i++) {
        rig->requests[count] = rig->requests[i];
        count += rig->requests[i].id != id;
    }
    rig->request_count = count;
}

static void receive_batch(struct etcd_rig *rig, const Norikv__Internal__V1__ShardRequests *batch)
{
    for (size_t i = 0; i < batch->n_cancelled; i++) {
        remove_request(rig, batch->cancelled[i]);
    }
    for (size_t i = 0; i < batch->n_requests; i++) {
        const Norikv__Internal__V1__ShardRequest *request = batch->requests[i];
        cr_assert_lt(rig->request_count, NK_COUNT_OF(rig->requests));
        if (request->op == NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_USAGE_UPDATE) {
            const void *usage = nk_unpack(&norikv__internal__v1__usage_update__descriptor,
                                          nk_bytes_of_binary(request->request), &rig->arena);
            rig->requests[rig->request_count++] =
                (struct etcd_rig_request){request->id, .usage = usage};
            continue;
        }
        bool is_write = request->op == NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_KEYSPACE_WRITE;
        const void *message = nk_unpack(is_write ? &norikv__internal__v1__keyspace_write__descriptor
                                                 : &norikv__internal__v1__keyspace_read__descriptor,
                                        nk_bytes_of_binary(request->request), &rig->arena);
        rig->requests[rig->request_count++] = (struct etcd_rig_request){
            request->id, .read = is_write ? NULL : message, .write = is_write ? message : NULL};
    }
}

void etcd_rig_settle(struct etcd_rig *rig)
{
    size_t step_count;
    do {
        keyspace_client_tick(&rig->client);
        etcd_watches_tick(rig->watches, rig->fake.now_us);
        step_count = gateway_scheduler_run(
            &rig->scheduler, rig->steps_max > 0 ? rig->steps_max : SIZE_MAX, UINT64_MAX);
        (void)gateway_dispatcher_tick(rig->dispatcher, rig->fake.now_us);
    } while (rig->steps_max == 0 &&
             (step_count > 0 || !gateway_scheduler_is_idle(&rig->scheduler)));
    for (size_t i = 0; i < rig->fake.frame_count; i++) {
        receive_batch(rig, (const void *)fake_env_message(&rig->fake, &rig->fake.frames[i]));
    }
    fake_env_clear_sent(&rig->fake);
}

void etcd_rig_run(struct etcd_rig *rig, uint64_t duration_ms)
{
    for (uint64_t elapsed_ms = 0; elapsed_ms < duration_ms; elapsed_ms += 50) {
        fake_env_advance(&rig->fake, 50);
        send_frame(rig, &(shard_replies)NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT);
    }
}

void etcd_rig_set_term(struct etcd_rig *rig, uint64_t term)
{
    shard_replies frame = NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT;
    frame.led_shard = (uint32_t[]){0};
    frame.led_term = &term;
    frame.n_led_shard = frame.n_led_term = 1;
    send_frame(rig, &frame);
}

void etcd_rig_reply(struct etcd_rig *rig, size_t index, enum nk_err err,
                    const keyspace_response *response)
{
    cr_assert_lt(index, rig->request_count);
    struct nk_buf packed = {0};
    if (response != NULL) {
        nk_pack(&response->base, &packed);
    }
    Norikv__Internal__V1__ShardReply reply = NORIKV__INTERNAL__V1__SHARD_REPLY__INIT;
    reply.id = rig->requests[index].id;
    reply.err = err;
    reply.response = nk_binary_of(nk_buf_bytes(&packed));
    remove_request(rig, reply.id);
    shard_replies frame = NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT;
    frame.replies = (Norikv__Internal__V1__ShardReply *[]){&reply};
    frame.n_replies = 1;
    send_frame(rig, &frame);
    nk_buf_deinit(&packed);
}

static void record_result(void *, struct gateway_request *request)
{
    struct etcd_rig_call *call = NK_CONTAINER_OF(request, struct etcd_rig_call, request);
    cr_assert_not(call->is_done);
    call->is_done = true;
    nk_buf_append(&call->response, request->response);
}

void etcd_rig_start(struct etcd_rig *rig, struct etcd_rig_call *call, enum gateway_op op,
                    const ProtobufCMessage *message)
{
    nk_pack(message, &call->message);
    call->request.op = op;
    call->request.message = nk_buf_bytes(&call->message);
    call->request.deadline_us = UINT64_MAX;
    if (gateway_operation_of(op)->handler == GATEWAY_HANDLER_ELECTIONS) {
        etcd_elections_accept(&rig->elections, &call->request);
    } else {
        etcd_calls_accept(&rig->calls, &call->request);
    }
    etcd_rig_settle(rig);
}

void etcd_rig_end(struct etcd_rig_call *call)
{
    etcd_calls_cancel(&call->request);
    nk_buf_deinit(&call->message);
    nk_buf_deinit(&call->response);
    memset(call, 0, sizeof *call);
}

static void close_stream(void *, struct gateway_watch *stream, enum nk_err err)
{
    etcd_watches_remove(stream);
    stream->closed(stream, err);
}

static void announce_cluster(struct etcd_rig *rig)
{
    struct nk_cluster *cluster = nodes_single(1);
    gateway_dispatcher_update_cluster(rig->dispatcher, cluster, rig->fake.now_us);
    nk_cluster_free(&cluster);
}

void etcd_rig_open(struct etcd_rig *rig)
{
    static const uint8_t cluster_id[NK_CLUSTER_ID_BYTES] = {1};
    *rig = (struct etcd_rig){0};
    fake_env_open(&rig->fake);
    nk_arena_init(&rig->arena, NK_KIB, 0);
    rig->budget = nk_budget_new(ETCD_RIG_BYTES_MAX, 100, NULL);
    test_connection_open(&rig->connection, rig->budget, NK_USER_ID_ANONYMOUS);
    const struct gateway_dispatcher_options dispatcher = {
        .env = &rig->fake.env,
        .metrics = rig->fake.context.metrics,
        .node_id = "n1",
        .timeouts = {100 * NK_US_PER_MS, 400 * NK_US_PER_MS, 1200 * NK_US_PER_MS},
        .request_timeout_us = 5 * NK_US_PER_SEC,
        .total_shards = 1,
        .budget = rig->budget,
    };
    gateway_dispatcher_open(&dispatcher, &rig->dispatcher);
    gateway_authorizer_open(&rig->fake.context, NULL, &rig->authorizer);
    gateway_scheduler_init(&rig->scheduler, SHARED_QUEUE_GATEWAY_LOOP, rig->fake.env.clock);
    rig->client = (struct keyspace_client){
        .scheduler = &rig->scheduler,
        .dispatcher = rig->dispatcher,
        .clock = rig->fake.env.clock,
        .cluster_id = cluster_id,
    };
    const struct usage_meter_options meter_options = {
        .dispatcher = rig->dispatcher, .authorizer = rig->authorizer, .log = &rig->fake.env.log};
    struct usage_meter *meter;
    usage_meter_open(&meter_options, &meter);
    rig->calls = (struct etcd_calls){
        .client = &rig->client,
        .meter = meter,
        .authorizer = rig->authorizer,
        .response_bytes_max = ETCD_RIG_BYTES_MAX / 2,
        .completed = record_result,
    };
    nk_prng_init(&rig->calls.prng, 1);
    const struct etcd_watches_options watches = {
        .client = &rig->client,
        .meter = meter,
        .authorizer = rig->authorizer,
        .budget = rig->budget,
        .metrics = rig->fake.context.metrics,
        .progress_interval_us = ETCD_RIG_PROGRESS_MS * NK_US_PER_MS,
        .revision_bytes_max = ETCD_RIG_BYTES_MAX / 8,
        .failed = close_stream,
    };
    etcd_watches_open(&watches, &rig->watches);
    rig->elections = (struct etcd_elections){
        .calls = &rig->calls, .watches = rig->watches, .released = record_result};
    etcd_elections_init(&rig->elections, rig->fake.context.metrics);
    announce_cluster(rig);
    etcd_rig_settle(rig);
    etcd_rig_set_term(rig, 3);
}

void etcd_rig_close(struct etcd_rig *rig)
{
    (void)gateway_scheduler_run(&rig->scheduler, SIZE_MAX, UINT64_MAX);
    gateway_scheduler_deinit(&rig->scheduler);
    cr_expect_eq(fake_env_metric(&rig->fake, "gateway_etcd_watches"), 0);
    nk_gossip_client_close(&rig->calls.gossip_client);
    nk_bus_close(&rig->bus);
    etcd_watches_close(&rig->watches);
    keyspace_client_deinit(&rig->client);
    cr_expect_eq(budget_used_bytes(rig->budget), 0);
    gateway_dispatcher_close(&rig->dispatcher);
    usage_meter_close(&rig->calls.meter);
    gateway_authorizer_close(&rig->authorizer);
    test_connection_close(&rig->connection);
    nk_budget_free(&rig->budget);
    nk_arena_deinit(&rig->arena);
    fake_env_close(&rig->fake);
}
