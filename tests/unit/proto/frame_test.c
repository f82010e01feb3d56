
#include <signal.h>

#include <criterion/criterion.h>

#include "common/base/alloc.h"
#include "common/base/codec.h"
#include "common/base/crc32c.h"
#include "common/base/limits.h"
#include "proto/frame.h"
#include "proto/norikv/internal/v1/gossip.pb-c.h"
#include "proto/norikv/internal/v1/shard.pb-c.h"
#include "proto/norikv/v1/kv.pb-c.h"

TestSuite(proto_frame, .timeout = 20);

static void pack_heartbeat(struct nk_buf *out)
{
    Norikv__Internal__V1__Heartbeat heartbeat = NORIKV__INTERNAL__V1__HEARTBEAT__INIT;
    heartbeat.node_id = (char *)"node0";
    heartbeat.role = (char *)"gateway";
    heartbeat.incarnation = 77;
    heartbeat.epoch_seen = UINT64_MAX;
    nk_frame_pack(out, NK_FRAME_HEARTBEAT, &heartbeat.base);
}

static enum nk_err parse(struct nk_bytes frame)
{
    struct nk_frame decoded;
    return nk_frame_decode(frame, &decoded);
}

/* Recomputes the checksum after the header has been modified. */
static void fix_checksum(struct nk_buf *frame)
{
    uint32_t crc = nk_crc32c(nk_bytes_of(frame->data, 8));
    crc = nk_crc32c_extend(
        crc, nk_bytes_of(frame->data + NK_FRAME_HEADER_BYTES, frame->size - NK_FRAME_HEADER_BYTES));
    nk_put_u32(frame->data + 8, crc);
}

Test(proto_frame, round_trips)
{
    struct nk_buf frame = {0};
    nk_buf_append_string(&frame, "before");
    size_t start = frame.size;
    pack_heartbeat(&frame);
    struct nk_frame decoded;
    struct nk_bytes bytes = nk_bytes_of(frame.data + start, frame.size - start);
    cr_assert_eq(nk_frame_decode(bytes, &decoded), NK_OK);
    cr_expect_eq(decoded.type, NK_FRAME_HEARTBEAT);
    struct nk_arena arena;
    nk_arena_init(&arena, 512, 4096);
    const Norikv__Internal__V1__Heartbeat *heartbeat =
        (void *)nk_unpack(&norikv__internal__v1__heartbeat__descriptor, decoded.message, &arena);
    cr_assert_not_null(heartbeat);
    cr_expect_str_eq(heartbeat->node_id, "node0");
    cr_expect_str_eq(heartbeat->role, "gateway");
    cr_expect_eq(heartbeat->incarnation, 77);
    cr_expect_eq(heartbeat->epoch_seen, UINT64_MAX);
    nk_arena_deinit(&arena);
    nk_buf_deinit(&frame);
}

Test(proto_frame, header_layout_is_stable)
{
    struct nk_buf frame = {0};
    Norikv__Internal__V1__StateRequest request = NORIKV__INTERNAL__V1__STATE_REQUEST__INIT;
    nk_frame_pack(&frame, NK_FRAME_STATE_REQUEST, &request.base);
    cr_assert_eq(frame.size, NK_FRAME_HEADER_BYTES);
    cr_expect_arr_eq(frame.data, ((uint8_t[]){'N', 'K', 2, 7, 0, 0, 0, 0}), 8);
    cr_expect_eq(nk_get_u32(frame.data + 8), nk_crc32c(nk_bytes_of(frame.data, 8)));
    cr_expect_eq(parse(nk_buf_bytes(&frame)), NK_OK, "an empty message is valid");
    nk_buf_deinit(&frame);
}

Test(proto_frame, rejects_every_bit_flip)
{
    struct nk_buf frame = {0};
    pack_heartbeat(&frame);
    for (size_t at = 0; at < frame.size; at++) {
        for (int bit = 0; bit < 8; bit++) {
            frame.data[at] ^= (uint8_t)(1 << bit);
            cr_expect_eq(parse(nk_buf_bytes(&frame)), NK_CORRUPT, "byte %zu bit %d", at, bit);
            frame.data[at] ^= (uint8_t)(1 << bit);
        }
    }
    cr_expect_eq(parse(nk_buf_bytes(&frame)), NK_OK);
    nk_buf_deinit(&frame);
}

Test(proto_frame, rejects_every_byte_change)
{
    struct nk_buf frame = {0};
    pack_heartbeat(&frame);
    for (size_t at = 0; at < frame.size; at++) {
        uint8_t original = frame.data[at];
        for (unsigned value = 0; value < 256; value++) {
            frame.data[at] = (uint8_t)value;
            enum nk_err expected = value == original ? NK_OK : NK_CORRUPT;
            cr_assert_eq(parse(nk_buf_bytes(&frame)), expected, "byte %zu is %u", at, value);
        }
        frame.data[at] = original;
    }
    nk_buf_deinit(&frame);
}

