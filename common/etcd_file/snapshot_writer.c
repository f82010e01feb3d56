#include "etcd_file.h"

#include <openssl/evp.h>
#include <openssl/sha.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "proto/etcd/v3/mvcc.pb-c.h"
#include "proto/frame.h"
#include "proto/wire.h"

typedef Norikv__V1__ExportKeyspaceResponse export_page;

/* All buckets of etcd, in the order of their names. */
static const char *const bucket_names[] = {
    "alarm", "auth",  "authRoles", "authUsers",       "cluster",
    "key",   "lease", "members",   "members_removed", "meta",
};
constexpr size_t BUCKET_COUNT = NK_COUNT_OF(bucket_names);
constexpr size_t KEY_BUCKET = 5;
constexpr size_t LEASE_BUCKET = 6;
constexpr size_t META_BUCKET = 9;

/* The limit on each number in a response keeps the sums within the limit of bolt_writer_init. */
constexpr uint64_t KEY_BYTES_MAX = (uint64_t)1 << 42;
constexpr uint64_t ENTRY_COUNT_MAX = (uint64_t)1 << 35;

/* The stages follow each other in this order. */
enum writer_stage { WRITER_MEASURING, WRITER_LEASES, WRITER_KEYS, WRITER_COMPLETE };

struct etcd_snapshot_writer {
    enum writer_stage stage;

    /* What the responses have announced, minus what has been written. */
    uint64_t key_count;
    uint64_t key_bytes;
    uint64_t lease_count;
    int64_t revision;

    /* The last lease and the position of the last key that have been written, or zeros. */
    uint64_t last_lease;
    int64_t last_revision;
    uint64_t last_number;

    struct bolt_writer file;
    uint64_t root_pages[BUCKET_COUNT];
    EVP_MD_CTX *digest;
};

struct etcd_snapshot_writer *etcd_snapshot_writer_new()
{
    struct etcd_snapshot_writer *writer = nk_alloc_zero(1, sizeof *writer);
    writer->digest = EVP_MD_CTX_new();
    int result =
        writer->digest != nullptr ? EVP_DigestInit_ex(writer->digest, EVP_sha256(), nullptr) : 0;
    NK_ASSERT(result == 1);
    return writer;
}

void etcd_snapshot_writer_free(struct etcd_snapshot_writer **writer)
{
    if (*writer != nullptr) {
        bolt_writer_deinit(&(*writer)->file);
        EVP_MD_CTX_free((*writer)->digest);
        nk_free(*writer);
        *writer = nullptr;
    }
}

uint64_t etcd_snapshot_writer_remaining_bytes(const struct etcd_snapshot_writer *writer)
{
    return writer->file.file_bytes - writer->file.written_bytes +
           (writer->stage != WRITER_COMPLETE ? SHA256_DIGEST_LENGTH : 0);
}

static void put_big_endian(uint8_t *out, uint64_t value)
{
    nk_put_u64(out, __builtin_bswap64(value));
}

static void put_revision(uint8_t out[static ETCD_REVISION_BYTES], int64_t revision, uint64_t number)
{
    put_big_endian(out, (uint64_t)revision);
    out[8] = '_';
    put_big_endian(out + 9, number);
}

static bool measure_page(struct etcd_snapshot_writer *writer, const export_page *page)
{
    writer->key_count = page->key_count;
    writer->lease_count = page->lease_count;
    writer->key_bytes += nk_min_u64(page->measured_bytes, KEY_BYTES_MAX);
    return writer->key_bytes < KEY_BYTES_MAX && page->key_count < ENTRY_COUNT_MAX &&
           page->lease_count < ENTRY_COUNT_MAX;
}

static void start_file(struct etcd_snapshot_writer *writer, struct nk_buf *out)
{
    /* The three further entries are those of finish_file. */
    uint64_t bytes = writer->key_bytes +
                     writer->key_count * bolt_entry_bytes(ETCD_REVISION_BYTES, 0) +
                     writer->lease_count * bolt_entry_bytes(8, 2 * WIRE_HEADER_BYTES_MAX) +
                     3 * bolt_entry_bytes(BOLT_WRITER_KEY_BYTES_MAX, ETCD_REVISION_BYTES);
    bolt_writer_init(&writer->file, BUCKET_COUNT, bytes, out);
    writer->stage = WRITER_LEASES;
}

static bool add_lease(struct etcd_snapshot_writer *writer, const Norikv__V1__ImportedLease *lease,
                      struct nk_buf *out)
{
    if (writer->stage != WRITER_LEASES || writer->lease_count == 0 ||
        (uint64_t)lease->id <= writer->last_lease) {
        return false;
    }
    writer->lease_count--;
    writer->last_lease = (uint64_t)lease->id;
    uint8_t key[8];
    put_big_endian(key, writer->last_lease);
    uint8_t value[2 * WIRE_HEADER_BYTES_MAX];
    size_t size = wire_put_header(value, 1, WIRE_VARINT, writer->last_lease);
    size += wire_put_header(value + size, 2, WIRE_VARINT, (uint64_t)lease->ttl_s);
    bolt_writer_add(&writer->file, nk_bytes_of(key, sizeof key), nk_bytes_of(value, size), out);
    return true;
}

