#include "services/shardhost/transport/raft_codec.h"

#include "common/base/alloc.h"
#include "proto/binary.h"
#include "proto/frame.h"
#include "proto/norikv/internal/v1/peer.pb-c.h"
#include "proto/wire.h"
#include "services/shardhost/engine/raftlog/raftlog.h"

/* The field numbers of PeerGroupMessage. */
enum field {
    FIELD_SHARD = 1,
    FIELD_TYPE = 2,
    FIELD_FROM = 3,
    FIELD_TO = 4,
    FIELD_TERM = 5,
    FIELD_REJECT = 6,
    FIELD_LEADER_RESIGNED = 7,
    FIELD_SUCCESSOR = 8,
    FIELD_INDEX = 9,
    FIELD_INDEX_TERM = 10,
    FIELD_COMMIT = 11,
    FIELD_REJECTED_INDEX = 12,
    FIELD_DURABLE = 13,
    FIELD_EPOCH = 14,
    FIELD_FOLLOWER_FULL = 15,
    FIELD_NOT_FOUND = 16,
    FIELD_SEND_APPEND = 17,
    FIELD_SNAPSHOT_MIN_INDEX = 18,
    FIELD_FIRST_CONFIGURATION = 19,
    FIELD_CHECKPOINT = 20,
    FIELD_ENTRIES = 21,
    FIELD_LOG_MS = 22,
    FIELD_MEMBERS = 24,
    FIELD_REPLICATED = 25,
    FIELD_REPLY_OPTIONAL = 26,
    FIELD_COPY_BYTES = 27,
    FIELD_DIVERGENCE_INDEX = 28,
    FIELD_COPY_FOR_REPAIR = 29,
    FIELD_LOG_MS_TERM = 30,
    FIELD_FIRST_UNAPPLIED = 31,
    FIELD_REPLAYING = 32,
    FIELD_LIMIT,
};

/* The size of a tag, and of the value or length that follows it. */
#define FIELD_HEADER_BYTES_MAX (2 + NK_VARINT_BYTES_MAX)

void raft_codec_deinit(struct raft_codec *codec)
{
    nk_free(codec->entries);
    nk_buf_deinit(&codec->encoded);
    nk_buf_deinit(&codec->field);
}

/* ---- Encoding ---- */

static inline size_t put_field_header(uint8_t *out, enum field field, enum wire_type type,
                                      uint64_t value)
{
    size_t size = nk_put_varint(out, field << 3 | type);
    return size + nk_put_varint(out + size, value);
}

static void encode_numbers(struct raft_codec *codec, uint32_t shard,
                           const struct raft_message *message, struct peers_time time)
{
    const uint64_t numbers[FIELD_LIMIT] = {
        [FIELD_SHARD] = shard,
        [FIELD_TYPE] = message->type,
        [FIELD_FROM] = message->from,
        [FIELD_TO] = message->to,
        [FIELD_TERM] = message->term,
        [FIELD_REJECT] = message->reject,
        [FIELD_LEADER_RESIGNED] = message->leader_resigned,
        [FIELD_SUCCESSOR] = message->successor,
        [FIELD_INDEX] = message->index,
        [FIELD_INDEX_TERM] = message->index_term,
        [FIELD_COMMIT] = message->commit,
        [FIELD_REJECTED_INDEX] = message->rejected_index,
        [FIELD_DURABLE] = message->durable,
        [FIELD_EPOCH] = message->epoch,
        [FIELD_FOLLOWER_FULL] = message->follower_full,
        [FIELD_NOT_FOUND] = message->not_found,
        [FIELD_SEND_APPEND] = message->send_append,
        [FIELD_SNAPSHOT_MIN_INDEX] = message->snapshot_min_index,
        [FIELD_LOG_MS] = time.log_ms,
        [FIELD_REPLICATED] = message->replicated,
        [FIELD_REPLY_OPTIONAL] = message->reply_optional,
        [FIELD_COPY_BYTES] = message->copy_bytes,
        [FIELD_DIVERGENCE_INDEX] = message->divergence_index,
        [FIELD_COPY_FOR_REPAIR] = message->copy_for_repair,
        [FIELD_LOG_MS_TERM] = time.term,
        [FIELD_FIRST_UNAPPLIED] = message->first_unapplied,
        [FIELD_REPLAYING] = message->replaying,
    };
    uint8_t bytes[FIELD_LIMIT * FIELD_HEADER_BYTES_MAX];
    size_t size = 0;

    /* Unrolling turns the tags into constants and gives each field its own branch history. */
#pragma GCC unroll 32
    for (enum field field = FIELD_SHARD; field < FIELD_LIMIT; field++) {
        if (numbers[field] != 0) {
            size += put_field_header(bytes + size, field, WIRE_VARINT, numbers[field]);
        }
    }
    nk_buf_append(&codec->encoded, nk_bytes_of(bytes, size));
}

