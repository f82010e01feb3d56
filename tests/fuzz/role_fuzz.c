/* Fuzzes a complete gateway, shardhost or gossip role. The first byte selects the role. The rest is
 * a sequence of steps, each of which delivers a frame with a valid checksum, submits a request or
 * advances the clock.
 *
 * The role must keep running unless it detects a node ID conflict, and it must send only
 * well-formed frames. A shardhost must send at most one valid reply per request and no unsolicited
 * replies. A gateway must complete every request and watch exactly once.
 *
 * If the high bit of the first byte is set, the steps are preceded by a page of clock anchors,
 * which a shardhost finds in its metadata store. The page is given a valid checksum. */

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/codec.h"
#include "common/base/crc32c.h"
#include "common/base/limits.h"
#include "common/base/map.h"
#include "common/base/utf8.h"
#include "proto/frame.h"
#include "proto/norikv/internal/v1/gossip.pb-c.h"
#include "proto/norikv/internal/v1/peer.pb-c.h"
#include "proto/norikv/internal/v1/recovery.pb-c.h"
#include "proto/norikv/internal/v1/scan.pb-c.h"
#include "proto/norikv/internal/v1/shard.pb-c.h"
#include "proto/norikv/internal/v1/watch.pb-c.h"
#include "proto/norikv/v1/admin.pb-c.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "proto/norikv/v1/meta.pb-c.h"
#include "services/gateway/gateway.h"
#include "services/gossip/gossip.h"
#include "services/shardhost/control/bootstrap/bootstrap.h"
#include "services/shardhost/shardhost.h"
#include "tests/sim/env/in_process_cluster.h"
#include "tests/sim/env/fs.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

#define SESSION       5
#define TOTAL_SHARDS  4
#define REQUESTS_MAX  64
#define STEPS_MAX     512
#define WALL_START_MS UINT64_C(1800000000000)

static const struct nk_role_ops *const roles[] = {&gateway_role_ops, &shardhost_role_ops,
                                                  &gossip_role_ops};

/* The configured gossip address and two other peers. */
static const char *const peers[] = {"ipc://run/gossip.bus", SIM_CLUSTER_TEST "a",
                                    SIM_CLUSTER_TEST "b"};

/* The outstanding requests with one ID. */
struct outstanding {
    size_t count;
    Norikv__Internal__V1__ShardOp op;

    /* Set if the ID was used for different operations, which makes the reply type ambiguous. */
    bool several_ops;
};

struct request {
    struct gateway_request request;
    struct nk_buf message;
    bool submitted;
    bool cancelled;
    size_t done;
};

struct watch {
    struct gateway_watch watch;
    uint64_t epoch;
    bool opened;
    bool closing;
    size_t closed;
};

struct fixture {
    const struct nk_role_ops *ops;
    void *role;
    struct sim_cluster *cluster;
    uint64_t now_us;
    struct nk_bytes clock_page;

    /* Maps a request ID from any peer to a struct outstanding. */
    struct nk_map outstanding;
    struct request requests[REQUESTS_MAX];
    size_t request_count;
    struct watch watches[REQUESTS_MAX];
    size_t watch_count;

    /* A ring buffer of the request IDs that the gateway has forwarded. */
    uint64_t dispatched[REQUESTS_MAX];
    size_t dispatched_count;

    /* The number of the last reply frame that each peer has sent to the gateway. */
    uint64_t frame_numbers[NK_COUNT_OF(peers)];
};

/* ---- Checking output ---- */

static const ProtobufCMessageDescriptor *const frame_types[] = {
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
    [NK_FRAME_BANNED] = &norikv__internal__v1__banned__descriptor,
};

static_assert(NK_COUNT_OF(frame_types) == NK_FRAME_TYPE_LIMIT,
              "every frame type needs a descriptor");

