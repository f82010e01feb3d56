#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/codec.h"
#include "common/secret/secret.h"
#include "services/admin/backup/archive/archive.h"
#include "services/admin/backup/newest_backups.h"
#include "tests/sim/env/fs.h"

TestSuite(admin_archive, .timeout = 30);

struct fixture {
    struct sim_fs *fs;
    struct archive_directory directory;
    struct nk_target target;
    struct archive archive;
    struct nk_text reason;
    char memory[512];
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
    struct archive_object object = archive_object_for(&fixture->archive, nk_bytes_of_string(text));
    object.operation = operation;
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
static void encode(char *id, struct archive_object object, const struct nk_secret *keys,
                   struct nk_buf *out)
{
    Norikv__Internal__V1__ArchivedObject part = NORIKV__INTERNAL__V1__ARCHIVED_OBJECT__INIT;
    part.hash = (ProtobufCBinaryData){sizeof object.hash, object.hash};
    part.key_id = object.key_id;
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
    manifest.summary->whole = true;
    manifest.shards = (Norikv__Internal__V1__ArchivedShard *[]){&shard};
    manifest.n_shards = 1;
    manifest.origin = (ProtobufCBinaryData){16, (uint8_t[16]){[15] = 0x1a}};
    archive_manifest_encode(&manifest, keys, out);
}

static void publish(struct fixture *fixture, uint64_t operation, struct archive_object object)
{
    char id[ARCHIVE_NAME_SIZE];
    struct nk_buf bytes = {0};
    archive_backup_id(&fixture->archive, 0, operation, id);
    encode(id, object, fixture->target.keys, &bytes);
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
    encode(id, (struct archive_object){0}, NULL, &bytes);
    cr_assert_eq(archive_manifest_decode(nk_buf_bytes(&bytes), NULL, &arena, &manifest), NK_OK);
    manifest->summary->total_shards = 3;
    manifest->shards[0]->summary->id = 1;
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        manifest->summary->whole = cases[i].whole;
        manifest->empty_shards = cases[i].empty;
        manifest->n_empty_shards = cases[i].empty_count;
        struct nk_buf changed = {0};
        Norikv__Internal__V1__Manifest *decoded;
        archive_manifest_encode(manifest, NULL, &changed);
        cr_expect_eq(archive_manifest_decode(nk_buf_bytes(&changed), NULL, &arena, &decoded),
                     cases[i].err, "case %zu", i);
        nk_buf_deinit(&changed);
    }
    nk_arena_deinit(&arena);
    nk_buf_deinit(&bytes);
}

/* Release 0.10.0 would accept an earlier version, and then fail to read the tables. */
Test(admin_archive, writes_version_3)
{
    char id[] = "20261226-023000-1a2b3c4d-7";
    struct nk_buf bytes = {0};
    encode(id, (struct archive_object){0}, NULL, &bytes);
    cr_expect_eq(nk_get_u32(bytes.data + 8), 3);
    nk_buf_deinit(&bytes);
}

