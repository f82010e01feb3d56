/* A write in ten files (/README.md): dispatcher.c -> this file -> services/shardhost/requests.c. */

#include "services/gateway/links.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/limits.h"
#include "proto/frame.h"
#include "proto/norikv/internal/v1/shard.pb-c.h"

/* Of requests, and of cancelled ids, in a frame.  Requests reach NK_FRAME_BYTES_SOFT first. */
#define BATCH_REQUESTS_MAX     ((size_t)8192)
/* What a request costs in a frame besides its payload, at most. */
#define REQUEST_OVERHEAD_BYTES ((size_t)32)
#define POSITIONS_RETRY_US     ((uint64_t)(500 * NK_US_PER_MS))
#define GREET_PAUSE_US_MIN     ((uint64_t)(2 * NK_US_PER_MS))

typedef Norikv__Internal__V1__ShardRequest shard_request;
typedef Norikv__Internal__V1__ShardRequests shard_requests;

static_assert((int)GATEWAY_OP_PUT == NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_PUT, "sent as is");
static_assert((int)GATEWAY_OP_GET == NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_GET, "sent as is");
static_assert((int)GATEWAY_OP_DELETE == NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_DELETE,
              "sent as is");
static_assert((int)GATEWAY_OP_PROBE == NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_PROBE,
              "sent as is");

static void open_link(struct gateway_links *links, struct gateway_link *link, uint64_t now_us);
static void close_link(struct gateway_links *links, struct gateway_link *link);
static void greet(struct gateway_links *links, struct gateway_link *link, uint64_t now_us);
static enum nk_err send_requests(struct gateway_links *links, const struct gateway_link *link,
                                 shard_requests *batch);
static enum nk_err send_batch(struct gateway_links *links, struct gateway_link *link,
                              struct gateway_inflight *inflight, uint64_t now_us);
static size_t gather(struct gateway_links *links, const struct gateway_link *link, uint64_t now_us);
static void mark_dirty(struct gateway_links *links, struct gateway_link *link);

void gateway_links_init(struct gateway_links *links, const struct nk_env *env,
                        const struct gateway_patience *patience)
{
    *links = (struct gateway_links){
        .env = env,
        .patience = *patience,
        .links = nk_alloc_zero(NK_MEMBERS_MAX, sizeof *links->links),
    };
    nk_list_init(&links->dirty);
    for (size_t i = 0; i < NK_MEMBERS_MAX; i++) {
        nk_list_init(&links->links[i].unsent);
        nk_list_init(&links->links[i].sent);
        nk_list_init(&links->links[i].dirty);
    }
}

void gateway_links_deinit(struct gateway_links *links)
{
    for (size_t i = 0; i < NK_MEMBERS_MAX; i++) {
        struct gateway_link *link = &links->links[i];
        NK_ASSERT(nk_list_empty(&link->unsent));
        NK_ASSERT(nk_list_empty(&link->sent));
        close_link(links, link);
        nk_buf_deinit(&link->cancelled);
    }
    nk_buf_deinit(&links->frame);
    nk_buf_deinit(&links->scratch);
    nk_free(links->links);
    links->links = NULL;
}

bool gateway_link_follow(struct gateway_links *links, uint32_t number,
                         const struct gateway_node *node, uint64_t now_us)
{
    struct gateway_link *link = &links->links[number];
    const char *address = node->listed || node->heard ? node->bus_address : "";
    if (strcmp(link->address, address) == 0 &&
        (address[0] == '\0' || strcmp(link->node_id, node->node_id) == 0)) {
        return false;
    }
    links->count = number < links->count ? links->count : number + 1;
    close_link(links, link);
    memset(link->address, 0, sizeof link->address);
    memcpy(link->address, address, strlen(address));
    memcpy(link->node_id, node->node_id, sizeof link->node_id);
    open_link(links, link, now_us);
    return true;
}

uint32_t gateway_links_find(const struct gateway_links *links, nk_peer peer)
{
    for (uint32_t i = 0; i < links->count; i++) {
        if (links->links[i].peer == peer && peer != 0) {
            return i;
        }
    }
    return GATEWAY_NODE_NONE;
}

enum gateway_heard gateway_link_hear(struct gateway_links *links, uint32_t number,
                                     uint64_t incarnation, uint64_t frame_number, uint64_t now_us)
{
    struct gateway_link *link = &links->links[number];
    bool next = frame_number == link->number + 1 && incarnation == link->incarnation;
    if (!next && (frame_number != 1 || incarnation == 0)) {
        open_link(links, link, now_us);
        return GATEWAY_HEARD_GAP;
    }
    link->incarnation = incarnation;
    link->number = frame_number;
    link->heard_us = now_us;
    return next ? GATEWAY_HEARD_NEXT : GATEWAY_HEARD_FIRST;
}