static void check_response(const Norikv__Internal__V1__ShardReply *reply,
                           const struct outstanding *outstanding)
{
    Norikv__Internal__V1__ShardOp op = outstanding->op;
    static const ProtobufCMessageDescriptor *const types[] = {
        [NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_PUT] = &norikv__v1__put_response__descriptor,
        [NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_GET] = &norikv__v1__get_response__descriptor,
        [NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_DELETE] =
            &norikv__v1__delete_response__descriptor,
        [NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_INCREMENT] =
            &norikv__v1__increment_response__descriptor,
        [NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_TOUCH] = &norikv__v1__touch_response__descriptor,
        [NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_TXN] = &norikv__v1__txn_response__descriptor,
        [NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_TXN_READ] = &norikv__v1__txn_response__descriptor,
        [NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_HEALTH_REPORT] =
            &norikv__internal__v1__shard_positions__descriptor,
        [NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_TRANSFER] = &norikv__v1__shard_info__descriptor,
        [NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_TRANSFER_NODE] =
            &norikv__v1__transfer_node_response__descriptor,
        [NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_REMOVE_NODE] =
            &norikv__v1__remove_node_response__descriptor,
        [NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_SCAN] =
            &norikv__internal__v1__shard_scan_response__descriptor,
        [NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_WATCH_POLL] =
            &norikv__internal__v1__watch_poll_response__descriptor,
    };
    NK_ASSERT(strcmp(nk_err_name((enum nk_err)reply->err), "unknown") != 0);
    NK_ASSERT(!nk_err_is_fault((enum nk_err)reply->err));
    if (reply->err != NK_OK) {
        NK_ASSERT(reply->response.len == 0);
    } else if (outstanding->several_ops) {
        return;
    } else if (op == NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_PROBE ||
               op == NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_WATCH_WAKE) {
        NK_ASSERT(reply->response.len == 0);
    } else {
        struct nk_arena arena;
        nk_arena_init(&arena, 4096, 0);
        NK_ASSERT(op > 0);
        NK_ASSERT(op < (int)NK_COUNT_OF(types));
        const ProtobufCMessage *response =
            nk_unpack(types[op], nk_bytes_of(reply->response.data, reply->response.len), &arena);
        NK_ASSERT(response != NULL);
        NK_ASSERT(response->n_unknown_fields == 0);
        nk_arena_deinit(&arena);
    }
}

static void check_replies(struct fixture *fixture,
                          const Norikv__Internal__V1__ShardReplies *replies)
{
    NK_ASSERT(replies->incarnation == SESSION);
    for (size_t i = 0; i < replies->n_replies; i++) {
        const Norikv__Internal__V1__ShardReply *reply = replies->replies[i];
        struct outstanding *outstanding =
            nk_map_get(&fixture->outstanding, nk_map_key_u64(&reply->id));
        NK_ASSERT(outstanding != NULL);
        NK_ASSERT(outstanding->count > 0);
        outstanding->count--;
        check_response(reply, outstanding);
    }
}

static void record_dispatched(struct fixture *fixture,
                              const Norikv__Internal__V1__ShardRequests *batch)
{
    /* A batch without an incarnation starts a new session. */
    if (batch->incarnation == 0) {
        memset(fixture->frame_numbers, 0, sizeof fixture->frame_numbers);
    }
    for (size_t i = 0; i < batch->n_requests; i++) {
        NK_ASSERT(batch->incarnation == SESSION);
        NK_ASSERT(batch->requests[i]->timeout_ms > 0);
        NK_ASSERT(batch->requests[i]->shard < TOTAL_SHARDS);
        fixture->dispatched[fixture->dispatched_count++ % REQUESTS_MAX] = batch->requests[i]->id;
    }
}

static void sent(void *ctx, const char *role, nk_peer, struct nk_bytes frame)
{
    struct fixture *fixture = ctx;
    struct nk_frame parsed;
    NK_ASSERT(strcmp(role, fixture->ops->name) == 0);
    enum nk_err err = nk_frame_decode(frame, &parsed);
    NK_ASSERT(err == NK_OK);
    struct nk_arena arena;
    nk_arena_init(&arena, 4096, 0);
    const ProtobufCMessage *decoded = nk_unpack(frame_types[parsed.type], parsed.message, &arena);
    NK_ASSERT(decoded != NULL);
    NK_ASSERT(decoded->n_unknown_fields == 0);
    if (parsed.type == NK_FRAME_SHARD_REPLIES) {
        check_replies(fixture, (const Norikv__Internal__V1__ShardReplies *)decoded);
    } else if (parsed.type == NK_FRAME_SHARD_REQUESTS) {
        record_dispatched(fixture, (const Norikv__Internal__V1__ShardRequests *)decoded);
    }
    nk_arena_deinit(&arena);
}

/* ---- Injecting input ---- */

