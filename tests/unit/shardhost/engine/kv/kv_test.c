/* Tests opening the state machine, reads and the state image. */

#include <criterion/criterion.h>

#include "common/base/codec.h"
#include "common/base/limits.h"

#include "store.h"

TestSuite(kv, .timeout = 10);

Test(kv, missing_key_is_not_found)
{
    struct store store;
    store_start(&store);
    struct kv_value value;
    struct nk_buf bytes = {0};
    cr_expect_eq(kv_get(store.kv, nk_bytes_of_string("a"), LSM_DISK, &value, &bytes), NK_NOT_FOUND);
    cr_expect_eq(kv_get(store.kv, nk_bytes_of_string("a"), LSM_MEMORY, &value, &bytes),
                 NK_NOT_FOUND);
    nk_buf_deinit(&bytes);
    store_stop(&store);
}

Test(kv, key_of_invalid_size_is_not_found)
{
    struct store store;
    store_start(&store);
    uint8_t key[NK_KEY_BYTES_MAX + 1] = {0};
    struct kv_value value;
    struct nk_buf bytes = {0};
    struct kv_reader reader;
    kv_reader_acquire(store.kv, &reader);
    static const size_t sizes[] = {0, sizeof key};
    for (size_t i = 0; i < NK_COUNT_OF(sizes); i++) {
        struct nk_bytes name = nk_bytes_of(key, sizes[i]);
        cr_expect_eq(kv_get(store.kv, name, LSM_DISK, &value, &bytes), NK_NOT_FOUND);
        cr_expect_eq(kv_reader_get(&reader, name, &value, &bytes), NK_NOT_FOUND);
    }
    kv_reader_release(&reader);
    nk_buf_deinit(&bytes);
    store_stop(&store);
}

Test(kv, reader_completes_get_that_would_block)
{
    struct store store;
    store_start(&store);
    struct lsm_sequence version = store_put(&store, "a", "1").version;
    store_flush(&store);
    store_close(&store);
    store_recover(&store);
    struct kv_value value;
    struct nk_buf bytes = {0};
    cr_assert_eq(kv_get(store.kv, nk_bytes_of_string("a"), LSM_MEMORY, &value, &bytes),
                 NK_WOULD_BLOCK);
    struct kv_reader reader;
    kv_reader_acquire(store.kv, &reader);
    cr_assert_eq(kv_reader_get(&reader, nk_bytes_of_string("a"), &value, &bytes), NK_OK);
    kv_reader_release(&reader);
    cr_expect(version_equal(value.version, version));
    cr_expect(nk_bytes_equal(nk_buf_bytes(&bytes), nk_bytes_of_string("1")));
    nk_buf_deinit(&bytes);
    store_stop(&store);
}

Test(kv, reader_sees_consistent_snapshot)
{
    struct store store;
    store_start(&store);
    struct request request = {.op = KV_OP_PUT, .key = "a", .value = "1", .ttl_ms = 100};
    (void)store_apply(&store, &request);
    struct kv_reader reader;
    kv_reader_acquire(store.kv, &reader);
    (void)store_put(&store, "b", "1");
    store_clock(&store, 5000);
    struct kv_value value;
    struct nk_buf bytes = {0};
    cr_expect_eq(kv_reader_get(&reader, nk_bytes_of_string("a"), &value, &bytes), NK_OK);
    cr_expect_eq(kv_reader_get(&reader, nk_bytes_of_string("b"), &value, &bytes), NK_NOT_FOUND);
    kv_reader_release(&reader);
    kv_reader_acquire(store.kv, &reader);
    cr_expect_eq(kv_reader_get(&reader, nk_bytes_of_string("a"), &value, &bytes), NK_NOT_FOUND);
    cr_expect_eq(bytes.size, 0);
    kv_reader_release(&reader);
    nk_buf_deinit(&bytes);
    store_stop(&store);
}

/* ---- The state image ---- */

static enum nk_err open_with_image(struct nk_bytes image, uint32_t shard, uint64_t time_ms)
{
    struct store store;
    store_start(&store);
    lsm_commit(store.db, (struct lsm_sequence){1, 1}, time_ms, image);
    struct kv_options options = {.shard = shard, .arena = &store.arena};
    struct kv *kv = NULL;
    enum nk_err err = kv_open(store.db, &options, &kv);
    cr_expect_eq(kv == NULL, err != NK_OK);
    kv_close(&kv);
    store_stop(&store);
    return err;
}

