#include "services/gateway/grpc/compat/frames.h"

#define PREFACE_BYTES ((size_t)24)

/* The offset of the type in a frame header. */
#define TYPE_OFFSET   ((size_t)3)
#define END_STREAM    1
#define ACK           1

/* A single header byte can reference an HPACK table entry, and gRPC allocates FIELD_BYTES for each
 * such reference. Once the client has acknowledged the metadata limit, at most FIELDS_MAX fields
 * are allowed. */
#define FIELD_BYTES   ((size_t)160)
#define FIELDS_MAX    ((size_t)512)

/* Set in a value of frames.streams once the server has sent the stream's response headers. */
#define RESPONDING    ((uintptr_t)1 << 63)

enum type {
    DATA = 0,
    HEADERS = 1,
    RST_STREAM = 3,
    SETTINGS = 4,
    PING = 6,
    WINDOW_UPDATE = 8,
    CONTINUATION = 9,
    /* This type is in the range reserved for experimental use. */
    HIDDEN = 0xF0,
};

struct header {
    size_t size;
    uint8_t type;
    uint8_t flags;
    uint32_t stream;
};

void frames_init(struct frames *frames)
{
    *frames = (struct frames){.in.skip_bytes = PREFACE_BYTES};
    nk_map_init(&frames->streams);
}

void frames_deinit(struct frames *frames)
{
    nk_map_deinit(&frames->streams);
}

/* Advances *at to the next frame header byte. Returns false if the input ends first. */
static bool skip_payload(struct frames_reader *reader, size_t size, size_t *at)
{
    size_t skipped = nk_min_size(reader->skip_bytes, size - *at);
    reader->skip_bytes -= skipped;
    *at += skipped;
    return *at < size;
}

/* Appends a byte to the frame header. Returns true and sets *out_header when the header is
 * complete. */
static bool append_header_byte(struct frames_reader *reader, uint8_t byte,
                               struct header *out_header)
{
    const uint8_t *header = reader->header;
    reader->header[reader->header_size++] = byte;
    if (reader->header_size < sizeof reader->header) {
        return false;
    }
    *out_header = (struct header){
        .size = (size_t)header[0] << 16 | (size_t)header[1] << 8 | header[2],
        .type = header[TYPE_OFFSET],
        .flags = header[4],
        .stream = (uint32_t)(header[5] & 0x7F) << 24 | (uint32_t)header[6] << 16 |
                  (uint32_t)header[7] << 8 | header[8],
    };
    reader->header_size = 0;
    reader->skip_bytes = out_header->size;
    return true;
}

/* ---- Streams ---- */

static void charge_stream(struct frames *frames, uint32_t stream, size_t bytes, bool opens)
{
    struct nk_bytes key = nk_bytes_of(&stream, sizeof stream);
    uintptr_t cost = (uintptr_t)nk_map_get(&frames->streams, key);
    if (cost != 0 || opens) {
        (void)nk_map_put(&frames->streams, key, (void *)(cost + bytes));
        frames->cost_bytes += bytes;
    }
}

static void mark_responding(struct frames *frames, uint32_t stream)
{
    struct nk_bytes key = nk_bytes_of(&stream, sizeof stream);
    uintptr_t value = (uintptr_t)nk_map_get(&frames->streams, key);
    if (value != 0) {
        (void)nk_map_put(&frames->streams, key, (void *)(value | RESPONDING));
    }
}

/* Removes a stream and returns its value in frames.streams, or 0 if the stream is not open. */
static uintptr_t close_stream(struct frames *frames, uint32_t stream)
{
    return (uintptr_t)nk_map_remove(&frames->streams, nk_bytes_of(&stream, sizeof stream));
}

void frames_drained(struct frames *frames)
{
    frames->cost_bytes -= frames->reset_bytes;
    frames->reset_bytes = 0;
}

/* ---- Received frames ---- */

