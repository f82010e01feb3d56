#include "services/gateway/grpc/transport/frames.h"

#include "common/base/alloc.h"
#include "common/base/table_hash.h"
#include "common/bridge/bridge.h"
#include "services/gateway/request/request.h"

#define PREFACE               "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
#define PREFACE_BYTES         (sizeof PREFACE - 1)
#define CONNECTION_ID_LETTERS 16
#define STREAM_ID_LETTERS     8
#define TAG_LETTERS           16
#define ID_LETTERS            (CONNECTION_ID_LETTERS + STREAM_ID_LETTERS + TAG_LETTERS)

/* The size of the priority that can precede a header block. */
#define PRIORITY_BYTES        5

#define END_STREAM            1
#define ACK                   1
#define END_HEADERS           4
#define PADDED                8
#define PRIORITY              32

#define ENHANCE_YOUR_CALM     11
#define HTTP_1_1_REQUIRED     13

/* Every request has a method, a scheme and a path. */
#define REQUEST_FIELDS_MIN    3

/* The size of the flag and the length that precede each gRPC message. */
#define MESSAGE_PREFIX_BYTES  5

/* The measured memory that gRPC needs for a call, for each of its header fields, and for each frame
 * or part of a frame that it holds. */
#define STREAM_BYTES          ((size_t)(16 * NK_KIB))
#define FIELD_BYTES           ((size_t)160)
#define FRAME_BYTES           ((size_t)64)

/* The estimated memory that gRPC keeps for a PING that it considers excessive. */
#define PING_BYTES            ((size_t)(2 * NK_KIB))

/* gRPC sizes its read buffer at up to twice the largest burst. Data that waits in a stream keeps
 * the whole buffer that contains it. */
#define READ_BUFFER_BYTES     (2 * NK_BRIDGE_READ_BYTES)

/* The most that a flow control window of small messages costs. */
#define BURST_BYTES           (16 * READ_BUFFER_BYTES)

enum type {
    DATA = 0,
    HEADERS = 1,
    RST_STREAM = 3,
    SETTINGS = 4,
    PING = 6,
    GOAWAY = 7,
    WINDOW_UPDATE = 8,
    CONTINUATION = 9,
};

struct frames_stream {
    struct frames *frames;
    uint32_t id;

    /* The call that pays for the stream, or NULL. */
    struct frames_call *call;

    /* The fixed cost, and the stream's part of frames.blocked_bytes. */
    size_t fixed_bytes;
    size_t blocked_bytes;

    /* The total sizes of the data that has arrived and that the call has consumed, and
     * frames.forwarded_bytes after the latest data. */
    uint64_t received_bytes;
    uint64_t consumed_bytes;
    uint64_t data_offset;
    bool has_ended;

    /* The cost of the data that has not been consumed. The first `old_cost_bytes` of it are
     * released when `consumed_bytes` reaches `old_received_bytes`, so that the cost does not grow
     * while a client keeps several messages in flight. */
    size_t cost_bytes;
    size_t old_cost_bytes;
    uint64_t old_received_bytes;
};

static void close_stream(struct frames *frames, uint32_t id);

void frames_init(struct frames *frames, uint64_t id)
{
    /* The preface is treated as the payload of a DATA frame. */
    *frames = (struct frames){
        .slice_streams = FRAMES_SLICE_STREAMS, .id = id, .in.payload_bytes = PREFACE_BYTES};
    nk_map_init(&frames->streams);
}

void frames_deinit(struct frames *frames)
{
    size_t position = 0;
    for (const struct nk_map_entry *entry;
         (entry = nk_map_next(&frames->streams, &position)) != NULL;) {
        close_stream(frames, ((const struct frames_stream *)entry->value)->id);
    }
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

/* ---- The IDs of the connection and the stream ----
 *
 * Each letter from "a" to "p" encodes four bits, starting with the lowest. */

static uint8_t *write_letters(uint8_t *out, uint64_t number, size_t count)
{
    for (size_t i = 0; i < count; i++) {
        out[i] = (uint8_t)('a' + (number >> 4 * i & 15));
    }
    return out + count;
}

static bool read_letters(struct nk_bytes letters, uint64_t *out_number)
{
    *out_number = 0;
    for (size_t i = 0; i < letters.size; i++) {
        if (letters.data[i] < 'a' || letters.data[i] > 'p') {
            return false;
        }
        *out_number |= (uint64_t)(letters.data[i] - 'a') << 4 * i;
    }
    return true;
}

/* Authenticates the IDs. An error message can echo the value for one stream to the client, which
 * must not be able to derive the value for another. */
static uint64_t tag_of(uint64_t connection, uint64_t stream)
{
    const uint64_t ids[] = {connection, stream};
    return nk_table_hash(nk_bytes_of(ids, sizeof ids));
}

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
    field = write_letters(field, id, CONNECTION_ID_LETTERS);
    field = write_letters(field, stream, STREAM_ID_LETTERS);
    (void)write_letters(field, tag_of(id, stream), TAG_LETTERS);
}

