#include "services/shardhost/catchup/snapshot_links.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/backoff.h"
#include "common/base/assert.h"
#include "common/base/send_window.h"
#include "proto/frame.h"
#include "services/shardhost/host/host.h"

#define WINDOW_BYTES_MAX     ((size_t)(64 * NK_MIB))

/* The minimum window is smaller than the minimum for a replication stream, because the sum of a
 * leader's minimum windows must not delay its heartbeats on a 2 Mbit/s link. */
#define WINDOW_BYTES_MIN     ((size_t)(16 * NK_KIB))

/* The minimum chunk size. If less than this is free in the window, the link waits instead of
 * requesting a smaller chunk. */
#define CHUNK_BYTES_MIN      ((size_t)(8 * NK_KIB))

/* The approximate size of the frame and packet headers of a chunk. */
#define CHUNK_OVERHEAD_BYTES ((size_t)200)

/* A request times out after TIMEOUT_US_MIN plus TIMEOUT_ROUND_TRIPS times the latest response time.
 * Each timeout doubles that duration until the next response time is measured. */
#define TIMEOUT_US_MIN       NK_US_PER_SEC
#define TIMEOUT_US_INITIAL   (3 * NK_US_PER_SEC)
#define TIMEOUT_US_MAX       (8 * NK_US_PER_SEC)
#define TIMEOUT_ROUND_TRIPS  4

/* An established connection is replaced after this many consecutive timeouts. */
#define TIMEOUTS_MAX         2

#define SEND_RETRY_US        (50 * NK_US_PER_MS)

/* An unused link is kept for this long, so that consecutive snapshots can reuse its connection and
 * its window size. */
#define LINGER_US            (2 * NK_US_PER_SEC)

/* The rate limit is enforced on average over this time. */
#define BURST_US             (100 * NK_US_PER_MS)

struct snapshot_link {
    struct nk_list node;
    struct snapshot_links *links;
    uint64_t store;
    size_t references;

    /* The time at which a reference was last released. */
    uint64_t released_us;

    /* The connection, or 0. It is established once a response has arrived on it. */
    nk_peer peer;
    char address[NK_ADDRESS_BYTES_MAX + 1];
    uint64_t opened_us;
    bool established;

    /* No request is sent before this time, because the transport rejected the last one. */
    uint64_t send_retry_us;

    /* When the last chunk arrived. */
    uint64_t received_us;

    /* Both lists hold struct chunk_request, oldest first. */
    struct nk_list queued;
    struct nk_list sent;
    size_t queued_count;

    /* `reserved_bytes` is the window space reserved by the requests in `sent`. `received_bytes` is
     * the cumulative number of bytes received. */
    struct nk_send_window window;
    size_t reserved_bytes;
    uint64_t received_bytes;

    /* When the oldest request last received a response or timed out. Responses arrive roughly in
     * order, so the timeouts of the other requests start again at that time, as in RFC 6298,
     * section 5. */
    uint64_t progress_us;
    uint64_t timeout_us;
    unsigned consecutive_timeouts;
};

struct snapshot_links {
    struct host *host;
    struct nk_list list;

    /* The time at which the bytes received so far would have finished arriving at the configured
     * rate limit. */
    uint64_t paced_until_us;
};

void snapshot_links_open(struct host *host, struct snapshot_links **out_links)
{
    struct snapshot_links *links = nk_alloc_zero(1, sizeof *links);
    links->host = host;
    nk_list_init(&links->list);
    *out_links = links;
}

static void free_link(struct snapshot_link *link)
{
    NK_ASSERT(link->references == 0);
    const struct nk_net *net = &link->links->host->env->net;
    net->ops->close(net->ctx, link->peer);
    nk_list_remove(&link->node);
    nk_free(link);
}

void snapshot_links_close(struct snapshot_links **links)
{
    if (*links == NULL) {
        return;
    }
    NK_LIST_FOR_EACH_SAFE (struct snapshot_link, link, &(*links)->list, node) {
        free_link(link);
    }
    nk_free(*links);
    *links = NULL;
}

/* ---- Requests ---- */