Test(proto_frame, rejects_truncated_and_extended_frames)
{
    struct nk_buf frame = {0};
    pack_heartbeat(&frame);
    for (size_t size = 0; size < frame.size; size++) {
        /* Allocate the exact size so that ASan detects a read past the end. */
        uint8_t *cut = nk_alloc(size);
        memcpy(cut, frame.data, size);
        cr_expect_eq(parse(nk_bytes_of(cut, size)), NK_CORRUPT, "%zu bytes", size);
        nk_free(cut);
    }
    cr_expect_eq(parse(nk_bytes_of(NULL, 0)), NK_CORRUPT);
    nk_buf_append_u8(&frame, 0);
    cr_expect_eq(parse(nk_buf_bytes(&frame)), NK_CORRUPT, "trailing byte");
    nk_buf_deinit(&frame);
}

struct header_case {
    size_t at;
    uint8_t value;
    enum nk_err err;
};

Test(proto_frame, checks_version_and_type)
{
    static const struct header_case cases[] = {
        {2, NK_FRAME_VERSION + 1, NK_FORMAT_TOO_NEW},
        {2, 255, NK_FORMAT_TOO_NEW},
        {2, NK_FRAME_VERSION - 1, NK_UNSUPPORTED},
        {3, 0, NK_CORRUPT},
        {3, NK_FRAME_TYPE_LIMIT, NK_CORRUPT},
        {3, 255, NK_CORRUPT},
        {0, 'M', NK_CORRUPT},
        {1, 0, NK_CORRUPT},
        {3, NK_FRAME_REGISTER, NK_OK},
        {3, NK_FRAME_TYPE_LIMIT - 1, NK_OK},
    };
    for (size_t i = 0; i < sizeof cases / sizeof cases[0]; i++) {
        struct nk_buf frame = {0};
        pack_heartbeat(&frame);
        frame.data[cases[i].at] = cases[i].value;
        fix_checksum(&frame);
        cr_expect_eq(parse(nk_buf_bytes(&frame)), cases[i].err, "case %zu", i);
        nk_buf_deinit(&frame);
    }
}

Test(proto_frame, failure_leaves_outputs_unchanged)
{
    struct nk_frame decoded = {.type = NK_FRAME_REGISTER,
                               .message = nk_bytes_of_string("unchanged")};
    cr_expect_eq(nk_frame_decode(nk_bytes_of_string("no frame at all"), &decoded), NK_CORRUPT);
    cr_expect_eq(decoded.type, NK_FRAME_REGISTER);
    cr_expect(nk_bytes_equal(decoded.message, nk_bytes_of_string("unchanged")));
}

/* Packs a batch with one request whose payload has `size` bytes. */
static void pack_request(struct nk_buf *out, size_t size)
{
    Norikv__Internal__V1__ShardRequest request = NORIKV__INTERNAL__V1__SHARD_REQUEST__INIT;
    Norikv__Internal__V1__ShardRequest *requests[] = {&request};
    Norikv__Internal__V1__ShardRequests batch = NORIKV__INTERNAL__V1__SHARD_REQUESTS__INIT;
    request.request.data = nk_alloc_zero(size, 1);
    request.request.len = size;
    batch.requests = requests;
    batch.n_requests = 1;
    nk_frame_pack(out, NK_FRAME_SHARD_REQUESTS, &batch.base);
    nk_free(request.request.data);
}

Test(proto_frame, largest_request_fits_in_a_frame)
{
    struct nk_buf frame = {0};
    pack_request(&frame, NK_REQUEST_BYTES_MAX);
    cr_expect_eq(parse(nk_buf_bytes(&frame)), NK_OK);
    nk_buf_deinit(&frame);
}

Test(proto_frame, rejects_oversized_frame)
{
    struct nk_buf frame = {0};
    pack_heartbeat(&frame);
    size_t extra = NK_FRAME_BYTES_MAX + 1 - frame.size;
    memset(nk_buf_extend(&frame, extra), 0, extra);
    nk_put_u32(frame.data + 4, (uint32_t)(frame.size - NK_FRAME_HEADER_BYTES));
    fix_checksum(&frame);
    cr_expect_eq(parse(nk_buf_bytes(&frame)), NK_CORRUPT);
    nk_buf_deinit(&frame);
}

Test(proto_frame, aborts_on_packing_oversized_frame, .signal = SIGABRT)
{
    struct nk_buf frame = {0};
    pack_request(&frame, NK_FRAME_BYTES_MAX);
}

