/* Encodes, validates, reads and writes manifests. FORMAT.md describes the format. */

#include "services/admin/backup/archive/archive.h"

#include <inttypes.h>
#include <stdio.h>
#include <time.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/codec.h"
#include "common/base/limits.h"
#include "common/registry/recovery.h"
#include "proto/frame.h"

#include "keys.h"
#include "names.h"

#define MAGIC                 "NKBACKUP"
#define MAGIC_BYTES           (sizeof MAGIC - 1)
#define HEAD_BYTES            (MAGIC_BYTES + 4)
#define ID_BYTES_MIN          (sizeof "20261226-023000-1a2b3c4d-7" - 1)
#define ID_BYTES_MAX          (ID_BYTES_MIN + 19)

#define VERSION_PLAIN         3
#define VERSION_ENCRYPTED     4

/* Versions 1 and 2 have the same layouts as versions 3 and 4, and are only read. */
#define VERSION_ENCRYPTED_OLD 2

/* The offsets of the fields of an encrypted manifest, relative to the end of the head. */
#define KEY_ID_OFFSET         ((size_t)0)
#define ORIGIN_OFFSET         ((size_t)8)
#define KEYED_HASH_OFFSET     ((size_t)24)
#define CIPHERTEXT_OFFSET     (KEYED_HASH_OFFSET + ARCHIVE_HASH_BYTES)

/* ---- Names ---- */

void archive_backup_id(const struct archive *archive, uint64_t wall_ms, uint64_t operation,
                       char out[ARCHIVE_NAME_SIZE])
{
    time_t seconds = (time_t)(wall_ms / NK_MS_PER_SEC);
    struct tm time;
    size_t size = strftime(out, ARCHIVE_NAME_SIZE, "%Y%m%d-%H%M%S", gmtime_r(&seconds, &time));
    (void)snprintf(out + size, ARCHIVE_NAME_SIZE - size, "-%.8s-%" PRIu64, archive->cluster_id,
                   operation);
}

bool archive_backup_id_valid(const char *id)
{
    size_t size = strlen(id);
    return size >= ID_BYTES_MIN && size <= ID_BYTES_MAX &&
           strspn(id, "0123456789abcdef-") == size && id[8] == '-' && id[15] == '-' &&
           strrchr(id, '-') == id + 24 && archive_operation_of(id) != UINT64_MAX;
}

uint64_t archive_operation_of(const char *name)
{
    /* Ignore the ".part" suffix of a temporary file. */
    size_t end = strcspn(name, ".");
    const char *dash = memrchr(name, '-', end);
    uint64_t operation = UINT64_MAX;
    if (dash != NULL) {
        (void)nk_text_parse_u64(nk_bytes_of(dash + 1, (size_t)(name + end - dash - 1)), &operation);
    }
    return operation;
}

/* ---- Encoding ---- */

static void append_encrypted(const Norikv__Internal__V1__Manifest *manifest,
                             const struct nk_secret *keys, struct nk_buf *out)
{
    uint64_t key_id = archive_key_id(keys, 0);
    struct nk_cipher cipher;
    bool found = archive_find_cipher(keys, key_id, ARCHIVE_CONTENT_MANIFEST, &cipher);
    NK_ASSERT(found && manifest->origin.len == KEYED_HASH_OFFSET - ORIGIN_OFFSET);
    struct nk_buf plaintext = {0};
    nk_pack(&manifest->base, &plaintext);
    uint8_t fields[CIPHERTEXT_OFFSET];
    nk_put_u64(fields + KEY_ID_OFFSET, key_id);
    memcpy(fields + ORIGIN_OFFSET, manifest->origin.data, manifest->origin.len);
    archive_keyed_hash(&cipher, nk_buf_bytes(&plaintext), fields + KEYED_HASH_OFFSET);
    nk_buf_append(out, nk_bytes_of(fields, sizeof fields));
    nk_cipher_encrypt(&cipher, fields + KEYED_HASH_OFFSET, nk_buf_bytes(&plaintext), out);
    nk_buf_deinit(&plaintext);
}

void archive_manifest_encode(const Norikv__Internal__V1__Manifest *manifest,
                             const struct nk_secret *keys, struct nk_buf *out)
{
    nk_buf_clear(out);
    nk_buf_append_string(out, MAGIC);
    uint8_t *version = nk_buf_extend(out, 4);
    if (keys != NULL) {
        nk_put_u32(version, VERSION_ENCRYPTED);
        append_encrypted(manifest, keys, out);
    } else {
        nk_put_u32(version, VERSION_PLAIN);
        nk_pack(&manifest->base, out);
    }
    uint8_t sha256[ARCHIVE_HASH_BYTES];
    archive_hash(nk_buf_bytes(out), sha256);
    nk_buf_append(out, nk_bytes_of(sha256, sizeof sha256));
}

