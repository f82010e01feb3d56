#include "services/admin/backup/archive/archive.h"

#include <inttypes.h>
#include <stdio.h>

#include <openssl/evp.h>

#include "keys.h"
#include "names.h"
#include "common/base/assert.h"
#include "common/secret/secret.h"

static const char digits[] = "0123456789abcdef";

void archive_init(struct archive *archive, const struct nk_target *target,
                  const uint8_t cluster_id[16])
{
    archive->target = target;
    nk_hex_encode(nk_bytes_of(cluster_id, 16), archive->cluster_id);
}

const char *archive_path(const struct archive *archive, const char *directory, const char *name,
                         char out[ARCHIVE_PATH_SIZE])
{
    (void)snprintf(out, ARCHIVE_PATH_SIZE, "%s/%s%s%s", archive->cluster_id, directory,
                   name[0] != '\0' ? "/" : "", name);
    return out;
}

/* OpenSSL uses the SHA instructions of the CPU, whereas libsodium does not. */
void archive_hash(struct nk_bytes data, uint8_t out_sha256[ARCHIVE_HASH_BYTES])
{
    int result = EVP_Digest(data.data, data.size, out_sha256, NULL, EVP_sha256(), NULL);
    NK_ASSERT(result == 1);
}

void archive_keyed_hash(const struct nk_cipher *cipher, struct nk_bytes data,
                        uint8_t out_hash[ARCHIVE_HASH_BYTES])
{
    uint8_t sha256[ARCHIVE_HASH_BYTES];
    archive_hash(data, sha256);
    nk_cipher_identify(cipher, sha256, out_hash);
}

static struct nk_cipher cipher_of(const struct archive *archive,
                                  const struct archive_object *object)
{
    struct nk_cipher cipher;
    bool found =
        archive_find_cipher(archive->target->keys, object->key_id, ARCHIVE_CONTENT_OBJECT, &cipher);
    NK_ASSERT(found);
    return cipher;
}

struct archive_object archive_object_for(const struct archive *archive, struct nk_bytes data)
{
    struct archive_object object = {.key_id = archive_key_id(archive->target->keys, 0)};
    if (object.key_id == 0) {
        archive_hash(data, object.hash);
    } else {
        struct nk_cipher cipher = cipher_of(archive, &object);
        archive_keyed_hash(&cipher, data, object.hash);
    }
    return object;
}

struct archive_object archive_object_of(const Norikv__Internal__V1__ArchivedObject *message)
{
    struct archive_object object = {.key_id = message->key_id, .operation = message->operation};
    memcpy(object.hash, message->hash.data, ARCHIVE_HASH_BYTES);
    return object;
}

void archive_object_name(const struct archive_object *object, char out[ARCHIVE_NAME_SIZE])
{
    const size_t size = 2 * ARCHIVE_HASH_BYTES;
    nk_hex_encode(nk_bytes_of(object->hash, ARCHIVE_HASH_BYTES), out);
    (void)snprintf(out + size, ARCHIVE_NAME_SIZE - size, "-%" PRIu64, object->operation);
}

bool archive_object_parse(const char *name, struct archive_object *out_object)
{
    const size_t size = 2 * ARCHIVE_HASH_BYTES;
    if (strspn(name, digits) != size || name[size] != '-' ||
        !nk_hex_decode(name, ARCHIVE_HASH_BYTES, out_object->hash)) {
        return false;
    }
    return nk_text_parse_u64(nk_bytes_of_string(name + size + 1), &out_object->operation);
}

static const char *object_path(const struct archive *archive, const struct archive_object *object,
                               char out[ARCHIVE_PATH_SIZE])
{
    char name[ARCHIVE_NAME_SIZE];
    archive_object_name(object, name);
    return archive_path(archive, ARCHIVE_OBJECTS, name, out);
}

