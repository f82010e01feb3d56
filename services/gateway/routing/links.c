
#include "services/gateway/routing/links.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/limits.h"
#include "common/cluster/relay.h"
#include "proto/frame.h"

/* The maximum number of requests, and of canceled IDs, in one frame. Requests normally reach
 * NK_FRAME_BYTES_SOFT first. */
#define BATCH_REQUESTS_MAX     ((size_t)8192)
/* An upper bound on the encoded size of a request, excluding its payload. */
#define REQUEST_OVERHEAD_BYTES ((size_t)32)
#define POSITIONS_RETRY_US     ((uint64_t)(500 * NK_US_PER_MS))
#define GREET_PAUSE_US_MIN     ((uint64_t)(2 * NK_US_PER_MS))
#define LINKS_MAX              (2 * NK_MEMBERS_MAX)

/* Heartbeats arrive at fixed intervals however long they travel, but a fragment in TCP slow start
 * or a retransmission holds them up for two round trips. */
#define SILENT_ROUND_TRIPS     3
#define BROKEN_ROUND_TRIPS     5

/* There is about one sample per second. The upper bound limits the effect of a first sample that
 * includes the startup of the shardhost. */
#define ROUND_TRIP_PERIOD_US   ((uint64_t)(2 * NK_US_PER_SEC))
#define ROUND_TRIP_US_MAX      ((uint64_t)NK_US_PER_SEC)

/* An acknowledgment is overdue only after a frame has had time to pass a queue in the network. */
#define QUEUE_DELAY_US         ((uint64_t)(500 * NK_US_PER_MS))

/* Connections that share a full queue lose packets, and one of them may stall for several
 * retransmission timeouts while the others use the bandwidth. */
#define CONGESTION_US_MAX      ((uint64_t)(1500 * NK_US_PER_MS))
#define CONGESTION_MEMORY_US   ((uint64_t)(3 * NK_US_PER_SEC))

/* This exceeds the size of a jumbo frame. */
#define PADDING_BYTES          ((size_t)(10 * NK_KIB))

typedef Norikv__Internal__V1__ShardRequest shard_request;
typedef Norikv__Internal__V1__ShardRequests shard_requests;

/* Selects the unsent requests for a batch. */
enum request_class {
    REQUESTS_ALL,
    REQUESTS_SMALL,
    REQUESTS_LARGE,
};

static const uint8_t padding[PADDING_BYTES];

static void open_link(struct gateway_links *links, struct gateway_link *link, uint64_t now_us);
static void close_link(struct gateway_links *links, struct gateway_link *link);
static void send_greeting(struct gateway_links *links, struct gateway_link *link, uint64_t now_us);
static enum nk_err send_requests(struct gateway_links *links, struct gateway_link *link,
                                 shard_requests *batch, uint64_t now_us);
static void reset_window(struct gateway_link *link);
static enum nk_err flush_link(struct gateway_links *links, struct gateway_link *link,
                              struct gateway_inflight *inflight, uint64_t now_us);
static bool is_in_class(const struct gateway_entry *entry, enum request_class class);
static size_t collect_batch(struct gateway_links *links, const struct gateway_link *link,
                            enum request_class class, uint64_t now_us);
static void mark_dirty(struct gateway_links *links, struct gateway_link *link);
static uint64_t silent_at_us(const struct gateway_links *links, const struct gateway_link *link);

void gateway_links_init(struct gateway_links *links, const struct nk_env *env,
                        const struct gateway_link_timeouts *timeouts)
{
    *links = (struct gateway_links){
        .env = env,
        .timeouts = *timeouts,
        .links = nk_alloc_zero(LINKS_MAX, sizeof *links->links),
    };
    nk_list_init(&links->dirty);
    for (size_t i = 0; i < LINKS_MAX; i++) {
        nk_list_init(&links->links[i].unsent);
        nk_list_init(&links->links[i].sent);
        nk_list_init(&links->links[i].dirty);
        nk_frame_window_init(&links->links[i].window);
    }
}