static struct chunk_request *oldest_request(const struct nk_list *list)
{
    return NK_LIST_FIRST(struct chunk_request, list, node);
}

void snapshot_link_cancel(struct snapshot_link *link, struct chunk_request *request)
{
    if (request->state == CHUNK_REQUEST_IDLE) {
        return;
    }
    if (request->state == CHUNK_REQUEST_QUEUED) {
        link->queued_count--;
    } else {
        link->reserved_bytes -= request->reserved_bytes;
    }
    nk_list_remove(&request->node);
    request->state = CHUNK_REQUEST_IDLE;
}

void snapshot_link_submit(struct snapshot_link *link, struct chunk_request *request)
{
    NK_ASSERT(request->state == CHUNK_REQUEST_IDLE && request->max_bytes > 0);
    request->state = CHUNK_REQUEST_QUEUED;
    request->repeated = false;
    nk_list_append(&link->queued, &request->node);
    link->queued_count++;
}

static void repeat_request(struct snapshot_link *link, struct chunk_request *request)
{
    snapshot_link_cancel(link, request);
    snapshot_link_submit(link, request);
    request->repeated = true;
}

/* ---- Connections ---- */

struct snapshot_link *snapshot_link_acquire(struct snapshot_links *links, uint64_t store)
{
    NK_LIST_FOR_EACH (struct snapshot_link, link, &links->list, node) {
        if (link->store == store) {
            link->references++;
            return link;
        }
    }
    struct snapshot_link *link = nk_alloc(sizeof *link);
    *link = (struct snapshot_link){.links = links, .store = store, .references = 1};
    nk_list_init(&link->queued);
    nk_list_init(&link->sent);
    nk_list_append(&links->list, &link->node);
    return link;
}

void snapshot_link_release(struct snapshot_link **link_p, struct chunk_request *request)
{
    struct snapshot_link *link = *link_p;
    if (link == NULL) {
        return;
    }
    snapshot_link_cancel(link, request);
    link->references--;
    link->released_us = host_now_us(link->links->host);
    *link_p = NULL;
}

/* Returns the announced address of a store, or "" if it is unknown. */
static const char *address_of(const struct host *host, uint64_t store)
{
    const struct nk_cluster *cluster = nk_gossip_client_cluster(host->gossip_client);
    for (size_t i = 0; i < nk_cluster_member_count(cluster); i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        if (member->store == store) {
            return member->bus_address;
        }
    }
    return "";
}

/* Replaces the connection and discards its measurements. If connecting fails, `peer` stays 0
 * and the next flush tries again. */
static void reconnect(struct snapshot_link *link, uint64_t now_us)
{
    const struct host *host = link->links->host;
    const struct nk_net *net = &host->env->net;
    net->ops->close(net->ctx, link->peer);
    while (!nk_list_empty(&link->sent)) {
        repeat_request(link, oldest_request(&link->sent));
    }
    link->peer = 0;
    link->opened_us = now_us;
    link->established = false;
    link->timeout_us = TIMEOUT_US_INITIAL;
    link->consecutive_timeouts = 0;
    nk_send_window_init(&link->window, WINDOW_BYTES_MIN, NK_SEND_WINDOW_DEFAULT_BYTES,
                        WINDOW_BYTES_MAX);
    (void)snprintf(link->address, sizeof link->address, "%s", address_of(host, link->store));
    if (link->address[0] != '\0') {
        (void)nk_net_connect(net, link->address, nk_process_name_of("shardhost", "", link->store),
                             &link->peer);
    }
}

/* Returns whether the connection is missing or presumed dead, or the store's address has
 * changed. */
static bool needs_reconnect(const struct snapshot_link *link, uint64_t now_us)
{
    if (link->established) {
        return link->consecutive_timeouts >= TIMEOUTS_MAX;
    }
    uint64_t setup_us = NK_LINK_SETUP_TIMEOUT_MS * NK_US_PER_MS;
    const char *address = address_of(link->links->host, link->store);
    return link->peer == 0 || now_us - link->opened_us >= setup_us ||
           (address[0] != '\0' && strcmp(address, link->address) != 0);
}

/* ---- Sending ---- */