enum nk_err archive_object_put(const struct archive *archive, const struct archive_object *object,
                               struct nk_bytes data, struct nk_text *reason)
{
    char path[ARCHIVE_PATH_SIZE];
    const struct nk_target *target = archive->target;
    struct nk_buf ciphertext = {0};
    if (object->key_id != 0) {
        struct nk_cipher cipher = cipher_of(archive, object);
        nk_cipher_encrypt(&cipher, object->hash, data, &ciphertext);
        data = nk_buf_bytes(&ciphertext);
    }
    enum nk_err err =
        target->ops->put(target->ctx, object_path(archive, object, path), data, NULL, reason);
    nk_buf_deinit(&ciphertext);
    return err;
}

/* Returns whether `data` is the stored form of the object, and decrypts it in place. */
static bool verify_and_decrypt(const struct archive *archive, const struct archive_object *object,
                               struct nk_buf *data)
{
    if (object->key_id != 0) {
        struct nk_cipher cipher = cipher_of(archive, object);
        return nk_cipher_decrypt(&cipher, object->hash, data);
    }
    uint8_t sha256[ARCHIVE_HASH_BYTES];
    archive_hash(nk_buf_bytes(data), sha256);
    return memcmp(sha256, object->hash, sizeof sha256) == 0;
}

enum nk_err archive_object_get(const struct archive *archive, const struct archive_object *object,
                               size_t size_max, struct nk_buf *out_data, struct nk_text *reason)
{
    char path[ARCHIVE_PATH_SIZE];
    const struct nk_target *target = archive->target;
    size_max += object->key_id != 0 ? NK_CIPHER_TAG_BYTES : 0;
    enum nk_err err = target->ops->get(target->ctx, object_path(archive, object, path), size_max,
                                       out_data, NULL, reason);
    if (err == NK_OK) {
        if (verify_and_decrypt(archive, object, out_data)) {
            return NK_OK;
        }
    } else if (err != NK_NOT_FOUND && err != NK_TOO_LARGE && err != NK_CORRUPT) {
        return err;
    }
    nk_text_init(reason, reason->data, reason->capacity);
    nk_text_printf(reason, "%s%s", path, err == NK_NOT_FOUND ? " is missing" : " is corrupt");
    return NK_CORRUPT;
}

enum nk_err archive_object_find(const struct archive *archive, const char *name,
                                struct archive_lifetime *out_lifetime, struct nk_text *reason)
{
    char path[ARCHIVE_PATH_SIZE];
    struct nk_buf data = {0};
    struct nk_target_progress progress = {0};
    const struct nk_target *target = archive->target;

    /* A size limit of zero avoids downloading the object. */
    enum nk_err err =
        target->ops->get(target->ctx, archive_path(archive, ARCHIVE_OBJECTS, name, path), 0, &data,
                         &progress, reason);
    nk_buf_deinit(&data);
    err = err == NK_TOO_LARGE ? NK_OK : err;
    *out_lifetime = err == NK_OK
                        ? (struct archive_lifetime){progress.expires_ms, progress.locked_for_ms}
                        : (struct archive_lifetime){0};
    if (err == NK_OK || err == NK_NOT_FOUND || err == NK_AWAITING_RESTORE) {
        nk_text_init(reason, reason->data, reason->capacity);
    }
    return err;
}

enum nk_err archive_object_mark(const struct archive *archive, const char *name,
                                enum archive_mark mark, bool is_set, struct nk_text *reason)
{
    char path[ARCHIVE_PATH_SIZE];
    const struct nk_target *target = archive->target;
    (void)archive_path(
        archive, mark == ARCHIVE_MARK_CORRUPT ? ARCHIVE_CORRUPTION_MARKS : ARCHIVE_ARCHIVAL_MARKS,
        name, path);
    return is_set ? target->ops->put(target->ctx, path, (struct nk_bytes){0}, NULL, reason)
                  : target->ops->remove(target->ctx, path, reason);
}

/* The marker is stored alongside the objects, so that the garbage collection at the end of the
 * operation removes it. */
