/* Opens and reads the state machine, and encodes its state image (FORMAT.md). */

#include "services/shardhost/engine/kv/kv.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/codec.h"
#include "common/base/warm.h"

#include "command.h"
#include "expire.h"
#include "services/shardhost/engine/kv/keyspace/counts.h"

#include "state.h"

/* The second version is used only once the shard has a keyspace or a revision floor, and the third
 * only while a keyspace has a deletion in progress. The fourth has the same fields as the third,
 * and marks a shard that may have lost keyspaces. */
#define STATE_VERSION           7
#define STATE_VERSION_KEYSPACES 8
#define STATE_VERSION_DELETIONS 9
#define STATE_VERSION_LOSS      10
#define DELETIONS_BYTES         ((size_t)24)
#define KEYSPACES_BYTES         ((size_t)56)
#define STATE_BYTES             ((size_t)120)
#define SURVIVOR_BYTES          ((size_t)24)
#define ARENA_CHUNK_BYTES       ((size_t)(64 * NK_KIB))

static_assert(STATE_BYTES + SURVIVOR_BYTES + KEYSPACES_BYTES + DELETIONS_BYTES <=
                  LSM_STATE_BYTES_MAX,
              "the state image must fit in a commit");

/* ---- Open and close ---- */

static struct kv_keyspaces read_keyspaces(struct nk_reader *reader, uint8_t version)
{
    struct kv_keyspaces keyspaces = {0};
    keyspaces.last_id = nk_read_u64(reader);
    keyspaces.closed_id = nk_read_u64(reader);
    keyspaces.floor = (int64_t)nk_read_u64(reader);
    keyspaces.highest_revision = (int64_t)nk_read_u64(reader);
    keyspaces.record_count = nk_read_u64(reader);
    keyspaces.floor_ms = nk_read_u64(reader);
    keyspaces.recovered_id = nk_read_u64(reader);
    keyspaces.may_lack_keyspaces = version == STATE_VERSION_LOSS;
    if (version >= STATE_VERSION_DELETIONS) {
        keyspaces.deletion_count = nk_read_u64(reader);
        keyspaces.deletion_bytes = nk_read_u64(reader);
        keyspaces.measured_bytes = nk_read_u64(reader);
    }
    return keyspaces;
}

bool kv_has_revisions(const struct kv *kv)
{
    return kv->keyspaces.highest_revision != 0;
}

struct kv_keyspaces kv_keyspaces_of_tree(const struct lsm_db *db)
{
    struct lsm_sequence applied;
    struct nk_bytes image;
    lsm_applied(db, &applied, &image);
    uint8_t version = image.size > 0 ? image.data[0] : 0;
    size_t size = KEYSPACES_BYTES + (version >= STATE_VERSION_DELETIONS ? DELETIONS_BYTES : 0);
    if (image.size < STATE_BYTES + size || version < STATE_VERSION_KEYSPACES ||
        version > STATE_VERSION_LOSS) {
        return (struct kv_keyspaces){0};
    }
    struct nk_reader reader = nk_reader_of(nk_bytes_of(image.data + image.size - size, size));
    return read_keyspaces(&reader, version);
}

static enum nk_err state_decode(struct kv *kv, uint64_t applied, struct nk_bytes image);

void kv_arena_init(struct nk_arena *arena)
{
    nk_arena_init(arena, ARENA_CHUNK_BYTES, KV_REQUEST_ARENA_BYTES_MAX);
}

enum nk_err kv_open(struct lsm_db *db, const struct kv_options *options, struct kv **out_kv)
{
    struct kv *kv = nk_alloc_zero(1, sizeof *kv);
    kv->db = db;
    kv->shard = options->shard;
    kv->replica = options->replica;
    kv->independent = true;
    kv->digest.first = 1;
    kv->arena = options->arena;
    nk_buf_init(&kv->scratch);
    nk_map_init(&kv->counts);
    struct lsm_sequence applied;
    struct nk_bytes image;
    lsm_applied(db, &applied, &image);
    enum nk_err err = NK_OK;
    kv->written = applied.index > 0 || image.size > 0;
    if (kv->written) {
        err = state_decode(kv, applied.index, image);
    }
    if (err == NK_OK && kv->time.log_ms < lsm_applied_time_ms(db)) {
        /* The log time in the state image is behind the log time of the LSM tree, so compaction may
         * have dropped records that the state machine still considers live. */
        err = NK_CORRUPT;
    }
    if (err != NK_OK) {
        kv_close(&kv);
        return err;
    }
    *out_kv = kv;
    return NK_OK;
}