static void expire_requests(struct snapshot_link *link, uint64_t now_us)
{
    struct chunk_request *request;
    size_t count = 0;
    while ((request = oldest_request(&link->sent)) != NULL &&
           now_us - nk_max_u64(request->sent_us, link->progress_us) >= link->timeout_us) {
        repeat_request(link, request);
        count++;
    }
    if (count > 0) {
        nk_counter_add(&link->links->host->metrics.snapshot_chunk_timeouts, count);
        link->consecutive_timeouts++;
        link->progress_us = now_us;
        link->timeout_us = nk_backoff(link->timeout_us, TIMEOUT_US_MAX, 1);
    }
}

/* Returns the number of chunks into which the window is divided. The window counts the transmission
 * of a chunk as queueing delay, so a single chunk in flight would use the path for only
 * NK_SEND_WINDOW_DELAY_US in each round trip. */
static size_t pipeline_depth(const struct snapshot_link *link)
{
    const struct nk_round_trip *idle = &link->window.idle;
    uint64_t round_trip_us = idle->measured ? nk_round_trip_get(idle) : 0;
    return (size_t)nk_min_u64(1 + round_trip_us / NK_SEND_WINDOW_DELAY_US, SNAPSHOT_LINK_DEPTH_MAX);
}

bool snapshot_link_admits_read_ahead(const struct snapshot_link *link, size_t count)
{
    return count < pipeline_depth(link) && link->queued_count == 0 &&
           link->reserved_bytes + CHUNK_BYTES_MIN <= link->window.bytes;
}

/* Returns the size of the chunk to request, or 0 if the window is too full. The queued requests
 * share the free part of the window equally. */
static size_t choose_chunk_bytes(const struct snapshot_link *link,
                                 const struct chunk_request *request)
{
    size_t max_chunk_bytes = (size_t)nk_min_u64(
        request->max_bytes, link->links->host->config->raft.snapshot_chunk_bytes);
    size_t free_bytes = link->window.bytes - nk_min_size(link->reserved_bytes, link->window.bytes);
    size_t share_bytes =
        nk_min_size(free_bytes / link->queued_count, link->window.bytes / pipeline_depth(link));
    size_t bytes = nk_min_size(max_chunk_bytes, nk_max_size(share_bytes, CHUNK_BYTES_MIN));
    return bytes <= free_bytes ? bytes : 0;
}

static enum nk_err send_request(struct snapshot_link *link, const struct chunk_request *request,
                                size_t chunk_bytes)
{
    const struct nk_net *net = &link->links->host->env->net;
    Norikv__Internal__V1__CheckpointRequest message =
        NORIKV__INTERNAL__V1__CHECKPOINT_REQUEST__INIT;
    message.store = link->store;
    message.shard = request->shard;
    message.checkpoint = request->checkpoint;
    message.file = (char *)(uintptr_t)request->file;
    message.offset = request->offset;
    message.previous_copy_corrupt = request->failed_verification;
    message.max_bytes = (uint32_t)chunk_bytes;
    struct nk_buf frame = {0};
    nk_frame_pack(&frame, NK_FRAME_CHECKPOINT_REQUEST, &message.base);
    enum nk_err err = net->ops->send(net->ctx, link->peer, nk_buf_bytes(&frame));
    nk_buf_deinit(&frame);
    return err;
}

static void send_queued_requests(struct snapshot_link *link, uint64_t now_us)
{
    struct chunk_request *request;
    size_t chunk_bytes;
    while ((request = oldest_request(&link->queued)) != NULL &&
           (chunk_bytes = choose_chunk_bytes(link, request)) > 0) {
        if (send_request(link, request, chunk_bytes) != NK_OK) {
            /* The transport is still connecting, or it has lost the connection. In the second case
             * the setup timeout starts now. */
            link->opened_us = link->established ? now_us : link->opened_us;
            link->established = false;
            link->send_retry_us = now_us + SEND_RETRY_US;
            return;
        }
        snapshot_link_cancel(link, request);
        request->state = CHUNK_REQUEST_SENT;
        request->sent_us = now_us;
        request->chunk_bytes = chunk_bytes;
        request->reserved_bytes = chunk_bytes + CHUNK_OVERHEAD_BYTES;
        request->link_bytes_at_send = link->received_bytes;
        link->reserved_bytes += request->reserved_bytes;
        nk_list_append(&link->sent, &request->node);
    }
}