Test(admin_archive, rejects_bit_flips_and_truncation_of_a_manifest)
{
    char id[] = "20261226-023000-1a2b3c4d-7";
    struct nk_buf bytes = {0};
    struct nk_arena arena;
    Norikv__Internal__V1__Manifest *manifest;
    nk_arena_init(&arena, 4096, 0);
    encode(id, (struct archive_object){0}, NULL, &bytes);
    cr_assert_eq(archive_manifest_decode(nk_buf_bytes(&bytes), NULL, &arena, &manifest), NK_OK);
    for (size_t bit = 0; bit < 8 * bytes.size; bit++) {
        bytes.data[bit / 8] ^= (uint8_t)(1 << bit % 8);
        cr_assert_eq(archive_manifest_decode(nk_buf_bytes(&bytes), NULL, &arena, &manifest),
                     NK_CORRUPT);
        bytes.data[bit / 8] ^= (uint8_t)(1 << bit % 8);
        cr_assert_eq(
            archive_manifest_decode(nk_bytes_of(bytes.data, bit / 8), NULL, &arena, &manifest),
            NK_CORRUPT);
    }
    size_t end = bytes.size - ARCHIVE_HASH_BYTES;
    nk_put_u32(bytes.data + 8, 5);
    archive_hash(nk_bytes_of(bytes.data, end), bytes.data + end);
    cr_expect_eq(archive_manifest_decode(nk_buf_bytes(&bytes), NULL, &arena, &manifest),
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
    cr_assert_eq(archive_read_reusable_objects(&fixture.archive, &catalog, 3,
                                               &(struct archive_lifecycle){}, &reusable,
                                               &fixture.reason),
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

static enum nk_err list_nothing(void *, const char *, nk_target_visit *, void *visitor,
                                struct nk_text *)
{
    (void)visitor;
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
    archive_hash(nk_bytes_of_string("data"), object.hash);
    struct nk_buf bytes = {0};
    struct nk_arena arena;
    Norikv__Internal__V1__Manifest *manifest;
    nk_arena_init(&arena, 4096, 0);
    encode(id, object, NULL, &bytes);
    cr_assert_eq(archive_manifest_decode(nk_buf_bytes(&bytes), NULL, &arena, &manifest), NK_OK);

    cr_expect_eq(archive_check_objects_exist(&fixture.archive, manifest, &fixture.reason),
                 NK_NOT_FOUND);
    (void)put_object(&fixture, "data", 7);
    cr_expect_eq(archive_check_objects_exist(&fixture.archive, manifest, &fixture.reason), NK_OK);
    nk_arena_deinit(&arena);
    nk_buf_deinit(&bytes);
    sim_fs_free(&fixture.fs);
}

static enum nk_err list_without_backups(void *ctx, const char *directory, nk_target_visit *visit,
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

/* ---- Encryption ---- */

static const struct nk_secret old_key = {1, {{1}}};
static const struct nk_secret new_key = {1, {{2}}};
static const struct nk_secret rotated_keys = {2, {{2}, {1}}};

static enum nk_err decode(struct nk_bytes bytes, const struct nk_secret *keys)
{
    struct nk_arena arena;
    Norikv__Internal__V1__Manifest *manifest;
    nk_arena_init(&arena, 4096, 0);
    enum nk_err err = archive_manifest_decode(bytes, keys, &arena, &manifest);
    nk_arena_deinit(&arena);
    return err;
}

/* Decodes the first `size` bytes of a manifest, followed by a matching checksum. */
static enum nk_err decode_with_new_checksum(const uint8_t *data, size_t size)
{
    struct nk_buf forged = {0};
    nk_buf_append(&forged, nk_bytes_of(data, size));
    archive_hash(nk_bytes_of(data, size), nk_buf_extend(&forged, ARCHIVE_HASH_BYTES));
    enum nk_err err = decode(nk_buf_bytes(&forged), &old_key);
    nk_buf_deinit(&forged);
    return err;
}

Test(admin_archive, an_encrypted_manifest_cannot_be_changed_without_its_key)
{
    char id[] = "20261226-023000-1a2b3c4d-7";
    struct nk_buf bytes = {0};
    encode(id, (struct archive_object){.key_id = archive_key_id(&old_key, 0)}, &old_key, &bytes);
    cr_expect_null(memmem(bytes.data, bytes.size, id, strlen(id)));
    cr_expect_eq(decode(nk_buf_bytes(&bytes), &rotated_keys), NK_OK);
    cr_expect_eq(decode(nk_buf_bytes(&bytes), &new_key), NK_UNAUTHENTICATED);
    cr_expect_eq(decode(nk_buf_bytes(&bytes), NULL), NK_UNAUTHENTICATED);
    size_t end = bytes.size - ARCHIVE_HASH_BYTES;
    cr_assert_eq(decode_with_new_checksum(bytes.data, end), NK_OK);
    for (size_t bit = 0; bit < 8 * end; bit++) {
        bytes.data[bit / 8] ^= (uint8_t)(1 << bit % 8);
        cr_assert_neq(decode_with_new_checksum(bytes.data, end), NK_OK, "bit %zu", bit);
        bytes.data[bit / 8] ^= (uint8_t)(1 << bit % 8);
        cr_assert_eq(decode_with_new_checksum(bytes.data, bit / 8), NK_CORRUPT);
    }
    nk_buf_deinit(&bytes);
}

Test(admin_archive, an_unencrypted_manifest_cannot_claim_a_key_or_encrypted_objects)
{
    char id[] = "20261226-023000-1a2b3c4d-7";
    struct nk_buf bytes = {0};
    encode(id, (struct archive_object){.key_id = archive_key_id(&old_key, 0)}, NULL, &bytes);
    cr_expect_eq(decode(nk_buf_bytes(&bytes), &old_key), NK_CORRUPT);

    struct nk_arena arena;
    Norikv__Internal__V1__Manifest *manifest;
    nk_arena_init(&arena, 4096, 0);
    encode(id, (struct archive_object){0}, NULL, &bytes);
    cr_assert_eq(archive_manifest_decode(nk_buf_bytes(&bytes), NULL, &arena, &manifest), NK_OK);
    char key_id[ARCHIVE_KEY_ID_SIZE];
    manifest->summary->key_id = archive_format_key_id(archive_key_id(&old_key, 0), key_id);
    archive_manifest_encode(manifest, NULL, &bytes);
    cr_assert_eq(archive_manifest_decode(nk_buf_bytes(&bytes), &old_key, &arena, &manifest), NK_OK);
    cr_expect_str_empty(manifest->summary->key_id);
    nk_arena_deinit(&arena);
    nk_buf_deinit(&bytes);
}

static void format_object_path(const struct fixture *fixture, const struct archive_object *object,
                               char out[256])
{
    char name[ARCHIVE_NAME_SIZE];
    archive_object_name(object, name);
    (void)snprintf(out, 256, "%s/objects/%s", fixture->archive.cluster_id, name);
}

/* Appends the bytes that the target holds for an object. */
static void read_stored(struct fixture *fixture, const struct archive_object *object,
                        struct nk_buf *out)
{
    char path[256];
    format_object_path(fixture, object, path);
    struct nk_buf stored = {0};
    cr_assert_eq(fixture->target.ops->get(fixture->target.ctx, path, NK_MIB, &stored, NULL,
                                          &fixture->reason),
                 NK_OK);
    nk_buf_append(out, nk_buf_bytes(&stored));
    nk_buf_deinit(&stored);
}

/* Overwrites an object at the target, and returns whether the object can still be read. */
static bool accepts_stored(struct fixture *fixture, const struct archive_object *object,
                           struct nk_bytes stored)
{
    char path[256];
    format_object_path(fixture, object, path);
    cr_assert_eq(
        fixture->target.ops->put(fixture->target.ctx, path, stored, NULL, &fixture->reason), NK_OK);
    return object_exists(fixture, object);
}

Test(admin_archive, an_encrypted_object_cannot_be_changed_truncated_or_swapped)
{
    struct fixture fixture;
    fixture_open(&fixture);
    fixture.target.keys = &old_key;
    struct archive_object object = put_object(&fixture, "first", 1);
    struct archive_object other = put_object(&fixture, "other", 1);
    struct nk_buf stored = {0};
    read_stored(&fixture, &object, &stored);
    cr_expect_null(memmem(stored.data, stored.size, "first", 5));
    for (size_t bit = 0; bit < 8 * stored.size; bit++) {
        stored.data[bit / 8] ^= (uint8_t)(1 << bit % 8);
        cr_assert_not(accepts_stored(&fixture, &object, nk_buf_bytes(&stored)));
        stored.data[bit / 8] ^= (uint8_t)(1 << bit % 8);
        cr_assert_not(accepts_stored(&fixture, &object, nk_bytes_of(stored.data, bit / 8)));
    }
    cr_expect_not(accepts_stored(&fixture, &other, nk_buf_bytes(&stored)));
    cr_expect_not(accepts_stored(&fixture, &object, nk_bytes_of_string("first")));
    cr_expect(accepts_stored(&fixture, &object, nk_buf_bytes(&stored)));
    nk_buf_deinit(&stored);
    sim_fs_free(&fixture.fs);
}

Test(admin_archive, an_encrypted_object_is_not_accepted_as_a_manifest)
{
    struct fixture fixture;
    fixture_open(&fixture);
    fixture.target.keys = &old_key;
    char id[] = "20261226-023000-1a2b3c4d-7";
    struct archive_object referenced = {.key_id = archive_key_id(&old_key, 0)};
    struct nk_buf plain = {0};
    encode(id, referenced, NULL, &plain);
    struct nk_bytes message = nk_bytes_of(plain.data + 12, plain.size - 12 - ARCHIVE_HASH_BYTES);
    struct archive_object object = archive_object_for(&fixture.archive, message);
    cr_assert_eq(archive_object_put(&fixture.archive, &object, message, &fixture.reason), NK_OK);

    /* Keep the head, the key ID and the origin of a real manifest. */
    struct nk_buf forged = {0};
    encode(id, referenced, &old_key, &forged);
    forged.size = 36;
    nk_buf_append(&forged, nk_bytes_of(object.hash, sizeof object.hash));
    read_stored(&fixture, &object, &forged);
    cr_expect_eq(decode_with_new_checksum(forged.data, forged.size), NK_CORRUPT);
    nk_buf_deinit(&forged);
    nk_buf_deinit(&plain);
    sim_fs_free(&fixture.fs);
}

/* The expected values were computed from FORMAT.md with an independent program. They must not
 * change, because existing backups have to remain readable. */
Test(admin_archive, the_encrypted_format_is_stable)
{
    struct fixture fixture;
    fixture_open(&fixture);
    fixture.target.keys = &old_key;
    struct archive_object object = put_object(&fixture, "data", 1);
    char text[ARCHIVE_NAME_SIZE];
    archive_object_name(&object, text);
    cr_expect_str_eq(text, "28b341d1f42a4d666742a76c105f27c0e5428b4a89d4053ff8ac6d73eaa7485d-1");
    struct nk_buf stored = {0};
    read_stored(&fixture, &object, &stored);
    nk_hex_encode(nk_buf_bytes(&stored), text);
    cr_expect_str_eq(text, "200a4b276e29d2e12a1b2fbf142239c8adb706c0");

    static const char manifest_text[] =
        "4e4b4241434b55500200000073bab0f1d6b0e0411a0000000000000000000000000000009f1b2bef"
        "0f4702a2376698c2d34887885d1def4fe4532249bd57cf0ee95d8fd71154b1349f7f92c89ba164db"
        "d48270b30d7779a79e107739056478ceb2d8b810962d824ade5e8dc47790721c855c6bde8932d328"
        "8b0131453ece4674f385a549c56e0a20fa";
    uint8_t manifest[sizeof manifest_text / 2];
    cr_assert(nk_hex_decode(manifest_text, sizeof manifest, manifest));
    cr_expect_eq(decode_with_new_checksum(manifest, sizeof manifest), NK_OK);
    nk_buf_deinit(&stored);
    sim_fs_free(&fixture.fs);
}

Test(admin_archive, the_name_of_an_object_depends_on_the_key)
{
    const struct nk_secret *const keys[] = {NULL, &old_key, &new_key, &rotated_keys};
    struct archive_object objects[NK_COUNT_OF(keys)];
    for (size_t i = 0; i < NK_COUNT_OF(keys); i++) {
        const struct archive archive = {.target = &(struct nk_target){.keys = keys[i]}};
        objects[i] = archive_object_for(&archive, nk_bytes_of_string("data"));
    }
    cr_expect_arr_neq(objects[0].hash, objects[1].hash, ARCHIVE_HASH_BYTES);
    cr_expect_arr_neq(objects[1].hash, objects[2].hash, ARCHIVE_HASH_BYTES);
    cr_expect_arr_eq(objects[2].hash, objects[3].hash, ARCHIVE_HASH_BYTES);
}

Test(admin_archive, a_sweep_keeps_the_objects_of_backups_that_it_cannot_authenticate)
{
    struct fixture fixture;
    fixture_open(&fixture);
    fixture.target.keys = &old_key;
    struct archive_object locked = put_object(&fixture, "locked", 1);
    publish(&fixture, 1, locked);
    fixture.target.keys = NULL;
    struct archive_object plain = put_object(&fixture, "plain", 2);
    publish(&fixture, 2, plain);
    fixture.target.keys = &new_key;
    struct archive_object orphan = put_object(&fixture, "orphan", 3);

    struct archive_catalog catalog;
    cr_assert_eq(archive_catalog_read(&fixture.archive, &catalog, &fixture.reason), NK_OK);
    cr_expect_eq(catalog.backups[0]->state, NORIKV__V1__BACKUP__STATE__LOCKED);
    cr_expect_eq(catalog.backups[1]->state, NORIKV__V1__BACKUP__STATE__UNAUTHENTICATED);
    cr_assert_eq(archive_sweep(&fixture.archive, &catalog, 3, &fixture.reason), NK_OK);
    fixture.target.keys = &rotated_keys;
    cr_expect(object_exists(&fixture, &locked));
    cr_expect(object_exists(&fixture, &plain));
    cr_expect_not(object_exists(&fixture, &orphan));
    archive_catalog_deinit(&catalog);
    sim_fs_free(&fixture.fs);
}

/* Checks the operation number of the backup that a recovery would recommend, or 0 for no backup,
 * and whether the search reports an error. `cluster` is the last byte of the cluster ID. The first
 * byte differs from that of the backups, as it does after a salvage. */
static void expect_newest(struct fixture *fixture, uint8_t cluster, uint64_t operation, bool fails)
{
    const struct admin_identity identity = {.cluster_id = {2, [15] = cluster}, .total_shards = 1};
    struct newest_backups newest;
    newest_backups_read(&fixture->target, &identity, &newest);
    const char *id = newest.shards[0].id;
    cr_expect_eq(id != NULL ? archive_operation_of(id) : 0, operation);
    cr_expect_eq(newest.error[0] != '\0', fails, "%s", newest.error);
    newest_backups_deinit(&newest);
}

Test(admin_archive, a_recovery_neither_trusts_nor_ignores_a_backup_that_it_cannot_authenticate)
{
    struct fixture fixture;
    fixture_open(&fixture);
    fixture.target.keys = &old_key;
    publish(&fixture, 1, put_object(&fixture, "data", 1));
    fixture.target.keys = &new_key;
    expect_newest(&fixture, 0x1a, 0, true);
    expect_newest(&fixture, 0x1b, 0, false);

    /* A backup with a retired key is irrelevant once a newer backup exists. */
    publish(&fixture, 2, put_object(&fixture, "data", 2));
    expect_newest(&fixture, 0x1a, 2, false);

    fixture.target.keys = NULL;
    publish(&fixture, 3, put_object(&fixture, "data", 3));
    fixture.target.keys = &new_key;
    expect_newest(&fixture, 0x1a, 2, true);
    sim_fs_free(&fixture.fs);
}