/* Moves the contents of codec->field into the message. */
static void finish_field(struct raft_codec *codec, enum field field)
{
    uint8_t header[FIELD_HEADER_BYTES_MAX];
    size_t size = put_field_header(header, field, WIRE_BYTES, codec->field.size);
    nk_buf_append(&codec->encoded, nk_bytes_of(header, size));
    nk_buf_append(&codec->encoded, nk_buf_bytes(&codec->field));
    nk_buf_recycle(&codec->field);
}

static void encode_entries(uint32_t shard, const struct raft_message *message, struct nk_buf *out)
{
    for (size_t i = 0; i < message->entry_count; i++) {
        const struct raft_entry *entry = &message->entries[i];
        struct raftlog_record record = {
            .kind = RAFTLOG_ENTRY,
            .shard = shard,
            .term = entry->term,
            .index = entry->index,
            .entry_kind = (uint8_t)entry->kind,
            .payload = entry->payload,
        };
        raftlog_record_encode(&record, out);
    }
}

static void encode_snapshot(const struct raft_snapshot *snapshot, struct nk_buf *out)
{
    struct nk_buf configuration = {0};
    raft_configuration_encode(&snapshot->configuration, &configuration);
    Norikv__Internal__V1__PeerCheckpoint checkpoint = NORIKV__INTERNAL__V1__PEER_CHECKPOINT__INIT;
    checkpoint.id = snapshot->id;
    checkpoint.index = snapshot->index;
    checkpoint.term = snapshot->term;
    checkpoint.size_bytes = snapshot->size_bytes;
    checkpoint.never_written = snapshot->never_written;
    checkpoint.for_move = snapshot->for_move;
    checkpoint.configuration = nk_binary_of(nk_buf_bytes(&configuration));
    nk_pack(&checkpoint.base, out);
    nk_buf_deinit(&configuration);
}

struct nk_bytes raft_codec_encode(struct raft_codec *codec, uint32_t shard,
                                  const struct raft_message *message, struct peers_time time)
{
    nk_buf_recycle(&codec->encoded);
    encode_numbers(codec, shard, message, time);
    if (message->first_configuration != NULL) {
        raft_configuration_encode(message->first_configuration, &codec->field);
        finish_field(codec, FIELD_FIRST_CONFIGURATION);
    } else if (message->snapshot != NULL) {
        encode_snapshot(message->snapshot, &codec->field);
        finish_field(codec, FIELD_CHECKPOINT);
    }
    if (message->members != NULL) {
        raft_configuration_encode(message->members, &codec->field);
        finish_field(codec, FIELD_MEMBERS);
    }
    if (message->entry_count > 0) {
        encode_entries(shard, message, &codec->field);
        finish_field(codec, FIELD_ENTRIES);
    }
    return nk_buf_bytes(&codec->encoded);
}

/* ---- Decoding ---- */

static bool decode_entries(struct raft_codec *codec, struct nk_bytes remaining)
{
    size_t count = 0;
    while (remaining.size > 0) {
        struct raftlog_record record;
        if (raftlog_record_decode(&remaining, &record) != NK_OK || record.kind != RAFTLOG_ENTRY ||
            record.shard != codec->shard) {
            return false;
        }
        codec->entries =
            nk_grow(codec->entries, count, &codec->entry_capacity, sizeof *codec->entries);
        codec->entries[count++] = (struct raft_entry){
            .index = record.index,
            .term = record.term,
            .kind = (enum raft_entry_kind)record.entry_kind,
            .payload = record.payload,
        };
    }
    codec->message.entries = codec->entries;
    codec->message.entry_count = count;
    return true;
}

