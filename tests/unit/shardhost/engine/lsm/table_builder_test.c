/* Verifies that a table reports being full before its filter or index exceeds the maximum block
 * size. */

#include "services/shardhost/engine/lsm/table_builder.h"

#include <criterion/criterion.h>

#include "common/base/codec.h"
#include "services/shardhost/engine/lsm/table_format.h"
#include "tests/unit/shardhost/engine/lsm/table_rig.h"

TestSuite(lsm_table_builder, .timeout = 120);

struct fixture {
    struct table_rig rig;
    struct lsm_table_builder *builder;
    uint64_t records;
};

static struct fixture fixture;

static void open_fixture(const struct lsm_options *options)
{
    memset(&fixture, 0, sizeof fixture);
    table_rig_init(&fixture.rig, "db", 64 * NK_KIB);
    cr_assert_eq(lsm_table_builder_open(&fixture.rig.io, "db", &fixture.rig.faults, 1, options,
                                        &fixture.builder),
                 NK_OK);
}

static void close_fixture(void)
{
    lsm_table_builder_close(&fixture.builder);
    table_rig_deinit(&fixture.rig);
}

/* Adds a record whose key ends in a big-endian counter, so that the keys are ascending. */
static void add_record(size_t key_size)
{
    uint8_t key[LSM_KEY_BYTES_MAX] = {0};
    fixture.records++;
    for (size_t i = 0; i < 8; i++) {
        key[key_size - 1 - i] = (uint8_t)(fixture.records >> 8 * i);
    }
    struct lsm_entry entry = {.sequence = {1, fixture.records}};
    cr_assert_eq(lsm_table_builder_add(fixture.builder, nk_bytes_of(key, key_size), &entry,
                                       nk_bytes_of(NULL, 0)),
                 NK_OK);
}

static void expect_full(size_t key_size, uint64_t records_max)
{
    while (!lsm_table_builder_full(fixture.builder)) {
        cr_assert_lt(fixture.records, records_max);
        add_record(key_size);
    }
    struct lsm_table *table = NULL;
    add_record(key_size);
    cr_assert_eq(lsm_table_builder_finish(&fixture.builder, &table), NK_OK);
    cr_expect_eq(lsm_table_meta(table)->record_count, fixture.records);
    lsm_table_release(&table);
}

Test(lsm_table_builder, reports_full_filter)
{
    struct lsm_options options = {.filter_bits_per_key = LSM_FILTER_BITS_MAX,
                                  .compression = LSM_COMPRESSION_LZ4};
    open_fixture(&options);
    expect_full(8, LSM_BLOCK_RAW_BYTES_MAX * 8 / LSM_FILTER_BITS_MAX);
    close_fixture();
}

Test(lsm_table_builder, reports_full_index)
{
    struct lsm_options options = {.compression = LSM_COMPRESSION_LZ4};
    open_fixture(&options);
    expect_full(LSM_SHORT_KEY_BYTES_MAX, 2000000);
    close_fixture();
}

/* A flush ignores lsm_table_builder_full, and a memtable has at most four times this size. */
Test(lsm_table_builder, long_keys_do_not_fill_the_index)
{
    struct lsm_options options = {.compression = LSM_COMPRESSION_LZ4};
    open_fixture(&options);
    while (fixture.records * LSM_KEY_BYTES_MAX < 128 * NK_MIB) {
        add_record(LSM_KEY_BYTES_MAX);
    }
    cr_expect_not(lsm_table_builder_full(fixture.builder));
    close_fixture();
}