static void record_requests(struct fixture *fixture, struct nk_bytes message)
{
    struct nk_arena arena;
    nk_arena_init(&arena, 4096, 0);
    const Norikv__Internal__V1__ShardRequests *batch =
        (const Norikv__Internal__V1__ShardRequests *)nk_unpack(frame_types[NK_FRAME_SHARD_REQUESTS],
                                                               message, &arena);
    for (size_t i = 0; batch != NULL && batch->incarnation == SESSION && i < batch->n_requests;
         i++) {
        const Norikv__Internal__V1__ShardRequest *request = batch->requests[i];
        struct nk_bytes key = nk_map_key_u64(&request->id);
        struct outstanding *outstanding = nk_map_get(&fixture->outstanding, key);
        if (outstanding == NULL) {
            outstanding = nk_alloc_zero(1, sizeof *outstanding);
            outstanding->op = request->op;
            (void)nk_map_put(&fixture->outstanding, key, outstanding);
        }
        outstanding->count++;
        outstanding->several_ops |= request->op != outstanding->op;
    }
    nk_arena_deinit(&arena);
}

static void inject(struct fixture *fixture, const char *peer, uint8_t type, struct nk_bytes message)
{
    struct nk_buf frame = {0};
    uint8_t *header = nk_buf_extend(&frame, NK_FRAME_HEADER_BYTES);
    nk_put_u16(header, 0x4B4E);
    header[2] = NK_FRAME_VERSION;
    header[3] = type;
    nk_put_u32(header + 4, (uint32_t)message.size);
    uint32_t crc = nk_crc32c(nk_bytes_of(header, 8));
    nk_put_u32(header + 8, nk_crc32c_extend(crc, message));
    nk_buf_append(&frame, message);
    struct nk_frame decoded;
    if (nk_frame_decode(nk_buf_bytes(&frame), &decoded) == NK_OK &&
        decoded.type == NK_FRAME_SHARD_REQUESTS) {
        record_requests(fixture, decoded.message);
    }
    sim_cluster_inject(fixture->cluster, fixture->ops->name, peer, nk_buf_bytes(&frame));
    nk_buf_deinit(&frame);
}

static struct nk_bytes read_chunk(struct nk_reader *input)
{
    size_t size = nk_read_u16(input);
    return nk_read_bytes(input, nk_min_size(size, nk_reader_remaining(input)));
}

/* Sends a packed batch to a shardhost in two fragments. */
static void inject_fragments(struct fixture *fixture, const char *peer, struct nk_bytes whole)
{
    record_requests(fixture, whole);
    size_t bounds[] = {0, whole.size / 2, whole.size};
    for (size_t i = 0; i < 2; i++) {
        Norikv__Internal__V1__ShardRequests batch = NORIKV__INTERNAL__V1__SHARD_REQUESTS__INIT;
        batch.incarnation = SESSION;
        batch.number = i + 1;
        batch.fragment.data = (uint8_t *)(uintptr_t)whole.data + bounds[i];
        batch.fragment.len = bounds[i + 1] - bounds[i];
        batch.fragment_offset = (uint32_t)bounds[i];
        batch.more_fragments = i == 0;
        struct nk_buf packed = {0};
        nk_pack(&batch.base, &packed);
        inject(fixture, peer, NK_FRAME_SHARD_REQUESTS, nk_buf_bytes(&packed));
        nk_buf_deinit(&packed);
    }
}

/* Sends a single request to a shardhost. The ID, shard, operation and timeout take one byte
 * each. */
static void inject_request(struct fixture *fixture, struct nk_reader *input, const char *peer)
{
    Norikv__Internal__V1__ShardRequest request = NORIKV__INTERNAL__V1__SHARD_REQUEST__INIT;
    Norikv__Internal__V1__ShardRequest *list[] = {&request};
    Norikv__Internal__V1__ShardRequests batch = NORIKV__INTERNAL__V1__SHARD_REQUESTS__INIT;
    request.id = nk_read_u8(input);
    request.shard = nk_read_u8(input) % (TOTAL_SHARDS + 1);
    uint8_t op = nk_read_u8(input);
    bool is_data_api_op = op >= NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_INCREMENT &&
                          op <= NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_WATCH_WAKE;
    request.op = (Norikv__Internal__V1__ShardOp)(is_data_api_op ? op : op % 8);
    request.timeout_ms = (uint32_t)nk_read_u8(input) * 16;
    struct nk_bytes message = read_chunk(input);
    request.request.data = (uint8_t *)(uintptr_t)message.data;
    request.request.len = message.size;
    batch.incarnation = SESSION;
    batch.n_requests = 1;
    batch.requests = list;
    struct nk_buf packed = {0};
    size_t size = protobuf_c_message_get_packed_size(&batch.base);
    (void)protobuf_c_message_pack(&batch.base, nk_buf_extend(&packed, size));
    if (request.id % 4 == 3) {
        inject_fragments(fixture, peer, nk_buf_bytes(&packed));
    } else {
        inject(fixture, peer, NK_FRAME_SHARD_REQUESTS, nk_buf_bytes(&packed));
    }
    nk_buf_deinit(&packed);
}

