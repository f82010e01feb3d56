#include <criterion/criterion.h>

#include "common/base/codec.h"
#include "services/admin/backup/archive/archive.h"
#include "tests/sim/env/fs.h"

TestSuite(admin_archive, .timeout = 30);

struct fixture {
    struct sim_fs *fs;
    struct archive_directory directory;
    struct nk_target target;
    struct archive archive;
    struct nk_text reason;
    char memory[256];
};

static void fixture_open(struct fixture *fixture)
{
    *fixture = (struct fixture){.fs = sim_fs_new(1)};
    fixture->directory.fs = sim_fs_handle(fixture->fs);
    fixture->directory.path = fixture->directory.display_name = "target";
    fixture->directory.create_if_missing = true;
    fixture->target = archive_directory_target(&fixture->directory);
    archive_init(&fixture->archive, &fixture->target, (const uint8_t[16]){0x1a, 0x2b, 0x3c, 0x4d});
    nk_text_init(&fixture->reason, fixture->memory, sizeof fixture->memory);
}

static struct archive_object put_object(struct fixture *fixture, const char *text,
                                        uint64_t operation)
{
    struct archive_object object = {.operation = operation};
    archive_hash(nk_bytes_of_string(text), object.sha256);
    cr_assert_eq(
        archive_object_put(&fixture->archive, &object, nk_bytes_of_string(text), &fixture->reason),
        NK_OK);
    return object;
}

static bool object_exists(struct fixture *fixture, const struct archive_object *object)
{
    struct nk_buf data = {0};
    enum nk_err err = archive_object_get(&fixture->archive, object, 100, &data, &fixture->reason);
    nk_buf_deinit(&data);
    return err == NK_OK;
}

/* Encodes the manifest of a backup that has one file with one object. */
static void encode(char *id, struct archive_object object, struct nk_buf *out)
{
    Norikv__Internal__V1__ArchivedObject part = NORIKV__INTERNAL__V1__ARCHIVED_OBJECT__INIT;
    part.sha256 = (ProtobufCBinaryData){sizeof object.sha256, object.sha256};
    part.operation = object.operation;
    Norikv__Internal__V1__ArchivedFile file = NORIKV__INTERNAL__V1__ARCHIVED_FILE__INIT;
    file.size = 1;
    file.objects = (Norikv__Internal__V1__ArchivedObject *[]){&part};
    file.n_objects = 1;
    Norikv__Internal__V1__ArchivedShard shard = NORIKV__INTERNAL__V1__ARCHIVED_SHARD__INIT;
    shard.summary = &(Norikv__V1__BackupShard)NORIKV__V1__BACKUP_SHARD__INIT;
    shard.files = (Norikv__Internal__V1__ArchivedFile *[]){&file};
    shard.n_files = 1;
    Norikv__Internal__V1__Manifest manifest = NORIKV__INTERNAL__V1__MANIFEST__INIT;
    manifest.summary = &(Norikv__V1__Backup)NORIKV__V1__BACKUP__INIT;
    manifest.summary->id = id;
    manifest.summary->total_shards = 1;
    manifest.shards = (Norikv__Internal__V1__ArchivedShard *[]){&shard};
    manifest.n_shards = 1;
    archive_manifest_encode(&manifest, out);
}

static void publish(struct fixture *fixture, uint64_t operation, struct archive_object object)
{
    char id[ARCHIVE_NAME_SIZE];
    struct nk_buf bytes = {0};
    archive_backup_id(&fixture->archive, 0, operation, id);
    encode(id, object, &bytes);
    cr_assert_eq(
        archive_manifest_put(&fixture->archive, id, nk_buf_bytes(&bytes), &fixture->reason), NK_OK);
    nk_buf_deinit(&bytes);
}

Test(admin_archive, a_manifest_must_account_for_every_shard)
{
    static struct {
        uint32_t empty[3];
        size_t empty_count;
        bool whole;
        enum nk_err err;
    } cases[] = {
        {{0, 2}, 2, true, NK_OK},      {{0}, 1, true, NK_CORRUPT},    {{0}, 0, true, NK_CORRUPT},
        {{0, 1}, 2, true, NK_CORRUPT}, {{0, 0}, 2, true, NK_CORRUPT}, {{0, 3}, 2, true, NK_CORRUPT},
        {{0}, 0, false, NK_OK},        {{0}, 1, false, NK_CORRUPT},
    };
    char id[] = "20261226-023000-1a2b3c4d-7";
    struct nk_buf bytes = {0};
    struct nk_arena arena;
    Norikv__Internal__V1__Manifest *manifest;
    nk_arena_init(&arena, 4096, 0);
    encode(id, (struct archive_object){0}, &bytes);
    cr_assert_eq(archive_manifest_decode(nk_buf_bytes(&bytes), &arena, &manifest), NK_OK);
    manifest->summary->total_shards = 3;
    manifest->shards[0]->summary->id = 1;
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        manifest->summary->whole = cases[i].whole;
        manifest->empty_shards = cases[i].empty;
        manifest->n_empty_shards = cases[i].empty_count;
        struct nk_buf changed = {0};
        Norikv__Internal__V1__Manifest *decoded;
        archive_manifest_encode(manifest, &changed);
        cr_expect_eq(archive_manifest_decode(nk_buf_bytes(&changed), &arena, &decoded),
                     cases[i].err, "case %zu", i);
        nk_buf_deinit(&changed);
    }
    nk_arena_deinit(&arena);
    nk_buf_deinit(&bytes);
}

