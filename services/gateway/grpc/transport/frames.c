#include "services/gateway/grpc/transport/frames.h"

#include "common/base/limits.h"

#define PREFACE        "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
#define PREFACE_BYTES  (sizeof PREFACE - 1)
#define ID_LETTERS     16

/* The size of the priority that can precede a header block. */
#define PRIORITY_BYTES 5

#define END_STREAM     1
#define END_HEADERS    4
#define PADDED         8
#define PRIORITY       32
#define ACK            1

/* A single header byte can reference an HPACK table entry, and gRPC allocates FIELD_BYTES for each
 * such reference. Once the client has acknowledged the metadata limit, at most FIELDS_MAX fields
 * are allowed. */
#define FIELD_BYTES    ((size_t)160)
#define FIELDS_MAX     ((size_t)512)

/* The part of the cost of a stream that is the gateway's own state. */
#define STATE_BYTES    (FRAMES_STREAM_BYTES - NK_GATEWAY_CALL_BYTES)

/* A value of frames.streams holds the cost of the stream, the number of header fields that the cost
 * includes (up to FIELDS_MAX), and two flags. DELIVERED is set once the request is complete or the
 * server has responded, and RESPONDING once the server has sent the response headers. */
#define FIELDS_SHIFT   50
#define COST_MASK      (((uintptr_t)1 << FIELDS_SHIFT) - 1)
#define DELIVERED      ((uintptr_t)1 << 62)
#define RESPONDING     ((uintptr_t)1 << 63)

enum type {
    DATA = 0,
    HEADERS = 1,
    RST_STREAM = 3,
    SETTINGS = 4,
    PING = 6,
    WINDOW_UPDATE = 8,
    CONTINUATION = 9,
};

void frames_init(struct frames *frames, uint64_t id)
{
    /* The preface is treated as the payload of a DATA frame. */
    *frames = (struct frames){.id = id, .in.payload_bytes = PREFACE_BYTES};
    nk_map_init(&frames->streams);
}

void frames_deinit(struct frames *frames)
{
    nk_map_deinit(&frames->streams);
}

static struct nk_bytes take_bytes(struct nk_bytes *input, size_t size_max)
{
    struct nk_bytes taken = nk_bytes_of(input->data, nk_min_size(input->size, size_max));
    *input = nk_bytes_of(input->data + taken.size, input->size - taken.size);
    return taken;
}

/* Removes the next part of the current payload from `input`, and returns it. */
static struct nk_bytes read_payload(struct frames_reader *reader, struct nk_bytes *input)
{
    struct nk_bytes payload = take_bytes(input, reader->payload_bytes);
    reader->payload_bytes -= payload.size;
    return payload;
}

/* Removes the next part of a frame header from `input`. Returns true and sets reader->current when
 * the header is complete. */
static bool read_header(struct frames_reader *reader, struct nk_bytes *input)
{
    const uint8_t *header = reader->header;
    struct nk_bytes part = take_bytes(input, sizeof reader->header - reader->header_size);
    memcpy(reader->header + reader->header_size, part.data, part.size);
    reader->header_size = (reader->header_size + part.size) % sizeof reader->header;
    if (reader->header_size != 0) {
        return false;
    }
    reader->current = (struct frames_header){
        .size = (size_t)header[0] << 16 | (size_t)header[1] << 8 | header[2],
        .type = header[3],
        .flags = header[4],
        .stream = (uint32_t)(header[5] & 0x7F) << 24 | (uint32_t)header[6] << 16 |
                  (uint32_t)header[7] << 8 | header[8],
    };
    reader->payload_bytes = reader->current.size;
    return true;
}

static void write_header(struct nk_buf *out, struct frames_header header)
{
    const uint8_t bytes[] = {
        (uint8_t)(header.size >> 16),
        (uint8_t)(header.size >> 8),
        (uint8_t)header.size,
        header.type,
        header.flags,
        (uint8_t)(header.stream >> 24),
        (uint8_t)(header.stream >> 16),
        (uint8_t)(header.stream >> 8),
        (uint8_t)header.stream,
    };
    nk_buf_append(out, nk_bytes_of(bytes, sizeof bytes));
}

static bool carries_headers(const struct frames_header *header)
{
    return header->type == HEADERS || header->type == CONTINUATION;
}

/* ---- The connection ID ----
 *
 * Each letter from "a" to "p" encodes four bits, starting with the lowest. */

