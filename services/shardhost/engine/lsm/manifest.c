/* A manifest consists of two header slots followed by records (FORMAT.md, "Manifest").
 *
 * A record is valid if it is complete and its checksum, which covers its offset, matches. A crash
 * can leave a torn record at the end of the file. However, corruption can make a synced record look
 * torn too, and discarding that record would silently lose tables. To distinguish the two cases,
 * each synced record is followed by an update of a slot with the committed length of the file. An
 * invalid record before that length is corruption, whereas one after it marks the end of the file.
 * The slots are written alternately and are not synced separately, because the sync of the next
 * record covers them and a stale slot merely understates the committed length.
 *
 * Valid records beyond the committed length may not have been synced, so the caller must call
 * lsm_manifest_sync before relying on them. A process never appends to a file that it did not
 * create, so the first install after lsm_open writes a new file. */

#include "services/shardhost/engine/lsm/manifest.h"

#include "common/base/assert.h"
#include "common/base/codec.h"
#include "common/base/crc32c.h"
#include "services/shardhost/engine/lsm/key.h"
#include "services/shardhost/engine/lsm/names.h"

#define MANIFEST_MAGIC              UINT64_C(0x3174736566696E6D) /* "mnifest1" */
#define MANIFEST_VERSION            UINT32_C(4)

/* The version of a manifest that has no key above LSM_SHORT_KEY_BYTES_MAX. */
#define MANIFEST_VERSION_SHORT_KEYS UINT32_C(3)

/* The oldest version that can be read. */
#define MANIFEST_VERSION_MIN        UINT32_C(2)

/* The file is rewritten when it exceeds twice its initial size plus this amount. The amount is
 * small, because it applies to every shard and is not reclaimed on a full disk. */
#define LENGTH_SLACK                ((uint64_t)(4 * NK_KIB))

void lsm_manifest_init(struct lsm_manifest *manifest, const struct nk_fs *fs, const char *directory,
                       struct lsm_fault_box *faults)
{
    memset(manifest, 0, sizeof *manifest);
    manifest->fs = fs;
    manifest->directory = directory;
    manifest->faults = faults;
}

static enum nk_err report_fault(struct lsm_manifest *manifest, enum nk_err err, uint64_t offset,
                                const char *what)
{
    return lsm_fault_set(manifest->faults, err, manifest->directory, LSM_MANIFEST_NAME, offset,
                         what);
}

/* Records and translates the result of a file system call (see lsm_fault_check). */
static enum nk_err check_io(struct lsm_manifest *manifest, enum nk_err err, const char *what)
{
    return lsm_fault_check(manifest->faults, err, manifest->directory, LSM_MANIFEST_NAME,
                           manifest->length, what);
}

/* ---- Slots ---- */

static uint32_t slot_crc(const uint8_t *slot)
{
    return nk_crc32c_extend(nk_crc32c(nk_bytes_of(slot, 12)), nk_bytes_of(slot + 16, 16));
}

static void slot_encode(const struct lsm_slot *slot, uint8_t out[LSM_SLOT_BYTES])
{
    nk_put_u64(out, MANIFEST_MAGIC);
    nk_put_u32(out + 8, slot->format);
    nk_put_u64(out + 16, slot->sequence);
    nk_put_u64(out + 24, slot->length);
    nk_put_u32(out + 12, slot_crc(out));
}

enum nk_err lsm_slot_decode(const uint8_t in[LSM_SLOT_BYTES], struct lsm_slot *out_slot)
{
    if (nk_get_u64(in) != MANIFEST_MAGIC || nk_get_u32(in + 12) != slot_crc(in)) {
        return NK_CORRUPT;
    }
    if (nk_get_u32(in + 8) > MANIFEST_VERSION) {
        return NK_FORMAT_TOO_NEW;
    }
    out_slot->format = nk_get_u32(in + 8);
    out_slot->sequence = nk_get_u64(in + 16);
    out_slot->length = nk_get_u64(in + 24);
    return nk_get_u32(in + 8) >= MANIFEST_VERSION_MIN ? NK_OK : NK_CORRUPT;
}