/* Sends the gateway a reply to a recently forwarded request, along with a leader hint. */
static void inject_reply(struct fixture *fixture, struct nk_reader *input, size_t peer)
{
    Norikv__Internal__V1__ShardReply reply = NORIKV__INTERNAL__V1__SHARD_REPLY__INIT;
    Norikv__Internal__V1__ShardReply *list[] = {&reply};
    Norikv__Internal__V1__ShardReplies batch = NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT;
    static char leaders[][8] = {"", "n1", "n2", "node0"};
    uint8_t selector = nk_read_u8(input);
    uint64_t id = fixture->dispatched[selector % REQUESTS_MAX];
    uint8_t flags = nk_read_u8(input);
    struct nk_bytes response = read_chunk(input);
    reply.id = id;
    reply.err = flags % 32;
    reply.leader_node = leaders[flags / 32 % NK_COUNT_OF(leaders)];
    static char because[] = "because";
    reply.message = because + (reply.err != 0 ? 0 : strlen(because));
    reply.response.data = (uint8_t *)(uintptr_t)response.data;
    reply.response.len = response.size;
    uint32_t led_shard = flags % (TOTAL_SHARDS + 1);
    uint64_t led_term = flags / 16;
    batch.led_shard = &led_shard;
    batch.n_led_shard = 1;
    batch.led_term = &led_term;
    batch.n_led_term = 1;
    batch.incarnation = SESSION;
    batch.number = ++fixture->frame_numbers[peer];
    batch.n_replies = 1;
    batch.replies = list;

    /* Half of the frames carry the input as a fragment instead. */
    if (selector >= 2 * REQUESTS_MAX) {
        batch.n_replies = 0;
        batch.fragment = reply.response;
        batch.more_fragments = selector >= 3 * REQUESTS_MAX;
        batch.acknowledged = flags;
    }
    struct nk_buf packed = {0};
    size_t size = protobuf_c_message_get_packed_size(&batch.base);
    (void)protobuf_c_message_pack(&batch.base, nk_buf_extend(&packed, size));
    inject(fixture, peers[peer], NK_FRAME_SHARD_REPLIES, nk_buf_bytes(&packed));
    nk_buf_deinit(&packed);
}

/* ---- Gateway clients ---- */

static void request_done(struct gateway_request *gateway_request)
{
    struct request *request = NK_CONTAINER_OF(gateway_request, struct request, request);
    request->done++;
    NK_ASSERT(request->done == 1);
    NK_ASSERT(nk_utf8_valid(nk_bytes_of_string(gateway_request->text)));
    NK_ASSERT((gateway_request->err == NK_OK) == (gateway_request->text[0] == '\0'));
    if (gateway_request->err == NK_CANCELLED) {
        NK_ASSERT(request->cancelled);
    }
}

static void submit(struct fixture *fixture, struct nk_reader *input)
{
    if (fixture->request_count == REQUESTS_MAX) {
        return;
    }
    struct request *request = &fixture->requests[fixture->request_count++];
    uint8_t flags = nk_read_u8(input);
    request->request.op =
        flags % 64 == 63 ? GATEWAY_OP_SCAN : (enum gateway_op)(GATEWAY_OP_PUT + flags % 3);
    request->request.deadline_us =
        flags & 0x80 ? UINT64_MAX : fixture->now_us + (uint64_t)(flags >> 2) * 100000;
    request->request.done = request_done;
    nk_buf_append(&request->message, read_chunk(input));
    request->request.message = nk_buf_bytes(&request->message);
    request->submitted = true;
    gateway_submit(fixture->role, &request->request);
}

