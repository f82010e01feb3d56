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

#include "expire.h"
#include "outcome.h"

#define QUEUE_ENTRY_VERSION   1
#define QUEUE_ENTRY_KEY_START ((size_t)9)

static enum nk_err read_queue(struct kv *kv, uint64_t position, struct kv_queue_entry *out_entry);
static void evict_sessions(struct kv *kv, struct lsm_sequence version,
                           const struct kv_eviction *eviction);
static void write_queue_entry(struct kv *kv, struct lsm_sequence version,
                              struct nk_bytes idempotency_key, uint64_t expire_at_ms);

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
    return kv_outcome_decode(nk_buf_bytes(&kv->scratch), command, out_result);
}

void kv_session_store(struct kv *kv, struct lsm_sequence version, const struct kv_command *command,
                      const struct kv_result *result, const struct kv_eviction *eviction)
{
    NK_ASSERT(command->stamp.session_count_max > 0);
    NK_ASSERT(!result->replayed);
    evict_sessions(kv, version, eviction);
    nk_buf_clear(&kv->scratch);
    kv_outcome_encode(command, result, &kv->scratch);
    kv_session_add(kv, version, command->idempotency_key, nk_buf_bytes(&kv->scratch),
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
    uint8_t name[8];
    kv_put_ordered_u64(name, position);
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

uint64_t kv_oldest_session_expiry_ms(const struct kv *kv, uint64_t count_max)
{
    const struct kv_queue *queue = &kv->queue;
    bool is_full = queue->next - queue->first >= count_max;
    return is_full && queue->head.known ? queue->head.expire_at_ms : 0;
}
