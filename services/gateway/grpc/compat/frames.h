#pragma once

/* Tracks the frames of one HTTP/2 connection (RFC 9113, section 4.1) in both directions, without
 * decoding headers. It estimates the memory used by open streams and rejects the following abuses,
 * which gRPC 1.51 does not limit:
 *
 *   - long runs of CONTINUATION frames, each of which makes gRPC parse the header block again
 *     (CVE-2023-33953);
 *   - excess streams and headers from a client that never acknowledges the server's SETTINGS;
 *   - floods of cheap frames that start no call: RST_STREAM (CVE-2023-44487), SETTINGS,
 *     PRIORITY, empty DATA and unknown types.
 *
 * All other validation is left to gRPC. This module performs no I/O and is not thread-safe. */

#include "common/base/map.h"
#include "common/base/units.h"

/* The connection is closed if a header block exceeds this size. For smaller blocks, gRPC itself
 * rejects oversized metadata with a status code. */
#define FRAMES_BLOCK_BYTES_MAX  ((size_t)(64 * NK_KIB))
#define FRAMES_BLOCK_FRAMES_MAX ((size_t)16)

/* The limit on header bytes received before the client acknowledges the server's SETTINGS. */
#define FRAMES_EARLY_BYTES_MAX  ((size_t)(512 * NK_KIB))
#define FRAMES_STREAMS_MAX      ((size_t)4096)

/* The limit on frames per second that carry no request data. */
#define FRAMES_NON_REQUEST_MAX  ((size_t)16384)

/* The estimated memory that gRPC and the gateway use for each stream. */
#define FRAMES_STREAM_BYTES     ((size_t)(24 * NK_KIB))

struct frames_reader {
    /* The remaining bytes of the preface or of the current payload. */
    size_t skip_bytes;
    uint8_t header[9];
    size_t header_size;
};

struct frames {
    /* A static description of the first violation, or NULL if there is no violation. */
    const char *violation;

    /* The estimated memory used by the streams. */
    size_t cost_bytes;

    /* The total number of streams opened, of those whose request has arrived completely, and of
     * those that the client reset before the server had begun to respond. */
    uint64_t stream_count;
    uint64_t complete_count;
    uint64_t canceled_count;

    /* Set by the caller during shutdown. The frames of new streams are then rewritten to an unknown
     * type, so that gRPC ignores them. The GOAWAY frame that gRPC sends informs the client that
     * these streams were not processed (RFC 9113, section 6.8). */
    bool closing;

    /* The remaining fields are private to frames.c. */
    struct frames_reader in;
    struct frames_reader out;

    /* Maps a stream ID to its cost and a flag, which are stored in the pointer value. */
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
    size_t early_bytes;
    size_t non_request_count;
    uint64_t non_request_second;
};

void frames_init(struct frames *frames);
void frames_deinit(struct frames *frames);

/* Processes bytes from the client. Modifies `data` in place if `closing` is set. */
void frames_received(struct frames *frames, uint8_t *data, size_t size, uint64_t now_us);

/* Processes bytes sent to the client. After the first call, even with no bytes, the client is
 * assumed to be able to acknowledge the server's SETTINGS. */
void frames_sent(struct frames *frames, struct nk_bytes bytes);

/* Subtracts the streams that the client has reset from the memory estimate. Call this function only
 * when no write is in progress, because gRPC retains reset streams until the write completes. */
void frames_drained(struct frames *frames);