bool frames_parse_id(struct nk_bytes value, uint64_t *out_connection, uint32_t *out_stream)
{
    uint64_t stream = 0;
    uint64_t tag = 0;
    bool is_valid = value.size == ID_LETTERS &&
                    read_letters(take_bytes(&value, CONNECTION_ID_LETTERS), out_connection) &&
                    read_letters(take_bytes(&value, STREAM_ID_LETTERS), &stream) &&
                    read_letters(value, &tag) && tag == tag_of(*out_connection, stream);
    *out_stream = (uint32_t)stream;
    return is_valid;
}

/* ---- Streams ---- */

static struct frames_stream *find_stream(const struct frames *frames, uint32_t id)
{
    return nk_map_get(&frames->streams, nk_bytes_of(&id, sizeof id));
}

/* Returns the memory of a stream's unconsumed data. The buffer in which that data begins is free of
 * charge only for a complete first request, which a call takes from gRPC at once. */
static size_t input_bytes_of(const struct frames_stream *stream)
{
    bool is_transient = stream->call != NULL && stream->has_ended && stream->consumed_bytes == 0;
    return stream->cost_bytes + (stream->cost_bytes > 0 && !is_transient ? READ_BUFFER_BYTES : 0);
}

/* Charges the current memory of a stream to its call, or else to the connection. */
static void update_stream(struct frames_stream *stream)
{
    struct frames_call *call = stream->call;
    size_t input_bytes = input_bytes_of(stream);
    size_t blocked_bytes = call == NULL ? stream->fixed_bytes + input_bytes : 0;
    stream->frames->blocked_bytes += blocked_bytes - stream->blocked_bytes;
    stream->blocked_bytes = blocked_bytes;
    if (call == NULL || input_bytes == call->input_bytes) {
        return;
    }
    if (input_bytes < call->input_bytes) {
        nk_charge_remove(&call->charge, call->input_bytes - input_bytes);
    } else if (call->carries_requests || (call->is_established && input_bytes <= BURST_BYTES)) {
        nk_charge_add(&call->charge, input_bytes - call->input_bytes);
    } else if (!nk_charge_grow(&call->charge, input_bytes - call->input_bytes)) {
        nk_charge_reclaim(&call->charge, NULL);
    }
    call->input_bytes = input_bytes;
}

static void open_stream(struct frames *frames, uint32_t id)
{
    struct frames_stream *stream = nk_alloc(sizeof *stream);
    *stream = (struct frames_stream){.frames = frames, .id = id, .fixed_bytes = STREAM_BYTES};
    (void)nk_map_put(&frames->streams, nk_bytes_of(&id, sizeof id), stream);
    frames->last_stream_id = id;
    frames->stream_count++;
}

/* Does nothing if the stream is not open. */
static void close_stream(struct frames *frames, uint32_t id)
{
    struct frames_stream *stream = nk_map_remove(&frames->streams, nk_bytes_of(&id, sizeof id));
    if (stream == NULL) {
        return;
    }
    if (stream->call != NULL) {
        frames->lasting_count -= stream->call->is_lasting;
        stream->call->stream = NULL;
    }
    frames->blocked_bytes -= stream->blocked_bytes;
    nk_free(stream);
}

enum nk_err frames_call_open(struct frames_call *call, struct frames *frames, uint32_t stream_id,
                             struct nk_account *account, size_t bytes,
                             struct nk_reclaim_queue *queue)
{
    struct frames_stream *stream = find_stream(frames, stream_id);
    if (stream == NULL || stream->call != NULL) {
        return NK_CANCELLED;
    }
    stream->call = call;
    call->input_bytes = input_bytes_of(stream);
    if (!nk_charge_open(&call->charge, account, stream->fixed_bytes + call->input_bytes + bytes,
                        queue)) {
        stream->call = NULL;
        return NK_BUSY;
    }
    call->stream = stream;
    frames->lasting_count += call->is_lasting;
    update_stream(stream);
    return NK_OK;
}