static bool file_valid(const Norikv__Internal__V1__ArchivedFile *file, uint64_t key_id)
{
    uint64_t count = file->size / ARCHIVE_OBJECT_BYTES + (file->size % ARCHIVE_OBJECT_BYTES > 0);
    bool valid = file->n_objects == count;
    for (size_t i = 0; i < file->n_objects && valid; i++) {
        valid =
            file->objects[i]->hash.len == ARCHIVE_HASH_BYTES && file->objects[i]->key_id == key_id;
    }
    return valid;
}

/* Marks the shards as listed. Returns false unless the IDs are valid, ascending and unmarked. */
static bool mark_listed(const uint32_t *ids, size_t count, uint32_t total_shards, bool *listed)
{
    for (size_t i = 0; i < count; i++) {
        if (ids[i] >= total_shards || listed[ids[i]] || (i > 0 && ids[i - 1] > ids[i])) {
            return false;
        }
        listed[ids[i]] = true;
    }
    return true;
}

/* Returns whether the manifest lists each shard that it covers exactly once: with files, as empty
 * or as missing. The shards with files must have been validated. */
static bool accounts_for_all_shards(const Norikv__Internal__V1__Manifest *manifest)
{
    const Norikv__V1__Backup *summary = manifest->summary;
    size_t expected = summary->whole ? summary->total_shards : 1;
    if (manifest->n_shards + manifest->n_empty_shards + summary->n_missing_shards != expected) {
        return false;
    }
    bool *listed = nk_alloc_zero(summary->total_shards, sizeof *listed);
    for (size_t i = 0; i < manifest->n_shards; i++) {
        listed[manifest->shards[i]->summary->id] = true;
    }
    bool valid = mark_listed(manifest->empty_shards, manifest->n_empty_shards,
                             summary->total_shards, listed) &&
                 mark_listed(summary->missing_shards, summary->n_missing_shards,
                             summary->total_shards, listed);
    nk_free(listed);
    return valid;
}

/* Returns whether a name consists of visible ASCII characters. Listings include unauthenticated
 * manifests, whose names could otherwise forge rows on a terminal or contain invalid UTF-8. */
static bool is_printable_name(const char *name)
{
    while (*name > ' ' && *name <= '~') {
        name++;
    }
    return *name == '\0';
}

/* All objects must have the key of the manifest. An unencrypted manifest could otherwise make a
 * restore decrypt the objects of another backup. */
static bool manifest_valid(const Norikv__Internal__V1__Manifest *manifest, uint64_t key_id)
{
    const Norikv__V1__Backup *summary = manifest->summary;
    bool valid = summary != NULL && archive_backup_id_valid(summary->id) &&
                 is_printable_name(summary->cluster_id) && is_printable_name(summary->schedule) &&
                 summary->n_shards == 0 && summary->total_shards > 0 &&
                 summary->total_shards <= NK_SHARDS_MAX;
    for (size_t i = 0; i < manifest->n_shards && valid; i++) {
        const Norikv__Internal__V1__ArchivedShard *shard = manifest->shards[i];
        valid = shard->summary != NULL && shard->summary->id < summary->total_shards &&
                (i == 0 || manifest->shards[i - 1]->summary->id < shard->summary->id) &&
                is_printable_name(shard->summary->node_id) && shard->n_files > 0;
        for (size_t k = 0; k < shard->n_files && valid; k++) {
            valid = file_valid(shard->files[k], key_id);
        }
    }
    return valid && accounts_for_all_shards(manifest);
}

/* Unpacks and validates a manifest that was stored with the given key. Returns NULL if the manifest
 * is invalid. */
static Norikv__Internal__V1__Manifest *unpack_manifest(struct nk_bytes message, uint64_t key_id,
                                                       struct nk_arena *arena)
{
    char *key_text = nk_arena_alloc(arena, ARCHIVE_KEY_ID_SIZE);
    Norikv__Internal__V1__Manifest *manifest = (Norikv__Internal__V1__Manifest *)nk_unpack(
        &norikv__internal__v1__manifest__descriptor, message, arena);
    if (manifest == NULL || !manifest_valid(manifest, key_id)) {
        return NULL;
    }

    /* A stored value is ignored, because an unencrypted manifest could claim to have a key. */
    manifest->summary->key_id = archive_format_key_id(key_id, key_text);
    return manifest;
}