/* Appends a frame that ends a header block with a literal field (RFC 7541, section 6.2.2). */
static void write_id_frame(struct nk_buf *out, uint32_t stream, uint64_t id)
{
    const struct nk_bytes name = nk_bytes_of_string(FRAMES_ID_HEADER);
    size_t size = 3 + name.size + ID_LETTERS;
    write_header(out, (struct frames_header){size, CONTINUATION, END_HEADERS, stream});
    uint8_t *field = nk_buf_extend(out, size);
    *field++ = 0;
    *field++ = (uint8_t)name.size;
    field = mempcpy(field, name.data, name.size);
    *field++ = ID_LETTERS;
    for (size_t i = 0; i < ID_LETTERS; i++) {
        field[i] = (uint8_t)('a' + (id >> 4 * i & 15));
    }
}

bool frames_parse_id(struct nk_bytes value, uint64_t *out_id)
{
    uint64_t id = 0;
    if (value.size != ID_LETTERS) {
        return false;
    }
    for (size_t i = 0; i < ID_LETTERS; i++) {
        if (value.data[i] < 'a' || value.data[i] > 'p') {
            return false;
        }
        id |= (uint64_t)(value.data[i] - 'a') << 4 * i;
    }
    *out_id = id;
    return true;
}

/* ---- Streams ---- */

static size_t fields_of(uintptr_t value)
{
    return (value & ~(DELIVERED | RESPONDING)) >> FIELDS_SHIFT;
}

static size_t unmetered_bytes_of(uintptr_t value)
{
    return value == 0
               ? 0
               : STATE_BYTES + ((value & DELIVERED) != 0 ? fields_of(value) * FIELD_BYTES : 0);
}

static void open_stream(struct frames *frames, uint32_t stream)
{
    (void)nk_map_put(&frames->streams, nk_bytes_of(&stream, sizeof stream),
                     (void *)(uintptr_t)FRAMES_STREAM_BYTES);
    frames->cost_bytes += FRAMES_STREAM_BYTES;
    frames->unmetered_bytes += STATE_BYTES;
}

/* Adds data, header fields and flags to a stream. Does nothing if the stream is not open. */
static void charge_stream(struct frames *frames, uint32_t stream, size_t data_bytes, size_t fields,
                          uintptr_t flags)
{
    struct nk_bytes key = nk_bytes_of(&stream, sizeof stream);
    uintptr_t before = (uintptr_t)nk_map_get(&frames->streams, key);
    if (before == 0) {
        return;
    }
    size_t bytes = data_bytes + fields * FIELD_BYTES;
    uintptr_t added_fields = nk_min_size(fields, FIELDS_MAX - fields_of(before));
    uintptr_t value = (before + bytes + (added_fields << FIELDS_SHIFT)) | flags;
    (void)nk_map_put(&frames->streams, key, (void *)value);
    frames->cost_bytes += bytes;
    frames->unmetered_bytes += unmetered_bytes_of(value) - unmetered_bytes_of(before);
}

/* Removes a stream and returns its value in frames.streams, or 0 if the stream is not open. */
static uintptr_t close_stream(struct frames *frames, uint32_t stream)
{
    uintptr_t value =
        (uintptr_t)nk_map_remove(&frames->streams, nk_bytes_of(&stream, sizeof stream));
    frames->unmetered_bytes -= unmetered_bytes_of(value);
    return value;
}

void frames_drained(struct frames *frames)
{
    frames->cost_bytes -= frames->reset_bytes;
    frames->reset_bytes = 0;
}

/* ---- Received frames ---- */

static void process_header_frame(struct frames *frames, const struct frames_header *header)
{
    frames->block_bytes = header->size + (header->type == CONTINUATION ? frames->block_bytes : 0);
    frames->block_frames = 1 + (header->type == CONTINUATION ? frames->block_frames : 0);
    if (header->type == HEADERS) {
        frames->block_fields = (struct field_counter){
            .skip_bytes = (header->flags & PRIORITY) != 0 ? PRIORITY_BYTES : 0};
    }
    frames->early_bytes += frames->settings_acknowledged ? 0 : header->size;
    if (header->type == HEADERS && header->stream > frames->last_stream_id && !frames->hiding) {
        frames->last_stream_id = header->stream;
        frames->stream_count++;
        open_stream(frames, header->stream);
    }
    size_t fields =
        frames->settings_acknowledged ? nk_min_size(header->size, FIELDS_MAX) : header->size;
    charge_stream(frames, header->stream, 0, fields, 0);

    /* gRPC ignores an even stream ID and would then accept IDs below `last_stream_id`, which would
     * bypass the accounting. */
    if (header->stream % 2 == 0) {
        frames->violation = "the client used an even stream ID";
    } else if (header->type == HEADERS && (header->flags & PADDED) != 0) {
        frames->violation = "the client padded a header block, which gRPC does not support";
    } else if (frames->block_bytes > FRAMES_BLOCK_BYTES_MAX ||
               frames->block_frames > FRAMES_BLOCK_FRAMES_MAX) {
        frames->violation = "a header block exceeds the size or frame limit";
    } else if (frames->early_bytes > FRAMES_EARLY_BYTES_MAX ||
               frames->streams.count > FRAMES_STREAMS_MAX) {
        frames->violation = "the client exceeded the limits in the server's SETTINGS";
    }
}

