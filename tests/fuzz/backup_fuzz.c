/* Parses the input as a backup manifest with a valid hash and as a cron expression. A manifest that
 * decodes must round-trip through the encoder, and each object name must identify the operation
 * that the object belongs to. A valid cron expression must have a next occurrence in the future.
 * The input is also parsed as an S3 credentials file, whose values must be safe in a header. */

#include "common/base/assert.h"
#include "services/admin/backup/archive/archive.h"
#include "services/admin/backup/cron.h"
#include "services/admin/backup/target/credentials_file.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

static void check_object(void *visitor, uint32_t shard, const struct archive_object *object)
{
    char name[ARCHIVE_NAME_SIZE];
    archive_object_name(object, name);
    NK_ASSERT(archive_operation_of(name) == object->operation);
    NK_ASSERT(shard < ((const Norikv__V1__Backup *)visitor)->total_shards);
}

static void try_manifest(struct nk_bytes message)
{
    struct nk_buf bytes = {0};
    struct nk_arena arena;
    nk_arena_init(&arena, 4 * NK_KIB, 64 * NK_MIB);
    nk_buf_append(&bytes, nk_bytes_of("NKBACKUP\1\0\0\0", 12));
    nk_buf_append(&bytes, message);
    uint8_t sha256[ARCHIVE_HASH_BYTES];
    archive_hash(nk_buf_bytes(&bytes), sha256);
    nk_buf_append(&bytes, nk_bytes_of(sha256, sizeof sha256));
    Norikv__Internal__V1__Manifest *manifest;
    if (archive_manifest_decode(nk_buf_bytes(&bytes), NULL, &arena, &manifest) == NK_OK) {
        archive_manifest_visit(manifest, check_object, manifest->summary);
        archive_manifest_encode(manifest, NULL, &bytes);
        enum nk_err err = archive_manifest_decode(nk_buf_bytes(&bytes), NULL, &arena, &manifest);
        NK_ASSERT(err == NK_OK);
    }
    nk_arena_deinit(&arena);
    nk_buf_deinit(&bytes);
}

static void try_credentials(struct nk_bytes bytes)
{
    char memory[256];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct credentials credentials = {0};
    if (credentials_file_parse(bytes, &credentials, &reason) == NK_OK) {
        NK_ASSERT(strpbrk(credentials.access_key, "\r\n ,/=") == NULL);
        NK_ASSERT(strpbrk(credentials.session_token, "\r\n ") == NULL);
    }
    credentials_deinit(&credentials);
}

static void try_cron(struct nk_bytes bytes)
{
    const uint64_t now_ms = UINT64_C(1798252200000);
    char expression[128];
    char memory[256];
    struct nk_text text;
    nk_text_init(&text, expression, sizeof expression);
    nk_text_add_bytes(&text, bytes);
    nk_text_init(&text, memory, sizeof memory);
    struct cron cron;
    if (cron_parse(expression, &cron, &text)) {
        NK_ASSERT(cron_next_ms(&cron, now_ms) > now_ms);
        NK_ASSERT(cron_next_ms(&cron, now_ms) != UINT64_MAX);
    }
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    try_manifest(nk_bytes_of(data, size));
    try_credentials(nk_bytes_of(data, size));
    try_cron(nk_bytes_of(data, size));
    return 0;
}
