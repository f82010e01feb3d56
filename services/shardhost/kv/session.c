/* A session consists of two records, which are written atomically with the effect of its command:
 *
 *   's' + idempotency key -> the result, which expires with the session
 *   'q' + position        -> the idempotency key, in a queue ordered from oldest to newest
 *
 * The state image stores both ends of the queue. Creating a session first evicts sessions from the
 * head of the queue if they have expired or if there are too many. At most KV_EVICTED_MAX are
 * evicted at a time, so that lowering the limit does not cause a long pause.
 *
 * Evicting a live session deletes both records. Evicting an expired session deletes only its queue
 * entry, because the expired result is already treated as missing and the idempotency key may
 * belong to a new session by now. */

#include "session.h"

#include "common/base/assert.h"
#include "common/base/codec.h"
#include "common/base/hash.h"

#include "expire.h"

#define SESSION_VERSION       2
#define SESSION_BYTES         ((size_t)76)
#define SESSION_TOMBSTONED    0x01
#define FINGERPRINT_BYTES     ((size_t)16)
#define QUEUE_ENTRY_VERSION   1
#define QUEUE_ENTRY_KEY_START ((size_t)9)

static enum nk_err read_queue(struct kv *kv, uint64_t position, struct kv_queue_entry *out_entry);
static void evict_sessions(struct kv *kv, struct lsm_sequence version,
                           const struct kv_eviction *eviction);
static void write_queue_entry(struct kv *kv, struct lsm_sequence version,
                              struct nk_bytes idempotency_key, uint64_t expire_at_ms);
static void outcome_encode(const struct kv_command *command, const struct kv_result *result,
                           uint8_t out[static SESSION_BYTES]);
static enum nk_err outcome_decode(struct nk_bytes record, struct kv_result *out_result);
static void compute_fingerprint(const struct kv_command *command,
                                uint8_t out[static FINGERPRINT_BYTES]);

bool kv_session_wanted(const struct kv_command *command)
{
    return command->idempotency_key.size > 0 && command->stamp.session_count_max > 0;
}

enum nk_err kv_session_find(struct kv *kv, const struct kv_command *command,
                            struct kv_result *out_result)
{
    struct kv_key key;
    kv_key_make(&key, KV_SPACE_SESSION, command->idempotency_key);
    struct lsm_entry entry;
    enum nk_err err = kv_read(kv, &key, &entry, &kv->scratch);
    if (err != NK_OK) {
        return err;
    }
    if (!kv_entry_is_live(&entry, kv->time.log_ms) ||
        entry.sequence.index <= kv->sessions_after_index) {
        return NK_NOT_FOUND;
    }
    struct kv_result result;
    err = outcome_decode(nk_buf_bytes(&kv->scratch), &result);
    if (err != NK_OK) {
        return err;
    }
    uint8_t fingerprint[FINGERPRINT_BYTES];
    compute_fingerprint(command, fingerprint);
    if (memcmp(fingerprint, kv->scratch.data + 4, sizeof fingerprint) != 0) {
        return NK_INVALID;
    }
    *out_result = result;
    return NK_OK;
}

void kv_session_store(struct kv *kv, struct lsm_sequence version, const struct kv_command *command,
                      const struct kv_result *result, const struct kv_eviction *eviction)
{
    NK_ASSERT(command->stamp.session_count_max > 0);
    NK_ASSERT(!result->replayed);
    evict_sessions(kv, version, eviction);
    uint8_t outcome[SESSION_BYTES];
    outcome_encode(command, result, outcome);
    kv_session_add(kv, version, command->idempotency_key, nk_bytes_of(outcome, sizeof outcome),
                   kv_expire_at(kv->time.log_ms, command->stamp.session_ttl_ms));
}

void kv_session_add(struct kv *kv, struct lsm_sequence version, struct nk_bytes idempotency_key,
                    struct nk_bytes outcome, uint64_t expire_at_ms)
{
    struct kv_key key;
    kv_key_make(&key, KV_SPACE_SESSION, idempotency_key);
    struct lsm_record record = {
        .key = kv_key_bytes(&key),
        .value = outcome,
        .sequence = version,
        .expire_at_ms = expire_at_ms,
    };
    kv_write(kv, &record);
    write_queue_entry(kv, version, idempotency_key, expire_at_ms);
}