static void count_fields(struct frames *frames, struct nk_bytes payload)
{
    field_counter_add(&frames->block_fields, payload);
    if (frames->violation == NULL && frames->block_fields.count > FRAMES_BLOCK_FIELDS_MAX) {
        frames->violation = "a header block has too many fields";
    }
}

static void process_data_frame(struct frames *frames, const struct frames_header *header)
{
    bool is_complete = (header->flags & END_STREAM) != 0;
    charge_stream(frames, header->stream, header->size, 0, is_complete ? DELIVERED : 0);
    frames->complete_count += is_complete;
}

static void process_non_request_frame(struct frames *frames, const struct frames_header *header,
                                      uint64_t now_us)
{
    if (header->type == RST_STREAM) {
        uintptr_t value = close_stream(frames, header->stream);
        frames->reset_bytes += value & COST_MASK;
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

static bool is_forwarded(const struct frames *frames)
{
    return frames->violation == NULL && !(frames->hiding && carries_headers(&frames->in.current));
}

/* Processes the header of a received frame, and forwards it. The frame that ends a header block
 * loses its flag, because the connection ID follows. */
static void begin_received_frame(struct frames *frames, uint64_t now_us, struct nk_buf *out)
{
    struct frames_header header = frames->in.current;
    frames->has_frames = true;
    if (carries_headers(&header)) {
        frames->hiding = header.type == HEADERS ? frames->closing : frames->hiding;
        process_header_frame(frames, &header);
        header.flags &= (uint8_t)~END_HEADERS;
    } else if (header.type == DATA && (header.size > 0 || (header.flags & END_STREAM) != 0)) {
        process_data_frame(frames, &header);
    } else if (header.size > FRAMES_CONTROL_BYTES_MAX) {
        frames->violation = "a control frame exceeds the size limit";
    } else if (header.type != PING && header.type != WINDOW_UPDATE) {
        process_non_request_frame(frames, &header, now_us);
    }
    if (is_forwarded(frames)) {
        write_header(out, header);
    }
}

void frames_received(struct frames *frames, struct nk_bytes bytes, uint64_t now_us,
                     struct nk_buf *out)
{
    struct frames_reader *reader = &frames->in;
    const struct frames_header *frame = &reader->current;
    while (bytes.size > 0 && frames->violation == NULL) {
        if (reader->payload_bytes == 0) {
            if (!read_header(reader, &bytes)) {
                return;
            }
            begin_received_frame(frames, now_us, out);
        }
        struct nk_bytes payload = read_payload(reader, &bytes);
        if (!frames->has_frames &&
            memcmp(payload.data, &PREFACE[PREFACE_BYTES - reader->payload_bytes - payload.size],
                   payload.size) != 0) {
            frames->violation = "the client did not start an HTTP/2 connection";
        }
        if (carries_headers(frame)) {
            count_fields(frames, payload);
        }
        if (is_forwarded(frames)) {
            nk_buf_append(out, payload);
            frames->data_bytes += frames->has_frames && frame->type == DATA ? payload.size : 0;
            if (reader->payload_bytes == 0 && carries_headers(frame) &&
                (frame->flags & END_HEADERS) != 0) {
                write_id_frame(out, frame->stream, frames->id);
            }
        }
    }
}

/* ---- Sent frames ---- */

void frames_sent(struct frames *frames, struct nk_bytes bytes)
{
    const struct frames_header *frame = &frames->out.current;
    frames->settings_sent = true;
    while (bytes.size > 0) {
        if (read_payload(&frames->out, &bytes).size > 0 || !read_header(&frames->out, &bytes)) {
            continue;
        }
        if (frame->type == RST_STREAM ||
            (frame->type <= HEADERS && (frame->flags & END_STREAM) != 0)) {
            frames->cost_bytes -= close_stream(frames, frame->stream) & COST_MASK;
        } else if (frame->type == HEADERS) {
            charge_stream(frames, frame->stream, 0, 0, DELIVERED | RESPONDING);
        }
    }
}