static void process_header_frame(struct frames *frames, const struct header *header)
{
    frames->block_bytes = header->size + (header->type == CONTINUATION ? frames->block_bytes : 0);
    frames->block_frames = 1 + (header->type == CONTINUATION ? frames->block_frames : 0);
    frames->early_bytes += frames->settings_acknowledged ? 0 : header->size;
    if (header->type == HEADERS && header->stream > frames->last_stream_id && !frames->hiding) {
        frames->last_stream_id = header->stream;
        frames->stream_count++;
        charge_stream(frames, header->stream, FRAMES_STREAM_BYTES, true);
    }
    size_t fields =
        frames->settings_acknowledged ? nk_min_size(header->size, FIELDS_MAX) : header->size;
    charge_stream(frames, header->stream, fields * FIELD_BYTES, false);

    /* gRPC ignores an even stream ID and would then accept IDs below `last_stream_id`, which would
     * bypass the accounting. */
    if (header->stream % 2 == 0) {
        frames->violation = "the client used an even stream ID";
    } else if (frames->block_bytes > FRAMES_BLOCK_BYTES_MAX ||
               frames->block_frames > FRAMES_BLOCK_FRAMES_MAX) {
        frames->violation = "a header block exceeds the size or frame limit";
    } else if (frames->early_bytes > FRAMES_EARLY_BYTES_MAX ||
               frames->streams.count > FRAMES_STREAMS_MAX) {
        frames->violation = "the client exceeded the limits in the server's SETTINGS";
    }
}

static void process_data_frame(struct frames *frames, const struct header *header)
{
    charge_stream(frames, header->stream, header->size, false);
    frames->complete_count += (header->flags & END_STREAM) != 0;
}

static void process_non_request_frame(struct frames *frames, const struct header *header,
                                      uint64_t now_us)
{
    if (header->type == RST_STREAM) {
        uintptr_t value = close_stream(frames, header->stream);
        frames->reset_bytes += value & ~RESPONDING;
        frames->canceled_count += value != 0 && (value & RESPONDING) == 0;
    } else if (header->type == SETTINGS && (header->flags & ACK) != 0) {
        frames->settings_acknowledged = frames->settings_sent;
    }
    uint64_t second = now_us / NK_US_PER_SEC;
    frames->non_request_count =
        1 + (second == frames->non_request_second ? frames->non_request_count : 0);
    frames->non_request_second = second;
    if (frames->non_request_count > FRAMES_NON_REQUEST_MAX) {
        frames->violation = "too many frames without request data";
    }
}

void frames_received(struct frames *frames, uint8_t *data, size_t size, uint64_t now_us)
{
    for (size_t at = 0; frames->violation == NULL && skip_payload(&frames->in, size, &at); at++) {
        uint8_t byte = data[at];
        if (frames->in.header_size == TYPE_OFFSET && (byte == HEADERS || byte == CONTINUATION)) {
            frames->hiding = byte == HEADERS ? frames->closing : frames->hiding;
            data[at] = frames->hiding ? HIDDEN : byte;
        }
        struct header header;
        if (!append_header_byte(&frames->in, byte, &header)) {
            continue;
        }
        if (header.type == HEADERS || header.type == CONTINUATION) {
            process_header_frame(frames, &header);
        } else if (header.type == DATA && (header.size > 0 || (header.flags & END_STREAM) != 0)) {
            process_data_frame(frames, &header);
        } else if (header.type != PING && header.type != WINDOW_UPDATE) {
            process_non_request_frame(frames, &header, now_us);
        }
    }
}

/* ---- Sent frames ---- */

void frames_sent(struct frames *frames, struct nk_bytes bytes)
{
    frames->settings_sent = true;
    for (size_t at = 0; skip_payload(&frames->out, bytes.size, &at); at++) {
        struct header header;
        if (!append_header_byte(&frames->out, bytes.data[at], &header)) {
            continue;
        }
        if (header.type == RST_STREAM ||
            (header.type <= HEADERS && (header.flags & END_STREAM) != 0)) {
            frames->cost_bytes -= close_stream(frames, header.stream) & ~RESPONDING;
        } else if (header.type == HEADERS) {
            mark_responding(frames, header.stream);
        }
    }
}
