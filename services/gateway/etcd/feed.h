#pragma once

/* A *feed* reads the history of a keyspace at one cursor, and sends the events to its watches. This
 * header is private to feed.c and watches.c, which decides when a feed reads and which watches it
 * has. A watch has been sent all events before the later of its own `next_revision` and the cursor
 * of its feed, apart from its *ready* events. These wait while the stream is sending earlier
 * responses, so that a busy stream receives few large responses instead of many small ones. They
 * are sent before any other response that concerns their watch.
 *
 * A client chooses the numbers of watches and events, so a feed delivers a response in as many
 * steps as it needs. Watches may join and leave between these steps. */

#include "common/base/map.h"
#include "services/gateway/etcd/keyspace_client.h"
#include "services/gateway/etcd/usage_meter.h"
#include "services/gateway/watch/range_index.h"

/* The unsent responses of a stream at which its watches take no further revisions. It holds two
 * pages, so that one can be sent while the next is read. */
#define ETCD_WINDOW_BYTES ((int64_t)(2 * NK_KEYSPACE_PAGE_BYTES_MAX))

/* Visiting a watch takes about as long as copying this many bytes (see GATEWAY_STEP_WORK). */
#define ETCD_WATCH_WORK   1024

struct etcd_feed {
    struct etcd_keyspace *keyspace;
    struct keyspace_call call;
    struct nk_arena arena;

    /* The first event that is neither ready nor collected as part of an incomplete revision. */
    keyspace_position cursor;
    bool reads_prev_kv;
    struct nk_list watches;
    size_t watch_count;
    struct range_index index;

    /* The watches that have matched an event since the cursor was last between two revisions. */
    struct nk_list matched;

    /* The response that `step` is delivering, or NULL, and the memory that is charged for it. */
    const keyspace_response *response;
    size_t charged_bytes;
    struct gateway_step step;

    /* The number of its events that have been started, the revision of the last one, and the next
     * watch that matches that event. */
    size_t started_count;
    int64_t started_revision;
    struct range_node *next_match;

    /* A *batch* is a run of revisions whose events become ready together. These fields are the work
     * of matching the current batch, and the revision after it, which is 0 until it is matched. */
    int64_t batch_work;
    int64_t batch_end;

    /* Set to ignore the remaining revisions of the response, which are then read again. */
    bool must_stop;

    /* After the events, the number of watches that watches.c has yet to visit, or SIZE_MAX. */
    size_t unvisited_count;

    /* In a stream's own feed, the one watch of `matched` that may exceed the window in order to
     * complete its revision, or NULL. */
    struct etcd_watch *oversized;
};

/* A keyspace that has Watch streams at this gateway. */
struct etcd_keyspace {
    struct etcd_watches *owner;

    /* The key in the owner's map. The streams of an earlier instance must not share a feed with
     * those of its successor. The struct has no padding. */
    struct etcd_keyspace_key {
        uint64_t instance;
        char name[NK_KEYSPACE_NAME_BYTES_MAX + 8];
    } key;
    struct nk_list streams;

    /* Follows the current revision, for all keys, while it has watches. */
    struct etcd_feed live;

    /* The tenant of the stream that has opened the keyspace, and its charge for the live feed. */
    nk_user_id tenant;
    struct nk_charge charge;

    /* Starts or stops the read of the live feed, and reports `usage` to the meter. */
    struct gateway_step update;
    struct usage_work usage;

    /* The streams that have an unanswered progress request. */
    struct nk_list awaiting_progress;

    /* The sum of `collected_bytes` of the streams. */
    size_t collected_bytes;

    /* The term of the latest response. */
    uint64_t raft_term;
    uint64_t progress_due_us;

    /* The last time at which the shard had a leader. */
    uint64_t leader_seen_us;
};

struct etcd_stream {
    struct etcd_watches *owner;
    struct etcd_keyspace *keyspace;

    /* NULL once the stream has been removed. `step` then frees its watches, and continues at
     * `freed_position` in `by_id`. */
    struct gateway_watch *base;
    size_t freed_position;

    /* Sends the ready events, reads for the watches that are behind, and reports progress. */
    struct gateway_step step;

    /* Set if the stream belongs to a module of the gateway instead of a frontend. */
    bool is_internal;

    /* Set once the client can send no further requests. */
    bool is_half_closed;

    /* The charge of the stream, or NULL if it is not charged. */
    struct nk_charge *charge;

    /* The size of the largest revision that a watch without fragments can receive. */
    size_t revision_bytes_max;

    /* Set once the budget has reclaimed the stream, or it is being removed. Nothing more is sent,
     * because events may be missing from then on. */
    bool is_reclaimed;

    /* The links in the keyspace's `streams` and `awaiting_progress`. */
    struct nk_list link;
    struct nk_list progress_link;