enum nk_err lsm_slot_newest(struct nk_bytes bytes, struct lsm_slot *out_slot)
{
    if (bytes.size < LSM_RECORDS_AT) {
        return NK_CORRUPT;
    }
    enum nk_err result = NK_CORRUPT;
    for (size_t i = 0; i < LSM_SLOT_COUNT; i++) {
        struct lsm_slot slot;
        enum nk_err err = lsm_slot_decode(bytes.data + i * LSM_SLOT_STRIDE, &slot);
        if (err == NK_FORMAT_TOO_NEW) {
            return err;
        }
        if (err == NK_OK && (result != NK_OK || slot.sequence > out_slot->sequence)) {
            *out_slot = slot;
            result = NK_OK;
        }
    }
    return result;
}

/* ---- Records ---- */

static uint32_t record_crc(struct nk_bytes size_and_payload, uint64_t offset)
{
    uint8_t offset_bytes[8];
    nk_put_u64(offset_bytes, offset);
    return nk_crc32c_extend(nk_crc32c(size_and_payload),
                            nk_bytes_of(offset_bytes, sizeof offset_bytes));
}

static void put_record(struct nk_buf *out, struct nk_bytes payload, uint64_t offset)
{
    NK_ASSERT(payload.size <= UINT32_MAX);
    uint8_t *record = nk_buf_extend(out, LSM_RECORD_HEAD_BYTES + payload.size);
    nk_put_u32(record + 4, (uint32_t)payload.size);
    memcpy(record + LSM_RECORD_HEAD_BYTES, payload.data, payload.size);
    nk_put_u32(record, record_crc(nk_bytes_of(record + 4, 4 + payload.size), offset));
}

bool lsm_record_decode(struct nk_bytes bytes, uint64_t offset, struct nk_bytes *out_payload)
{
    size_t left = bytes.size - (size_t)offset;
    if (left < LSM_RECORD_HEAD_BYTES) {
        return false;
    }
    const uint8_t *record = bytes.data + offset;
    uint32_t size = nk_get_u32(record + 4);
    if (size > left - LSM_RECORD_HEAD_BYTES || size == 0 ||
        nk_get_u32(record) != record_crc(nk_bytes_of(record + 4, 4 + (size_t)size), offset)) {
        return false;
    }
    *out_payload = nk_bytes_of(record + LSM_RECORD_HEAD_BYTES, size);
    return true;
}

enum nk_err lsm_manifest_decode(struct nk_bytes bytes, struct lsm_manifest_state *state,
                                bool *out_committed, uint64_t *out_offset)
{
    *out_offset = 0;
    struct lsm_slot slot = {0};
    enum nk_err err = lsm_slot_newest(bytes, &slot);
    if (err != NK_OK) {
        return err;
    }
    uint64_t offset = LSM_RECORDS_AT;
    struct nk_bytes payload;
    while (lsm_record_decode(bytes, offset, &payload)) {
        *out_offset = offset;
        if (lsm_manifest_state_apply(state, payload) != NK_OK) {
            return NK_CORRUPT;
        }
        offset += LSM_RECORD_HEAD_BYTES + payload.size;
    }
    *out_offset = offset;
    *out_committed = offset == slot.length;
    return offset < slot.length || slot.length <= LSM_RECORDS_AT ? NK_CORRUPT : NK_OK;
}

static enum nk_err read_file(struct lsm_manifest *manifest, struct nk_file *file,
                             struct nk_buf *out_bytes)
{
    uint64_t size = 0;
    enum nk_err err = nk_fs_size(manifest->fs, file, &size);
    if (err != NK_OK) {
        return check_io(manifest, err, "cannot read manifest");
    }
    if (size > LSM_MANIFEST_BYTES_MAX) {
        return report_fault(manifest, NK_CORRUPT, 0, "manifest is too large");
    }
    size_t got = 0;
    uint8_t *bytes = nk_buf_extend(out_bytes, (size_t)size);
    err = nk_fs_pread(manifest->fs, file, 0, bytes, (size_t)size, &got);
    return check_io(manifest, err == NK_OK && got != size ? NK_IO : err, "cannot read manifest");
}