static const char *marker_path(const struct archive *archive, uint64_t operation,
                               char out[ARCHIVE_PATH_SIZE])
{
    char name[ARCHIVE_NAME_SIZE];
    (void)snprintf(name, sizeof name, "marker-%" PRIu64, operation);
    return archive_path(archive, ARCHIVE_OBJECTS, name, out);
}

enum nk_err archive_marker_put(const struct archive *archive, uint64_t operation,
                               struct archive_lifetime *out_lifetime, struct nk_text *reason)
{
    char path[ARCHIVE_PATH_SIZE];
    struct nk_target_progress upload = {0};
    const struct nk_target *target = archive->target;
    enum nk_err err = target->ops->put(target->ctx, marker_path(archive, operation, path),
                                       (struct nk_bytes){0}, &upload, reason);

    /* S3 reports a lock only in the response to a download. A size limit of zero would request the
     * first byte, which the marker lacks. */
    struct nk_target_progress download = {0};
    struct nk_buf data = {0};
    err = err == NK_OK ? target->ops->get(target->ctx, path, 1, &data, &download, reason) : err;
    nk_buf_deinit(&data);
    if (err == NK_NOT_FOUND) {
        nk_text_init(reason, reason->data, reason->capacity);
        nk_text_printf(reason, "%s has disappeared from the target %s", path, target->name);
        err = NK_IO;
    }
    *out_lifetime = (struct archive_lifetime){upload.expires_ms, download.locked_for_ms};
    return err;
}

enum nk_err archive_marker_find(const struct archive *archive, uint64_t operation,
                                struct nk_text *reason)
{
    char path[ARCHIVE_PATH_SIZE];
    struct nk_buf data = {0};
    const struct nk_target *target = archive->target;
    enum nk_err err = target->ops->get(target->ctx, marker_path(archive, operation, path), 0, &data,
                                       NULL, reason);
    nk_buf_deinit(&data);
    return err;
}

#define TOKEN_TEXT_SIZE ((size_t)24)

static const char *token_path(const struct archive *archive, enum archive_token_file file,
                              char out[ARCHIVE_PATH_SIZE])
{
    static const char *const names[] = {
        [ARCHIVE_TOKEN_CANDIDATE] = "candidate",
        [ARCHIVE_TOKEN_WRITER] = "writer",
        [ARCHIVE_TOKEN_NOTICE] = "second-writer",
    };
    return archive_path(archive, names[file], "", out);
}

enum nk_err archive_token_put(const struct archive *archive, enum archive_token_file file,
                              uint64_t token, struct nk_text *reason)
{
    char path[ARCHIVE_PATH_SIZE];
    char text[TOKEN_TEXT_SIZE];
    const struct nk_target *target = archive->target;
    (void)snprintf(text, sizeof text, "%" PRIu64, token);
    return target->ops->put(target->ctx, token_path(archive, file, path), nk_bytes_of_string(text),
                            NULL, reason);
}

enum nk_err archive_token_get(const struct archive *archive, enum archive_token_file file,
                              uint64_t *out_token, struct nk_text *reason)
{
    char path[ARCHIVE_PATH_SIZE];
    struct nk_buf data = {0};
    const struct nk_target *target = archive->target;
    enum nk_err err = target->ops->get(target->ctx, token_path(archive, file, path),
                                       TOKEN_TEXT_SIZE, &data, NULL, reason);
    if (err == NK_TOO_LARGE ||
        (err == NK_OK && !nk_text_parse_u64(nk_buf_bytes(&data), out_token))) {
        *out_token = UINT64_MAX;
        err = NK_OK;
    }
    nk_buf_deinit(&data);

    /* An archived token is too old to show that another cluster is writing. */
    err = err == NK_AWAITING_RESTORE ? NK_NOT_FOUND : err;
    if (err == NK_OK || err == NK_NOT_FOUND || err == NK_CORRUPT) {
        nk_text_init(reason, reason->data, reason->capacity);
    }
    if (err == NK_CORRUPT) {
        nk_text_printf(reason, "the target cannot read %s; if the error persists, delete that file",
                       path);
        return NK_IO;
    }
    return err;
}
