/* Generates the seed inputs for the block, filter, table and manifest fuzz targets with the real
 * encoders. Run it after a format change and commit the files.
 *
 * Usage: fuzz_seeds CORPUS_DIRECTORY */

#include <stdio.h>
#include <stdlib.h>

#include "common/base/assert.h"
#include "common/base/units.h"
#include "services/shardhost/engine/lsm/block_builder.h"
#include "services/shardhost/engine/lsm/filter.h"
#include "services/shardhost/engine/lsm/manifest.h"
#include "services/shardhost/engine/lsm/table_builder.h"
#include "tests/unit/shardhost/engine/lsm/table_rig.h"

static const char *corpus;

/* Writes a seed file that starts with the byte `mode`, unless `mode` is -1. */
static void write_seed(const char *target, const char *name, int mode, struct nk_bytes bytes)
{
    char path[4096];
    (void)snprintf(path, sizeof path, "%s/%s/%s", corpus, target, name);
    FILE *file = fopen(path, "wb");
    if (file == NULL) {
        perror(path);
        exit(1);
    }
    bool ok = (mode < 0 || fputc(mode, file) == mode) &&
              fwrite(bytes.data, 1, bytes.size, file) == bytes.size;
    ok = fclose(file) == 0 && ok;
    NK_ASSERT(ok);
}

/* ---- Blocks and filters ---- */

static void block_seeds(void)
{
    struct lsm_block_builder builder;
    lsm_block_builder_init(&builder, 4);
    for (int i = 0; i < 30; i++) {
        char key[32];
        int size = snprintf(key, sizeof key, "key/%d/%d", i / 10, 100 + i);
        lsm_block_builder_add(&builder, nk_bytes_of(key, (size_t)size), nk_bytes_of("head", 4),
                              nk_bytes_of(key, (size_t)i % 8));
    }
    struct nk_bytes block = lsm_block_builder_finish(&builder);
    write_seed("block", "thirty_entries", 0, block);
    lsm_block_builder_add(&builder, nk_bytes_of("k", 1), nk_bytes_of("", 0), nk_bytes_of("v", 1));
    write_seed("block", "one_entry", 0, lsm_block_builder_finish(&builder));
    for (size_t i = 0; i < 6; i++) {
        uint8_t key[LSM_KEY_BYTES_MAX];
        memset(key, 'k', sizeof key);

        /* Each key differs from its predecessor at an earlier position, so the keys are
         * increasing. */
        key[170 * (5 - i) + 160] = 'l';
        size_t size = i % 2 == 0 ? sizeof key : 900;
        lsm_block_builder_add(&builder, nk_bytes_of(key, size), nk_bytes_of("v", 1),
                              nk_bytes_of("", 0));
    }
    write_seed("block", "long_keys", 0, lsm_block_builder_finish(&builder));
    lsm_block_builder_deinit(&builder);
    static const char entries[] = "\3\0\3key\5value\2\2ya\0\1\1z\3abc\0\5later\1v";
    write_seed("block", "built", 1, nk_bytes_of(entries, sizeof entries - 1));
}

static void filter_seeds(void)
{
    struct nk_buf seed = {0};
    uint64_t hashes[40];
    for (size_t i = 0; i < NK_COUNT_OF(hashes); i++) {
        hashes[i] = lsm_filter_hash(nk_bytes_of(&i, 1));
    }
    nk_buf_append(&seed, nk_bytes_of(&hashes[3], sizeof hashes[3]));
    (void)lsm_filter_build(hashes, NK_COUNT_OF(hashes), 10, &seed);
    write_seed("filter", "forty_keys", 0, nk_buf_bytes(&seed));
    nk_buf_clear(&seed);
    nk_buf_append(&seed, nk_bytes_of("\11\0", 2));
    nk_buf_append(&seed, nk_bytes_of(hashes, sizeof hashes));
    write_seed("filter", "built", 1, nk_buf_bytes(&seed));
    seed.data[1] = 4;
    write_seed("filter", "partitioned", 1, nk_buf_bytes(&seed));
    write_seed("filter", "range", 0, nk_bytes_of_string("\4k/k:\4k/k;k/k:k"));
    nk_buf_deinit(&seed);
}

