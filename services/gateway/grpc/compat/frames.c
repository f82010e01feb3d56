#include "services/gateway/grpc/compat/frames.h"

#define PREFACE_BYTES ((size_t)24)
#define TYPE_AT       ((size_t)3) /* in a head */
#define END_STREAM    1
#define ACK           1

/* One byte of a block can name a field of HPACK's table, for which gRPC takes so much.  Its limit
 * on metadata, once acknowledged, allows FIELDS_MAX of them. */
#define FIELD_BYTES   ((size_t)160)
#define FIELDS_MAX    ((size_t)512)

enum type {
    DATA = 0,
    HEADERS = 1,
    RST_STREAM = 3,
    SETTINGS = 4,
    PING = 6,
    WINDOW_UPDATE = 8,
    CONTINUATION = 9,
    HIDDEN = 0xF0, /* of the range for experiments */
};

struct head {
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

/* Moves *at to the next byte of a head.  False: there is none in these `size`. */
static bool skip_payload(struct frames_reader *reader, size_t size, size_t *at)
{
    size_t skipped = nk_min_size(reader->skip_bytes, size - *at);
    reader->skip_bytes -= skipped;
    *at += skipped;
    return *at < size;
}

/* True: the head is complete. */
static bool add_to_head(struct frames_reader *reader, uint8_t byte, struct head *out_head)
{
    const uint8_t *head = reader->head;
    reader->head[reader->head_size++] = byte;
    if (reader->head_size < sizeof reader->head) {
        return false;
    }
    *out_head = (struct head){
        .size = (size_t)head[0] << 16 | (size_t)head[1] << 8 | head[2],
        .type = head[TYPE_AT],
        .flags = head[4],
        .stream = (uint32_t)(head[5] & 0x7F) << 24 | (uint32_t)head[6] << 16 |
                  (uint32_t)head[7] << 8 | head[8],
    };
    reader->head_size = 0;
    reader->skip_bytes = out_head->size;
    return true;
}

/* ---- Streams ---- */

static void charge(struct frames *frames, uint32_t stream, size_t bytes, bool opens)
{
    struct nk_bytes key = nk_bytes_of(&stream, sizeof stream);
    uintptr_t cost = (uintptr_t)nk_map_get(&frames->streams, key);
    if (cost != 0 || opens) {
        (void)nk_map_put(&frames->streams, key, (void *)(cost + bytes));
        frames->cost_bytes += bytes;
    }
}

/* Returns its cost. */
static size_t close_stream(struct frames *frames, uint32_t stream)
{
    return (uintptr_t)nk_map_remove(&frames->streams, nk_bytes_of(&stream, sizeof stream));
}

void frames_drained(struct frames *frames)
{
    frames->cost_bytes -= frames->reset_bytes;
    frames->reset_bytes = 0;
}

/* ---- From the client ---- */

static void take_headers(struct frames *frames, const struct head *head)
{
    frames->block_bytes = head->size + (head->type == CONTINUATION ? frames->block_bytes : 0);
    frames->block_frames = 1 + (head->type == CONTINUATION ? frames->block_frames : 0);
    frames->early_bytes += frames->settings_acknowledged ? 0 : head->size;
    if (head->type == HEADERS && head->stream > frames->stream_last && !frames->hiding) {
        frames->stream_last = head->stream;
        frames->stream_count++;
        charge(frames, head->stream, FRAMES_STREAM_BYTES, true);
    }
    size_t fields =
        frames->settings_acknowledged ? nk_min_size(head->size, FIELDS_MAX) : head->size;
    charge(frames, head->stream, fields * FIELD_BYTES, false);
    if (head->stream % 2 == 0) { /* gRPC ignores it, and would take streams below `stream_last` */
        frames->refusal = "a stream has an even number";
    } else if (frames->block_bytes > FRAMES_BLOCK_BYTES_MAX ||
               frames->block_frames > FRAMES_BLOCK_FRAMES_MAX) {
        frames->refusal = "a request header does not end";
    } else if (frames->early_bytes > FRAMES_EARLY_BYTES_MAX ||
               frames->streams.count > FRAMES_STREAMS_MAX) {
        frames->refusal = "it does not keep to the limits in the server's SETTINGS";
    }
}

static void take_idle(struct frames *frames, const struct head *head, uint64_t now_us)
{
    if (head->type == RST_STREAM) {
        frames->reset_bytes += close_stream(frames, head->stream);
    } else if (head->type == SETTINGS && (head->flags & ACK) != 0) {
        frames->settings_acknowledged = frames->settings_sent;
    }
    uint64_t second = now_us / NK_US_PER_SEC;
    frames->idle_count = 1 + (second == frames->idle_second ? frames->idle_count : 0);
    frames->idle_second = second;
    if (frames->idle_count > FRAMES_IDLE_MAX) {
        frames->refusal = "too many frames that bring no call";
    }
}

void frames_received(struct frames *frames, uint8_t *data, size_t size, uint64_t now_us)
{
    for (size_t at = 0; frames->refusal == NULL && skip_payload(&frames->in, size, &at); at++) {
        uint8_t byte = data[at];
        if (frames->in.head_size == TYPE_AT && (byte == HEADERS || byte == CONTINUATION)) {
            frames->hiding = byte == HEADERS ? frames->closing : frames->hiding;
            data[at] = frames->hiding ? HIDDEN : byte;
        }
        struct head head;
        if (!add_to_head(&frames->in, byte, &head)) {
            continue;
        }
        if (head.type == HEADERS || head.type == CONTINUATION) {
            take_headers(frames, &head);
        } else if (head.type == DATA && (head.size > 0 || (head.flags & END_STREAM) != 0)) {
            charge(frames, head.stream, head.size, false);
        } else if (head.type != PING && head.type != WINDOW_UPDATE) {
            take_idle(frames, &head, now_us);
        }
    }
}

/* ---- To the client ---- */

void frames_sent(struct frames *frames, struct nk_bytes bytes)
{
    frames->settings_sent = true;
    for (size_t at = 0; skip_payload(&frames->out, bytes.size, &at); at++) {
        struct head head;
        if (!add_to_head(&frames->out, bytes.data[at], &head)) {
            continue;
        }
        if (head.type == RST_STREAM || (head.type <= HEADERS && (head.flags & END_STREAM) != 0)) {
            frames->cost_bytes -= close_stream(frames, head.stream);
        }
    }
}