enum nk_err lsm_manifest_load(struct lsm_manifest *manifest, struct lsm_manifest_state *state,
                              bool *out_committed)
{
    char path[NK_PATH_BYTES_MAX];
    struct nk_file *file = NULL;
    lsm_path(manifest->directory, LSM_MANIFEST_NAME, path);
    enum nk_err err = nk_fs_open(manifest->fs, path, NK_FS_READ, &file);
    if (err != NK_OK) {
        return err == NK_NOT_FOUND ? err : check_io(manifest, err, "cannot open manifest");
    }
    struct nk_buf bytes = {0};
    err = read_file(manifest, file, &bytes);
    if (err == NK_OK) {
        uint64_t offset = 0;
        err = lsm_manifest_decode(nk_buf_bytes(&bytes), state, out_committed, &offset);
        if (err != NK_OK) {
            (void)report_fault(manifest, err, offset,
                               err == NK_FORMAT_TOO_NEW ? "written by a newer version"
                                                        : "bad record");
        }
    }
    nk_buf_deinit(&bytes);
    nk_fs_close(manifest->fs, &file);
    return err;
}

/* ---- Installing ---- */

#define FIRST_SLOT_SEQUENCE 1

static uint32_t required_format(const struct lsm_version *version)
{
    for (uint32_t i = 0; i < LSM_LEVEL_COUNT; i++) {
        for (size_t t = 0; t < version->levels[i].count; t++) {
            const struct lsm_table_meta *meta = lsm_table_meta(version->levels[i].tables[t]);
            if (nk_max_size(meta->smallest.size, meta->largest.size) > LSM_SHORT_KEY_BYTES_MAX) {
                return MANIFEST_VERSION;
            }
        }
    }
    return MANIFEST_VERSION_SHORT_KEYS;
}

void lsm_manifest_encode(const struct lsm_position *position, uint64_t number_next,
                         const struct lsm_version *version, struct nk_buf *out)
{
    struct nk_buf payload = {0};
    NK_ASSERT(out->size == 0);
    lsm_manifest_state_put_all(&payload, position, number_next, version);
    memset(nk_buf_extend(out, LSM_RECORDS_AT), 0, LSM_RECORDS_AT);
    put_record(out, nk_buf_bytes(&payload), LSM_RECORDS_AT);
    nk_buf_deinit(&payload);
    struct lsm_slot slot = {
        .format = required_format(version), .sequence = FIRST_SLOT_SEQUENCE, .length = out->size};
    for (size_t i = 0; i < LSM_SLOT_COUNT; i++) {
        slot_encode(&slot, out->data + i * LSM_SLOT_STRIDE);
    }
}

static enum nk_err replace_file(struct lsm_manifest *manifest, struct nk_bytes contents,
                                const char *path_new, const char *path)
{
    const struct nk_fs *fs = manifest->fs;
    struct nk_file *file = NULL;

    /* A failed install may have left this file behind. */
    enum nk_err err = nk_fs_remove(fs, path_new);
    if (err != NK_OK && err != NK_NOT_FOUND) {
        return check_io(manifest, err, "cannot remove old manifest.new");
    }
    err = nk_fs_open(fs, path_new, NK_FS_CREATE, &file);
    if (err == NK_OK) {
        err = nk_fs_pwrite(fs, file, 0, contents);
    }
    if (err == NK_OK) {
        err = nk_fs_sync(fs, file);
    }
    nk_fs_close(fs, &file);
    if (err == NK_OK) {
        err = nk_fs_rename(fs, path_new, path);
    }
    if (err == NK_OK) {
        err = nk_fs_sync_dir(fs, manifest->directory);
    }
    return check_io(manifest, err, "cannot write new manifest");
}

enum nk_err lsm_manifest_rewrite(struct lsm_manifest *manifest, const struct lsm_position *position,
                                 uint64_t number_next, const struct lsm_version *version)
{
    char path[NK_PATH_BYTES_MAX];
    char path_new[NK_PATH_BYTES_MAX];
    lsm_path(manifest->directory, LSM_MANIFEST_NAME, path);
    lsm_path(manifest->directory, LSM_MANIFEST_NEW_NAME, path_new);
    struct nk_buf contents = {0};
    lsm_manifest_encode(position, number_next, version, &contents);
    manifest->format = required_format(version);
    manifest->slot_sequence = FIRST_SLOT_SEQUENCE;
    manifest->length = 0;
    enum nk_err err = replace_file(manifest, nk_buf_bytes(&contents), path_new, path);
    if (err == NK_OK) {
        manifest->length = contents.size;
        manifest->length_limit = 2 * contents.size + LENGTH_SLACK;
    }
    nk_buf_deinit(&contents);
    return err;
}