static void write_queue_entry(struct kv *kv, struct lsm_sequence version,
                              struct nk_bytes idempotency_key, uint64_t expire_at_ms)
{
    struct kv_key key;
    uint8_t entry[QUEUE_ENTRY_KEY_START + NK_IDEMPOTENCY_KEY_BYTES_MAX];
    entry[0] = QUEUE_ENTRY_VERSION;
    nk_put_u64(entry + 1, expire_at_ms);
    memcpy(entry + QUEUE_ENTRY_KEY_START, idempotency_key.data, idempotency_key.size);
    kv_session_queue_key(&key, kv->queue.next);
    struct lsm_record record = {
        .key = kv_key_bytes(&key),
        .value = nk_bytes_of(entry, QUEUE_ENTRY_KEY_START + idempotency_key.size),
        .sequence = version,
    };
    kv_write(kv, &record);
    kv->queue.next++;
}

void kv_session_queue_key(struct kv_key *key, uint64_t position)
{
    /* Use big-endian encoding so that the keys sort by position. */
    uint8_t name[8];
    for (size_t i = 0; i < sizeof name; i++) {
        name[i] = (uint8_t)(position >> (8 * (sizeof name - 1 - i)));
    }
    kv_key_make(key, KV_SPACE_QUEUE, nk_bytes_of(name, sizeof name));
}

/* ---- Eviction ---- */

enum nk_err kv_session_plan_eviction(struct kv *kv, const struct kv_command *command,
                                     struct kv_eviction *out_eviction)
{
    const struct kv_queue *queue = &kv->queue;
    struct kv_queue_entry *entry = out_eviction->entries;
    entry[0] = queue->head;
    for (size_t i = 0;; i++) {
        out_eviction->count = i;
        uint64_t position = queue->first + i;
        if (i == KV_EVICTED_MAX || position == queue->next) {
            return NK_OK;
        }
        enum nk_err err = entry[i].known ? NK_OK : read_queue(kv, position, &entry[i]);
        if (err != NK_OK) {
            return err;
        }
        bool expired = entry[i].expire_at_ms <= kv->time.log_ms;
        if (!expired && queue->next - position < command->stamp.session_count_max) {
            return NK_OK;
        }
        entry[i + 1].known = false;
    }
}

static enum nk_err read_queue(struct kv *kv, uint64_t position, struct kv_queue_entry *out_entry)
{
    struct kv_key key;
    kv_session_queue_key(&key, position);
    struct lsm_entry entry;
    enum nk_err err = kv_read(kv, &key, &entry, &kv->scratch);
    if (err == NK_NOT_FOUND || (err == NK_OK && entry.tombstone)) {
        /* According to the state image, this entry must exist. */
        return NK_CORRUPT;
    }
    if (err != NK_OK) {
        return err;
    }
    return kv_session_decode_queue(nk_buf_bytes(&kv->scratch), out_entry);
}

enum nk_err kv_session_decode_queue(struct nk_bytes record, struct kv_queue_entry *out_entry)
{
    if (record.size > 0 && record.data[0] > QUEUE_ENTRY_VERSION) {
        return NK_FORMAT_TOO_NEW;
    }
    if (record.size <= QUEUE_ENTRY_KEY_START || record.data[0] != QUEUE_ENTRY_VERSION ||
        record.size > QUEUE_ENTRY_KEY_START + NK_IDEMPOTENCY_KEY_BYTES_MAX) {
        return NK_CORRUPT;
    }
    out_entry->expire_at_ms = nk_get_u64(record.data + 1);
    out_entry->key_size = record.size - QUEUE_ENTRY_KEY_START;
    memcpy(out_entry->key, record.data + QUEUE_ENTRY_KEY_START, out_entry->key_size);
    out_entry->known = true;
    return NK_OK;
}

static void write_tombstone(struct kv *kv, const struct kv_key *key, struct lsm_sequence version)
{
    struct lsm_record record = {.key = kv_key_bytes(key), .sequence = version, .tombstone = true};
    lsm_write(kv->db, &record);
}