#define ORIGIN_OFFSET 95

/* The state image of the independent replica 0, with log time 1000, wall clock time 2000, a highest
 * expiry time of 1500 and a digest that starts at index 1. The remaining fields are 0. */
/* clang-format off */
static const uint8_t golden[120] = {
    7,
    STORE_SHARD, 0, 0, 0,
    0xe8, 3, 0, 0, 0, 0, 0, 0,
    0xd0, 7, 0, 0, 0, 0, 0, 0,
    0xdc, 5, 0, 0, 0, 0, 0, 0,
    1, 0, 0, 0, 0, 0, 0, 0,
    0xd0, 0x44, 0xae, 0xe5, 0x6c, 0xc7, 0x57, 0x67,
    [ORIGIN_OFFSET] = 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff,
};
/* clang-format on */

Test(kv, validates_state_image)
{
    uint8_t image[sizeof golden + 1] = {0};
    memcpy(image, golden, sizeof golden);
    cr_expect_eq(open_with_image(nk_bytes_of(image, sizeof golden), STORE_SHARD, 0), NK_OK);
    cr_expect_eq(open_with_image(nk_bytes_of(image, sizeof golden), STORE_SHARD + 1, 0), NK_CORRUPT,
                 "image of another shard");
    cr_expect_eq(open_with_image(nk_bytes_of(image, sizeof golden - 1), STORE_SHARD, 0),
                 NK_CORRUPT);
    cr_expect_eq(open_with_image(nk_bytes_of(image, sizeof golden + 1), STORE_SHARD, 0),
                 NK_CORRUPT);
    cr_expect_eq(open_with_image(nk_bytes_of(NULL, 0), STORE_SHARD, 0), NK_CORRUPT, "empty image");
    image[0] = 0;
    cr_expect_eq(open_with_image(nk_bytes_of(image, sizeof golden), STORE_SHARD, 0), NK_CORRUPT);
    memcpy(image, golden, sizeof golden);
    image[0] = 6;
    cr_expect_eq(open_with_image(nk_bytes_of(image, sizeof golden), STORE_SHARD, 0), NK_CORRUPT);
    image[0] = 8;
    cr_expect_eq(open_with_image(nk_bytes_of(image, sizeof golden), STORE_SHARD, 0), NK_CORRUPT);
    image[0] = 9;
    cr_expect_eq(open_with_image(nk_bytes_of(image, sizeof golden), STORE_SHARD, 0), NK_CORRUPT);
    image[0] = 10;
    cr_expect_eq(open_with_image(nk_bytes_of(image, sizeof golden), STORE_SHARD, 0), NK_CORRUPT);
    image[0] = 11;
    cr_expect_eq(open_with_image(nk_bytes_of(image, sizeof golden), STORE_SHARD, 0),
                 NK_FORMAT_TOO_NEW);
    memcpy(image, golden, sizeof golden);

    /* Move the start of the digest past the next entry. */
    image[29] = 3;
    cr_expect_eq(open_with_image(nk_bytes_of(image, sizeof golden), STORE_SHARD, 0), NK_CORRUPT);
    image[29] = 0;
    cr_expect_eq(open_with_image(nk_bytes_of(image, sizeof golden), STORE_SHARD, 0), NK_CORRUPT);
}

Test(kv, rejects_image_with_earlier_time_than_tree)
{
    /* The image has log time 1000. */
    struct nk_bytes image = nk_bytes_of(golden, sizeof golden);
    cr_expect_eq(open_with_image(image, STORE_SHARD, 1000), NK_OK);
    cr_expect_eq(open_with_image(image, STORE_SHARD, 1001), NK_CORRUPT);
}

/* The golden digest also shows that commands in the format of 0.10.0 keep their digests. */
Test(kv, state_image_matches_format)
{
    struct store store;
    store_start(&store);
    store.stamp.uses_0_10_format = true;
    for (char name[] = "a"; name[0] <= 'e'; name[0]++) {
        struct request request = {
            .op = KV_OP_PUT, .key = "k", .value = "v", .idempotency_key = name};
        (void)store_apply(&store, &request);
    }
    struct lsm_sequence applied;
    struct nk_bytes image;
    lsm_applied(store.db, &applied, &image);
    cr_expect_eq(image.size, sizeof golden);
    for (size_t i = 0; i < image.size; i++) {
        cr_expect_eq(image.data[i], golden[i], "byte %zu is %#x", i, image.data[i]);
    }
    store_stop(&store);
}