void kv_close(struct kv **kv)
{
    if (kv == NULL || *kv == NULL) {
        return;
    }
    nk_buf_deinit(&(*kv)->scratch);
    nk_buf_deinit(&(*kv)->provided);
    keyspace_counts_deinit(&(*kv)->counts);
    nk_free(*kv);
    *kv = NULL;
}

void kv_set_observer(struct kv *kv, struct kv_observer observer)
{
    kv->observer = observer;
}

/* ---- Reading ---- */

bool kv_is_written(const struct kv *kv)
{
    return kv->written;
}

struct kv_time kv_time(const struct kv *kv)
{
    return kv->time;
}

uint64_t kv_expire_max_ms(const struct kv *kv)
{
    return kv->expire_max_ms;
}

struct kv_digest kv_digest(const struct kv *kv)
{
    return kv->digest;
}

uint64_t kv_index_record_count(const struct kv *kv)
{
    return kv->index.added - kv->index.removed;
}

uint64_t kv_user_key_count(const struct kv *kv, const struct lsm_shape *shape)
{
    uint64_t other_count = kv_index_record_count(kv) + kv->keyspaces.record_count;
    return shape->key_count - nk_min_u64(shape->key_count, other_count);
}

/* Converts the result of a tree lookup into the result of a get at log time `time_ms`. */
static enum nk_err read_entry(enum nk_err err, const struct lsm_entry *entry, uint64_t time_ms,
                              struct kv_value *out_value, struct nk_buf *out_bytes)
{
    if (err != NK_OK) {
        return err;
    }
    if (!kv_entry_is_live(entry, time_ms)) {
        if (out_bytes != NULL) {
            nk_buf_clear(out_bytes);
        }
        return NK_NOT_FOUND;
    }
    out_value->version = lsm_entry_version(entry);
    out_value->expire_at_ms = entry->expire_at_ms;
    return NK_OK;
}

static bool key_size_is_valid(struct nk_bytes key)
{
    return key.size >= 1 && key.size <= NK_KEY_BYTES_MAX;
}

enum nk_err kv_get(struct kv *kv, struct nk_bytes key, enum lsm_reach reach,
                   struct kv_value *out_value, struct nk_buf *out_bytes)
{
    if (!key_size_is_valid(key)) {
        return NK_NOT_FOUND;
    }
    struct kv_key name;
    kv_key_make(&name, KV_SPACE_USER, key);
    struct lsm_entry entry;
    enum nk_err err = lsm_get(kv->db, kv_key_bytes(&name), reach, &entry, out_bytes);
    return read_entry(err, &entry, kv->time.log_ms, out_value, out_bytes);
}

void kv_reader_acquire(struct kv *kv, struct kv_reader *out_reader)
{
    out_reader->snapshot = lsm_snapshot_acquire(kv->db);
    out_reader->time_ms = kv->time.log_ms;
    out_reader->keyspaces = kv->keyspaces;
}

void kv_reader_release(struct kv_reader *reader)
{
    if (reader->snapshot != NULL) {
        lsm_report_skipped_records(reader->snapshot);
    }
    lsm_snapshot_release(&reader->snapshot);
}

enum nk_err kv_reader_get(const struct kv_reader *reader, struct nk_bytes key,
                          struct kv_value *out_value, struct nk_buf *out_bytes)
{
    if (!key_size_is_valid(key)) {
        return NK_NOT_FOUND;
    }
    struct kv_key name;
    kv_key_make(&name, KV_SPACE_USER, key);
    struct lsm_entry entry;
    enum nk_err err =
        lsm_snapshot_get(reader->snapshot, kv_key_bytes(&name), LSM_DISK, &entry, out_bytes);
    return read_entry(err, &entry, reader->time_ms, out_value, out_bytes);
}

/* ---- Warming ---- */

void kv_warm(const struct kv *kv)
{
    nk_warm(kv, sizeof *kv);
}

