#pragma once

/* Converts between Raft messages and the encoded PeerGroupMessage of peer.proto. The entries of an
 * append are encoded as Raft log records. A zeroed codec is ready for use.
 *
 * Each write causes up to six of these messages, so the codec does not use protobuf-c, which
 * would visit all fields several times per message. This saves about 5% of the event loop's time
 * for batched puts. */

#include "services/shardhost/transport/peers.h"

struct raft_codec {
    /* The last decoded message, and the storage to which it points. */
    uint32_t shard;
    struct peers_time time;
    struct raft_message message;
    struct raft_configuration first_configuration;
    struct raft_configuration members;
    struct raft_snapshot snapshot;
    struct raft_entry *entries;
    size_t entry_capacity;

    /* The last encoded message, and the contents of the field that is being added to it. */
    struct nk_buf encoded;
    struct nk_buf field;
};

void raft_codec_deinit(struct raft_codec *codec);

/* Encodes a message for `shard`. The result is valid until the next call of this function. */
struct nk_bytes raft_codec_encode(struct raft_codec *codec, uint32_t shard,
                                  const struct raft_message *message, struct peers_time time);

/* Decodes untrusted bytes into codec->shard, codec->time and codec->message, whose entry payloads
 * are borrowed from `encoded`. Returns false if the message is malformed. */
bool raft_codec_decode(struct raft_codec *codec, struct nk_bytes encoded, uint64_t from_store,
                       uint64_t to_store);

/* Returns the shard ID if it is the first field of an encoded message, and 0 otherwise. */
uint32_t raft_codec_peek_shard(struct nk_bytes encoded);
