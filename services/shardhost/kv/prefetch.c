/* Does memory have the records that the apply of a command will look at?  An apply runs on the loop
 * thread, and must not read them from the disk.
 *
 * The answer is a hint.  Commands before this one are not applied yet, so a session may come or go
 * until then, and a cached block may be evicted.  An apply that misses a record says which. */

#include "services/shardhost/kv/kv.h"

#include "common/base/codec.h"
#include "common/base/units.h"

#include "command.h"
#include "expire.h"
#include "restore.h"
#include "session.h"
#include "state.h"

#define NAME_SIZE_BYTES ((size_t)2) /* kv_name_add */

/* A group commit mostly has fewer commands, and each evicts one session. */
#define QUEUE_AHEAD     ((uint64_t)512)
#define QUEUE_STEP      8

static_assert(1 + NK_KEY_BYTES_MAX <= UINT16_MAX, "the size of a name fits");
static_assert(QUEUE_STEP * (NK_IDEMPOTENCY_KEY_BYTES_MAX + 64) < 4 * NK_KIB,
              "a block has more entries of the queue");

static void check_command(struct kv *kv, const struct kv_command *command,
                          struct nk_buf *out_names);
static enum nk_err check_record(struct kv *kv, const struct kv_key *key,
                                struct lsm_entry *out_entry, struct nk_buf *out_names);
static void check_queue(struct kv *kv, const struct kv_stamp *stamp, struct nk_buf *out_names);

enum nk_err kv_prefetch(struct kv *kv, enum kv_op op, const struct kv_stamp *stamp,
                        struct nk_bytes request, struct nk_buf *out_names)
{
    nk_buf_clear(out_names);
    struct kv_command command = {.op = op, .stamp = *stamp};
    nk_arena_reset(kv->arena);
    if (!kv_request_decode(op, request, kv->arena, &command)) {
        return NK_INVALID;
    }
    if (op == KV_OP_CLOCK) {
        return NK_OK;
    }
    if (!kv_request_within_limits(&command)) {
        return NK_INVALID;
    }
    check_command(kv, &command, out_names);
    return out_names->size > 0 ? NK_WOULD_BLOCK : NK_OK;
}

void kv_prefetch_command(struct kv *kv, struct nk_bytes payload, struct nk_buf *out_names)
{
    struct kv_command command;
    nk_arena_reset(kv->arena);
    if (kv_command_decode(payload, kv->arena, &command) == NK_OK && command.op != KV_OP_CLOCK &&
        kv_request_within_limits(&command)) {
        check_command(kv, &command, out_names);
    }
}

static void check_command(struct kv *kv, const struct kv_command *command, struct nk_buf *out_names)
{
    struct kv_key key;
    struct lsm_entry entry;
    for (size_t i = 0; command->restore != NULL && i < command->restore->n_records; i++) {
        kv_restore_key(&key, command->restore->records[i]);
        (void)check_record(kv, &key, &entry, out_names);
    }
    if (kv_session_wanted(command)) {
        kv_key_make(&key, KV_SPACE_SESSION, command->idempotency_key);
        if (check_record(kv, &key, &entry, out_names) == NK_OK &&
            kv_entry_lives(&entry, command->stamp.time.log_ms)) {
            return; /* a retry needs nothing but its session */
        }
        check_queue(kv, &command->stamp, out_names);
    }
    if (kv_depends_on_record(command)) {
        kv_key_make(&key, KV_SPACE_USER, command->key);
        (void)check_record(kv, &key, &entry, out_names);
    }
}

enum nk_err kv_reader_fetch(const struct kv_reader *reader, struct nk_bytes names)
{
    while (names.size > 0) {
        size_t size = nk_get_u16(names.data);
        struct nk_bytes name = nk_bytes_of(names.data + NAME_SIZE_BYTES, size);
        struct lsm_entry entry;
        enum nk_err err = lsm_snapshot_get(reader->snapshot, name, LSM_DISK, &entry, NULL);
        if (err != NK_OK && err != NK_NOT_FOUND) {
            return err;
        }
        size_t passed = NAME_SIZE_BYTES + size;
        names = nk_bytes_of(names.data + passed, names.size - passed);
    }
    return NK_OK;
}

/* Adds the name of the record unless memory has it, or knows that it is missing.  Also after a
 * fault: kv_reader_fetch will meet it again and report it. */
static enum nk_err check_record(struct kv *kv, const struct kv_key *key,
                                struct lsm_entry *out_entry, struct nk_buf *out_names)
{
    enum nk_err err = lsm_get(kv->db, kv_key_bytes(key), LSM_MEMORY, out_entry, NULL);
    if (err != NK_OK && err != NK_NOT_FOUND) {
        kv_name_add(out_names, key);
    }
    return err;
}

static bool check_place(struct kv *kv, uint64_t place, struct nk_buf *out_names)
{
    struct kv_key key;
    struct lsm_entry entry;
    kv_session_queue_key(&key, place);
    enum nk_err err = check_record(kv, &key, &entry, out_names);
    return err == NK_OK || err == NK_NOT_FOUND;
}

/* The sessions that this command may evict, and those that proposed commands before it may.  The
 * entries of the queue are neighbours in the tables, so one of each QUEUE_STEP tells whether memory
 * has the block.  Only where a table begins or ends can a block have fewer, and be missed. */
static void check_queue(struct kv *kv, const struct kv_stamp *stamp, struct nk_buf *out_names)
{
    struct kv_queue *queue = &kv->queue;
    uint64_t first = queue->first;
    if (queue->head.known) {
        if (queue->head.expire_at_ms > stamp->time.log_ms &&
            queue->next - queue->first < stamp->session_count_max) {
            return; /* none is evicted */
        }
        first++;
    }
    uint64_t limit = nk_min_u64(queue->next, first + QUEUE_AHEAD);
    if (first >= limit) {
        return;
    }
    (void)check_place(kv, first, out_names); /* its block may have been evicted since */
    bool all = true;
    uint64_t place = nk_max_u64(first + 1, queue->checked);
    for (; place < limit; place += QUEUE_STEP) {
        all = check_place(kv, place, out_names) && all;
        if (all) {
            queue->checked = place + QUEUE_STEP;
        }
    }
    uint64_t last = queue->next - 1; /* may be in a block of its own */
    if (last < limit && last > first && last + QUEUE_STEP != place) {
        (void)check_place(kv, last, out_names);
    }
}
