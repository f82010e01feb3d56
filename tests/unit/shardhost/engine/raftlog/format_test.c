#include <criterion/criterion.h>
#include <signal.h>

#include "common/base/codec.h"
#include "common/base/crc32c.h"
#include "common/base/units.h"
#include "services/shardhost/engine/raftlog/format.h"

TestSuite(raftlog_format, .timeout = 20);

Test(raftlog_format, segment_header_round_trips)
{
    static const struct raftlog_segment_header cases[] = {
        {.sequence = 1, .previous_length = 0},
        {.sequence = 2, .previous_length = 512},
        {.sequence = UINT64_C(0x123456789), .previous_length = UINT64_C(0x2000) * 512}};
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        uint8_t sector[RAFTLOG_SECTOR_BYTES];
        raftlog_segment_header_encode(&cases[i], sector);
        struct raftlog_segment_header header = {0};
        cr_expect_eq(raftlog_segment_header_decode(sector, &header), NK_OK, "case %zu", i);
        cr_expect_eq(header.sequence, cases[i].sequence, "case %zu", i);
        cr_expect_eq(header.previous_length, cases[i].previous_length, "case %zu", i);
        cr_expect_eq(header.version, RAFTLOG_FORMAT_VERSION, "case %zu", i);
    }
}

Test(raftlog_format, detects_every_bit_flip_in_segment_header)
{
    struct raftlog_segment_header header = {.sequence = 7, .previous_length = 1024};
    uint8_t sector[RAFTLOG_SECTOR_BYTES];
    raftlog_segment_header_encode(&header, sector);
    for (size_t bit = 0; bit < 8 * sizeof sector; bit++) {
        sector[bit / 8] ^= (uint8_t)(1 << bit % 8);
        cr_assert_eq(raftlog_segment_header_decode(sector, &header), NK_CORRUPT, "bit %zu", bit);
        sector[bit / 8] ^= (uint8_t)(1 << bit % 8);
    }
}

/* Recomputes the header checksum, whose position and coverage are the same in all versions. */
static void seal_header(uint8_t sector[RAFTLOG_SECTOR_BYTES])
{
    nk_put_u32(sector + 12, 0);
    nk_put_u32(sector + 12, nk_crc32c(nk_bytes_of(sector, RAFTLOG_SECTOR_BYTES)));
}

Test(raftlog_format, rejects_unsupported_versions)
{
    struct raftlog_segment_header header = {.sequence = 7, .previous_length = 1024};
    uint8_t sector[RAFTLOG_SECTOR_BYTES];
    raftlog_segment_header_encode(&header, sector);
    nk_put_u32(sector + 8, RAFTLOG_FORMAT_VERSION + 1);
    seal_header(sector);
    cr_expect_eq(raftlog_segment_header_decode(sector, &header), NK_FORMAT_TOO_NEW);
    nk_put_u32(sector + 8, 0);
    seal_header(sector);
    cr_expect_eq(raftlog_segment_header_decode(sector, &header), NK_CORRUPT);
}

Test(raftlog_format, rejects_invalid_header_with_correct_checksum)
{
    static const struct {
        uint64_t sequence;
        uint64_t previous_length;
    } cases[] = {{0, 0}, {1, 512}, {2, 0}, {2, 511}, {2, 513}};
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct raftlog_segment_header header = {.sequence = 7, .previous_length = 1024};
        uint8_t sector[RAFTLOG_SECTOR_BYTES];
        raftlog_segment_header_encode(&header, sector);
        nk_put_u64(sector + 16, cases[i].sequence);
        nk_put_u64(sector + 24, cases[i].previous_length);
        seal_header(sector);
        cr_expect_eq(raftlog_segment_header_decode(sector, &header), NK_CORRUPT, "case %zu", i);
    }
}

Test(raftlog_format, rejects_batch_header_at_wrong_location)
{
    struct raftlog_batch_header header = {
        .length = 100, .sequence = 5, .record_count = 2, .offset = 1024, .commit_start = 512};
    uint8_t bytes[RAFTLOG_BATCH_HEADER_BYTES];
    raftlog_batch_header_encode(&header, bytes);
    struct raftlog_batch_header got = {0};
    cr_expect(raftlog_batch_header_decode(bytes, 5, 1024, 1124, &got));
    cr_expect_eq(got.length, 100);
    cr_expect_eq(got.record_count, 2);
    cr_expect_eq(got.commit_start, 512);
    cr_expect_not(raftlog_batch_header_decode(bytes, 5, 1024, 1123, &got),
                  "the batch exceeds the limit");
    cr_expect_not(raftlog_batch_header_decode(bytes, 6, 1024, 4096, &got), "wrong segment");
    cr_expect_not(raftlog_batch_header_decode(bytes, 5, 512, 4096, &got), "wrong offset");
    cr_expect(raftlog_batch_header_decode(bytes, (UINT64_C(9) << 32) + 5, 1024, 4096, &got),
              "only the low 32 bits of the sequence number are compared");
}