/* Decodes the bytes between the head and the checksum of an encrypted manifest. */
static enum nk_err decrypt_manifest(struct nk_bytes body, const struct nk_secret *keys,
                                    struct nk_arena *arena,
                                    Norikv__Internal__V1__Manifest **out_manifest,
                                    struct archive_label *out_label)
{
    if (body.size < CIPHERTEXT_OFFSET) {
        return NK_CORRUPT;
    }
    struct archive_label label = {.key_id = nk_get_u64(body.data + KEY_ID_OFFSET)};
    memcpy(label.origin, body.data + ORIGIN_OFFSET, sizeof label.origin);
    struct nk_cipher cipher;
    if (!archive_find_cipher(keys, label.key_id, ARCHIVE_CONTENT_MANIFEST, &cipher)) {
        *out_label = label;
        return NK_UNAUTHENTICATED;
    }
    struct nk_buf data = {0};
    nk_buf_append(&data, nk_bytes_of(body.data + CIPHERTEXT_OFFSET, body.size - CIPHERTEXT_OFFSET));
    Norikv__Internal__V1__Manifest *manifest =
        nk_cipher_decrypt(&cipher, body.data + KEYED_HASH_OFFSET, &data)
            ? unpack_manifest(nk_buf_bytes(&data), label.key_id, arena)
            : NULL;
    nk_buf_deinit(&data);
    if (manifest == NULL ||
        !nk_bytes_equal(nk_bytes_of(manifest->origin.data, manifest->origin.len),
                        nk_bytes_of(label.origin, sizeof label.origin))) {
        return NK_CORRUPT;
    }
    *out_manifest = manifest;
    return NK_OK;
}

static enum nk_err decode_labeled(struct nk_bytes bytes, const struct nk_secret *keys,
                                  struct nk_arena *arena,
                                  Norikv__Internal__V1__Manifest **out_manifest,
                                  struct archive_label *out_label)
{
    if (bytes.size < HEAD_BYTES + ARCHIVE_HASH_BYTES) {
        return NK_CORRUPT;
    }
    size_t end = bytes.size - ARCHIVE_HASH_BYTES;
    uint8_t sha256[ARCHIVE_HASH_BYTES];
    archive_hash(nk_bytes_of(bytes.data, end), sha256);
    uint32_t version = nk_get_u32(bytes.data + MAGIC_BYTES);
    if (memcmp(sha256, bytes.data + end, sizeof sha256) != 0 ||
        memcmp(bytes.data, MAGIC, MAGIC_BYTES) != 0 || version == 0) {
        return NK_CORRUPT;
    }
    if (version > VERSION_ENCRYPTED) {
        return NK_FORMAT_TOO_NEW;
    }
    struct nk_bytes body = nk_bytes_of(bytes.data + HEAD_BYTES, end - HEAD_BYTES);
    if (version == VERSION_ENCRYPTED || version == VERSION_ENCRYPTED_OLD) {
        return decrypt_manifest(body, keys, arena, out_manifest, out_label);
    }
    Norikv__Internal__V1__Manifest *manifest = unpack_manifest(body, 0, arena);
    if (manifest == NULL) {
        return NK_CORRUPT;
    }
    *out_manifest = manifest;
    return NK_OK;
}

enum nk_err archive_manifest_decode(struct nk_bytes bytes, const struct nk_secret *keys,
                                    struct nk_arena *arena,
                                    Norikv__Internal__V1__Manifest **out_manifest)
{
    struct archive_label label;
    return decode_labeled(bytes, keys, arena, out_manifest, &label);
}

/* ---- Authentication ---- */

bool archive_manifest_lacks_authentication(const struct archive *archive,
                                           const Norikv__Internal__V1__Manifest *manifest)
{
    return archive->target->keys != NULL && manifest->summary->key_id[0] == '\0';
}

enum nk_err archive_manifest_require_authentic(const struct archive *archive,
                                               const Norikv__Internal__V1__Manifest *manifest,
                                               struct nk_text *reason)
{
    if (!archive_manifest_lacks_authentication(archive, manifest)) {
        return NK_OK;
    }
    nk_text_printf(reason,
                   "%s is not authenticated, so anyone who can write to the target could have "
                   "forged it; if it was created before backup.key_file was set and you trust the "
                   "target, use --allow-unauthenticated",
                   manifest->summary->id);
    return NK_UNAUTHENTICATED;
}

void archive_manifest_hash_users(const Norikv__Internal__V1__Manifest *manifest,
                                 uint8_t out_sha256[ARCHIVE_HASH_BYTES])
{
    Norikv__Internal__V1__UserList list = NORIKV__INTERNAL__V1__USER_LIST__INIT;
    list.users = manifest->users;
    list.n_users = manifest->n_users;
    struct nk_buf packed = {0};
    nk_pack(&list.base, &packed);
    Norikv__Internal__V1__Manifest permissions = NORIKV__INTERNAL__V1__MANIFEST__INIT;
    permissions.anonymous = manifest->anonymous;
    nk_pack(&permissions.base, &packed);
    archive_hash(nk_buf_bytes(&packed), out_sha256);
    nk_buf_deinit(&packed);
}

