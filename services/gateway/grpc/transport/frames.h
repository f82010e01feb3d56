#pragma once

/* Tracks the frames of one HTTP/2 connection (RFC 9113, section 4.1) in both directions, without
 * decoding headers. It bounds the memory that gRPC holds for the connection's input, and rejects
 * the following abuses, which gRPC 1.51 does not limit:
 *
 *   - long runs of CONTINUATION frames, each of which makes gRPC parse the header block again
 *     (CVE-2023-33953);
 *   - floods of rejected calls, and of cheap frames that start no call: RST_STREAM
 *     (CVE-2023-44487), SETTINGS, PRIORITY, empty DATA and unknown types;
 *   - bursts of PING frames, which make gRPC allocate tens of MiB before it closes the connection;
 *   - large control frames, such as GOAWAY, which gRPC buffers.
 *
 * The module also appends a header with the IDs of the connection and the stream to each header
 * block, because gRPC has no reliable way to identify either. A client can send the same header,
 * and can hide the appended header by leaving its last field incomplete, so the value is
 * authenticated.
 *
 * A connection whose first request lacks the header "te", which gRPC requires, belongs to an
 * ordinary HTTP client. That request is reset with HTTP_1_1_REQUIRED (RFC 9113, section 7), because
 * gRPC would respond with status 200, which a health check takes for success.
 *
 * All other validation is left to gRPC. This module performs no I/O and is not thread-safe. */

#include "common/accounts/accounts.h"
#include "common/base/buf.h"
#include "common/base/err.h"
#include "common/base/map.h"
#include "services/gateway/grpc/transport/field_counter.h"

/* The connection is closed if a header block exceeds these limits. For smaller blocks, gRPC itself
 * rejects oversized metadata with a status code. */
#define FRAMES_BLOCK_BYTES_MAX   ((size_t)(64 * NK_KIB))
#define FRAMES_BLOCK_FRAMES_MAX  ((size_t)16)
#define FRAMES_BLOCK_FIELDS_MAX  ((size_t)96)

/* The limit on the size of a frame that carries neither headers nor data. */
#define FRAMES_CONTROL_BYTES_MAX ((size_t)(4 * NK_KIB))

/* The limit on the rejected calls and the frames without request data in one second. Rejected and
 * reset streams do not count while the connection has a lasting call, and the rejected unary calls
 * of a known user never count. */
#define FRAMES_WASTE_MAX         ((size_t)16384)

/* The limit on the pings that have not been acknowledged. A client normally has one or two. */
#define FRAMES_PINGS_MAX         ((size_t)64)

/* The number of streams that one call of frames_received opens by default. */
#define FRAMES_SLICE_STREAMS     ((size_t)64)

/* The name of the header whose value frames_parse_id decodes. */
#define FRAMES_ID_HEADER         "norikv-connection"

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

    /* Whether the first request was not for gRPC. The caller must then discard the output of
     * frames_received. A further request is a violation. */
    bool needs_http1;

    /* The memory of the streams that no call pays for, and of the frames that gRPC cannot forget
     * before its current write has completed. It matters only while the output is blocked, because
     * gRPC otherwise frees this memory at once. */
    size_t blocked_bytes;

    /* The total number of streams opened, and of those whose request has arrived completely. */
    uint64_t stream_count;
    uint64_t complete_count;

    /* The total size of the DATA payloads that have arrived. */
    uint64_t data_bytes;

    /* Set by the caller during shutdown. New header blocks are then dropped. The GOAWAY frame that
     * gRPC sends informs the client that their streams were not processed (RFC 9113, section
     * 6.8). */
    bool closing;

    /* Initially FRAMES_SLICE_STREAMS. The owner may set it to another positive number. */
    size_t slice_streams;

    /* The remaining fields are private to frames.c. */
    uint64_t id;
    struct frames_reader in;
    struct frames_reader out;

    /* Whether the client has sent its preface and the header of a frame. */
    bool has_frames;

    /* Whether gRPC has received a request. */
    bool has_request;

    /* Maps a stream ID to a struct frames_stream. */
    struct nk_map streams;
    uint32_t last_stream_id;

    /* The part of `blocked_bytes` that frames_sent and frames_drained release. */
    size_t retained_bytes;

    /* The total size of the input that has been forwarded, and the most in one call. */
    uint64_t forwarded_bytes;
    size_t slice_bytes_max;

    /* Whether a header block is incomplete, and whether it is being hidden. */
    bool is_in_block;
    bool hiding;
    size_t block_bytes;
    size_t block_frames;
    struct field_counter block_fields;

    /* The most fields in one block. gRPC sizes all later calls of the connection for that many. */
    size_t fields_max;

    /* The client's pings that gRPC has not acknowledged. */
    size_t ping_count;

    /* The streams of lasting calls. */
    size_t lasting_count;

    size_t waste_count;
    uint64_t waste_second;
};