static const uint8_t member[] = "member";

static void expect_same_state(const struct raftlog_state *got, const struct raftlog_state *wanted)
{
    cr_expect_eq(got->replica, wanted->replica);
    cr_expect_eq(got->released.index, wanted->released.index);
    cr_expect_eq(got->released.term, wanted->released.term);
    cr_expect_eq(got->base.index, wanted->base.index);
    cr_expect_eq(got->base.term, wanted->base.term);
    cr_expect(nk_bytes_equal(got->configuration, wanted->configuration));
    cr_expect(nk_bytes_equal(got->base_configuration, wanted->base_configuration));
}

Test(raftlog_format, records_round_trip)
{
    static const struct raftlog_record records[] = {
        {RAFTLOG_ENTRY, 3, 7, 9, 200, {(const uint8_t *)"payload", 7}, {0}},
        {RAFTLOG_STATE, 0xFFFFFFFF, UINT64_MAX, 0, 0, {NULL, 0}, {0}},
        {.kind = RAFTLOG_STATE,
         .shard = 7,
         .term = 3,
         .index = 9,
         .state = {.replica = 9, .released = {UINT64_MAX, 0}, .configuration = {member, 6}}},
        {.kind = RAFTLOG_STATE,
         .shard = 7,
         .state = {.released = {4, 2},
                   .configuration = {member, 3},
                   .base = {5, 2},
                   .base_configuration = {member, 6}}},
        {RAFTLOG_ENTRY, 0, 0, UINT64_MAX, 0, {NULL, 0}, {0}},
        {RAFTLOG_FORGET, 65535, 0, 0, 0, {NULL, 0}, {0}},
    };
    struct nk_buf buf = {0};
    for (size_t i = 0; i < NK_COUNT_OF(records); i++) {
        size_t before = buf.size;
        raftlog_record_encode(&records[i], &buf);
        cr_expect_eq(buf.size - before, raftlog_record_size(&records[i]));
    }
    struct nk_bytes left = nk_buf_bytes(&buf);
    for (size_t i = 0; i < NK_COUNT_OF(records); i++) {
        struct raftlog_record got = {0};
        cr_assert_eq(raftlog_record_decode(&left, &got), NK_OK, "record %zu", i);
        cr_expect_eq(got.kind, records[i].kind);
        cr_expect_eq(got.shard, records[i].shard);
        cr_expect_eq(got.term, records[i].term);
        cr_expect_eq(got.index, records[i].index);
        cr_expect_eq(got.entry_kind, records[i].entry_kind);
        cr_expect(nk_bytes_equal(got.payload, records[i].payload));
        expect_same_state(&got.state, &records[i].state);
    }
    cr_expect_eq(left.size, 0);
    nk_buf_deinit(&buf);
}

Test(raftlog_format, rejects_malformed_records)
{
    static const struct {
        const char *description;
        size_t offset;
        uint8_t value;
        enum nk_err err;
    } cases[] = {
        {"payload longer than the input", 0, 5, NK_CORRUPT},
        {"unknown kind", 4, 5, NK_FORMAT_TOO_NEW},
        {"the last kind that is not optional", 4, 127, NK_FORMAT_TOO_NEW},
        {"kind zero", 4, 0, NK_CORRUPT},
        {"a state with a payload of four bytes", 4, 2, NK_CORRUPT},
        {"a forget with a payload", 4, 3, NK_CORRUPT},
        {"reserved byte", 6, 1, NK_CORRUPT},
        {"reserved byte", 7, 1, NK_CORRUPT},
        {"entry zero", 20, 0, NK_CORRUPT},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct raftlog_record record = {
            RAFTLOG_ENTRY, 1, 1, 1, 0, {(const uint8_t *)"data", 4}, {0}};
        struct nk_buf buf = {0};
        raftlog_record_encode(&record, &buf);
        buf.data[cases[i].offset] = cases[i].value;
        struct nk_bytes left = nk_buf_bytes(&buf);
        cr_expect_eq(raftlog_record_decode(&left, &record), cases[i].err, "%s",
                     cases[i].description);
        cr_expect_eq(left.size, buf.size, "%s", cases[i].description);
        nk_buf_deinit(&buf);
    }
}