enum gateway_silence gateway_link_check(struct gateway_links *links, uint32_t number,
                                        uint64_t now_us, uint64_t *next_us)
{
    struct gateway_link *link = &links->links[number];
    const struct gateway_patience *patience = &links->patience;
    if (link->address[0] == '\0') {
        return GATEWAY_SILENCE_NONE;
    }
    enum gateway_silence silence = GATEWAY_SILENCE_NONE;
    /* A socket file never breaks silently: its partner stands still, and will answer. */
    bool breaks = link->peer == 0 || strncmp(link->address, "ipc:", 4) != 0;
    if (breaks && now_us >= link->heard_us + patience->broken_us) {
        open_link(links, link, now_us);
        silence = GATEWAY_SILENCE_BROKEN;
    } else if (now_us >= link->heard_us + patience->silent_us) {
        silence = GATEWAY_SILENCE_LONG;
    }
    uint64_t due_us = link->heard_us + patience->silent_us;
    if (link->number == 0 || silence != GATEWAY_SILENCE_NONE) {
        /* Often at first, when it takes a moment to connect. */
        uint64_t pause_us = nk_min_u64((now_us - link->heard_us) / 4, patience->heartbeat_us);
        pause_us = nk_max_u64(pause_us, GREET_PAUSE_US_MIN);
        if (now_us >= link->greeted_us + pause_us) {
            greet(links, link, now_us);
        }
        due_us = link->greeted_us + pause_us;
    }
    *next_us = nk_min_u64(*next_us, due_us);
    return silence;
}

void gateway_links_excuse(struct gateway_links *links, uint64_t span_us, uint64_t now_us)
{
    for (uint32_t i = 0; i < links->count; i++) {
        links->links[i].heard_us = nk_min_u64(links->links[i].heard_us + span_us, now_us);
    }
}

/* Begins a new conversation. */
static void open_link(struct gateway_links *links, struct gateway_link *link, uint64_t now_us)
{
    const struct nk_net *net = &links->env->net;
    close_link(links, link);
    link->heard_us = now_us;
    if (link->address[0] == '\0') {
        return;
    }
    enum nk_err err = nk_net_connect(
        net, link->address, nk_process_name_of(GATEWAY_SHARDHOST, link->node_id, 0), &link->peer);
    if (err != NK_OK) {
        link->peer = 0; /* the next check that finds it silent tries again */
        nk_log_warn(&links->env->log, "gateway.links", "cannot open a link to a shardhost",
                    NK_LOG_TEXT("address", link->address), NK_LOG_TEXT("reason", nk_err_name(err)));
    }
}

static void close_link(struct gateway_links *links, struct gateway_link *link)
{
    links->env->net.ops->close(links->env->net.ctx, link->peer);
    link->peer = 0;
    link->incarnation = 0;
    link->number = 0;
    link->greeted_us = 0;
    link->asked_us = 0;
    nk_buf_clear(&link->cancelled);
}

/* A shardhost that does not know this connection answers with a first frame. */
static void greet(struct gateway_links *links, struct gateway_link *link, uint64_t now_us)
{
    shard_requests batch = NORIKV__INTERNAL__V1__SHARD_REQUESTS__INIT;
    link->greeted_us = now_us;
    (void)send_requests(links, link, &batch);
}

void gateway_link_enqueue(struct gateway_links *links, struct gateway_inflight *inflight,
                          uint32_t number, struct gateway_entry *entry)
{
    struct gateway_link *link = &links->links[number];
    entry->target = number;
    gateway_inflight_move(inflight, entry, GATEWAY_ENTRY_UNSENT, &link->unsent);
    mark_dirty(links, link);
}

void gateway_link_cancel(struct gateway_links *links, const struct gateway_entry *entry)
{
    struct gateway_link *link = &links->links[entry->target];
    if (entry->state == GATEWAY_ENTRY_SENT &&
        link->cancelled.size < BATCH_REQUESTS_MAX * sizeof entry->id) {
        nk_buf_append(&link->cancelled, nk_map_key_u64(&entry->id));
        mark_dirty(links, link);
    }
}

void gateway_links_flush(struct gateway_links *links, struct gateway_inflight *inflight,
                         uint64_t now_us,
                         void (*refused)(void *ctx, uint32_t number, enum nk_err err), void *ctx)
{
    while (!nk_list_empty(&links->dirty)) {
        struct gateway_link *link = NK_CONTAINER_OF(links->dirty.next, struct gateway_link, dirty);
        nk_list_remove(&link->dirty);
        enum nk_err err = NK_OK;
        while (err == NK_OK && (!nk_list_empty(&link->unsent) || link->cancelled.size > 0)) {
            err = send_batch(links, link, inflight, now_us);
        }
        if (err != NK_OK) {
            nk_buf_clear(&link->cancelled); /* they only spare the shardhost work */
            refused(ctx, (uint32_t)(link - links->links), err);
            NK_ASSERT(nk_list_empty(&link->unsent));
        }
    }
}

