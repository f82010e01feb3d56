#pragma once

/* Requests snapshot chunks from other stores, with flow control.
 *
 * All snapshots that a host fetches from one store share a link. The link sends their requests in
 * FIFO order, sizes the chunks so that the data in flight fits its window, and repeats requests
 * that were lost. README.md gives the reasons under "Snapshots on slow links". All functions must
 * be called on the event loop thread. */

#include "common/base/list.h"
#include "proto/norikv/internal/v1/peer.pb-c.h"

/* The maximum number of requests that one snapshot has in flight. */
#define SNAPSHOT_LINK_DEPTH_MAX ((size_t)4)

struct host;
struct snapshot_links;
struct snapshot_link;

enum chunk_request_state {
    CHUNK_REQUEST_IDLE,
    CHUNK_REQUEST_QUEUED,
    CHUNK_REQUEST_SENT,
};

/* A request for the next chunk of a file. A zeroed request is idle. */
struct chunk_request {
    /* The caller sets these fields while the request is idle. `file` is borrowed until the request
     * is idle again. `max_bytes` is the maximum size of the chunk and must not be 0. */
    uint32_t shard;
    uint64_t checkpoint;
    const char *file;
    uint64_t offset;
    uint64_t max_bytes;
    bool failed_verification;

    /* Only snapshot_links.c writes the remaining fields. */
    enum chunk_request_state state;
    struct nk_list node;
    bool repeated;
    uint64_t sent_us;

    /* The size of the chunk that was requested, and the part of the window that it occupies. */
    size_t chunk_bytes;
    size_t reserved_bytes;
    uint64_t link_bytes_at_send;
};

/* `host` is borrowed until snapshot_links_close. */
void snapshot_links_open(struct host *host, struct snapshot_links **out_links);

/* Sets *links to NULL. Every link must have been released. Does nothing if *links is NULL. */
void snapshot_links_close(struct snapshot_links **links);

/* Sends the queued requests that the windows and raft.snapshot_rate_limit_bytes_per_s allow, and
 * handles timeouts. Must be called in every tick, after the requests of that tick were queued. */
void snapshot_links_flush(struct snapshot_links *links);

/* Returns a reference to the link to a store. The connection is opened when the first request is
 * sent. */
struct snapshot_link *snapshot_link_acquire(struct snapshot_links *links, uint64_t store);

/* Cancels `request` if it is not idle, releases the reference and sets *link to NULL. The
 * connection is closed once it has been unused for two seconds. Does nothing if *link is NULL. */
void snapshot_link_release(struct snapshot_link **link, struct chunk_request *request);

/* Queues an idle request, which must stay at its address until it is idle again. The request is
 * repeated until a response arrives or the caller cancels it. */
void snapshot_link_submit(struct snapshot_link *link, struct chunk_request *request);

/* Makes a request idle. Does nothing if it is idle already. */
void snapshot_link_cancel(struct snapshot_link *link, struct chunk_request *request);

/* Returns whether a snapshot that has `count` outstanding chunks should request another one,
 * because the link would otherwise be idle for a part of the round trip. */
bool snapshot_link_admits_read_ahead(const struct snapshot_link *link, size_t count);

/* Accounts for a received chunk. If the chunk is the response to `request`, including an error
 * response, marks the request as idle and returns true. Returns false for a duplicate or obsolete
 * chunk. */
bool snapshot_link_receive(struct snapshot_link *link, struct chunk_request *request,
                           const Norikv__Internal__V1__CheckpointChunk *chunk);

/* Returns the monotonic time at which the link last received a chunk, or the current time if the
 * link is only waiting for the rate limit. */
uint64_t snapshot_link_active_us(const struct snapshot_link *link);