/* `packed` is a scratch buffer. */
static bool add_key(struct etcd_snapshot_writer *writer, const Norikv__V1__ImportedKey *key,
                    struct nk_buf *packed, struct nk_buf *out)
{
    Mvccpb__KeyValue kv = MVCCPB__KEY_VALUE__INIT;
    kv.key = key->key;
    kv.create_revision = key->create_revision;
    kv.mod_revision = key->mod_revision;
    kv.version = key->version;
    kv.value = key->value;
    kv.lease = key->lease;
    nk_buf_clear(packed);
    nk_pack(&kv.base, packed);
    if (writer->key_count == 0 || packed->size > writer->key_bytes || kv.mod_revision < 1 ||
        kv.mod_revision < writer->last_revision || kv.mod_revision > writer->revision) {
        return false;
    }
    writer->key_count--;
    writer->key_bytes -= packed->size;
    writer->last_number = kv.mod_revision == writer->last_revision ? writer->last_number + 1 : 0;
    writer->last_revision = kv.mod_revision;
    uint8_t position[ETCD_REVISION_BYTES];
    put_revision(position, writer->last_revision, writer->last_number);
    bolt_writer_add(&writer->file, nk_bytes_of(position, sizeof position), nk_buf_bytes(packed),
                    out);
    return true;
}

static void finish_file(struct etcd_snapshot_writer *writer, struct nk_buf *out)
{
    struct bolt_writer *file = &writer->file;
    uint8_t deletion[ETCD_REVISION_BYTES + 1] = {[ETCD_REVISION_BYTES] = 't'};
    put_revision(deletion, writer->revision, 0);

    /* etcdutl takes the revision from the last record. This one deletes the empty key, which
     * cannot exist. */
    if (writer->last_revision < writer->revision) {
        bolt_writer_add(file, nk_bytes_of(deletion, sizeof deletion), nk_bytes_of("", 0), out);
    }
    writer->root_pages[KEY_BUCKET] = bolt_writer_end_bucket(file, out);

    struct nk_bytes revision = nk_bytes_of(deletion, ETCD_REVISION_BYTES);
    bolt_writer_add(file, nk_bytes_of_string("finishedCompactRev"), revision, out);
    bolt_writer_add(file, nk_bytes_of_string("scheduledCompactRev"), revision, out);
    writer->root_pages[META_BUCKET] = bolt_writer_end_bucket(file, out);

    for (size_t i = 0; i < BUCKET_COUNT; i++) {
        if (writer->root_pages[i] == 0) {
            writer->root_pages[i] = bolt_writer_end_bucket(file, out);
        }
    }
    bolt_writer_finish(file, bucket_names, writer->root_pages, BUCKET_COUNT, out);
    writer->stage = WRITER_COMPLETE;
}

static bool write_page(struct etcd_snapshot_writer *writer, const export_page *page,
                       struct nk_buf *out)
{
    bool is_last = page->cursor == nullptr;
    if (writer->stage == WRITER_MEASURING) {
        if (!measure_page(writer, page)) {
            return false;
        }
        if (page->n_leases > 0 || page->n_keys > 0 || is_last) {
            start_file(writer, out);
        }
    }
    bool ok = true;
    for (size_t i = 0; i < page->n_leases && ok; i++) {
        ok = add_lease(writer, page->leases[i], out);
    }
    if (writer->stage == WRITER_LEASES && (page->n_keys > 0 || is_last)) {
        writer->root_pages[LEASE_BUCKET] = bolt_writer_end_bucket(&writer->file, out);
        writer->stage = WRITER_KEYS;
    }
    struct nk_buf packed = {};
    for (size_t i = 0; i < page->n_keys && ok; i++) {
        ok = add_key(writer, page->keys[i], &packed, out);
    }
    nk_buf_deinit(&packed);
    if (!ok || !is_last) {
        return ok;
    }
    if (writer->key_count > 0 || writer->key_bytes > 0 || writer->lease_count > 0) {
        return false;
    }
    finish_file(writer, out);
    return true;
}

enum nk_err etcd_snapshot_writer_add(struct etcd_snapshot_writer *writer, const export_page *page,
                                     struct nk_buf *out)
{
    NK_ASSERT(writer->stage != WRITER_COMPLETE);
    if (page->revision < 1 || (writer->revision != 0 && page->revision != writer->revision)) {
        return NK_CORRUPT;
    }
    writer->revision = page->revision;
    size_t start = out->size;
    if (!write_page(writer, page, out)) {
        return NK_CORRUPT;
    }
    if (out->size > start) {
        int result = EVP_DigestUpdate(writer->digest, out->data + start, out->size - start);
        NK_ASSERT(result == 1);
    }
    if (writer->stage == WRITER_COMPLETE) {
        int result =
            EVP_DigestFinal_ex(writer->digest, nk_buf_extend(out, SHA256_DIGEST_LENGTH), nullptr);
        NK_ASSERT(result == 1);
    }
    return NK_OK;
}