void frames_call_consume(struct frames_call *call, size_t bytes)
{
    struct frames_stream *stream = call->stream;
    if (stream == NULL) {
        return;
    }
    stream->consumed_bytes += MESSAGE_PREFIX_BYTES + bytes;
    if (stream->consumed_bytes >= stream->old_received_bytes) {
        bool is_empty = stream->consumed_bytes >= stream->received_bytes;
        stream->cost_bytes = is_empty ? 0 : stream->cost_bytes - stream->old_cost_bytes;
        stream->old_cost_bytes = stream->cost_bytes;
        stream->old_received_bytes = stream->received_bytes;
    }
    update_stream(stream);
}

uint64_t frames_call_unconsumed_bytes(const struct frames_call *call)
{
    const struct frames_stream *stream = call->stream;
    return stream != NULL ? nk_subtract_or_zero(stream->received_bytes,
                                                stream->consumed_bytes + MESSAGE_PREFIX_BYTES)
                          : 0;
}

void frames_call_close(struct frames_call *call)
{
    if (call->stream != NULL) {
        call->stream->frames->lasting_count -= call->is_lasting;
        call->stream->call = NULL;
        update_stream(call->stream);
        call->stream = NULL;
    }
    nk_charge_close(&call->charge);
}

static void retain_bytes(struct frames *frames, size_t bytes)
{
    frames->retained_bytes += bytes;
    frames->blocked_bytes += bytes;
}

void frames_drained(struct frames *frames)
{
    frames->blocked_bytes -= frames->retained_bytes;
    frames->retained_bytes = 0;
}

size_t frames_buffer_bytes(const struct frames *frames)
{
    /* The fixed cost of a connection covers a small buffer. */
    size_t unit_bytes = READ_BUFFER_BYTES / 8;
    size_t bytes =
        2 * frames->slice_bytes_max + 2 * frames->streams.count * sizeof(struct frames_stream);
    return bytes / unit_bytes * unit_bytes +
           (frames->is_in_block ? STREAM_BYTES + 2 * frames->block_bytes : 0);
}

bool frames_need_input(const struct frames *frames)
{
    return !frames->has_frames || frames->is_in_block || frames->in.header_size > 0 ||
           frames->in.payload_bytes > 0;
}

/* ---- Received frames ---- */

void frames_count_rejection(struct frames *frames, const struct frames_call *call)
{
    frames->waste_count +=
        call->carries_requests || (!call->has_user && frames->lasting_count == 0);
}

static void check_waste(struct frames *frames, uint64_t now_us)
{
    if (now_us / NK_US_PER_SEC != frames->waste_second) {
        frames->waste_second = now_us / NK_US_PER_SEC;
        frames->waste_count = 0;
    }
    if (frames->waste_count > FRAMES_WASTE_MAX) {
        frames->violation = "too many rejected calls, resets and frames without request data";
    }
}

static void begin_header_frame(struct frames *frames, const struct frames_header *header)
{
    if (header->type == HEADERS) {
        frames->hiding = frames->closing;
        frames->block_bytes = 0;
        frames->block_frames = 0;
        frames->block_fields = (struct field_counter){
            .skip_bytes = (header->flags & PRIORITY) != 0 ? PRIORITY_BYTES : 0};
    }
    frames->is_in_block = true;
    frames->block_bytes += header->size;
    frames->block_frames++;

    /* gRPC ignores an even stream ID and would then accept IDs below `last_stream_id`, which would
     * bypass the accounting. */
    if (header->stream % 2 == 0) {
        frames->violation = "the client used an even stream ID";
    } else if (frames->needs_http1) {
        frames->violation = "the client keeps using HTTP/2 for requests that require HTTP/1.1";
    } else if (header->type == HEADERS && (header->flags & PADDED) != 0) {
        frames->violation = "the client padded a header block, which gRPC does not support";
    } else if (frames->block_bytes > FRAMES_BLOCK_BYTES_MAX ||
               frames->block_frames > FRAMES_BLOCK_FRAMES_MAX) {
        frames->violation = "a header block exceeds the size or frame limit";
    } else if (header->type == HEADERS && header->stream > frames->last_stream_id &&
               !frames->hiding) {
        open_stream(frames, header->stream);
    } else if (header->type == HEADERS) {
        frames->waste_count++;
    }
}

/* Charges a complete header block to its stream. Decoding can enlarge the block by 60%. A later
 * block of the same stream holds trailers, which are charged like data that is never consumed. */