/* ---- Tables ---- */

/* Writes a table with `count` records. Long, compressible keys produce a two-level index in a small
 * file. */
static struct lsm_table *write_table(struct table_rig *rig, uint64_t number, int count,
                                     size_t key_size, const struct lsm_options *options)
{
    struct lsm_table_builder *builder = NULL;
    struct lsm_table *table = NULL;
    enum nk_err err =
        lsm_table_builder_open(&rig->io, "d", &rig->faults, number, options, &builder);
    for (int i = 0; i < count; i++) {
        char key[LSM_KEY_BYTES_MAX + 1];
        int size = snprintf(key, sizeof key, "%c%d", 'a' + (int)number, 1000 + i);
        NK_ASSERT((size_t)size <= key_size);
        memset(key + size, 'k', key_size - (size_t)size);
        struct lsm_entry entry = {.sequence = {2, 1000 * number + (uint64_t)i},
                                  .tombstone = i % 5 == 4,
                                  .expire_at_ms = i % 3 == 0 ? 1000 : 0};
        struct nk_bytes value = nk_bytes_of(key, entry.tombstone ? 0 : 40);
        if (err == NK_OK) {
            err = lsm_table_builder_add(builder, nk_bytes_of(key, key_size), &entry, value);
        }
    }
    if (err == NK_OK) {
        err = lsm_table_builder_finish(&builder, &table);
    }
    NK_ASSERT(err == NK_OK);
    return table;
}

static void table_seed(const char *name, int count, size_t key_size,
                       enum lsm_compression compression, uint32_t filter_bits_per_key)
{
    struct table_rig rig;
    table_rig_init(&rig, "d", NK_MIB);
    const struct lsm_options options = {.compression = compression,
                                        .filter_bits_per_key = filter_bits_per_key};
    struct lsm_table *table = write_table(&rig, 1, count, key_size, &options);
    lsm_table_release(&table);
    struct nk_buf file = {0};
    char sealed[64];
    (void)snprintf(sealed, sizeof sealed, "%s_sealed", name);
    sim_fs_read(rig.sim, "d/0000000001.sst", &file);
    write_seed("table", name, 0, nk_buf_bytes(&file));
    write_seed("table", sealed, 1, nk_buf_bytes(&file));
    nk_buf_deinit(&file);
    table_rig_deinit(&rig);
}

static void table_seeds(void)
{
    table_seed("plain", 12, 48, LSM_COMPRESSION_NONE, 10);
    table_seed("no_filter", 5, 60, LSM_COMPRESSION_NONE, 0);
    table_seed("lz4", 200, 500, LSM_COMPRESSION_LZ4, 10);
    table_seed("zstd", 200, 500, LSM_COMPRESSION_ZSTD, 1);
    table_seed("partitioned", 40, 48, LSM_COMPRESSION_LZ4, 1000);
    static const char records[] = "\x11\x0A"
                                  "\0\0\1\1"
                                  "\1\1\2\2"
                                  "\2\310\377\7"
                                  "\377\0\0\11"
                                  "\5\5\100\3";
    write_seed("table", "records", 2, nk_bytes_of(records, sizeof records - 1));
    static const char changed[] = "\x02\x03"
                                  "\0\0\1\1"
                                  "\1\1\2\2"
                                  "\2\310\377\7"
                                  "\5\100\0\0\0\1"
                                  "\0\200\0\0\0\0";
    write_seed("table", "records_changed", 2, nk_bytes_of(changed, sizeof changed - 1));
}

/* ---- Manifests ---- */

static void add_table(struct table_rig *rig, struct lsm_version **levels, uint32_t level,
                      uint64_t number)
{
    const struct lsm_options options = {.filter_bits_per_key = 10};
    struct lsm_table *table = write_table(rig, number, 2, 48, &options);
    struct lsm_version *next = NULL;
    const struct lsm_level_table added = {level, table};
    const struct lsm_change change = {.added = &added, .added_count = 1};
    lsm_version_apply(*levels, &change, &next);
    lsm_table_release(&table);
    lsm_version_release(levels);
    *levels = next;
}

