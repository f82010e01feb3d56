#include "services/shardhost/transport/raft_codec.h"

#include "common/base/alloc.h"
#include "services/shardhost/raftlog/raftlog.h"

void raft_codec_deinit(struct raft_codec *codec)
{
    nk_free(codec->entries);
    nk_buf_deinit(&codec->encoded_configuration);
    nk_buf_deinit(&codec->encoded_members);
    nk_buf_deinit(&codec->entry_records);
}

/* ---- Encoding ---- */

static ProtobufCBinaryData binary_data_of(const struct nk_buf *buf)
{
    return (ProtobufCBinaryData){.len = buf->size, .data = buf->data};
}

static void pack_entries(struct raft_codec *codec, uint32_t shard,
                         const struct raft_message *message)
{
    nk_buf_clear(&codec->entry_records);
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
        raftlog_record_encode(&record, &codec->entry_records);
    }
}

Norikv__Internal__V1__PeerGroupMessage *raft_codec_encode(struct raft_codec *codec, uint32_t shard,
                                                          const struct raft_message *message,
                                                          struct peers_time time)
{
    Norikv__Internal__V1__PeerGroupMessage *group = &codec->packed;
    norikv__internal__v1__peer_group_message__init(group);
    group->shard = shard;
    group->type = message->type;
    group->from = message->from;
    group->to = message->to;
    group->term = message->term;
    group->reject = message->reject;
    group->leader_resigned = message->leader_resigned;
    group->successor = message->successor;
    group->index = message->index;
    group->index_term = message->index_term;
    group->commit = message->commit;
    group->rejected_index = message->rejected_index;
    group->durable = message->durable;
    group->epoch = message->epoch;
    group->follower_full = message->follower_full;
    group->not_found = message->not_found;
    group->send_append = message->send_append;
    group->snapshot_min_index = message->snapshot_min_index;
    group->log_ms = time.log_ms;
    group->log_ms_term = time.term;
    group->log_ms_known = time.known;
    Norikv__Internal__V1__PeerCheckpoint *checkpoint = &codec->packed_snapshot;
    norikv__internal__v1__peer_checkpoint__init(checkpoint);
    nk_buf_clear(&codec->encoded_configuration);
    if (message->first_configuration != NULL) {
        raft_configuration_encode(message->first_configuration, &codec->encoded_configuration);
        group->first_configuration = binary_data_of(&codec->encoded_configuration);
    } else if (message->snapshot != NULL) {
        raft_configuration_encode(&message->snapshot->configuration, &codec->encoded_configuration);
        checkpoint->id = message->snapshot->id;
        checkpoint->index = message->snapshot->index;
        checkpoint->term = message->snapshot->term;
        checkpoint->size_bytes = message->snapshot->size_bytes;
        checkpoint->never_written = message->snapshot->never_written;
        checkpoint->configuration = binary_data_of(&codec->encoded_configuration);
        group->checkpoint = checkpoint;
    }
    nk_buf_clear(&codec->encoded_members);
    if (message->members != NULL) {
        raft_configuration_encode(message->members, &codec->encoded_members);
        group->members = binary_data_of(&codec->encoded_members);
    }
    pack_entries(codec, shard, message);
    group->entries = binary_data_of(&codec->entry_records);
    return group;
}

/* ---- Decoding ---- */

/* Decodes the entries of an append. Returns false if they are malformed. */
static bool unpack_entries(struct raft_codec *codec,
                           const Norikv__Internal__V1__PeerGroupMessage *from)
{
    struct nk_bytes remaining = nk_bytes_of(from->entries.data, from->entries.len);
    size_t count = 0;
    while (remaining.size > 0) {
        struct raftlog_record record;
        if (raftlog_record_decode(&remaining, &record) != NK_OK || record.kind != RAFTLOG_ENTRY ||
            record.shard != from->shard) {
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

static bool unpack_configuration(const ProtobufCBinaryData *bytes,
                                 struct raft_configuration *out_configuration)
{
    return raft_configuration_decode(nk_bytes_of(bytes->data, bytes->len), out_configuration);
}

bool raft_codec_decode(struct raft_codec *codec, const Norikv__Internal__V1__PeerGroupMessage *from,
                       uint64_t from_store, uint64_t to_store)
{
    struct raft_message *message = &codec->message;
    *message = (struct raft_message){
        .type = (enum raft_message_type)from->type,
        .from = from->from,
        .to = from->to,
        .from_store = from_store,
        .to_store = to_store,
        .term = from->term,
        .reject = from->reject,
        .leader_resigned = from->leader_resigned,
        .successor = from->successor,
        .index = from->index,
        .index_term = from->index_term,
        .commit = from->commit,
        .rejected_index = from->rejected_index,
        .durable = from->durable,
        .epoch = from->epoch,
        .follower_full = from->follower_full,
        .not_found = from->not_found,
        .send_append = from->send_append,
        .snapshot_min_index = from->snapshot_min_index,
    };
    if (from->first_configuration.len > 0) {
        message->first_configuration = &codec->first_configuration;
        if (!unpack_configuration(&from->first_configuration, &codec->first_configuration)) {
            return false;
        }
    }
    if (from->members.len > 0) {
        message->members = &codec->members;
        if (!unpack_configuration(&from->members, &codec->members)) {
            return false;
        }
    }
    if (from->checkpoint != NULL) {
        message->snapshot = &codec->snapshot;
        codec->snapshot.id = from->checkpoint->id;
        codec->snapshot.index = from->checkpoint->index;
        codec->snapshot.term = from->checkpoint->term;
        codec->snapshot.size_bytes = from->checkpoint->size_bytes;
        codec->snapshot.never_written = from->checkpoint->never_written;
        if (!unpack_configuration(&from->checkpoint->configuration,
                                  &codec->snapshot.configuration)) {
            return false;
        }
    }
    return unpack_entries(codec, from);
}