/* Version 0.10.0 stored the replica ID itself, without having compared any data. */
Test(kv, only_the_complement_of_the_replica_id_proves_independence)
{
    const uint64_t id = 5;
    const uint64_t origins[] = {id, ~id};
    for (size_t i = 0; i < NK_COUNT_OF(origins); i++) {
        uint8_t image[sizeof golden];
        memcpy(image, golden, sizeof golden);
        nk_put_u64(image + ORIGIN_OFFSET, origins[i]);
        struct store store;
        store_start(&store);
        lsm_commit(store.db, (struct lsm_sequence){1, 1}, 0, nk_bytes_of(image, sizeof image));
        struct kv_options options = {.shard = STORE_SHARD, .replica = id, .arena = &store.arena};
        struct kv *kv;
        cr_assert_eq(kv_open(store.db, &options, &kv), NK_OK);
        cr_expect_eq(kv_is_independent(kv), origins[i] != id);
        kv_close(&kv);
        store_stop(&store);
    }
}

/* ---- Corrupt records ---- */

static void overwrite_record(struct store *store, struct nk_bytes key, struct nk_bytes value)
{
    struct lsm_sequence version = {store->term, ++store->entry_count};
    struct lsm_record record = {.key = key, .value = value, .sequence = version};
    lsm_write(store->db, &record);
    struct lsm_sequence applied;
    struct nk_bytes image;
    lsm_applied(store->db, &applied, &image);
    uint8_t copy[LSM_STATE_BYTES_MAX];
    memcpy(copy, image.data, image.size);
    lsm_commit(store->db, version, kv_time(store->kv).log_ms, nk_bytes_of(copy, image.size));
}

/* Overwrites `key` with `value`, retries a put with the idempotency key "x", and returns its
 * error code. */
static enum nk_err apply_with_record(struct nk_bytes key, struct nk_bytes value)
{
    struct store store;
    store_start(&store);
    struct request request = {.op = KV_OP_PUT, .key = "k", .value = "v", .idempotency_key = "x"};
    (void)store_apply(&store, &request);
    struct store_entry first = store.entries[0];
    overwrite_record(&store, key, value);
    struct nk_buf packed = {0};
    struct nk_buf payload = {0};
    request_pack(&request, &packed);
    kv_command_encode(KV_OP_PUT, &store.stamp, nk_buf_bytes(&packed), &payload);
    enum nk_err err = store_try(&store, nk_buf_bytes(&payload));
    nk_buf_deinit(&packed);
    nk_buf_deinit(&payload);
    nk_buf_deinit(&first.payload);
    store.entry_count = 0;
    store_stop(&store);
    return err;
}

Test(kv, rejects_corrupt_session_records)
{
    uint8_t record[77] = {2};
    struct nk_bytes key = nk_bytes_of_string("sx");
    cr_expect_eq(apply_with_record(key, nk_bytes_of(record, 75)), NK_CORRUPT, "short");
    cr_expect_eq(apply_with_record(key, nk_bytes_of(record, 77)), NK_CORRUPT, "long");
    cr_expect_eq(apply_with_record(key, nk_bytes_of(record, 0)), NK_CORRUPT, "empty");
    record[1] = 2;
    cr_expect_eq(apply_with_record(key, nk_bytes_of(record, 76)), NK_CORRUPT, "unknown flag");
    record[1] = 0;
    record[2] = NK_NOT_LEADER;
    cr_expect_eq(apply_with_record(key, nk_bytes_of(record, 76)), NK_CORRUPT,
                 "invalid result code");
    record[2] = NK_OK;
    record[0] = 1;
    cr_expect_eq(apply_with_record(key, nk_bytes_of(record, 68)), NK_CORRUPT, "version 1");
    record[0] = 5;
    cr_expect_eq(apply_with_record(key, nk_bytes_of(record, 76)), NK_FORMAT_TOO_NEW);
    record[0] = 0;
    cr_expect_eq(apply_with_record(key, nk_bytes_of(record, 76)), NK_CORRUPT, "version 0");
}

Test(kv, close_accepts_null)
{
    struct kv *kv = NULL;
    kv_close(NULL);
    kv_close(&kv);
    cr_expect_null(kv);
}