/* Warms the search path of names[i] in a key space of kvs[i]. Skips empty names. */
static void warm_names(const struct kv *const *kvs, enum kv_space space,
                       const struct nk_bytes *names, size_t count)
{
    uint8_t bytes[NK_WARM_GROUP_MAX][1 + WARM_KEY_BYTES_MAX];
    struct nk_bytes keys[NK_WARM_GROUP_MAX] = {0};
    const struct lsm_db *dbs[NK_WARM_GROUP_MAX] = {0};
    size_t found = 0;
    for (size_t i = 0; i < count; i++) {
        size_t size = nk_min_size(names[i].size, WARM_KEY_BYTES_MAX);
        if (size > 0) {
            bytes[found][0] = (uint8_t)space;
            memcpy(&bytes[found][1], names[i].data, size);
            keys[found] = nk_bytes_of(bytes[found], 1 + size);
            dbs[found++] = kvs[i]->db;
        }
    }
    if (found > 0) {
        lsm_warm_keys(dbs, keys, found);
    }
}

void kv_warm_keys(const struct kv *const *kvs, const struct nk_bytes *keys, size_t count)
{
    warm_names(kvs, KV_SPACE_USER, keys, count);
}

void kv_warm_commands(const struct kv *const *kvs, const struct nk_bytes *commands, size_t count)
{
    NK_ASSERT(count <= NK_WARM_GROUP_MAX);
    struct nk_bytes keys[NK_WARM_GROUP_MAX] = {0};
    struct nk_bytes idempotency_keys[NK_WARM_GROUP_MAX] = {0};
    for (size_t i = 0; i < count; i++) {
        kv_command_peek_keys(commands[i], &keys[i], &idempotency_keys[i]);
    }
    kv_warm_keys(kvs, keys, count);
    warm_names(kvs, KV_SPACE_SESSION, idempotency_keys, count);
}

/* ---- Internal record access and the state image ---- */

void kv_write(struct kv *kv, const struct lsm_record *record)
{
    kv->expire_max_ms = nk_max_u64(kv->expire_max_ms, record->expire_at_ms);
    lsm_write(kv->db, record);
}

void kv_key_make(struct kv_key *key, enum kv_space space, struct nk_bytes name)
{
    NK_ASSERT(name.size >= 1);
    NK_ASSERT(name.size <= NK_KEY_BYTES_MAX);
    key->bytes[0] = (uint8_t)space;
    memcpy(key->bytes + 1, name.data, name.size);
    key->size = 1 + name.size;
}

static enum nk_err state_decode(struct kv *kv, uint64_t applied, struct nk_bytes image)
{
    if (image.size > 0 && image.data[0] > STATE_VERSION_LOSS) {
        return NK_FORMAT_TOO_NEW;
    }
    struct nk_reader reader = nk_reader_of(image);
    uint8_t version = nk_read_u8(&reader);
    uint32_t shard = nk_read_u32(&reader);
    kv->time.log_ms = nk_read_u64(&reader);
    kv->time.wall_ms = nk_read_u64(&reader);
    kv->expire_max_ms = nk_read_u64(&reader);
    kv->digest.first = nk_read_u64(&reader);
    kv->digest.hash = nk_read_u64(&reader);
    uint8_t phase = nk_read_u8(&reader);
    kv->restore.phase = (enum kv_phase)phase;
    kv->restore.restored = nk_read_u8(&reader) != 0;
    kv->restore.operation = nk_read_u64(&reader);
    kv->restore.backup = nk_read_u64(&reader);

    kv->index.added = nk_read_u64(&reader);
    kv->index.removed = nk_read_u64(&reader);
    kv->index.cursor.expire_at_ms = nk_read_u64(&reader);
    kv->index.cursor.serial = nk_read_u64(&reader);
    kv->independent = nk_read_u64(&reader) == ~kv->replica;
    kv->divergence.resolved_index = nk_read_u64(&reader);
    uint8_t divergence = nk_read_u8(&reader);
    kv->divergence.state = (enum kv_divergence_state)divergence;
    kv->divergence.command_index = nk_read_u64(&reader);
    if (phase == KV_PHASE_AWAITING) {
        kv->restore.survivor.term = nk_read_u64(&reader);
        kv->restore.survivor.index = nk_read_u64(&reader);
        kv->restore.survivor_wall_ms = nk_read_u64(&reader);
    }
    if (version >= STATE_VERSION_KEYSPACES) {
        kv->keyspaces = read_keyspaces(&reader, version);
    }
    bool complete = !reader.failed && nk_reader_remaining(&reader) == 0;
    bool valid = shard == kv->shard && kv->digest.first > 0 && kv->digest.first <= applied + 1 &&
                 phase <= KV_PHASE_AWAITING && kv->index.removed <= kv->index.added &&
                 divergence <= KV_DIVERGENCE_REBUILD && kv->divergence.resolved_index <= applied &&
                 kv->divergence.command_index <= applied;
    return version >= STATE_VERSION && complete && valid ? NK_OK : NK_CORRUPT;
}