/* The part of a call that pays for its stream. The caller zeroes it, and may use `charge`. */
struct frames_call {
    struct nk_charge charge;

    /* The caller sets this flag when further input should no longer be denied. Until then, and if
     * the unconsumed input is large, the charge is reclaimed if the input does not fit. */
    bool is_established;

    /* The caller sets this flag if even large input should not be denied, because ending the call
     * would fail many requests. nk_charge_add then decides what to reclaim. */
    bool carries_requests;

    /* The caller sets these flags before frames_call_open if the call's user is known, and if the
     * call may also stay open indefinitely. */
    bool has_user;
    bool is_lasting;

    /* Increases whenever a DATA frame of the stream makes progress in either direction. */
    uint64_t progress;

    /* The remaining fields are private. `stream` is NULL once the stream has closed. */
    struct frames_stream *stream;
    size_t input_bytes;
};

void frames_init(struct frames *frames, uint64_t id);
void frames_deinit(struct frames *frames);

/* Consumes bytes from the client, and appends the bytes that gRPC should receive to `out`, which
 * must be empty. Stops at the first violation, and after `slice_streams` new streams. */
void frames_received(struct frames *frames, struct nk_bytes *bytes, uint64_t now_us,
                     struct nk_buf *out);

/* Processes bytes sent to the client. */
void frames_sent(struct frames *frames, struct nk_bytes bytes);

/* Reports that the client has accepted all output. */
void frames_drained(struct frames *frames);

/* Returns the memory of gRPC's read buffer, of an incomplete header block and of this module. */
size_t frames_buffer_bytes(const struct frames *frames);

/* Returns whether the preface, a frame or a header block is incomplete. */
bool frames_need_input(const struct frames *frames);

static inline bool frames_has_streams(const struct frames *frames)
{
    return frames->streams.count > 0;
}

/* Counts a rejected call toward FRAMES_WASTE_MAX, which is checked when the next stream opens. */
void frames_count_rejection(struct frames *frames, const struct frames_call *call);

/* Appends the frames that reset the first request, unless a frame has been sent only in part. */
void frames_write_http1_reset(const struct frames *frames, struct nk_buf *out);

/* Appends a GOAWAY frame for a violation, unless a frame has been sent only in part. */
void frames_write_goaway(const struct frames *frames, struct nk_buf *out);

/* Decodes the value of FRAMES_ID_HEADER. Returns false if it is malformed or forged. */
bool frames_parse_id(struct nk_bytes value, uint64_t *out_connection, uint32_t *out_stream);

/* Opens the charge of a call for its stream plus `bytes`, as nk_charge_open does. Returns
 * NK_CANCELLED if the stream has closed, or NK_BUSY if the call does not fit. */
enum nk_err frames_call_open(struct frames_call *call, struct frames *frames, uint32_t stream_id,
                             struct nk_account *account, size_t bytes,
                             struct nk_reclaim_queue *queue);

/* Reports that a message of `bytes` has been taken from gRPC, and releases its part of the
 * charge. That part is at least GATEWAY_REQUEST_COPIES times its size. */
void frames_call_consume(struct frames_call *call, size_t bytes);

/* Returns the size of the data that has arrived for a call and has not been consumed, less the
 * prefix of one message. */
uint64_t frames_call_unconsumed_bytes(const struct frames_call *call);

/* Closes the charge, after which the connection pays for the stream. It may be called again. */
void frames_call_close(struct frames_call *call);