static bool decode_snapshot(struct nk_bytes encoded, struct raft_snapshot *snapshot)
{
    struct nk_arena arena;
    nk_arena_init(&arena, NK_KIB, 64 * NK_KIB);
    const Norikv__Internal__V1__PeerCheckpoint *checkpoint = (const void *)nk_unpack(
        &norikv__internal__v1__peer_checkpoint__descriptor, encoded, &arena);
    bool valid = checkpoint != NULL &&
                 raft_configuration_decode(nk_bytes_of_binary(checkpoint->configuration),
                                           &snapshot->configuration);
    if (valid) {
        snapshot->id = checkpoint->id;
        snapshot->index = checkpoint->index;
        snapshot->term = checkpoint->term;
        snapshot->size_bytes = checkpoint->size_bytes;
        snapshot->never_written = checkpoint->never_written;
        snapshot->for_move = checkpoint->for_move;
    }
    nk_arena_deinit(&arena);
    return valid;
}

/* Decodes a length-delimited field other than the entries. Unknown fields are ignored. */
static bool decode_attachment(struct raft_codec *codec, const struct wire_field *field)
{
    switch (field->number) {
    case FIELD_FIRST_CONFIGURATION:
        codec->message.first_configuration = &codec->first_configuration;
        return raft_configuration_decode(field->bytes, &codec->first_configuration);
    case FIELD_MEMBERS:
        codec->message.members = &codec->members;
        return raft_configuration_decode(field->bytes, &codec->members);
    case FIELD_CHECKPOINT:
        codec->message.snapshot = &codec->snapshot;
        return decode_snapshot(field->bytes, &codec->snapshot);
    default:
        return true;
    }
}

static void store_numbers(struct raft_codec *codec, const uint64_t numbers[FIELD_LIMIT])
{
    struct raft_message *message = &codec->message;
    codec->shard = (uint32_t)numbers[FIELD_SHARD];
    codec->time = (struct peers_time){numbers[FIELD_LOG_MS], numbers[FIELD_LOG_MS_TERM]};
    message->type = (enum raft_message_type)numbers[FIELD_TYPE];
    message->from = numbers[FIELD_FROM];
    message->to = numbers[FIELD_TO];
    message->term = numbers[FIELD_TERM];
    message->reject = numbers[FIELD_REJECT];
    message->leader_resigned = numbers[FIELD_LEADER_RESIGNED];
    message->successor = numbers[FIELD_SUCCESSOR];
    message->index = numbers[FIELD_INDEX];
    message->index_term = numbers[FIELD_INDEX_TERM];
    message->commit = numbers[FIELD_COMMIT];
    message->replicated = numbers[FIELD_REPLICATED];
    message->reply_optional = numbers[FIELD_REPLY_OPTIONAL];
    message->copy_bytes = numbers[FIELD_COPY_BYTES];
    message->copy_for_repair = numbers[FIELD_COPY_FOR_REPAIR];
    message->divergence_index = numbers[FIELD_DIVERGENCE_INDEX];
    message->rejected_index = numbers[FIELD_REJECTED_INDEX];
    message->durable = numbers[FIELD_DURABLE];
    message->first_unapplied = numbers[FIELD_FIRST_UNAPPLIED];
    message->replaying = numbers[FIELD_REPLAYING];
    message->epoch = numbers[FIELD_EPOCH];
    message->follower_full = numbers[FIELD_FOLLOWER_FULL];
    message->not_found = numbers[FIELD_NOT_FOUND];
    message->send_append = numbers[FIELD_SEND_APPEND];
    message->snapshot_min_index = numbers[FIELD_SNAPSHOT_MIN_INDEX];
}

bool raft_codec_decode(struct raft_codec *codec, struct nk_bytes encoded, uint64_t from_store,
                       uint64_t to_store)
{
    codec->message = (struct raft_message){.from_store = from_store, .to_store = to_store};
    uint64_t numbers[FIELD_LIMIT] = {0};
    struct nk_bytes entries = {0};
    size_t position = 0;
    struct wire_field field;
    enum nk_err err;
    while ((err = wire_next(encoded, &position, &field)) == NK_OK) {
        if (field.type == WIRE_VARINT && field.number < FIELD_LIMIT) {
            numbers[field.number] = field.value;
        } else if (field.type == WIRE_BYTES && field.number == FIELD_ENTRIES) {
            entries = field.bytes;
        } else if (field.type == WIRE_BYTES && !decode_attachment(codec, &field)) {
            return false;
        }
    }
    store_numbers(codec, numbers);
    return err == NK_NOT_FOUND && decode_entries(codec, entries);
}

uint32_t raft_codec_peek_shard(struct nk_bytes encoded)
{
    size_t position = 0;
    struct wire_field field;
    bool found = wire_next(encoded, &position, &field) == NK_OK && field.number == FIELD_SHARD;
    return found ? (uint32_t)field.value : 0;
}