    /* All watches, and the next ID that the gateway tries to assign. */
    struct nk_map by_id;
    int64_t next_id;

    /* Includes all watches whose start revision is in the future. */
    struct nk_list future;

    /* A watch that is behind the live feed is in `catch_up`, or waits for that feed's next read. */
    struct etcd_feed catch_up;
    struct nk_list waiting;

    /* The size of the events that the watches have collected but not sent. */
    size_t collected_bytes;

    /* The watches that have ready events, and the header of their responses. */
    struct nk_list ready;
    etcd_header ready_header;

    /* Set if the last step has sent only some of them. */
    bool is_flushing;

    /* Set from the first fragment of the watch `fragmented_id` until its last one. Clients expect
     * no other response in between, so those wait in `held`, each after its size as a u64. */
    bool is_fragmented;
    int64_t fragmented_id;
    struct nk_buf held;

    /* The highest revision in any response. Progress must not be reported below it. */
    int64_t sent_revision;

    /* The revision that the answer to a progress request must reach, or 0 if there is none. */
    int64_t progress_revision;
};

struct etcd_watch {
    struct etcd_stream *stream;
    int64_t id;

    /* The feed, or NULL. `link` is in the feed's watches or in etcd_stream.waiting. */
    struct etcd_feed *feed;
    struct nk_list link;
    struct range_node node;
    int64_t next_revision;

    /* The start revision of the request or 0, and the link in etcd_stream.future. */
    int64_t start_revision;
    struct nk_list future_link;

    /* Only events after this revision have previous values. INT64_MAX means that none has. */
    int64_t prev_kv_after;
    bool omits_puts;
    bool omits_deletions;
    bool allows_fragments;
    bool wants_progress;

    /* Set if events have been sent since the last periodic progress notification was due. */
    bool is_active;

    /* The link in etcd_feed.matched, the collected events as fields of a WatchResponse, and the
     * revision of the last one. */
    struct nk_list matched_link;
    struct nk_buf events;
    int64_t collected_revision;

    /* The same size and revision without the events of `collected_revision`. */
    size_t complete_bytes;
    int64_t complete_revision;

    /* The link in etcd_stream.ready, the ready events, and the revision of the last one. */
    struct nk_list ready_link;
    struct nk_buf ready_events;
    int64_t ready_revision;

    /* Set if the stream could not take `next_revision`, so that the watch must leave its feed. */
    bool is_falling_behind;

    /* Set in addition if the events of that revision can never be sent. */
    bool exceeds_limit;

    /* The memory that is charged for the watch, apart from its events. */
    size_t charged_bytes;
    uint8_t bounds[];
};

/* Returns whether the feed is past the first event of `revision`. */
static inline bool etcd_feed_has_passed(const struct etcd_feed *feed, int64_t revision)
{
    return feed->started_revision >= revision || feed->cursor.revision > revision ||
           (feed->cursor.revision == revision && feed->cursor.event > 0);
}

/* `keyspace` is borrowed. */
void etcd_feed_init(struct etcd_feed *feed, struct etcd_keyspace *keyspace, uint64_t random_seed,
                    void (*done)(struct keyspace_call *call, const keyspace_response *response));

/* Cancels the read of a feed, and frees its response. The feed then holds no memory. */
void etcd_feed_stop(struct etcd_feed *feed);

/* Stops a feed that has no watches, and moves its cursor to the start of `revision`. */
void etcd_feed_seek(struct etcd_feed *feed, int64_t revision);

/* Moves a waiting watch to a feed that has not passed the watch's next revision. If `feed` is NULL,
 * any watch returns to waiting in its stream. Discards the events of an incomplete revision. */
void etcd_watch_move(struct etcd_watch *watch, struct etcd_feed *feed);

/* Starts to read the events in `range` at the cursor of a feed that has watches. The leader may
 * wait for `wait_ms`. */
void etcd_feed_read(struct etcd_feed *feed, struct keyspace_client *client,
                    struct nk_key_range range, uint32_t wait_ms);

/* Continues to make the complete revisions of `feed->response` ready, and advances the cursor past
 * them. Calls `matched` for each watch that has matched an event. Such a watch has left the feed if
 * its stream is full. Returns false if `work` is used up first. */
bool etcd_feed_deliver(struct etcd_feed *feed, etcd_header header,
                       void (*matched)(struct etcd_watch *watch), int64_t *work);

/* Sends the ready events of a watch, and returns their size. */
size_t etcd_watch_flush(struct etcd_watch *watch);

/* Sends a response that has a header but no events. */
void etcd_stream_send(struct etcd_stream *stream, const etcd_watch_response *response);

/* Sends a message of another type on a stream that has no watches. */
void etcd_stream_send_message(struct etcd_stream *stream, const ProtobufCMessage *message);

/* Frees the responses that wait for the last fragment of a revision. */
void etcd_stream_drop_held(struct etcd_stream *stream);
