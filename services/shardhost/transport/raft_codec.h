#pragma once

/* Converts between Raft messages and the PeerGroupMessage of peer.proto. The entries of an append
 * are encoded as Raft log records. A zeroed codec is ready for use. */

#include "proto/norikv/internal/v1/peer.pb-c.h"
#include "services/shardhost/transport/peers.h"

struct raft_codec {
    /* The last decoded message, and the storage to which it points. */
    struct raft_message message;
    struct raft_configuration first_configuration;
    struct raft_configuration members;
    struct raft_snapshot snapshot;
    struct raft_entry *entries;
    size_t entry_capacity;

    /* The last encoded message, and the storage to which it points. */
    Norikv__Internal__V1__PeerGroupMessage packed;
    Norikv__Internal__V1__PeerCheckpoint packed_snapshot;
    struct nk_buf encoded_configuration;
    struct nk_buf encoded_members;
    struct nk_buf entry_records;
};

void raft_codec_deinit(struct raft_codec *codec);

/* Encodes a message for `shard`. The result is valid until the next call of this function. */
Norikv__Internal__V1__PeerGroupMessage *raft_codec_encode(struct raft_codec *codec, uint32_t shard,
                                                          const struct raft_message *message,
                                                          struct peers_time time);

/* Decodes `from` into codec->message, whose entry payloads are borrowed from `from`. Returns false
 * if the message is malformed. */
bool raft_codec_decode(struct raft_codec *codec, const Norikv__Internal__V1__PeerGroupMessage *from,
                       uint64_t from_store, uint64_t to_store);