void snapshot_links_flush(struct snapshot_links *links)
{
    uint64_t now_us = host_now_us(links->host);
    NK_LIST_FOR_EACH_SAFE (struct snapshot_link, link, &links->list, node) {
        if (link->references == 0 && now_us - link->released_us >= LINGER_US) {
            free_link(link);
            continue;
        }
        expire_requests(link, now_us);
        if (link->queued_count == 0 || now_us < link->send_retry_us ||
            now_us + BURST_US < links->paced_until_us) {
            continue;
        }
        if (needs_reconnect(link, now_us)) {
            reconnect(link, now_us);
        }
        send_queued_requests(link, now_us);
    }
}

/* ---- Receiving ---- */

static void charge_rate_limit(struct snapshot_links *links, size_t bytes, uint64_t now_us)
{
    uint64_t limit = links->host->config->raft.snapshot_rate_limit_bytes_per_s;
    if (limit > 0) {
        links->paced_until_us =
            nk_max_u64(links->paced_until_us, now_us) + bytes * NK_US_PER_SEC / limit;
    }
}

/* Updates the timeout and the window from a response. The number of bytes in flight is measured as
 * the bytes that arrived between the request and the response. The time that the sender spent
 * reading from disk is included in the timeout, but is not treated as queueing delay. */
static void measure_response(struct snapshot_link *link, const struct chunk_request *request,
                             const Norikv__Internal__V1__CheckpointChunk *chunk, uint64_t now_us)
{
    uint64_t response_us = now_us - request->sent_us;
    link->timeout_us = TIMEOUT_US_MIN + TIMEOUT_ROUND_TRIPS * response_us;
    link->timeout_us = nk_min_u64(link->timeout_us, TIMEOUT_US_MAX);
    size_t window_bytes = link->window.bytes;
    nk_send_window_acknowledge(&link->window,
                               (size_t)(link->received_bytes - request->link_bytes_at_send),
                               response_us - nk_min_u64(chunk->read_us, response_us), now_us);

    /* Do not grow the window for a deferred chunk. The sender transmits deferred chunks one at a
     * time, so they do not show that the network can carry a full window. If the window grew
     * anyway, a full window of data would arrive in one burst when the sender stopped deferring. */
    if (chunk->deferred) {
        link->window.bytes = nk_min_size(link->window.bytes, window_bytes);
    }
}

bool snapshot_link_receive(struct snapshot_link *link, struct chunk_request *request,
                           const Norikv__Internal__V1__CheckpointChunk *chunk)
{
    uint64_t now_us = host_now_us(link->links->host);
    charge_rate_limit(link->links, chunk->data.len, now_us);
    link->received_bytes += chunk->data.len + CHUNK_OVERHEAD_BYTES;
    link->established = link->peer != 0;
    link->consecutive_timeouts = 0;
    link->received_us = now_us;
    if (request->state == CHUNK_REQUEST_IDLE || chunk->checkpoint != request->checkpoint ||
        chunk->offset != request->offset || strcmp(chunk->file, request->file) != 0) {
        return false;
    }
    if (request == oldest_request(&link->sent)) {
        link->progress_us = now_us;
    }

    /* A response to a repeated request may belong to either attempt (Karn's algorithm). */
    if (request->state == CHUNK_REQUEST_SENT && !request->repeated) {
        measure_response(link, request, chunk, now_us);
    }
    snapshot_link_cancel(link, request);
    return true;
}

uint64_t snapshot_link_active_us(const struct snapshot_link *link)
{
    /* A sent request is not waiting for the rate limit, which the other links may keep renewing. */
    bool paced = link->queued_count > 0 && nk_list_empty(&link->sent) &&
                 link->links->paced_until_us > host_now_us(link->links->host);
    return paced ? host_now_us(link->links->host) : link->received_us;
}