static void cancel(struct fixture *fixture, struct nk_reader *input)
{
    size_t which = nk_read_u8(input);
    if (which < fixture->request_count && !fixture->requests[which].cancelled) {
        fixture->requests[which].cancelled = true;
        gateway_cancel(fixture->role, &fixture->requests[which].request);
    }
}

static void watch_changed(struct gateway_watch *gateway_watch, struct nk_bytes view)
{
    struct watch *watch = NK_CONTAINER_OF(gateway_watch, struct watch, watch);
    NK_ASSERT(watch->closed == 0);
    NK_ASSERT(gateway_watch->epoch > watch->epoch);
    NK_ASSERT(view.size > 0);
    watch->epoch = gateway_watch->epoch;
}

static void watch_closed(struct gateway_watch *gateway_watch, enum nk_err err)
{
    struct watch *watch = NK_CONTAINER_OF(gateway_watch, struct watch, watch);
    watch->closed++;
    NK_ASSERT(watch->closed == 1);
    NK_ASSERT(err == NK_UNAVAILABLE || (err == NK_CANCELLED && watch->closing));
}

static void open_watch(struct fixture *fixture, struct nk_reader *input)
{
    if (fixture->watch_count == REQUESTS_MAX) {
        return;
    }
    struct watch *watch = &fixture->watches[fixture->watch_count++];
    watch->epoch = nk_read_u8(input);
    watch->watch.epoch = watch->epoch;
    watch->watch.changed = watch_changed;
    watch->watch.closed = watch_closed;
    gateway_watch_open(fixture->role, &watch->watch);
}

static void close_watch(struct fixture *fixture, struct nk_reader *input)
{
    size_t which = nk_read_u8(input);
    if (which < fixture->watch_count && !fixture->watches[which].closing) {
        fixture->watches[which].closing = true;
        gateway_watch_close(fixture->role, &fixture->watches[which].watch);
    }
}

/* ---- Steps ---- */

static void step_gateway(struct fixture *fixture, struct nk_reader *input, size_t peer)
{
    switch (nk_read_u8(input) % 5) {
    case 0:
        submit(fixture, input);
        break;
    case 1:
        cancel(fixture, input);
        break;
    case 2:
        open_watch(fixture, input);
        break;
    case 3:
        close_watch(fixture, input);
        break;
    default:
        inject_reply(fixture, input, peer);
        break;
    }
}

static void step(struct fixture *fixture, struct nk_reader *input)
{
    uint8_t step = nk_read_u8(input);
    size_t peer = (step >> 4 & 7) % NK_COUNT_OF(peers);
    switch (step % 4) {
    case 0:
        fixture->now_us += (uint64_t)nk_read_u16(input) * NK_US_PER_MS;
        (void)sim_cluster_run_until_idle(fixture->cluster);
        break;
    case 1:
        if (fixture->ops == &gateway_role_ops) {
            step_gateway(fixture, input, peer);
        } else if (fixture->ops == &shardhost_role_ops) {
            inject_request(fixture, input, peers[peer]);
        }
        break;
    default: {
        uint8_t type = nk_read_u8(input);
        inject(fixture, peers[peer], type, read_chunk(input));
        break;
    }
    }
    if (step & 0x80) {
        (void)sim_cluster_run_until_idle(fixture->cluster);
    }
}

/* ---- Setup and teardown ---- */

static uint64_t clock_mono_us(void *ctx)
{
    const struct fixture *fixture = ctx;
    return fixture->now_us;
}

static uint64_t clock_wall_ms(void *ctx)
{
    const struct fixture *fixture = ctx;
    return WALL_START_MS + fixture->now_us / NK_US_PER_MS;
}

static const struct nk_clock_ops clock_ops = {clock_mono_us, clock_wall_ms};

static void configure(struct nk_config *config)
{
    nk_config_defaults(config);
    config->node_id = "node0";
    config->data_dir = "memory";
    config->cluster.total_shards = TOTAL_SHARDS;
    config->lsm.memtable_bytes = 8 * NK_KIB;
    config->lsm.write_buffer_total_bytes = 32 * NK_KIB;
    config->lsm.block_cache_bytes = 16 * NK_KIB;
    config->raft.segment_bytes = 16 * NK_KIB;
    config->disk.reserve_bytes = 0;
}

/* Stores the page of clock anchors in the metadata store, and bootstraps a single-node cluster so
 * that the replicas read the page. */