static void manifest_seed(struct table_rig *rig, const char *name)
{
    struct nk_buf file = {0};
    char sealed[64];
    (void)snprintf(sealed, sizeof sealed, "%s_sealed", name);
    sim_fs_read(rig->sim, "d/manifest", &file);
    write_seed("manifest", name, 0, nk_buf_bytes(&file));
    write_seed("manifest", sealed, 1, nk_buf_bytes(&file));
    nk_buf_deinit(&file);
}

static void manifest_seeds(void)
{
    struct table_rig rig;
    table_rig_init(&rig, "d", NK_MIB);
    struct lsm_manifest manifest;
    struct lsm_position position = {.applied = {3, 40}, .state_size = 5, .state = "state"};
    struct lsm_version *levels = NULL;
    lsm_manifest_init(&manifest, &rig.fs, "d", &rig.faults);
    lsm_version_new(&levels);
    enum nk_err err = lsm_manifest_rewrite(&manifest, &position, 1, levels);
    NK_ASSERT(err == NK_OK);
    manifest_seed(&rig, "empty");
    add_table(&rig, &levels, 0, 1);
    add_table(&rig, &levels, 0, 2);
    add_table(&rig, &levels, 1, 3);
    add_table(&rig, &levels, 1, 5);
    add_table(&rig, &levels, 6, 4);
    err = lsm_manifest_rewrite(&manifest, &position, 6, levels);
    NK_ASSERT(err == NK_OK);
    manifest_seed(&rig, "levels");

    struct nk_buf edit = {0};
    position.applied.index = 50;
    lsm_manifest_state_put_position(&edit, &position);
    lsm_manifest_state_put_number_next(&edit, 9);
    lsm_manifest_state_put_remove(&edit, 0, 2);
    lsm_manifest_state_put_add(&edit, 2, lsm_table_meta(levels->levels[0].tables[0]));
    err = lsm_manifest_install(&manifest, nk_buf_bytes(&edit), &position, 9, levels);
    NK_ASSERT(err == NK_OK);
    nk_buf_clear(&edit);
    position.applied.index = 60;
    lsm_manifest_state_put_position(&edit, &position);
    err = lsm_manifest_install(&manifest, nk_buf_bytes(&edit), &position, 9, levels);
    NK_ASSERT(err == NK_OK);
    manifest_seed(&rig, "edits");

    /* The following manifests are invalid even though their checksums match. */
    struct lsm_table_meta meta = *lsm_table_meta(levels->levels[1].tables[0]);
    meta.number = 7;
    nk_buf_clear(&edit);
    lsm_manifest_state_put_add(&edit, 1, &meta);
    err = lsm_manifest_install(&manifest, nk_buf_bytes(&edit), &position, 9, levels);
    NK_ASSERT(err == NK_OK);
    manifest_seed(&rig, "overlap");
    nk_buf_clear(&edit);
    lsm_manifest_state_put_number_next(&edit, UINT64_MAX);
    err = lsm_manifest_install(&manifest, nk_buf_bytes(&edit), &position, 9, levels);
    NK_ASSERT(err == NK_OK);
    manifest_seed(&rig, "last_number");
    nk_buf_deinit(&edit);
    lsm_version_release(&levels);
    table_rig_deinit(&rig);

    static const char history[] = "\x0C\x03\x0B\x00\x13\x02\x00\x01\x1B\x03\x00\x2B\x00";
    write_seed("manifest", "history", 2, nk_bytes_of(history, sizeof history - 1));
    static const char changed[] = "\x06\x03\x0B\x00\x13\x00\x00"
                                  "\5\x40\x04\x01";
    write_seed("manifest", "history_changed", 2, nk_bytes_of(changed, sizeof changed - 1));
}

int main(int argc, char **argv)
{
    if (argc != 2) {
        (void)fprintf(stderr, "usage: %s CORPUS_DIRECTORY\n", argv[0]);
        return 2;
    }
    corpus = argv[1];
    block_seeds();
    filter_seeds();
    table_seeds();
    manifest_seeds();
    return 0;
}