Test(proto_frame, unpacks_empty_input_as_defaults)
{
    struct nk_arena arena;
    nk_arena_init(&arena, 512, 4096);
    const Norikv__V1__PutRequest *put =
        (void *)nk_unpack(&norikv__v1__put_request__descriptor, nk_bytes_of(NULL, 0), &arena);
    cr_assert_not_null(put);
    cr_expect_eq(put->key.len, 0);
    cr_expect_str_eq(put->idempotency_key, "");
    cr_expect_null(put->if_match);
    nk_arena_deinit(&arena);
}

Test(proto_frame, unpack_rejects_malformed_input)
{
    static const struct {
        const char *what;
        uint8_t bytes[12];
        size_t size;
    } cases[] = {
        {"a field truncated after its tag", {0x0A}, 1},
        {"a length beyond the end", {0x0A, 0x05, 'a'}, 3},
        {"an unterminated varint",
         {0x18, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF},
         11},
        {"field number 0", {0x00, 0x01}, 2},
        {"a group", {0x0B, 0x0C}, 2},
        {"a length of 2^32 - 1", {0x0A, 0xFF, 0xFF, 0xFF, 0xFF, 0x0F}, 6},
    };
    for (size_t i = 0; i < sizeof cases / sizeof cases[0]; i++) {
        struct nk_arena arena;
        nk_arena_init(&arena, 512, 4096);
        cr_expect_null(nk_unpack(&norikv__v1__put_request__descriptor,
                                 nk_bytes_of(cases[i].bytes, cases[i].size), &arena),
                       "%s", cases[i].what);
        nk_arena_deinit(&arena);
    }
}

/* Each two bytes of input decode to a struct of more than a hundred bytes. */
Test(proto_frame, arena_limit_bounds_unpack_memory)
{
    enum { COUNT = 100000, LIMIT = 64 * 1024 };
    struct nk_buf bytes = {0};
    for (int i = 0; i < COUNT; i++) {
        /* Append an empty element of ShardRequests.requests. */
        nk_buf_append_u8(&bytes, 0x12);
        nk_buf_append_u8(&bytes, 0x00);
    }
    struct nk_arena arena;
    nk_arena_init(&arena, 4096, LIMIT);
    cr_expect_null(
        nk_unpack(&norikv__internal__v1__shard_requests__descriptor, nk_buf_bytes(&bytes), &arena));
    cr_expect_leq(arena.used_bytes, LIMIT);
    cr_expect_leq(arena.total_bytes, 2 * LIMIT);
    nk_arena_reset(&arena);
    cr_expect_not_null(nk_unpack(&norikv__internal__v1__shard_requests__descriptor,
                                 nk_bytes_of(bytes.data, 20), &arena),
                       "the arena must be reusable after a failure");
    nk_arena_deinit(&arena);
    nk_buf_deinit(&bytes);
}

/* Raising the limit in small steps makes each of the decoder's allocations fail in turn. */
Test(proto_frame, unpack_handles_every_allocation_failure)
{
    struct nk_buf frame = {0};
    Norikv__Internal__V1__Member member = NORIKV__INTERNAL__V1__MEMBER__INIT;
    Norikv__Internal__V1__Member *members[] = {&member, &member, &member};
    Norikv__Internal__V1__StateUpdate update = NORIKV__INTERNAL__V1__STATE_UPDATE__INIT;
    member.node_id = (char *)"node0";
    member.bus_address = (char *)"tcp://127.0.0.1:1";
    member.cluster_id = (ProtobufCBinaryData){16, (uint8_t *)"0123456789abcdef"};
    update.members = members;
    update.n_members = 3;
    nk_frame_pack(&frame, NK_FRAME_STATE_UPDATE, &update.base);
    struct nk_bytes message =
        nk_bytes_of(frame.data + NK_FRAME_HEADER_BYTES, frame.size - NK_FRAME_HEADER_BYTES);
    size_t limit = 16;
    bool unpacked = false;
    for (; !unpacked; limit += 16) {
        cr_assert_lt(limit, 65536);
        struct nk_arena arena;
        nk_arena_init(&arena, 128, limit);
        const Norikv__Internal__V1__StateUpdate *copy =
            (void *)nk_unpack(&norikv__internal__v1__state_update__descriptor, message, &arena);
        unpacked = copy != NULL;
        if (unpacked) {
            cr_expect_eq(copy->n_members, 3);
            cr_expect_str_eq(copy->members[2]->node_id, "node0");
            cr_expect_eq(copy->members[2]->cluster_id.len, 16);
        }
        nk_arena_deinit(&arena);
    }
    cr_expect_gt(limit, 256, "decoding must need several allocations");
    nk_buf_deinit(&frame);
}