static void prepare_store(void *ctx, const struct nk_service_context *context)
{
    const struct fixture *fixture = ctx;
    if (fixture->ops != &shardhost_role_ops || fixture->clock_page.size == 0) {
        return;
    }
    const struct nk_meta *meta = &context->env->meta;
    struct nk_buf page = {0};
    nk_buf_append(&page, fixture->clock_page);
    nk_put_u32(nk_buf_extend(&page, sizeof(uint32_t)), nk_crc32c(fixture->clock_page));
    enum nk_err err =
        meta->ops->put(meta->ctx, nk_bytes_of_string("clock_anchors.0"), nk_buf_bytes(&page));
    NK_ASSERT(err == NK_OK || err == NK_TOO_LARGE);
    nk_buf_deinit(&page);

    char memory[256];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct nk_prng prng;
    nk_prng_init(&prng, 1);
    struct identity identity;
    identity_init(&identity, &prng);
    err = bootstrap_new_cluster(context, &identity, &identity.store, 1, &prng, &reason);
    NK_ASSERT(err == NK_OK);
}

static void tear_down(struct fixture *fixture)
{
    struct nk_buf page = {0};
    if (fixture->ops == &gossip_role_ops) {
        gossip_cluster_json(fixture->role, &(struct nk_http_client){0}, &page);
        gossip_targets_json(fixture->role, &(struct nk_http_client){0}, &page);
        NK_ASSERT(page.size > 0);
    } else if (fixture->ops == &gateway_role_ops) {
        gateway_view_json(fixture->role, &(struct nk_http_client){0}, &page);
        gateway_targets_json(fixture->role, &(struct nk_http_client){0}, &page);
        NK_ASSERT(page.size > 0);
    }
    nk_buf_deinit(&page);
    sim_cluster_stop(fixture->cluster);
    (void)sim_cluster_run_until_idle(fixture->cluster);
    if (fixture->ops == &gateway_role_ops) {
        gateway_abort(fixture->role);
        struct request late = {.request = {.op = GATEWAY_OP_GET, .done = request_done}};
        gateway_submit(fixture->role, &late.request);
        NK_ASSERT(late.done == 1);
        NK_ASSERT(late.request.err == NK_UNAVAILABLE);
    }
    sim_cluster_free(&fixture->cluster);
    for (size_t i = 0; i < fixture->request_count; i++) {
        NK_ASSERT(fixture->requests[i].done == 1);
        nk_buf_deinit(&fixture->requests[i].message);
    }
    for (size_t i = 0; i < fixture->watch_count; i++) {
        NK_ASSERT(fixture->watches[i].closed == 1);
    }
    size_t position = 0;
    struct nk_map_entry *entry;
    while ((entry = nk_map_next(&fixture->outstanding, &position)) != NULL) {
        nk_free(entry->value);
    }
    nk_map_deinit(&fixture->outstanding);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    static struct fixture fixture;
    struct nk_reader input = nk_reader_of(nk_bytes_of(data, size));
    struct nk_config config;
    configure(&config);
    memset(&fixture, 0, sizeof fixture);
    uint8_t selector = nk_read_u8(&input);
    fixture.ops = roles[(selector & 0x7f) % NK_COUNT_OF(roles)];
    if (selector & 0x80) {
        fixture.clock_page = read_chunk(&input);
    }
    fixture.now_us = NK_US_PER_SEC;
    nk_map_init(&fixture.outstanding);
    struct sim_fs *sim = sim_fs_new(1);
    struct sim_cluster_options options = {
        .config = &config,
        .clock = {&clock_ops, &fixture},
        .fs = sim_fs_handle(sim),
        .sent = sent,
        .prepare = prepare_store,
        .ctx = &fixture,
    };
    sim_cluster_new(&options, &fixture.cluster);
    fixture.role = sim_cluster_add(fixture.cluster, fixture.ops, SESSION);
    (void)sim_cluster_run_until_idle(fixture.cluster);
    enum nk_err fault = NK_OK;
    for (size_t i = 0; i < STEPS_MAX && fault == NK_OK && nk_reader_remaining(&input) > 0; i++) {
        step(&fixture, &input);
        fault = sim_cluster_fault(fixture.cluster);
        NK_ASSERT(fault == NK_OK || fault == NK_CONFLICT);
    }
    tear_down(&fixture);
    sim_fs_free(&sim);
    return 0;
}
