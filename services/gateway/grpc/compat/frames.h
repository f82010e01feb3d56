#pragma once

/* Follows the frames of one HTTP/2 connection (RFC 9113, 4.1) in both directions, without decoding
 * headers.  It knows which streams are open and what they cost, and refuses what gRPC 1.51 does
 * not limit:
 *
 *   - a header block in CONTINUATION frames, which it parses anew with each (CVE-2023-33953);
 *   - streams and headers of a client that never acknowledges the server's limits;
 *   - frames that cost the client nothing and bring no call: RST_STREAM (CVE-2023-44487), SETTINGS,
 *     PRIORITY, empty DATA, unknown types.
 *
 * Everything else is left to gRPC.  No I/O; one thread at a time. */

#include "common/base/map.h"
#include "common/base/units.h"

#define FRAMES_BLOCK_BYTES_MAX  ((size_t)(64 * NK_KIB)) /* a smaller one gets a status */
#define FRAMES_BLOCK_FRAMES_MAX ((size_t)16)
#define FRAMES_EARLY_BYTES_MAX  ((size_t)(512 * NK_KIB)) /* of headers before the acknowledgement */
#define FRAMES_STREAMS_MAX      ((size_t)4096)
#define FRAMES_IDLE_MAX         ((size_t)16384)         /* in one second */
#define FRAMES_STREAM_BYTES     ((size_t)(24 * NK_KIB)) /* what gRPC and the gateway need for one */

struct frames_reader {
    size_t skip_bytes; /* of the preface or a payload */
    uint8_t head[9];
    size_t head_size;
};

struct frames {
    const char *refusal;   /* a constant sentence, from the first offence on; NULL: none */
    size_t cost_bytes;     /* of memory that the streams may take */
    uint64_t stream_count; /* that were ever opened */

    /* The owner sets it.  New streams are then hidden from gRPC, as frames of an unknown type.  Its
     * GOAWAY tells the client that they were not processed (RFC 9113, 6.8). */
    bool closing;

    /* Of frames.c. */
    struct frames_reader in;
    struct frames_reader out;
    struct nk_map streams; /* id -> its cost, as the pointer */
    size_t reset_bytes; /* the part of cost_bytes that is of streams which the client has reset */
    uint32_t stream_last;
    bool hiding; /* the header block that is under way */
    bool settings_sent;
    bool settings_acknowledged;
    size_t block_bytes;
    size_t block_frames;
    size_t early_bytes;
    size_t idle_count;
    uint64_t idle_second;
};

void frames_init(struct frames *frames);
void frames_deinit(struct frames *frames);

/* The next bytes from the client, which are changed while `closing`. */
void frames_received(struct frames *frames, uint8_t *data, size_t size, uint64_t now_us);

/* The next ones to the client.  From the first call on, also one without bytes, the client may have
 * the server's SETTINGS. */
void frames_sent(struct frames *frames, struct nk_bytes bytes);

/* No write is under way.  Until then gRPC keeps the streams that the client has reset. */
void frames_drained(struct frames *frames);