/* ---- Target access ---- */

enum nk_err archive_manifest_get(const struct archive *archive, const char *id,
                                 struct nk_arena *arena,
                                 Norikv__Internal__V1__Manifest **out_manifest,
                                 struct nk_text *reason)
{
    struct archive_label label;
    return archive_manifest_get_labeled(archive, id, arena, out_manifest, &label, reason);
}

enum nk_err archive_manifest_get_labeled(const struct archive *archive, const char *id,
                                         struct nk_arena *arena,
                                         Norikv__Internal__V1__Manifest **out_manifest,
                                         struct archive_label *out_label, struct nk_text *reason)
{
    char path[ARCHIVE_PATH_SIZE];
    struct nk_buf bytes = {0};
    const struct nk_target *target = archive->target;
    enum nk_err err =
        target->ops->get(target->ctx, archive_path(archive, ARCHIVE_BACKUPS, id, path),
                         ARCHIVE_MANIFEST_BYTES_MAX, &bytes, NULL, reason);
    bool was_read = err == NK_OK;
    if (was_read) {
        err = decode_labeled(nk_buf_bytes(&bytes), target->keys, arena, out_manifest, out_label);
    }
    nk_buf_deinit(&bytes);
    if (err == NK_TOO_LARGE || (err == NK_OK && strcmp((*out_manifest)->summary->id, id) != 0)) {
        err = NK_CORRUPT;
    }
    if (was_read && err == NK_UNAUTHENTICATED) {
        char key_text[ARCHIVE_KEY_ID_SIZE];
        nk_text_printf(reason, "%s is encrypted with the key %s, %s", id,
                       archive_format_key_id(out_label->key_id, key_text),
                       target->keys != NULL ? "which is not in backup.key_file"
                                            : "but backup.key_file is not set");
    } else if (err == NK_NOT_FOUND || err == NK_CORRUPT || err == NK_FORMAT_TOO_NEW) {
        nk_text_init(reason, reason->data, reason->capacity);
        nk_text_printf(reason, "%s%s%s",
                       err == NK_NOT_FOUND ? "no such backup: " : "the manifest of ", id,
                       err == NK_NOT_FOUND ? ""
                       : err == NK_CORRUPT ? " is corrupt"
                                           : " was written by a newer release");
    }
    return err;
}

enum nk_err archive_manifest_exists(const struct archive *archive, const char *id, bool *out_exists,
                                    struct nk_text *reason)
{
    char path[ARCHIVE_PATH_SIZE];
    struct nk_buf data = {0};
    const struct nk_target *target = archive->target;
    enum nk_err err = target->ops->get(
        target->ctx, archive_path(archive, ARCHIVE_BACKUPS, id, path), 0, &data, NULL, reason);
    nk_buf_deinit(&data);
    if (err != NK_OK && err != NK_NOT_FOUND && err != NK_TOO_LARGE && err != NK_CORRUPT &&
        err != NK_AWAITING_RESTORE) {
        return err;
    }
    nk_text_init(reason, reason->data, reason->capacity);
    *out_exists = err != NK_NOT_FOUND;
    return NK_OK;
}

enum nk_err archive_manifest_put(const struct archive *archive, const char *id,
                                 struct nk_bytes encoded, struct nk_text *reason)
{
    char path[ARCHIVE_PATH_SIZE];
    const struct nk_target *target = archive->target;
    return target->ops->put(target->ctx, archive_path(archive, ARCHIVE_BACKUPS, id, path), encoded,
                            NULL, reason);
}

enum nk_err archive_manifest_remove(const struct archive *archive, const char *id,
                                    struct nk_text *reason)
{
    char path[ARCHIVE_PATH_SIZE];
    const struct nk_target *target = archive->target;
    return target->ops->remove(target->ctx, archive_path(archive, ARCHIVE_BACKUPS, id, path),
                               reason);
}

bool archive_manifest_has_origin(const Norikv__Internal__V1__Manifest *manifest,
                                 const uint8_t cluster_id[16])
{
    return manifest->origin.len == 16 &&
           nk_cluster_id_descends_from(cluster_id, manifest->origin.data);
}

void archive_manifest_visit(const Norikv__Internal__V1__Manifest *manifest,
                            void (*visit)(void *visitor, uint32_t shard,
                                          const struct archive_object *object),
                            void *visitor)
{
    for (size_t i = 0; i < manifest->n_shards; i++) {
        const Norikv__Internal__V1__ArchivedShard *shard = manifest->shards[i];
        for (size_t f = 0; f < shard->n_files; f++) {
            for (size_t k = 0; k < shard->files[f]->n_objects; k++) {
                struct archive_object object = archive_object_of(shard->files[f]->objects[k]);
                visit(visitor, shard->summary->id, &object);
            }
        }
    }
}
