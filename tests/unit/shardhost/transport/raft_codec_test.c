/* Checks the handwritten codec against protobuf-c. */

#include "services/shardhost/transport/raft_codec.h"

#include <criterion/criterion.h>

#include "common/base/alloc.h"
#include "common/base/prng.h"
#include "proto/frame.h"
#include "proto/norikv/internal/v1/peer.pb-c.h"

/* The fields that have the same name in struct raft_message and in PeerGroupMessage. */
/* clang-format off */
#define SCALAR_FIELDS(X) \
    X(from) X(to) X(term) X(reject) X(leader_resigned) X(successor) X(index) X(index_term) \
    X(commit) X(rejected_index) X(durable) X(epoch) X(follower_full) X(not_found) X(send_append) \
    X(snapshot_min_index) X(replicated) X(reply_optional) X(copy_bytes) \
    X(copy_for_repair) X(divergence_index) X(first_unapplied) X(replaying)
/* clang-format on */

static const struct raft_snapshot snapshot = {
    1, 2, 3, {{{4, 5, RAFT_VOTER, RAFT_VOTER}}, 1, 4}, 6, true, true};
static const struct raft_entry entry = {8, 9, RAFT_ENTRY_COMMAND, {(const uint8_t *)"put", 3}};

/* Returns 0 half of the time, and otherwise a number of any length. */
static uint64_t random_number(struct nk_prng *prng)
{
    uint64_t shift = nk_prng_between(prng, 0, 127);
    return shift < 64 ? nk_prng_next(prng) >> shift : 0;
}

static struct raft_message random_message(struct nk_prng *prng)
{
    struct raft_message message = {.type = RAFT_MESSAGE_APPEND, .entries = &entry};
#define RANDOMIZE(name) message.name = random_number(prng);
    SCALAR_FIELDS(RANDOMIZE)
    message.entry_count = random_number(prng) != 0;
    message.members = random_number(prng) != 0 ? &snapshot.configuration : NULL;
    uint64_t attachment = nk_prng_between(prng, 0, 2);
    message.first_configuration = attachment == 1 ? &snapshot.configuration : NULL;
    message.snapshot = attachment == 2 ? &snapshot : NULL;
    return message;
}

static void expect_same_fields(const Norikv__Internal__V1__PeerGroupMessage *packed,
                               const struct raft_message *message, struct peers_time time)
{
#define COMPARE(name) cr_assert_eq(packed->name, message->name, #name);
    SCALAR_FIELDS(COMPARE)
    cr_assert_eq(packed->type, message->type);
    cr_assert_eq(packed->log_ms, time.log_ms);
    cr_assert_eq(packed->log_ms_term, time.term);
    cr_assert_eq(packed->entries.len > 0, message->entry_count > 0);
    cr_assert_eq(packed->members.len > 0, message->members != NULL);
    cr_assert_eq(packed->first_configuration.len > 0, message->first_configuration != NULL);
    cr_assert_eq(packed->checkpoint != NULL, message->snapshot != NULL);
}

Test(raft_codec, agrees_with_protobuf_c_in_both_directions)
{
    struct nk_prng prng;
    nk_prng_init(&prng, 1);
    struct raft_codec codec = {0};
    for (uint32_t shard = 0; shard < 200; shard++) {
        struct raft_message message = random_message(&prng);
        struct peers_time time = {random_number(&prng), random_number(&prng)};
        struct nk_bytes encoded = raft_codec_encode(&codec, shard, &message, time);
        Norikv__Internal__V1__PeerGroupMessage *packed =
            norikv__internal__v1__peer_group_message__unpack(NULL, encoded.size, encoded.data);
        cr_assert_not_null(packed);
        cr_assert_eq(packed->shard, shard);
        expect_same_fields(packed, &message, time);

        struct nk_buf repacked = {0};
        nk_pack(&packed->base, &repacked);
        cr_assert_not(
            raft_codec_decode(&codec, nk_bytes_of(repacked.data, repacked.size - 1), 1, 2));
        cr_assert(raft_codec_decode(&codec, nk_buf_bytes(&repacked), 1, 2));
        cr_assert_eq(codec.shard, shard);
        expect_same_fields(packed, &codec.message, codec.time);
        nk_buf_deinit(&repacked);
        norikv__internal__v1__peer_group_message__free_unpacked(packed, NULL);
    }
    raft_codec_deinit(&codec);
}

Test(raft_codec, decodes_corrupt_messages_within_their_bounds)
{
    struct nk_prng prng;
    nk_prng_init(&prng, 2);
    struct raft_codec codec = {0};
    for (size_t i = 0; i < 20000; i++) {
        struct raft_message message = random_message(&prng);
        struct nk_bytes encoded = raft_codec_encode(&codec, 1, &message, (struct peers_time){0});

        /* The copy has the exact size, so that ASan detects a read past its end. */
        uint8_t *copy = memcpy(nk_alloc(encoded.size), encoded.data, encoded.size);
        copy[nk_prng_between(&prng, 0, encoded.size - 1)] = (uint8_t)nk_prng_next(&prng);
        bool valid = raft_codec_decode(&codec, nk_bytes_of(copy, encoded.size), 1, 2);
        for (size_t k = 0; valid && k < codec.message.entry_count; k++) {
            struct nk_bytes payload = codec.message.entries[k].payload;
            cr_assert(payload.size == 0 ||
                      (payload.data >= copy && payload.data + payload.size <= copy + encoded.size));
        }
        nk_free(copy);
    }
    raft_codec_deinit(&codec);
}