void gateway_links_ask_positions(struct gateway_links *links, struct nk_bytes message,
                                 uint64_t now_us)
{
    shard_request request = NORIKV__INTERNAL__V1__SHARD_REQUEST__INIT;
    request.id = GATEWAY_POSITIONS_ID;
    request.op = NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_POSITIONS;
    request.request = (ProtobufCBinaryData){message.size, (uint8_t *)message.data};
    request.timeout_ms = 1000;
    shard_request *requests[] = {&request};
    shard_requests batch = NORIKV__INTERNAL__V1__SHARD_REQUESTS__INIT;
    batch.requests = requests;
    batch.n_requests = 1;
    for (uint32_t i = 0; i < links->count; i++) {
        struct gateway_link *link = &links->links[i];
        bool waiting = link->asked_us != 0 && now_us - link->asked_us < POSITIONS_RETRY_US;
        if (link->number != 0 && !waiting && send_requests(links, link, &batch) == NK_OK) {
            link->asked_us = now_us;
        }
    }
}

static enum nk_err send_requests(struct gateway_links *links, const struct gateway_link *link,
                                 shard_requests *batch)
{
    if (link->peer == 0) {
        return NK_UNAVAILABLE;
    }
    batch->incarnation = link->incarnation;
    nk_buf_clear(&links->frame);
    nk_frame_pack(&links->frame, NK_FRAME_SHARD_REQUESTS, &batch->base);
    const struct nk_net *net = &links->env->net;
    return net->ops->send(net->ctx, link->peer, nk_buf_bytes(&links->frame));
}

static enum nk_err send_batch(struct gateway_links *links, struct gateway_link *link,
                              struct gateway_inflight *inflight, uint64_t now_us)
{
    size_t count = gather(links, link, now_us);
    shard_request *requests = (shard_request *)(void *)links->scratch.data;
    shard_request **pointers = (shard_request **)(void *)(requests + count);
    for (size_t i = 0; i < count; i++) {
        pointers[i] = &requests[i];
    }
    shard_requests batch = NORIKV__INTERNAL__V1__SHARD_REQUESTS__INIT;
    batch.requests = pointers;
    batch.n_requests = count;
    batch.cancelled = (uint64_t *)(void *)link->cancelled.data;
    batch.n_cancelled = link->cancelled.size / sizeof(uint64_t);
    enum nk_err err = send_requests(links, link, &batch);
    if (err != NK_OK) {
        return err;
    }
    nk_buf_clear(&link->cancelled);
    for (size_t i = 0; i < count; i++) {
        struct gateway_entry *entry =
            NK_CONTAINER_OF(link->unsent.next, struct gateway_entry, place);
        gateway_inflight_move(inflight, entry, GATEWAY_ENTRY_SENT, &link->sent);
    }
    return NK_OK;
}

/* Fills `scratch` with the messages of the next batch, room for as many pointers behind them;
 * returns how many. */
static size_t gather(struct gateway_links *links, const struct gateway_link *link, uint64_t now_us)
{
    size_t count = 0;
    size_t bytes = 0;
    nk_buf_clear(&links->scratch);
    for (const struct nk_list *node = link->unsent.next;
         node != &link->unsent && count < BATCH_REQUESTS_MAX; node = node->next) {
        const struct gateway_entry *entry = NK_CONTAINER_OF(node, struct gateway_entry, place);
        struct nk_bytes message = entry->request->message;
        bytes += message.size + REQUEST_OVERHEAD_BYTES;
        if (count > 0 && bytes > NK_FRAME_BYTES_SOFT) {
            break;
        }
        shard_request request = NORIKV__INTERNAL__V1__SHARD_REQUEST__INIT;
        request.id = entry->id;
        request.shard = entry->shard;
        request.op = (Norikv__Internal__V1__ShardOp)entry->request->op;
        request.request.data = (uint8_t *)message.data;
        request.request.len = message.size;
        uint64_t left_us = entry->deadline.order > now_us ? entry->deadline.order - now_us : 0;
        request.timeout_ms = /* rounded up: 0 would mean "too late" */
            (uint32_t)nk_min_u64((left_us + NK_US_PER_MS - 1) / NK_US_PER_MS, UINT32_MAX);
        nk_buf_append(&links->scratch, nk_bytes_of(&request, sizeof request));
        count++;
    }
    nk_buf_reserve(&links->scratch, count * sizeof(shard_request *));
    return count;
}

static void mark_dirty(struct gateway_links *links, struct gateway_link *link)
{
    if (!nk_list_linked(&link->dirty)) {
        nk_list_append(&links->dirty, &link->dirty);
    }
}