static void end_header_block(struct frames *frames, struct nk_buf *out)
{
    uint32_t id = frames->in.current.stream;
    struct frames_stream *stream = find_stream(frames, id);
    frames->is_in_block = false;
    frames->fields_max = nk_max_size(frames->fields_max, frames->block_fields.count);
    if (frames->hiding) {
        return;
    }
    if (!frames->has_request && frames->block_fields.count >= REQUEST_FIELDS_MIN &&
        !frames->block_fields.has_te) {
        frames->needs_http1 = true;
        close_stream(frames, id);
        return;
    }
    frames->has_request = true;
    write_id_frame(out, id, frames->id);
    if (stream != NULL) {
        size_t bytes = 2 * frames->block_bytes + frames->fields_max * FIELD_BYTES;
        *(stream->call == NULL ? &stream->fixed_bytes : &stream->cost_bytes) += bytes;
        update_stream(stream);
    }
}

/* Charges a part of a DATA frame, which ends at `offset` in the forwarded input. gRPC keeps what it
 * has read since the stream's previous data, up to one buffer, and the gateway will copy the
 * data. */
static void receive_data(struct frames *frames, size_t size, uint64_t offset)
{
    const struct frames_header *frame = &frames->in.current;
    bool is_end = frames->in.payload_bytes == 0 && (frame->flags & END_STREAM) != 0;
    frames->data_bytes += size;
    frames->complete_count += is_end;
    struct frames_stream *stream = find_stream(frames, frame->stream);
    if (stream == NULL) {
        return;
    }
    if (size > 0) {
        size_t span_bytes = stream->cost_bytes > 0 ? (size_t)(offset - stream->data_offset) : size;
        stream->cost_bytes += nk_min_size(span_bytes, size + READ_BUFFER_BYTES) +
                              (GATEWAY_REQUEST_COPIES - 1) * size + FRAME_BYTES;
        stream->received_bytes += size;
        stream->data_offset = offset;
    }
    stream->has_ended |= is_end;
    if (stream->call != NULL) {
        stream->call->progress += size;
    }
    update_stream(stream);
}

static void begin_control_frame(struct frames *frames, const struct frames_header *header)
{
    const struct frames_stream *reset =
        header->type == RST_STREAM ? find_stream(frames, header->stream) : NULL;
    bool is_ping = header->type == PING && (header->flags & ACK) == 0;
    retain_bytes(frames, reset != NULL ? reset->fixed_bytes + input_bytes_of(reset)
                         : is_ping     ? PING_BYTES
                                       : FRAME_BYTES);
    bool is_exempt = is_ping || header->type == WINDOW_UPDATE ||
                     (header->type == RST_STREAM && frames->lasting_count > 0);
    frames->waste_count += !is_exempt;
    if (reset != NULL) {
        close_stream(frames, header->stream);
    }
    frames->ping_count += is_ping;
    if (header->size > FRAMES_CONTROL_BYTES_MAX) {
        frames->violation = "a control frame exceeds the size limit";
    } else if (frames->ping_count > FRAMES_PINGS_MAX) {
        frames->violation = "too many pings are waiting for their acknowledgments";
    }
}

static bool is_forwarded(const struct frames *frames)
{
    return frames->violation == NULL && !(frames->hiding && carries_headers(&frames->in.current));
}

/* Processes the header of a received frame, and forwards it. The frame that ends a header block
 * loses its flag, because the IDs follow. */
static void begin_received_frame(struct frames *frames, uint64_t now_us, struct nk_buf *out)
{
    struct frames_header header = frames->in.current;
    frames->has_frames = true;
    if (carries_headers(&header)) {
        begin_header_frame(frames, &header);
        header.flags &= (uint8_t)~END_HEADERS;
    } else if (header.type != DATA || (header.size == 0 && (header.flags & END_STREAM) == 0)) {
        begin_control_frame(frames, &header);
    }
    check_waste(frames, now_us);
    if (is_forwarded(frames)) {
        write_header(out, header);
    }
}