/* Writes the committed length to the older of the two header slots. A write error is not reported,
 * because the slot is not read until the database is reopened. Instead, the error forces the next
 * install to write a new manifest file. */
static void commit_length(struct lsm_manifest *manifest, struct nk_file *file)
{
    manifest->slot_sequence++;
    struct lsm_slot slot = {.format = manifest->format,
                            .sequence = manifest->slot_sequence,
                            .length = manifest->length};
    uint8_t bytes[LSM_SLOT_BYTES];
    slot_encode(&slot, bytes);
    uint64_t offset = manifest->slot_sequence % LSM_SLOT_COUNT * LSM_SLOT_STRIDE;
    if (nk_fs_pwrite(manifest->fs, file, offset, nk_bytes_of(bytes, sizeof bytes)) != NK_OK) {
        manifest->length = 0;
    }
}

static uint64_t end_of_records(struct nk_bytes bytes, uint64_t offset)
{
    struct nk_bytes payload;
    while (lsm_record_decode(bytes, offset, &payload)) {
        offset += LSM_RECORD_HEAD_BYTES + payload.size;
    }
    return offset;
}

enum nk_err lsm_manifest_sync(struct lsm_manifest *manifest)
{
    char path[NK_PATH_BYTES_MAX];
    struct nk_file *file = NULL;
    struct nk_buf contents = {0};
    struct lsm_slot slot = {0};
    lsm_path(manifest->directory, LSM_MANIFEST_NAME, path);
    enum nk_err err = nk_fs_open(manifest->fs, path, NK_FS_WRITE, &file);
    if (err == NK_OK) {
        err = read_file(manifest, file, &contents);
    }
    if (err == NK_OK) {
        err = lsm_slot_newest(nk_buf_bytes(&contents), &slot);
    }
    if (err == NK_OK && slot.length > contents.size) {
        err = NK_CORRUPT;
    }
    if (err == NK_OK) {
        /* Rewrite the records first, because if an earlier sync failed, syncing again would not
         * write them. */
        uint64_t end = end_of_records(nk_buf_bytes(&contents), slot.length);
        err = nk_fs_pwrite(manifest->fs, file, slot.length,
                           nk_bytes_of(contents.data + slot.length, (size_t)(end - slot.length)));
        manifest->format = slot.format;
        manifest->slot_sequence = slot.sequence;
        manifest->length = end;
    }
    if (err == NK_OK) {
        err = nk_fs_sync(manifest->fs, file);
    }
    if (err == NK_OK) {
        commit_length(manifest, file);
    }
    nk_fs_close(manifest->fs, &file);
    nk_buf_deinit(&contents);
    err = check_io(manifest, err, "cannot sync manifest");

    /* Force the next install to write a new file. */
    manifest->length = 0;
    return err;
}

static enum nk_err append_record(struct lsm_manifest *manifest, struct nk_bytes edit)
{
    char path[NK_PATH_BYTES_MAX];
    struct nk_file *file = NULL;
    struct nk_buf record = {0};
    put_record(&record, edit, manifest->length);
    lsm_path(manifest->directory, LSM_MANIFEST_NAME, path);
    enum nk_err err = nk_fs_open(manifest->fs, path, NK_FS_WRITE, &file);
    if (err == NK_OK) {
        err = nk_fs_pwrite(manifest->fs, file, manifest->length, nk_buf_bytes(&record));
    }
    if (err == NK_OK) {
        err = nk_fs_sync(manifest->fs, file);
    }
    err = check_io(manifest, err, "cannot append to manifest");
    if (err == NK_OK) {
        manifest->length += record.size;
        commit_length(manifest, file);
    } else {
        manifest->length = 0;
    }
    nk_fs_close(manifest->fs, &file);
    nk_buf_deinit(&record);
    return err;
}

enum nk_err lsm_manifest_install(struct lsm_manifest *manifest, struct nk_bytes edit,
                                 const struct lsm_position *position, uint64_t number_next,
                                 const struct lsm_version *version)
{
    NK_ASSERT(edit.size > 0);
    if (manifest->length == 0 || manifest->length > manifest->length_limit ||
        required_format(version) > manifest->format) {
        return lsm_manifest_rewrite(manifest, position, number_next, version);
    }
    return append_record(manifest, edit);
}
