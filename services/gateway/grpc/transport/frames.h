#pragma once

/* Tracks the frames of one HTTP/2 connection (RFC 9113, section 4.1) in both directions, without
 * decoding headers. It estimates the memory used by open streams and rejects the following abuses,
 * which gRPC 1.51 does not limit:
 *
 *   - long runs of CONTINUATION frames, each of which makes gRPC parse the header block again
 *     (CVE-2023-33953);
 *   - excess streams and headers from a client that never acknowledges the server's SETTINGS;
 *   - floods of cheap frames that start no call: RST_STREAM (CVE-2023-44487), SETTINGS,
 *     PRIORITY, empty DATA and unknown types;
 *   - large control frames, such as GOAWAY, which gRPC buffers outside of its memory quota.
 *
 * The module also appends a header with the connection's ID to each header block, because gRPC has
 * no reliable way to identify the connection of a call. A client can send the same header, and can
 * hide the appended header by leaving its last field incomplete, so the ID must be unpredictable.
 *
 * All other validation is left to gRPC. This module performs no I/O and is not thread-safe. */

#include "common/base/buf.h"
#include "common/base/map.h"
#include "common/base/units.h"
#include "services/gateway/grpc/transport/field_counter.h"

/* The connection is closed if a header block exceeds this size. For smaller blocks, gRPC itself
 * rejects oversized metadata with a status code. */
#define FRAMES_BLOCK_BYTES_MAX   ((size_t)(64 * NK_KIB))
#define FRAMES_BLOCK_FRAMES_MAX  ((size_t)16)

/* The connection is also closed if a header block has more fields than this. gRPC would size all
 * later calls of the connection for that many fields, even if it never delivers the call. */
#define FRAMES_BLOCK_FIELDS_MAX  ((size_t)96)

/* The limit on the size of a frame that carries neither headers nor data. */
#define FRAMES_CONTROL_BYTES_MAX ((size_t)(4 * NK_KIB))

/* The name of the header whose value frames_parse_id decodes. */
#define FRAMES_ID_HEADER         "norikv-connection"

/* The limit on header bytes received before the client acknowledges the server's SETTINGS. */
#define FRAMES_EARLY_BYTES_MAX   ((size_t)(512 * NK_KIB))
#define FRAMES_STREAMS_MAX       ((size_t)4096)

/* The limit on frames per second that carry no request data. */
#define FRAMES_NON_REQUEST_MAX   ((size_t)16384)

/* The estimated memory that gRPC and the gateway use for each stream. */
#define FRAMES_STREAM_BYTES      ((size_t)(24 * NK_KIB))

struct frames_header {
    size_t size;
    uint8_t type;
    uint8_t flags;
    uint32_t stream;
};

struct frames_reader {
    /* The header of the current frame, and the remaining bytes of its payload. */
    struct frames_header current;
    size_t payload_bytes;

    /* The part of the next header that has arrived. */
    uint8_t header[9];
    size_t header_size;
};

struct frames {
    /* A static description of the first violation, or NULL if there is no violation. */
    const char *violation;

    /* The estimated memory used by the streams. */
    size_t cost_bytes;

    /* The part of `cost_bytes` that is not expected to count toward gRPC's memory quota. It
     * consists of the gateway's own state, and of the worst case for the headers of the calls that
     * gRPC has delivered, because the limits on open calls cover those. */
    size_t unmetered_bytes;

    /* The total number of streams opened, of those whose request has arrived completely, and of
     * those that the client reset before the server had begun to respond. */
    uint64_t stream_count;
    uint64_t complete_count;
    uint64_t canceled_count;

    /* The total size of the DATA payloads that have arrived. */
    uint64_t data_bytes;

    /* Whether the client has sent its preface and the header of a frame. */
    bool has_frames;

    /* Set by the caller during shutdown. New header blocks are then dropped. The GOAWAY frame that
     * gRPC sends informs the client that their streams were not processed (RFC 9113, section
     * 6.8). */
    bool closing;

    /* The remaining fields are private to frames.c. */
    uint64_t id;
    struct frames_reader in;
    struct frames_reader out;

    /* Maps a stream ID to its cost and flags, which are stored in the pointer value. */
    struct nk_map streams;

    /* The part of `cost_bytes` that belongs to streams reset by the client. */
    size_t reset_bytes;
    uint32_t last_stream_id;

    /* Whether the current header block is being hidden. */
    bool hiding;
    bool settings_sent;
    bool settings_acknowledged;
    size_t block_bytes;
    size_t block_frames;
    struct field_counter block_fields;
    size_t early_bytes;
    size_t non_request_count;
    uint64_t non_request_second;
};

void frames_init(struct frames *frames, uint64_t id);
void frames_deinit(struct frames *frames);

/* Processes bytes from the client, and appends the bytes that gRPC should receive to `out`. Stops
 * at the first violation. */
void frames_received(struct frames *frames, struct nk_bytes bytes, uint64_t now_us,
                     struct nk_buf *out);

/* Decodes the value of FRAMES_ID_HEADER. Returns false if it is malformed. */
bool frames_parse_id(struct nk_bytes value, uint64_t *out_id);

/* Processes bytes sent to the client. After the first call, even with no bytes, the client is
 * assumed to be able to acknowledge the server's SETTINGS. */
void frames_sent(struct frames *frames, struct nk_bytes bytes);

/* Subtracts the streams that the client has reset from the memory estimate. Call this function only
 * when no write is in progress, because gRPC retains reset streams until the write completes. */
void frames_drained(struct frames *frames);