/* Processes a part of the payload of a received frame, and forwards it. */
static void receive_payload(struct frames *frames, struct nk_bytes payload, struct nk_buf *out)
{
    const struct frames_reader *reader = &frames->in;
    const struct frames_header *frame = &reader->current;
    if (!frames->has_frames &&
        memcmp(payload.data, &PREFACE[PREFACE_BYTES - reader->payload_bytes - payload.size],
               payload.size) != 0) {
        frames->violation = "the client did not start an HTTP/2 connection";
    }
    if (carries_headers(frame)) {
        field_counter_add(&frames->block_fields, payload);
        if (frames->block_fields.count > FRAMES_BLOCK_FIELDS_MAX) {
            frames->violation = "a header block has too many fields";
        }
    }
    if (is_forwarded(frames)) {
        nk_buf_append(out, payload);
    }
    if (frames->violation != NULL || !frames->has_frames) {
        return;
    }
    if (frame->type == DATA) {
        receive_data(frames, payload.size, frames->forwarded_bytes + out->size);
    } else if (carries_headers(frame) && reader->payload_bytes == 0 &&
               (frame->flags & END_HEADERS) != 0) {
        end_header_block(frames, out);
    }
}

/* Returns whether `bytes` begin with the header of a HEADERS frame. */
static bool starts_header_block(const struct frames_reader *reader, struct nk_bytes bytes)
{
    return reader->payload_bytes == 0 && reader->header_size == 0 &&
           bytes.size >= sizeof reader->header && bytes.data[3] == HEADERS;
}

void frames_received(struct frames *frames, struct nk_bytes *bytes, uint64_t now_us,
                     struct nk_buf *out)
{
    NK_ASSERT(out->size == 0);
    struct frames_reader *reader = &frames->in;
    uint64_t streams_max = frames->stream_count + frames->slice_streams;
    while (bytes->size > 0 && frames->violation == NULL &&
           !(frames->stream_count >= streams_max && starts_header_block(reader, *bytes))) {
        if (reader->payload_bytes == 0) {
            if (!read_header(reader, bytes)) {
                break;
            }
            begin_received_frame(frames, now_us, out);
        }
        if (frames->violation == NULL) {
            receive_payload(frames, read_payload(reader, bytes), out);
        }
    }
    frames->forwarded_bytes += out->size;
    frames->slice_bytes_max = nk_max_size(frames->slice_bytes_max, out->size);
}

/* ---- Sent frames ---- */

static void begin_sent_frame(struct frames *frames, const struct frames_header *header)
{
    if (header->type == RST_STREAM ||
        (header->type <= HEADERS && (header->flags & END_STREAM) != 0)) {
        close_stream(frames, header->stream);
    } else if (header->type == PING && (header->flags & ACK) != 0 && frames->ping_count > 0) {
        frames->ping_count--;
    }
}

void frames_sent(struct frames *frames, struct nk_bytes bytes)
{
    /* A slow client may never accept all output. Retained memory therefore also expires as gRPC's
     * output advances, because the bridge would otherwise buffer more with every reset stream. */
    size_t released_bytes = nk_min_size(frames->retained_bytes, bytes.size);
    frames->retained_bytes -= released_bytes;
    frames->blocked_bytes -= released_bytes;

    const struct frames_header *frame = &frames->out.current;
    while (bytes.size > 0) {
        size_t size = read_payload(&frames->out, &bytes).size;
        if (size > 0 && frame->type == DATA) {
            const struct frames_stream *stream = find_stream(frames, frame->stream);
            if (stream != NULL && stream->call != NULL) {
                stream->call->progress += size;
            }
        } else if (size == 0 && read_header(&frames->out, &bytes)) {
            begin_sent_frame(frames, frame);
        }
    }
}

static void write_integer(struct nk_buf *out, uint32_t value)
{
    const uint8_t bytes[] = {(uint8_t)(value >> 24), (uint8_t)(value >> 16), (uint8_t)(value >> 8),
                             (uint8_t)value};
    nk_buf_append(out, nk_bytes_of(bytes, sizeof bytes));
}

static bool is_between_sent_frames(const struct frames *frames)
{
    return frames->out.payload_bytes == 0 && frames->out.header_size == 0;
}

void frames_write_http1_reset(const struct frames *frames, struct nk_buf *out)
{
    if (is_between_sent_frames(frames)) {
        /* A server's first frame must contain its settings, which gRPC may not have sent yet. */
        write_header(out, (struct frames_header){.type = SETTINGS});
        write_header(out, (struct frames_header){4, RST_STREAM, 0, frames->last_stream_id});
        write_integer(out, HTTP_1_1_REQUIRED);
    }
}

void frames_write_goaway(const struct frames *frames, struct nk_buf *out)
{
    if (is_between_sent_frames(frames)) {
        write_header(out, (struct frames_header){.size = 8, .type = GOAWAY});
        write_integer(out, frames->last_stream_id);
        write_integer(out, frames->needs_http1 ? HTTP_1_1_REQUIRED : ENHANCE_YOUR_CALM);
    }
}