Test(admin_archive, rejects_bit_flips_and_truncation_of_a_manifest)
{
    char id[] = "20261226-023000-1a2b3c4d-7";
    struct nk_buf bytes = {0};
    struct nk_arena arena;
    Norikv__Internal__V1__Manifest *manifest;
    nk_arena_init(&arena, 4096, 0);
    encode(id, (struct archive_object){0}, &bytes);
    cr_assert_eq(archive_manifest_decode(nk_buf_bytes(&bytes), &arena, &manifest), NK_OK);
    for (size_t bit = 0; bit < 8 * bytes.size; bit++) {
        bytes.data[bit / 8] ^= (uint8_t)(1 << bit % 8);
        cr_assert_eq(archive_manifest_decode(nk_buf_bytes(&bytes), &arena, &manifest), NK_CORRUPT);
        bytes.data[bit / 8] ^= (uint8_t)(1 << bit % 8);
        cr_assert_eq(archive_manifest_decode(nk_bytes_of(bytes.data, bit / 8), &arena, &manifest),
                     NK_CORRUPT);
    }
    size_t end = bytes.size - ARCHIVE_HASH_BYTES;
    nk_put_u32(bytes.data + 8, 2);
    archive_hash(nk_bytes_of(bytes.data, end), bytes.data + end);
    cr_expect_eq(archive_manifest_decode(nk_buf_bytes(&bytes), &arena, &manifest),
                 NK_FORMAT_TOO_NEW);
    nk_arena_deinit(&arena);
    nk_buf_deinit(&bytes);
}

Test(admin_archive, a_delayed_sweep_keeps_objects_of_later_operations)
{
    struct fixture fixture;
    fixture_open(&fixture);
    struct archive_object referenced = put_object(&fixture, "referenced", 1);
    struct archive_object orphan = put_object(&fixture, "same", 2);
    publish(&fixture, 2, referenced);
    struct archive_catalog catalog;
    cr_assert_eq(archive_catalog_read(&fixture.archive, &catalog, &fixture.reason), NK_OK);

    struct nk_map reusable = {0};
    cr_assert_eq(
        archive_read_reusable_objects(&fixture.archive, &catalog, 3, &reusable, &fixture.reason),
        NK_OK);
    cr_expect_eq(reusable.count, 1, "the next backup must not reuse the orphaned object");
    struct archive_object later = put_object(&fixture, "same", 3);

    cr_assert_eq(archive_sweep(&fixture.archive, &catalog, 2, &fixture.reason), NK_OK);
    cr_expect(object_exists(&fixture, &referenced));
    cr_expect(object_exists(&fixture, &later));
    cr_expect_not(object_exists(&fixture, &orphan));
    nk_map_deinit(&reusable);
    archive_catalog_deinit(&catalog);
    sim_fs_free(&fixture.fs);
}

static enum nk_err list_nothing(void *ctx, const char *directory,
                                void (*visit)(void *visitor, const char *name), void *visitor,
                                struct nk_text *reason)
{
    (void)ctx;
    (void)directory;
    (void)visit;
    (void)visitor;
    (void)reason;
    return NK_OK;
}

Test(admin_archive, an_object_that_is_not_listed_yet_is_not_reported_as_missing)
{
    struct fixture fixture;
    fixture_open(&fixture);
    struct nk_target_ops lagging = *fixture.target.ops;
    lagging.list = list_nothing;
    fixture.target.ops = &lagging;
    char id[] = "20261226-023000-1a2b3c4d-7";
    struct archive_object object = {.operation = 7};
    archive_hash(nk_bytes_of_string("data"), object.sha256);
    struct nk_buf bytes = {0};
    struct nk_arena arena;
    Norikv__Internal__V1__Manifest *manifest;
    nk_arena_init(&arena, 4096, 0);
    encode(id, object, &bytes);
    cr_assert_eq(archive_manifest_decode(nk_buf_bytes(&bytes), &arena, &manifest), NK_OK);

    cr_expect_eq(archive_check_objects_exist(&fixture.archive, manifest, &fixture.reason),
                 NK_NOT_FOUND);
    (void)put_object(&fixture, "data", 7);
    cr_expect_eq(archive_check_objects_exist(&fixture.archive, manifest, &fixture.reason), NK_OK);
    nk_arena_deinit(&arena);
    nk_buf_deinit(&bytes);
    sim_fs_free(&fixture.fs);
}