static void evict_sessions(struct kv *kv, struct lsm_sequence version,
                           const struct kv_eviction *eviction)
{
    struct kv_queue *queue = &kv->queue;
    struct kv_key key;
    for (size_t i = 0; i < eviction->count; i++) {
        const struct kv_queue_entry *entry = &eviction->entries[i];
        NK_ASSERT(entry->known);
        if (entry->expire_at_ms > kv->time.log_ms) {
            kv_key_make(&key, KV_SPACE_SESSION, nk_bytes_of(entry->key, entry->key_size));
            write_tombstone(kv, &key, version);
        }
        kv_session_queue_key(&key, queue->first);
        write_tombstone(kv, &key, version);
        queue->first++;
    }
    NK_ASSERT(queue->first <= queue->next);
    queue->head = eviction->entries[eviction->count];
}

/* ---- Result encoding ---- */

static void put_version(uint8_t *out, struct lsm_sequence version)
{
    nk_put_u64(out, version.term);
    nk_put_u64(out + 8, version.index);
}

static struct lsm_sequence get_version(const uint8_t *in)
{
    struct lsm_sequence version = {nk_get_u64(in), nk_get_u64(in + 8)};
    return version;
}

static void outcome_encode(const struct kv_command *command, const struct kv_result *result,
                           uint8_t out[static SESSION_BYTES])
{
    out[0] = SESSION_VERSION;
    out[1] = result->tombstoned ? SESSION_TOMBSTONED : 0;
    nk_put_u16(out + 2, (uint16_t)result->err);
    compute_fingerprint(command, out + 4);
    put_version(out + 20, result->version);
    put_version(out + 36, result->found);
    put_version(out + 52, result->expected);
    nk_put_u64(out + 68, nk_xxh64(command->key, 0));
}

static enum nk_err outcome_decode(struct nk_bytes record, struct kv_result *out_result)
{
    if (record.size > 0 && record.data[0] > SESSION_VERSION) {
        return NK_FORMAT_TOO_NEW;
    }
    bool complete = record.size == SESSION_BYTES && record.data[0] == SESSION_VERSION;
    if (!complete || (record.data[1] & ~SESSION_TOMBSTONED) != 0) {
        return NK_CORRUPT;
    }
    enum nk_err err = (enum nk_err)nk_get_u16(record.data + 2);
    if (err != NK_OK && err != NK_CONFLICT && err != NK_EXISTS) {
        return NK_CORRUPT;
    }
    struct kv_result result = {.err = err, .replayed = true};
    result.tombstoned = (record.data[1] & SESSION_TOMBSTONED) != 0;
    result.version = get_version(record.data + 20);
    result.found = get_version(record.data + 36);
    result.expected = get_version(record.data + 52);
    *out_result = result;
    return NK_OK;
}

bool kv_session_check_outcome(struct nk_bytes record, uint64_t *out_key_hash)
{
    struct kv_result result;
    *out_key_hash = record.size == SESSION_BYTES ? nk_get_u64(record.data + 68) : 0;
    return outcome_decode(record, &result) == NK_OK;
}

/* Computes the fingerprint of a request. It hashes the decoded fields rather than the bytes,
 * because a client may encode the same request with a different field order. */
static void compute_fingerprint(const struct kv_command *command,
                                uint8_t out[static FINGERPRINT_BYTES])
{
    for (uint64_t seed = 0; seed < FINGERPRINT_BYTES / 8; seed++) {
        uint8_t fields[58];
        fields[0] = (uint8_t)command->op;
        fields[1] = command->has_if_match;
        nk_put_u64(fields + 2, command->if_match.term);
        nk_put_u64(fields + 10, command->if_match.index);
        nk_put_u64(fields + 18, command->ttl_ms);
        nk_put_u64(fields + 26, command->key.size);
        nk_put_u64(fields + 34, nk_xxh64(command->key, seed));
        nk_put_u64(fields + 42, command->value.size);
        nk_put_u64(fields + 50, nk_xxh64(command->value, seed));
        nk_put_u64(out + 8 * seed, nk_xxh64(nk_bytes_of(fields, sizeof fields), seed));
    }
}