Test(raftlog_format, rejects_malformed_states)
{
    static const struct {
        const char *description;

        /* The offset within the payload. */
        size_t offset;
        uint8_t value;
    } cases[] = {
        {"base not above the released index", 24, 4},
        {"base without a term", 32, 0},
        {"base term and configuration without a base", 24, 0},
        {"configuration longer than the payload", 40, 10},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct raftlog_record record = {.kind = RAFTLOG_STATE,
                                        .state = {.released = {4, 2},
                                                  .configuration = {member, 3},
                                                  .base = {5, 2},
                                                  .base_configuration = {member, 6}}};
        struct nk_buf buf = {0};
        raftlog_record_encode(&record, &buf);
        buf.data[RAFTLOG_RECORD_HEADER_BYTES + cases[i].offset] = cases[i].value;
        struct nk_bytes left = nk_buf_bytes(&buf);
        cr_expect_eq(raftlog_record_decode(&left, &record), NK_CORRUPT, "%s", cases[i].description);
        nk_buf_deinit(&buf);
    }
}

Test(raftlog_format, rejects_short_state_payloads)
{
    for (uint8_t size = 0; size < 44; size++) {
        uint8_t bytes[RAFTLOG_RECORD_HEADER_BYTES + 44] = {size, 0, 0, 0, RAFTLOG_STATE};
        nk_put_u64(bytes + RAFTLOG_RECORD_HEADER_BYTES, 5);
        struct nk_bytes left = nk_bytes_of(bytes, RAFTLOG_RECORD_HEADER_BYTES + size);
        struct raftlog_record record;
        cr_expect_eq(raftlog_record_decode(&left, &record), NK_CORRUPT, "size %u", size);
    }
}

Test(raftlog_format, skips_payload_of_optional_record)
{
    uint8_t bytes[RAFTLOG_RECORD_HEADER_BYTES + 3] = {3, 0, 0, 0, RAFTLOG_OPTIONAL_KIND, 9};
    struct nk_bytes left = nk_bytes_of(bytes, sizeof bytes);
    struct raftlog_record record = {0};
    cr_assert_eq(raftlog_record_decode(&left, &record), NK_OK);
    cr_expect_eq((int)record.kind, RAFTLOG_OPTIONAL_KIND);
    cr_expect_eq(left.size, 0);
}

Test(raftlog_format, never_written_state_has_kind_4)
{
    uint8_t golden[RAFTLOG_RECORD_HEADER_BYTES + 45] = {
        [0] = 45, [4] = 4,  [8] = 7,  [12] = 3, [20] = 2,
        [28] = 6, [36] = 3, [44] = 1, [68] = 1, [72] = 'a',
    };
    struct raftlog_record record = {.kind = RAFTLOG_STATE, .shard = 7, .term = 3, .index = 2};
    record.state = (struct raftlog_state){
        .replica = 1,
        .released = {6, 3},
        .configuration = nk_bytes_of_string("a"),
        .never_written = true,
    };
    struct nk_buf encoded = {0};
    raftlog_record_encode(&record, &encoded);
    struct nk_bytes left = nk_bytes_of(golden, sizeof golden);
    cr_expect(nk_bytes_equal(nk_buf_bytes(&encoded), left));
    nk_buf_deinit(&encoded);

    struct raftlog_record decoded;
    cr_assert_eq(raftlog_record_decode(&left, &decoded), NK_OK);
    cr_expect_eq(decoded.kind, RAFTLOG_STATE);
    cr_expect_eq(decoded.state.released.index, 6);
    cr_expect(decoded.state.never_written);

    /* The term of the released entry is required. */
    golden[36] = 0;
    left = nk_bytes_of(golden, sizeof golden);
    cr_expect_eq(raftlog_record_decode(&left, &decoded), NK_CORRUPT);
}

Test(raftlog_format, encoding_entry_zero_aborts, .signal = SIGABRT)
{
    struct nk_buf buf = {0};
    struct raftlog_record record = {.kind = RAFTLOG_ENTRY, .shard = 1, .term = 1};
    raftlog_record_encode(&record, &buf);
}