static enum nk_err list_without_backups(void *ctx, const char *directory,
                                        void (*visit)(void *visitor, const char *name),
                                        void *visitor, struct nk_text *reason)
{
    return strstr(directory, "/backups") != NULL
               ? NK_OK
               : archive_directory_target(ctx).ops->list(ctx, directory, visit, visitor, reason);
}

Test(admin_archive, a_sweep_keeps_the_objects_of_a_recent_backup_that_is_not_listed_yet)
{
    struct fixture fixture;
    fixture_open(&fixture);
    struct nk_target_ops lagging = *fixture.target.ops;
    lagging.list = list_without_backups;
    fixture.target.ops = &lagging;
    struct archive_object orphan = put_object(&fixture, "orphan", 1);
    struct archive_object referenced = put_object(&fixture, "referenced", 2);
    publish(&fixture, 2, referenced);
    char failed[] = "19700101-000000-1a2b3c4d-1";
    char published[] = "19700101-000000-1a2b3c4d-2";
    struct archive_catalog catalog;
    cr_assert_eq(archive_catalog_read_with(&fixture.archive, (char *[]){failed, published}, 2,
                                           &catalog, &fixture.reason),
                 NK_OK);
    cr_expect_eq(catalog.count, 1);
    cr_assert_eq(archive_sweep(&fixture.archive, &catalog, 2, &fixture.reason), NK_OK);
    cr_expect(object_exists(&fixture, &referenced));
    cr_expect_not(object_exists(&fixture, &orphan));
    archive_catalog_deinit(&catalog);
    sim_fs_free(&fixture.fs);
}

static enum nk_err read_bad_sector(void *ctx, struct nk_file *file, uint64_t offset, void *data,
                                   size_t size, size_t *out_size)
{
    (void)ctx, (void)file, (void)offset, (void)data, (void)size, (void)out_size;
    return NK_IO;
}

Test(admin_archive, reports_a_bad_sector_as_corruption_of_one_file)
{
    struct fixture fixture;
    fixture_open(&fixture);
    struct archive_object object = put_object(&fixture, "bytes", 1);
    publish(&fixture, 1, object);
    struct nk_fs_ops failing = *fixture.directory.fs.ops;
    failing.pread = read_bad_sector;
    fixture.directory.fs.ops = &failing;
    struct nk_buf data = {0};
    cr_expect_eq(archive_object_get(&fixture.archive, &object, 100, &data, &fixture.reason),
                 NK_CORRUPT);
    struct archive_catalog catalog;
    cr_assert_eq(archive_catalog_read(&fixture.archive, &catalog, &fixture.reason), NK_OK);
    cr_expect_eq(catalog.backups[0]->state, NORIKV__V1__BACKUP__STATE__UNREADABLE);
    archive_catalog_deinit(&catalog);
    nk_buf_deinit(&data);
    sim_fs_free(&fixture.fs);
}

Test(admin_archive, a_written_object_survives_a_power_loss)
{
    for (uint64_t seed = 1; seed <= 20; seed++) {
        struct fixture fixture;
        struct nk_prng prng;
        nk_prng_init(&prng, seed);
        fixture_open(&fixture);
        struct archive_object object = put_object(&fixture, "durable", 1);
        sim_fs_crash(fixture.fs, &prng);
        cr_expect(object_exists(&fixture, &object));
        sim_fs_free(&fixture.fs);
    }
}

Test(admin_archive, a_directory_reports_the_progress_of_a_large_object)
{
    struct fixture fixture;
    fixture_open(&fixture);
    struct nk_buf written = {0};
    for (size_t i = 0; i < 2 * NK_MIB + 5; i++) {
        nk_buf_append_u8(&written, (uint8_t)(i % 251));
    }
    const struct nk_target_ops *ops = fixture.target.ops;
    struct nk_target_progress put = {0};
    cr_assert_eq(ops->put(fixture.target.ctx, "a/b", nk_buf_bytes(&written), &put, &fixture.reason),
                 NK_OK);
    cr_expect_eq(atomic_load(&put.bytes), written.size);

    struct nk_buf read = {0};
    struct nk_target_progress get = {0};
    cr_assert_eq(ops->get(fixture.target.ctx, "a/b", written.size, &read, &get, &fixture.reason),
                 NK_OK);
    cr_expect_eq(atomic_load(&get.bytes), written.size);
    cr_expect(nk_bytes_equal(nk_buf_bytes(&read), nk_buf_bytes(&written)));
    nk_buf_deinit(&read);
    nk_buf_deinit(&written);
    sim_fs_free(&fixture.fs);
}