void gateway_links_deinit(struct gateway_links *links)
{
    for (size_t i = 0; i < LINKS_MAX; i++) {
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

bool gateway_link_update_address(struct gateway_links *links, uint32_t number,
                                 const struct gateway_node *node, uint64_t now_us)
{
    struct gateway_link *link = &links->links[number];
    const char *address = node->listed || node->reachable ? node->bus_address : "";
    if (strcmp(link->address, address) == 0 &&
        (address[0] == '\0' || strcmp(link->node_id, node->node_id) == 0)) {
        return false;
    }
    links->count = number < links->count ? links->count : number + 1;
    gateway_link_close_relayed(links, number);
    close_link(links, link);
    link->round_trip = (struct nk_round_trip){0};
    memset(link->address, 0, sizeof link->address);
    memcpy(link->address, address, strlen(address));
    memcpy(link->node_id, node->node_id, sizeof link->node_id);
    open_link(links, link, now_us);
    return true;
}

void gateway_link_open_relayed(struct gateway_links *links, uint32_t node, uint32_t relay,
                               uint64_t now_us)
{
    struct gateway_link *link = &links->links[gateway_link_relayed(node)];
    gateway_link_close_relayed(links, node);
    memcpy(link->address, links->links[relay].address, sizeof link->address);
    memcpy(link->node_id, links->links[relay].node_id, sizeof link->node_id);
    open_link(links, link, now_us);
}

void gateway_link_close_relayed(struct gateway_links *links, uint32_t node)
{
    struct gateway_link *link = &links->links[gateway_link_relayed(node)];
    if (link->address[0] != '\0') {
        close_link(links, link);
        link->address[0] = '\0';
        link->state = GATEWAY_LINK_CONNECTING;
        link->draining = false;
        link->round_trip = (struct nk_round_trip){0};
    }
}

uint32_t gateway_links_route(const struct gateway_links *links, uint32_t node)
{
    if (links->links[node].state == GATEWAY_LINK_RESPONSIVE) {
        return node;
    }
    const struct gateway_link *relayed = &links->links[gateway_link_relayed(node)];
    return relayed->state == GATEWAY_LINK_RESPONSIVE && !relayed->draining
               ? gateway_link_relayed(node)
               : GATEWAY_NODE_NONE;
}

uint64_t gateway_link_round_trip_us(const struct gateway_links *links, uint32_t number)
{
    return nk_round_trip_get(&links->links[number].round_trip);
}

uint64_t gateway_links_longest_round_trip_us(const struct gateway_links *links)
{
    uint64_t longest_us = 0;
    for (uint32_t node = 0; node < links->count; node++) {
        uint32_t number = gateway_links_route(links, node);
        number = number != GATEWAY_NODE_NONE ? number : node;
        longest_us = nk_max_u64(longest_us, gateway_link_round_trip_us(links, number));
    }
    return longest_us;
}

uint64_t gateway_links_remote_round_trip_us(const struct gateway_links *links)
{
    uint64_t longest_us = 0;
    for (uint32_t node = 0; node < links->count; node++) {
        uint32_t number = gateway_links_route(links, node);
        if (number != GATEWAY_NODE_NONE && !nk_address_is_local(links->links[number].address)) {
            longest_us = nk_max_u64(longest_us, gateway_link_round_trip_us(links, number));
        }
    }
    return longest_us;
}

uint32_t gateway_links_find(const struct gateway_links *links, nk_peer peer)
{
    for (uint32_t node = 0; node < links->count && peer != 0; node++) {
        if (links->links[node].peer == peer) {
            return node;
        }
        if (links->links[gateway_link_relayed(node)].peer == peer) {
            return gateway_link_relayed(node);
        }
    }
    return GATEWAY_NODE_NONE;
}

/* Release 0.5.0 acknowledges nothing. */
static bool awaits_acknowledgment(const struct gateway_link *link)
{
    return link->acknowledged_batch != 0 && link->acknowledged_batch < link->sent_batch;
}

static void add_round_trip(struct gateway_link *link, uint64_t sample_us, uint64_t now_us)
{
    nk_round_trip_add(&link->round_trip, nk_min_u64(sample_us, ROUND_TRIP_US_MAX), now_us,
                      ROUND_TRIP_PERIOD_US);
}

/* Updates the congestion allowance with the duration of the large transfers that are in progress on
 * a link. A batch counts only when `acknowledged` advances, because a path that delivers nothing is
 * not congested. An acknowledgment may wait for a heartbeat, so shorter durations mean nothing. */
static void measure_congestion(struct gateway_links *links, const struct gateway_link *link,
                               uint64_t acknowledged, uint64_t now_us)
{
    uint64_t took_us = link->fragments.size > 0 ? now_us - link->first_fragment_us : 0;
    if (link->acknowledged_batch < link->timed_batch && acknowledged > link->acknowledged_batch) {
        took_us = nk_max_u64(took_us, now_us - link->timed_since_us);
    }
    took_us -= nk_min_u64(took_us, links->timeouts.heartbeat_us);
    uint64_t congestion_us = nk_min_u64(4 * took_us, CONGESTION_US_MAX);
    if (congestion_us > 0 && congestion_us >= links->congestion_us / 2) {
        links->congestion_us = nk_max_u64(links->congestion_us, congestion_us);
        links->congestion_end_us = now_us + CONGESTION_MEMORY_US;
    }
}

enum gateway_frame_order gateway_link_record_frame(struct gateway_links *links, uint32_t number,
                                                   const Norikv__Internal__V1__ShardReplies *frame,
                                                   uint64_t now_us)
{
    struct gateway_link *link = &links->links[number];
    bool next = frame->number == link->number + 1 && frame->incarnation == link->incarnation;
    if (!next) {
        nk_buf_deinit(&link->fragments);
        reset_window(link);
    }
    if ((!next && (frame->number != 1 || frame->incarnation == 0)) ||
        link->fragments.size + frame->fragment.len > NK_FRAME_BYTES_MAX) {
        open_link(links, link, now_us);
        return GATEWAY_FRAME_GAP;
    }
    if (!link->round_trip.measured && link->sent_batch > 0) {
        /* Take the first sample from the time since the first greeting. */
        add_round_trip(link, now_us - link->progress_us, now_us);
    }
    measure_congestion(links, link, frame->acknowledged, now_us);
    if (link->fragments.size == 0) {
        link->first_fragment_us = now_us;
    }

    /* Replies count as progress, because the acknowledgment may be queued behind them. An
     * acknowledgment of an older batch that arrived late does not. */
    bool acknowledges = !next || frame->acknowledged > link->acknowledged_batch;
    if (acknowledges || frame->n_replies > 0 || frame->fragment.len > 0) {
        link->progress_us = now_us;
    }
    nk_buf_append(&link->fragments, nk_bytes_of(frame->fragment.data, frame->fragment.len));
    link->acknowledged_batch = acknowledges ? frame->acknowledged : link->acknowledged_batch;
    link->incarnation = frame->incarnation;
    link->number = frame->number;
    link->heard_us = now_us;
    nk_frame_window_acknowledge(&link->window, frame->acknowledged, now_us);
    if (frame->acknowledgment_requested) {
        link->acknowledgment_due = true;
        mark_dirty(links, link);
    }

    /* The relayed link reports the same leader changes, possibly later. Only the complete list in
     * the first frame of a new connection can safely take over from it. */
    if (frame->n_led_shard > 0 && number == gateway_link_node(number) &&
        links->links[gateway_link_relayed(number)].peer != 0 &&
        now_us >= silent_at_us(links, link)) {
        open_link(links, link, now_us);
        return GATEWAY_FRAME_GAP;
    }
    return next ? GATEWAY_FRAME_NEXT : GATEWAY_FRAME_FIRST;
}

/* Returns the time from which the silence of a link counts. Heartbeats prove only that one
 * direction works, so they do not count while an acknowledgment is overdue. */
static uint64_t alive_us(const struct gateway_link *link)
{
    if (!awaits_acknowledgment(link)) {
        return link->heard_us;
    }
    return nk_min_u64(link->heard_us, link->progress_us + QUEUE_DELAY_US);
}

static uint64_t late_at_us(const struct gateway_links *links, const struct gateway_link *link)
{
    return alive_us(link) + links->timeouts.silent_us + links->congestion_us;
}

uint64_t gateway_link_late_at_us(const struct gateway_links *links, uint32_t number)
{
    return late_at_us(links, &links->links[number]);
}

static uint64_t silent_at_us(const struct gateway_links *links, const struct gateway_link *link)
{
    return late_at_us(links, link) + SILENT_ROUND_TRIPS * nk_round_trip_get(&link->round_trip);
}

static uint64_t broken_at_us(const struct gateway_links *links, const struct gateway_link *link)
{
    if (link->peer == 0) {
        return link->heard_us + links->timeouts.broken_us;
    }

    /* A Unix domain socket never fails silently. Silence means that the peer is paused and will
     * respond later. */
    if (nk_address_is_local(link->address)) {
        return UINT64_MAX;
    }
    if (link->incarnation == 0) {
        return link->heard_us + NK_LINK_SETUP_TIMEOUT_MS * NK_US_PER_MS;
    }
    return alive_us(link) + links->timeouts.broken_us + links->congestion_us +
           BROKEN_ROUND_TRIPS * nk_round_trip_get(&link->round_trip);
}

void gateway_link_confirm(struct gateway_links *links, uint32_t number, uint64_t now_us)
{
    struct gateway_link *link = &links->links[number];
    if (link->state == GATEWAY_LINK_RESPONSIVE || now_us >= silent_at_us(links, link)) {
        return;
    }
    link->state = GATEWAY_LINK_RESPONSIVE;
    if (number == gateway_link_node(number)) {
        struct gateway_link *relayed = &links->links[gateway_link_relayed(number)];
        relayed->draining = relayed->address[0] != '\0';
    }
}

bool gateway_link_record_positions(struct gateway_links *links, uint32_t number, uint64_t now_us,
                                   uint64_t *out_round_trip_us)
{
    struct gateway_link *link = &links->links[number];
    if (link->asked_us == 0 ||
        (link->acknowledged_batch != 0 && link->acknowledged_batch < link->asked_batch)) {
        return false;
    }
    *out_round_trip_us = now_us - link->asked_us;
    add_round_trip(link, *out_round_trip_us, now_us);
    link->asked_us = 0;
    return true;
}

bool gateway_link_is_standby(const struct gateway_links *links, uint32_t node)
{
    const struct gateway_link *link = &links->links[gateway_link_relayed(node)];
    return link->peer != 0 && link->sent_batch == 0 && link->number == 0;
}

void gateway_link_probe(struct gateway_links *links, uint32_t node, bool padded, uint64_t now_us)
{
    struct gateway_link *link = &links->links[gateway_link_relayed(node)];
    shard_requests probe = NORIKV__INTERNAL__V1__SHARD_REQUESTS__INIT;
    probe.probe = now_us;
    probe.destination_node = links->links[node].node_id;
    probe.destination_role = (char *)GATEWAY_SHARDHOST;
    probe.padding = (ProtobufCBinaryData){padded ? sizeof padding : 0, (uint8_t *)padding};
    link->probe_sent_us = now_us;
    nk_buf_clear(&links->frame);
    nk_frame_pack(&links->frame, NK_FRAME_SHARD_REQUESTS, &probe.base);
    const struct nk_net *net = &links->env->net;
    (void)net->ops->send(net->ctx, link->peer, nk_buf_bytes(&links->frame));
}

void gateway_link_receive_probe(struct gateway_links *links, uint32_t number,
                                const Norikv__Internal__V1__ShardReplies *frame, uint64_t now_us)
{
    struct gateway_link *link = &links->links[number];
    if (frame->probe <= link->probe_sent_us && frame->incarnation != 0) {
        link->verified_us = frame->probe;
        link->probe_received_us = now_us;
        link->probed_incarnation = frame->incarnation;
        add_round_trip(link, now_us - frame->probe, now_us);
    }
}

/* Lets the standby link take the requests of a silent direct link without waiting for a greeting.
 * This requires a successful probe from after the direct link became late, because writes that are
 * sent to a dead shardhost would have an unknown outcome. */
static void activate_standby(struct gateway_links *links, uint32_t node, uint64_t now_us)
{
    struct gateway_link *link = &links->links[gateway_link_relayed(node)];
    if (gateway_link_is_standby(links, node) && !link->draining &&
        link->verified_us >= late_at_us(links, &links->links[node])) {
        link->incarnation = link->probed_incarnation;
        link->state = GATEWAY_LINK_RESPONSIVE;
        link->heard_us = now_us;
        send_greeting(links, link, now_us);
    }
}

enum gateway_silence gateway_link_check(struct gateway_links *links, uint32_t number,
                                        uint64_t now_us, uint64_t *next_us)
{
    struct gateway_link *link = &links->links[number];
    const struct gateway_link_timeouts *timeouts = &links->timeouts;
    if (link->address[0] == '\0') {
        return GATEWAY_SILENCE_NONE;
    }

    /* A standby link sends no greeting while the direct link is in use, so that leader changes
     * arrive on one link at a time. Its timeouts start when it is needed. */
    uint32_t node = gateway_link_node(number);
    if (number != node && link->incarnation == 0 && gateway_links_route(links, node) == node) {
        link->heard_us = now_us;
        return GATEWAY_SILENCE_NONE;
    }
    if (now_us >= links->congestion_end_us) {
        links->congestion_us = 0;
    }
    enum gateway_silence silence = GATEWAY_SILENCE_NONE;
    if (now_us >= broken_at_us(links, link)) {
        open_link(links, link, now_us);
        silence = GATEWAY_SILENCE_BROKEN;
    } else if (now_us >= silent_at_us(links, link)) {
        silence = GATEWAY_SILENCE_LONG;
        if (number == node && link->state == GATEWAY_LINK_RESPONSIVE) {
            activate_standby(links, node, now_us);
        }
    }
    uint64_t due_us = silent_at_us(links, link);
    if (link->incarnation == 0 || silence != GATEWAY_SILENCE_NONE) {
        /* Send greetings frequently at first, because the connection is usually established
         * quickly. */
        uint64_t pause_us = nk_min_u64((now_us - alive_us(link)) / 4, timeouts->heartbeat_us);
        pause_us = nk_max_u64(pause_us, GREET_PAUSE_US_MIN);
        if (now_us >= link->greeted_us + pause_us) {
            send_greeting(links, link, now_us);
        }
        due_us = link->greeted_us + pause_us;
    }
    *next_us = nk_min_u64(*next_us, due_us);
    return silence;
}

static void extend_link_timeouts(struct gateway_link *link, uint64_t span_us, uint64_t now_us)
{
    link->heard_us = nk_min_u64(link->heard_us + span_us, now_us);
    link->progress_us = nk_min_u64(link->progress_us + span_us, now_us);
}

void gateway_links_extend_timeouts(struct gateway_links *links, uint64_t span_us, uint64_t now_us)
{
    for (uint32_t node = 0; node < links->count; node++) {
        extend_link_timeouts(&links->links[node], span_us, now_us);
        extend_link_timeouts(&links->links[gateway_link_relayed(node)], span_us, now_us);
    }
}

/* Closes the current connection and opens a new one, which restarts the frame numbers. */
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
        /* The connection is retried when a later check finds that the link has timed out. */
        link->peer = 0;
        nk_log_warn(&links->env->log, "gateway.links", "failed to connect to shardhost",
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
    link->sent_batch = 0;
    link->acknowledged_batch = 0;
    link->probe_sent_us = 0;
    link->verified_us = 0;
    nk_buf_clear(&link->cancelled);
    nk_buf_deinit(&link->fragments);
    reset_window(link);
}

/* Discards a partly sent batch too, because it must not reach another incarnation. */
static void reset_window(struct gateway_link *link)
{
    nk_frame_window_init(&link->window);
    nk_buf_deinit(&link->outgoing);
    link->outgoing_offset = 0;
    link->timed_batch = 0;
    link->acknowledgment_due = false;
}

/* Sends an empty batch. A shardhost that does not know the connection responds with frame number
 * 1. */
static void send_greeting(struct gateway_links *links, struct gateway_link *link, uint64_t now_us)
{
    shard_requests batch = NORIKV__INTERNAL__V1__SHARD_REQUESTS__INIT;
    link->greeted_us = now_us;

    /* A path that drops only large packets must not take the requests back from a relay, and must
     * not be chosen to reach a relay. One padded frame blocks such a connection. */
    uint32_t number = (uint32_t)(link - links->links);
    uint32_t node = gateway_link_node(number);
    if (number == node ? gateway_links_route(links, node) == gateway_link_relayed(node)
                       : link->sent_batch == 0) {
        batch.padding = (ProtobufCBinaryData){sizeof padding, (uint8_t *)padding};
    }
    (void)send_requests(links, link, &batch, now_us);
}

void gateway_link_enqueue(struct gateway_links *links, struct gateway_inflight *inflight,
                          uint32_t number, struct gateway_entry *entry)
{
    struct gateway_link *link = &links->links[number];
    entry->target = number;
    gateway_inflight_move(inflight, entry, GATEWAY_ENTRY_UNSENT, &link->unsent);
    link->has_small_requests |= is_in_class(entry, REQUESTS_SMALL);
    mark_dirty(links, link);
}

static void finish_outgoing(struct gateway_link *link)
{
    nk_buf_deinit(&link->outgoing);
    link->outgoing_offset = 0;
    link->timed_batch = nk_min_u64(link->timed_batch, link->sent_batch);
}

void gateway_link_cancel(struct gateway_links *links, const struct gateway_entry *entry)
{
    struct gateway_link *link = &links->links[entry->target];

    /* A cancellation would overtake the remaining fragments and find no request, so they are not
     * sent. The shardhost discards the incomplete request. */
    if (entry->state == GATEWAY_ENTRY_SENT && link->outgoing.size > 0 &&
        link->outgoing_id == entry->id) {
        finish_outgoing(link);
        return;
    }
    if (entry->state == GATEWAY_ENTRY_SENT &&
        link->cancelled.size < BATCH_REQUESTS_MAX * sizeof entry->id) {
        nk_buf_append(&link->cancelled, nk_map_key_u64(&entry->id));
        mark_dirty(links, link);
    }
}

void gateway_links_flush(struct gateway_links *links, struct gateway_inflight *inflight,
                         uint64_t now_us,
                         void (*send_failed)(void *ctx, uint32_t number, enum nk_err err),
                         void *ctx)
{
    struct nk_list blocked;
    nk_list_init(&blocked);
    while (!nk_list_empty(&links->dirty)) {
        struct gateway_link *link = NK_CONTAINER_OF(links->dirty.next, struct gateway_link, dirty);
        nk_list_remove(&link->dirty);
        enum nk_err err = flush_link(links, link, inflight, now_us);
        if (err != NK_OK) {
            /* Cancellations can be dropped, because they only save work on the shardhost. */
            nk_buf_clear(&link->cancelled);
            send_failed(ctx, (uint32_t)(link - links->links), err);
            NK_ASSERT(nk_list_empty(&link->unsent));
        }
        if (!nk_list_linked(&link->dirty) &&
            (link->outgoing.size > 0 || !nk_list_empty(&link->unsent))) {
            nk_list_append(&blocked, &link->dirty);
        }
    }
    while (!nk_list_empty(&blocked)) {
        struct gateway_link *link = NK_CONTAINER_OF(blocked.next, struct gateway_link, dirty);
        nk_list_remove(&link->dirty);
        mark_dirty(links, link);
    }
}

void gateway_links_request_positions(struct gateway_links *links, struct nk_bytes message,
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
    for (uint32_t node = 0; node < links->count; node++) {
        uint32_t number = gateway_links_route(links, node);
        struct gateway_link *link = &links->links[number != GATEWAY_NODE_NONE ? number : node];
        uint64_t retry_us = POSITIONS_RETRY_US + 2 * nk_round_trip_get(&link->round_trip);
        bool waiting = link->asked_us != 0 && now_us - link->asked_us < retry_us;
        if (link->number != 0 && !waiting && send_requests(links, link, &batch, now_us) == NK_OK) {
            link->asked_us = now_us;
            link->asked_batch = link->sent_batch;
        }
    }
}

/* Release 0.5.0 acknowledges nothing and cannot reassemble fragments. It takes no part in relaying,
 * so a relayed link has a window even before the first acknowledgment. */
static bool has_send_window(const struct gateway_links *links, const struct gateway_link *link)
{
    uint32_t number = (uint32_t)(link - links->links);
    return (link->acknowledged_batch != 0 || number != gateway_link_node(number)) &&
           !nk_address_is_local(link->address);
}

static bool is_large(const shard_requests *batch)
{
    return batch->fragment.len > 0 ||
           (batch->n_requests > 0 && batch->requests[0]->request.len > NK_FRAME_WINDOW_SMALL_BYTES);
}

static size_t payload_bytes(const shard_requests *batch)
{
    size_t bytes = batch->fragment.len;
    for (size_t i = 0; i < batch->n_requests; i++) {
        bytes += batch->requests[i]->request.len + REQUEST_OVERHEAD_BYTES;
    }
    return bytes;
}

static enum nk_err send_requests(struct gateway_links *links, struct gateway_link *link,
                                 shard_requests *batch, uint64_t now_us)
{
    if (link->peer == 0) {
        return NK_UNAVAILABLE;
    }
    shard_requests message = *batch;
    message.incarnation = link->incarnation;
    message.number = link->sent_batch + 1;
    message.accepts_fragments = !nk_address_is_local(link->address);
    message.acknowledged = message.accepts_fragments ? link->number : 0;
    size_t bytes = has_send_window(links, link) ? payload_bytes(batch) : 0;
    message.acknowledgment_requested =
        nk_frame_window_needs_acknowledgment(&link->window, bytes, now_us);
    uint32_t number = (uint32_t)(link - links->links);
    if (number != gateway_link_node(number)) {
        message.destination_node = links->links[gateway_link_node(number)].node_id;
        message.destination_role = (char *)GATEWAY_SHARDHOST;
    }
    nk_buf_clear(&links->frame);
    nk_frame_pack(&links->frame, NK_FRAME_SHARD_REQUESTS, &message.base);
    const struct nk_net *net = &links->env->net;
    enum nk_err err = net->ops->send(net->ctx, link->peer, nk_buf_bytes(&links->frame));
    if (err != NK_OK) {
        return err;
    }
    if (link->acknowledged_batch >= link->sent_batch) {
        link->progress_us = now_us;
    }
    link->sent_batch++;
    link->acknowledgment_due = false;
    nk_frame_window_add(&link->window, link->sent_batch, bytes, is_large(batch), now_us);
    return NK_OK;
}

/* Sends the next fragment of `outgoing`. After an error, the same fragment can be sent again. */
static enum nk_err send_fragment(struct gateway_links *links, struct gateway_link *link,
                                 uint64_t now_us)
{
    size_t remaining = link->outgoing.size - link->outgoing_offset;
    shard_requests batch = NORIKV__INTERNAL__V1__SHARD_REQUESTS__INIT;
    batch.fragment.data = link->outgoing.data + link->outgoing_offset;
    batch.fragment.len = nk_min_size(remaining, nk_frame_window_fragment_bytes(&link->window));
    batch.fragment_offset = (uint32_t)link->outgoing_offset;
    batch.more_fragments = batch.fragment.len < remaining;
    enum nk_err err = send_requests(links, link, &batch, now_us);
    if (err != NK_OK) {
        return err;
    }
    link->outgoing_offset += batch.fragment.len;
    if (!batch.more_fragments) {
        finish_outgoing(link);
    }
    return NK_OK;
}

/* Sends the first fragment of `whole`, and keeps the rest in `outgoing`. After an error, nothing
 * was sent or kept. */
static enum nk_err start_fragments(struct gateway_links *links, struct gateway_link *link,
                                   const shard_requests *whole, uint64_t now_us)
{
    nk_pack(&whole->base, &link->outgoing);
    link->outgoing_id = whole->n_requests == 1 ? whole->requests[0]->id : 0;
    enum nk_err err = send_fragment(links, link, now_us);
    if (err != NK_OK) {
        nk_buf_deinit(&link->outgoing);
    } else if (link->timed_batch <= link->acknowledged_batch) {
        link->timed_batch = UINT64_MAX;
        link->timed_since_us = now_us;
    }
    return err;
}

static bool is_in_class(const struct gateway_entry *entry, enum request_class class)
{
    bool small = entry->request->message.size <= NK_FRAME_WINDOW_SMALL_BYTES;
    return class == REQUESTS_ALL || small == (class == REQUESTS_SMALL);
}

/* Sends the cancellations and the `count` requests that `collect_batch` has selected for
 * `class`. */
static enum nk_err send_batch(struct gateway_links *links, struct gateway_link *link,
                              struct gateway_inflight *inflight, enum request_class class,
                              size_t count, uint64_t now_us)
{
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
    bool split = class == REQUESTS_LARGE &&
                 protobuf_c_message_get_packed_size(&batch.base) > NK_FRAME_WINDOW_FRAME_BYTES;
    enum nk_err err = split ? start_fragments(links, link, &batch, now_us)
                            : send_requests(links, link, &batch, now_us);
    if (err != NK_OK) {
        return err;
    }
    nk_buf_clear(&link->cancelled);
    for (struct nk_list *node = link->unsent.next; count > 0;) {
        struct gateway_entry *entry = NK_CONTAINER_OF(node, struct gateway_entry, place);
        node = node->next;
        if (is_in_class(entry, class)) {
            gateway_inflight_move(inflight, entry, GATEWAY_ENTRY_SENT, &link->sent);
            count--;
        }
    }
    return NK_OK;
}

/* Sends the cancellations and all requests of a class, regardless of the send window. */
static enum nk_err send_class(struct gateway_links *links, struct gateway_link *link,
                              struct gateway_inflight *inflight, enum request_class class,
                              uint64_t now_us)
{
    enum nk_err err = NK_OK;
    while (err == NK_OK) {
        size_t count = collect_batch(links, link, class, now_us);
        if (count == 0 && link->cancelled.size == 0) {
            break;
        }
        err = send_batch(links, link, inflight, class, count, now_us);
    }
    return err;
}

static enum nk_err flush_link(struct gateway_links *links, struct gateway_link *link,
                              struct gateway_inflight *inflight, uint64_t now_us)
{
    enum nk_err err = NK_OK;
    if (!has_send_window(links, link)) {
        err = send_class(links, link, inflight, REQUESTS_ALL, now_us);
    } else if (link->has_small_requests || link->cancelled.size > 0) {
        err = send_class(links, link, inflight, REQUESTS_SMALL, now_us);
    }
    link->has_small_requests = false;
    while (err == NK_OK && nk_frame_window_is_open(&link->window)) {
        if (link->outgoing.size > 0) {
            err = send_fragment(links, link, now_us);
            continue;
        }
        size_t count = collect_batch(links, link, REQUESTS_LARGE, now_us);
        if (count == 0) {
            break;
        }
        err = send_batch(links, link, inflight, REQUESTS_LARGE, count, now_us);
    }
    if (err == NK_OK && link->acknowledgment_due) {
        shard_requests empty = NORIKV__INTERNAL__V1__SHARD_REQUESTS__INIT;
        (void)send_requests(links, link, &empty, now_us);
    }
    return err;
}

/* Fills `scratch` with the messages of the next batch, and reserves space for as many pointers
 * after them. Returns the number of messages. */
static size_t collect_batch(struct gateway_links *links, const struct gateway_link *link,
                            enum request_class class, uint64_t now_us)
{
    size_t bytes_max = class == REQUESTS_ALL     ? NK_FRAME_BYTES_SOFT
                       : class == REQUESTS_SMALL ? NK_FRAME_WINDOW_FRAME_BYTES
                                                 : nk_frame_window_fragment_bytes(&link->window);
    size_t count = 0;
    size_t bytes = 0;
    nk_buf_clear(&links->scratch);
    for (const struct nk_list *node = link->unsent.next;
         node != &link->unsent && count < BATCH_REQUESTS_MAX; node = node->next) {
        const struct gateway_entry *entry = NK_CONTAINER_OF(node, struct gateway_entry, place);
        if (!is_in_class(entry, class)) {
            continue;
        }
        struct nk_bytes message = entry->request->message;
        bytes += message.size + REQUEST_OVERHEAD_BYTES;
        if (count > 0 && bytes > bytes_max) {
            break;
        }
        shard_request request = NORIKV__INTERNAL__V1__SHARD_REQUEST__INIT;
        request.id = entry->id;
        request.shard = entry->shard;
        request.op = gateway_operation_of(entry->request->op)->shard_op;
        request.request.data = (uint8_t *)message.data;
        request.request.len = message.size;
        uint64_t left_us = entry->deadline.order > now_us ? entry->deadline.order - now_us : 0;

        /* Round up, because a timeout of 0 means that the request has already expired. */
        request.timeout_ms =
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