uint64_t kv_expiry_limit_ms(struct nk_bytes image)
{
    /* Nothing may be dropped on the basis of an image that kv_open would reject. */
    if (image.size < STATE_BYTES || image.data[0] < STATE_VERSION ||
        image.data[0] > STATE_VERSION_LOSS) {
        return 0;
    }
    if (nk_get_u64(image.data + 63) == nk_get_u64(image.data + 71)) {
        return UINT64_MAX;
    }
    return nk_max_u64(nk_get_u64(image.data + 79), 1) - 1;
}

/* A snapshot carries the origin to a replica with another ID, which is therefore not independent.
 * Version 0.10.0 stored the ID itself as soon as the digests had matched, which is no evidence
 * about the data, so only the complement is trusted. */
static uint64_t encode_origin(const struct kv *kv)
{
    return kv->independent ? ~kv->replica : 0;
}

void kv_commit(struct kv *kv, struct lsm_sequence version)
{
    if (kv->provided.size > 0) {
        nk_buf_deinit(&kv->provided);
    }
    uint8_t image[STATE_BYTES + SURVIVOR_BYTES + KEYSPACES_BYTES + DELETIONS_BYTES];
    image[0] = STATE_VERSION;
    nk_put_u32(image + 1, kv->shard);
    nk_put_u64(image + 5, kv->time.log_ms);
    nk_put_u64(image + 13, kv->time.wall_ms);
    nk_put_u64(image + 21, kv->expire_max_ms);
    nk_put_u64(image + 29, kv->digest.first);
    nk_put_u64(image + 37, kv->digest.hash);
    image[45] = (uint8_t)kv->restore.phase;
    image[46] = kv->restore.restored;
    nk_put_u64(image + 47, kv->restore.operation);
    nk_put_u64(image + 55, kv->restore.backup);
    nk_put_u64(image + 63, kv->index.added);
    nk_put_u64(image + 71, kv->index.removed);
    nk_put_u64(image + 79, kv->index.cursor.expire_at_ms);
    nk_put_u64(image + 87, kv->index.cursor.serial);
    nk_put_u64(image + 95, encode_origin(kv));
    nk_put_u64(image + 103, kv->divergence.resolved_index);
    image[111] = (uint8_t)kv->divergence.state;
    nk_put_u64(image + 112, kv->divergence.command_index);
    size_t size = STATE_BYTES;
    if (kv->restore.phase == KV_PHASE_AWAITING) {
        nk_put_u64(image + 120, kv->restore.survivor.term);
        nk_put_u64(image + 128, kv->restore.survivor.index);
        nk_put_u64(image + 136, kv->restore.survivor_wall_ms);
        size += SURVIVOR_BYTES;
    }
    if (kv_has_revisions(kv)) {
        image[0] = STATE_VERSION_KEYSPACES;
        nk_put_u64(image + size, kv->keyspaces.last_id);
        nk_put_u64(image + size + 8, kv->keyspaces.closed_id);
        nk_put_u64(image + size + 16, (uint64_t)kv->keyspaces.floor);
        nk_put_u64(image + size + 24, (uint64_t)kv->keyspaces.highest_revision);
        nk_put_u64(image + size + 32, kv->keyspaces.record_count);
        nk_put_u64(image + size + 40, kv->keyspaces.floor_ms);
        nk_put_u64(image + size + 48, kv->keyspaces.recovered_id);
        size += KEYSPACES_BYTES;
    }
    if (kv->keyspaces.deletion_count > 0 || kv->keyspaces.may_lack_keyspaces) {
        NK_ASSERT(kv_has_revisions(kv));
        image[0] = kv->keyspaces.may_lack_keyspaces ? STATE_VERSION_LOSS : STATE_VERSION_DELETIONS;
        nk_put_u64(image + size, kv->keyspaces.deletion_count);
        nk_put_u64(image + size + 8, kv->keyspaces.deletion_bytes);
        nk_put_u64(image + size + 16, kv->keyspaces.measured_bytes);
        size += DELETIONS_BYTES;
    }
    lsm_commit(kv->db, version, kv->time.log_ms, nk_bytes_of(image, size));
}
