/* Runs NoriKV's LSM engine, with raftlog as its write-ahead log, on the POSIX environment.
 *
 * The components are connected as in a shardhost. One event loop owns the log and the tables,
 * flushes and compactions run on the background lane with one thread per core, and the log is
 * truncated after each flush. A put is appended to the log and then inserted into the memtable, a
 * get tries memory before reading from disk through a snapshot, and writers honor
 * the engine's throttles.
 *
 * To make the work comparable with RocksDB and LevelDB, the setup differs from a shardhost in these
 * ways:
 *
 *   - The log is synced only with the `sync` option. Otherwise raftlog gets a file system whose
 *     sync does nothing, while the tables still use the real one.
 *   - Without `sync`, each put is a separate group commit that is written before the put returns.
 *     Group commits are padded to whole sectors, so a 290-byte record takes 512 bytes.
 *   - Replayed records are flushed at startup, so that reads begin with an empty memtable.
 *   - The calling thread performs disk reads and log writes itself. The `lanes` option moves reads
 *     and synced commits to the worker lanes, as in a shardhost, which shows the cost of the two
 *     thread handoffs.
 *
 * With `sync`, the first client in the queue acts as the event loop. It writes, syncs and applies
 * all queued puts as one group commit, and then passes that role to the next waiting client. */

#include <pthread.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/codec.h"
#include "common/base/list.h"
#include "common/base/units.h"
#include "services/shardhost/engine/lsm/lsm.h"
#include "services/shardhost/engine/raftlog/raftlog.h"
#include "tests/bench/engine/engine.h"
#include "tests/bench/engine/env.h"

#define SHARD             1
#define TERM              1
#define ENTRY_KIND        1
#define DIRECTORY         "lsm/shard-1"
#define LOG_DIRECTORY     "raft"
#define KEY_SIZE_BYTES    2

/* These values match the defaults of a node. */
#define SEGMENT_BYTES     (128 * NK_MIB)
#define SEGMENTS_RECYCLED 2
#define FILTER_BITS       10
#define TABLE_BYTES       ((size_t)(16 * NK_MIB))
#define SLICE_BYTES       (TABLE_BYTES / 4)

/* Allow one active and one immutable memtable, like the other engines. */
#define MEMTABLES         2

/* A put that is waiting for its group commit. */
struct queued_put {
    struct nk_list link;
    struct nk_bytes key;
    struct nk_bytes value;
    uint64_t index;
    bool done;

    /* Signaled when the put is done or reaches the front of the queue. */
    pthread_cond_t changed;
};

struct engine {
    struct engine_env env;
    struct nk_fs_ops log_ops;
    struct nk_fs log_fs;
    struct lsm_engine *tables;
    struct lsm_db *db;
    struct raftlog *log;

    /* The index of the last log entry. */
    uint64_t index;

    /* The value of `index` when background work was last scheduled. */
    uint64_t written;
    bool sync;
    bool lanes;
    struct nk_buf payload;
    struct nk_job commit;
    enum nk_err commit_err;
    bool commit_done;

    /* Protects the queue and its entries. */
    pthread_mutex_t lock;

    /* The queue of waiting puts. The thread that submitted the first put acts as the event loop. */
    struct nk_list queue;

    /* The other puts in the running group commit. */
    struct nk_list served;
};

/* ---- Background work ---- */

struct work {
    struct nk_job job;
    struct engine *engine;
    enum nk_err err;
};

static void work_run(struct nk_job *job)
{
    struct work *work = NK_CONTAINER_OF(job, struct work, job);
    bool more = false;
    work->err = lsm_work(work->engine->db, SLICE_BYTES, &more);
}

static void check_tables(struct engine *engine, enum nk_err err, const char *what)
{
    if (err != NK_OK) {
        const struct lsm_fault *fault = lsm_last_fault(engine->db);
        bench_fail("norikv: %s: %s, %s %llu", what, nk_err_name(err), fault->file,
                   (unsigned long long)fault->offset);
    }
}

static void work_done(struct nk_job *job)
{
    struct work *work = NK_CONTAINER_OF(job, struct work, job);
    struct engine *engine = work->engine;
    check_tables(engine, work->err, "background work");
    nk_free(work);
    lsm_work_ended(engine->db, nk_mono_us(&engine->env.clock));
    raftlog_release(engine->log, SHARD, lsm_durable(engine->db).index, 0);
}

static void schedule_work(struct engine *engine)
{
    while (lsm_engine_pick(engine->tables, nk_mono_us(&engine->env.clock)) != NULL) {
        struct work *work = nk_alloc_zero(1, sizeof *work);
        work->job = (struct nk_job){.run = work_run, .done = work_done};
        work->engine = engine;
        enum nk_err err = nk_worker_submit(&engine->env.worker, NK_LANE_BACKGROUND, &work->job);

        /* The queue cannot be full, because only a few jobs exist at a time. */
        NK_ASSERT(err == NK_OK);
    }
}

/* Runs one event loop iteration if there have been any writes or job completions. */
static void poll_events(struct engine *engine)
{
    uint64_t wakeups = engine->env.source.ops->wakeups(engine->env.source.ctx);
    if (wakeups == engine->env.wakeups && engine->index == engine->written) {
        return;
    }
    engine->env.wakeups = wakeups;
    engine->written = engine->index;
    (void)engine->env.source.ops->run_done(engine->env.source.ctx);
    schedule_work(engine);
}

static void wait_for(struct engine *engine, const bool *done)
{
    for (poll_events(engine); !*done; poll_events(engine)) {
        engine_env_sleep(&engine->env, UINT64_MAX);
    }
}

static void pause_engine(struct engine *engine, uint64_t us)
{
    poll_events(engine);

    /* A finished read may have released the last reference to obsolete tables. */
    schedule_work(engine);
    uint64_t now_us = nk_mono_us(&engine->env.clock);
    uint64_t next_us = nk_max_u64(lsm_engine_next_us(engine->tables), now_us);
    engine_env_sleep(&engine->env, nk_min_u64(us, next_us - now_us));
    poll_events(engine);
}

/* ---- Write-ahead log ---- */

static enum nk_err no_sync(void *, struct nk_file *)
{
    return NK_OK;
}

static void commit_run(struct nk_job *job)
{
    struct engine *engine = NK_CONTAINER_OF(job, struct engine, commit);
    engine->commit_err = raftlog_write_and_sync(engine->log);
}

static void commit_done(struct nk_job *job)
{
    NK_CONTAINER_OF(job, struct engine, commit)->commit_done = true;
}

/* Writes the staged entries to the log and waits for completion. */
static void write_log(struct engine *engine)
{
    bool begun = raftlog_begin_group_commit(engine->log);
    NK_ASSERT(begun);
    if (engine->lanes && engine->sync) {
        engine->commit_done = false;
        enum nk_err err = nk_worker_submit(&engine->env.worker, NK_LANE_LOG, &engine->commit);
        NK_ASSERT(err == NK_OK);
        wait_for(engine, &engine->commit_done);
    } else {
        commit_run(&engine->commit);
    }
    if (engine->commit_err != NK_OK) {
        const struct raftlog_fault *fault = raftlog_last_fault(engine->log);
        bench_fail("norikv: log write failed: %s, %s %llu: %s", nk_err_name(engine->commit_err),
                   fault->file, (unsigned long long)fault->offset, fault->what);
    }
    raftlog_end_group_commit(engine->log);
}

/* Stages a log entry that consists of a two-byte key size, the key and the value. */
static uint64_t stage_entry(struct engine *engine, struct nk_bytes key, struct nk_bytes value)
{
    nk_buf_clear(&engine->payload);
    nk_put_u16(nk_buf_extend(&engine->payload, KEY_SIZE_BYTES), (uint16_t)key.size);
    nk_buf_append(&engine->payload, key);
    nk_buf_append(&engine->payload, value);
    const struct raftlog_record record = {
        .kind = RAFTLOG_ENTRY,
        .shard = SHARD,
        .term = TERM,
        .index = ++engine->index,
        .entry_kind = ENTRY_KIND,
        .payload = nk_buf_bytes(&engine->payload),
    };
    raftlog_stage(engine->log, &record);
    return record.index;
}

static void apply_entry(struct engine *engine, uint64_t index, struct nk_bytes key,
                        struct nk_bytes value)
{
    const struct lsm_record record = {.key = key, .value = value, .sequence = {TERM, index}};
    lsm_engine_admit_write(engine->tables, key.size + value.size);
    lsm_write(engine->db, &record);
    lsm_commit(engine->db, record.sequence, 0, nk_bytes_of(NULL, 0));
}

/* Applies a log entry during recovery unless the tables already contain it. */
static void replay_entry(void *visitor, const struct raftlog_record *record)
{
    struct engine *engine = visitor;
    if (record->kind != RAFTLOG_ENTRY || record->index <= engine->index) {
        return;
    }
    const uint8_t *data = record->payload.data;
    size_t size = record->payload.size;
    size_t key_size = size >= KEY_SIZE_BYTES ? nk_get_u16(data) : SIZE_MAX;
    if (record->index != engine->index + 1 || key_size > size - KEY_SIZE_BYTES) {
        bench_fail("norikv: log entry %llu is malformed or out of sequence",
                   (unsigned long long)record->index);
    }
    size_t head_size = KEY_SIZE_BYTES + key_size;
    apply_entry(engine, record->index, nk_bytes_of(data + KEY_SIZE_BYTES, key_size),
                nk_bytes_of(data + head_size, size - head_size));
    engine->index = record->index;
}

/* ---- Opening and closing ---- */

static void open_store(struct engine *engine, const struct engine_options *options)
{
    const struct lsm_options tables = {
        .memtable_bytes = options->write_buffer_bytes,
        .write_buffer_total_bytes = MEMTABLES * options->write_buffer_bytes,
        .block_cache_bytes = options->cache_bytes,
        .open_files_max = (size_t)(env_posix_raise_file_limit() / 2),
        .filter_bits_per_key = FILTER_BITS,
        .compression = LSM_COMPRESSION_LZ4,
        .table_bytes = TABLE_BYTES,
        .max_background_jobs = engine->env.worker.background_threads,
    };
    lsm_engine_open(&engine->env.fs, &tables, &engine->tables);
    struct lsm_fault fault;
    enum nk_err err = lsm_open(engine->tables, DIRECTORY, &engine->db, &fault);
    if (err != NK_OK) {
        bench_fail("norikv: cannot open %s: %s", fault.file, nk_err_name(err));
    }
    engine->index = lsm_durable(engine->db).index;
    const struct raftlog_options log = {.segment_bytes = SEGMENT_BYTES,
                                        .recycled_max = SEGMENTS_RECYCLED};
    struct raftlog_fault log_fault;
    err = raftlog_open(&engine->log_fs, LOG_DIRECTORY, &log, replay_entry, engine, &engine->log,
                       &log_fault);
    if (err != NK_OK) {
        bench_fail("norikv: cannot open %s: %s", log_fault.file, log_fault.what);
    }
    raftlog_release(engine->log, SHARD, lsm_durable(engine->db).index, 0);
    lsm_request_flush(engine->db);
    schedule_work(engine);
}

static struct engine *open_engine(const struct engine_options *options)
{
    struct engine *engine = nk_alloc_zero(1, sizeof *engine);
    engine->sync = options->sync;
    engine->lanes = options->lanes;
    engine->commit = (struct nk_job){.run = commit_run, .done = commit_done};
    nk_list_init(&engine->queue);
    nk_list_init(&engine->served);
    int failed = pthread_mutex_init(&engine->lock, NULL);
    NK_ASSERT(failed == 0);
    engine_env_open(&engine->env, options->directory);
    engine->log_ops = *engine->env.fs.ops;
    if (!options->sync) {
        engine->log_ops.sync = no_sync;
    }
    engine->log_fs = (struct nk_fs){&engine->log_ops, engine->env.fs.ctx};
    open_store(engine, options);
    return engine;
}

static void close_engine(struct engine *engine)
{
    /* Close the workers first, because their completion callbacks use the other components. */
    env_posix_worker_close(&engine->env.posix_worker);
    raftlog_close(&engine->log);
    lsm_close(&engine->db);
    lsm_engine_close(&engine->tables);
    env_posix_fs_close(&engine->env.posix_fs);
    nk_buf_deinit(&engine->payload);
    (void)pthread_mutex_destroy(&engine->lock);
    nk_free(engine);
}

/* ---- Writing ---- */

static struct queued_put *first_of(const struct nk_list *list)
{
    return NK_CONTAINER_OF(list->next, struct queued_put, link);
}

static void move_all(struct nk_list *from, struct nk_list *to)
{
    while (!nk_list_empty(from)) {
        struct nk_list *link = from->next;
        nk_list_remove(link);
        nk_list_append(to, link);
    }
}

/* Commits all queued puts as one group. The lock must be held, and is released during the I/O. */
static void serve_queue(struct engine *engine, struct queued_put *own)
{
    move_all(&engine->queue, &engine->served);

    /* Keep this put at the front of the queue, so that new clients wait behind it. */
    nk_list_remove(&own->link);
    nk_list_append(&engine->queue, &own->link);
    (void)pthread_mutex_unlock(&engine->lock);
    own->index = stage_entry(engine, own->key, own->value);
    for (struct nk_list *at = engine->served.next; at != &engine->served; at = at->next) {
        struct queued_put *queued_put = NK_CONTAINER_OF(at, struct queued_put, link);
        queued_put->index = stage_entry(engine, queued_put->key, queued_put->value);
    }
    write_log(engine);
    apply_entry(engine, own->index, own->key, own->value);
    for (struct nk_list *at = engine->served.next; at != &engine->served; at = at->next) {
        struct queued_put *queued_put = NK_CONTAINER_OF(at, struct queued_put, link);
        apply_entry(engine, queued_put->index, queued_put->key, queued_put->value);
    }
    poll_events(engine);
    (void)pthread_mutex_lock(&engine->lock);
    own->done = true;
    nk_list_remove(&own->link);
    while (!nk_list_empty(&engine->served)) {
        struct queued_put *queued_put = first_of(&engine->served);
        nk_list_remove(&queued_put->link);
        queued_put->done = true;
        (void)pthread_cond_signal(&queued_put->changed);
    }
    if (!nk_list_empty(&engine->queue)) {
        (void)pthread_cond_signal(&first_of(&engine->queue)->changed);
    }
}

static void put_synced(struct engine *engine, struct nk_bytes key, struct nk_bytes value)
{
    struct queued_put own = {.key = key, .value = value};
    nk_list_init(&own.link);
    int failed = pthread_cond_init(&own.changed, NULL);
    NK_ASSERT(failed == 0);
    (void)pthread_mutex_lock(&engine->lock);
    nk_list_append(&engine->queue, &own.link);
    while (!own.done && engine->queue.next != &own.link) {
        (void)pthread_cond_wait(&own.changed, &engine->lock);
    }
    if (!own.done) {
        serve_queue(engine, &own);
    }
    (void)pthread_mutex_unlock(&engine->lock);
    (void)pthread_cond_destroy(&own.changed);
}

static void put(struct engine *engine, struct nk_bytes key, struct nk_bytes value)
{
    if (engine->sync) {
        put_synced(engine, key, value);
        return;
    }
    uint64_t index = stage_entry(engine, key, value);
    write_log(engine);
    apply_entry(engine, index, key, value);
    poll_events(engine);
}

static uint64_t put_wait_us(struct engine *engine)
{
    uint64_t now_us = nk_mono_us(&engine->env.clock);
    if (lsm_level0_is_full(engine->db)) {
        return LSM_WRITE_WAIT_US_MAX;
    }
    return nk_max_u64(lsm_engine_debt_wait_us(engine->tables, now_us),
                      lsm_engine_memory_wait_us(engine->tables, 0, now_us));
}

/* ---- Reading ---- */

struct read {
    struct nk_job job;
    struct lsm_snapshot *snapshot;
    struct nk_bytes key;
    struct lsm_entry entry;
    struct nk_buf *out_value;
    enum nk_err err;
    bool done;
};

static void read_run(struct nk_job *job)
{
    struct read *read = NK_CONTAINER_OF(job, struct read, job);
    read->err =
        lsm_snapshot_get(read->snapshot, read->key, LSM_DISK, &read->entry, read->out_value);
}

static void read_done(struct nk_job *job)
{
    NK_CONTAINER_OF(job, struct read, job)->done = true;
}

static enum nk_err get_from_disk(struct engine *engine, struct nk_bytes key,
                                 struct nk_buf *out_value)
{
    struct read read = {
        .job = {.run = read_run, .done = read_done},
        .snapshot = lsm_snapshot_acquire(engine->db),
        .key = key,
        .out_value = out_value,
    };
    if (engine->lanes) {
        enum nk_err err = nk_worker_submit(&engine->env.worker, NK_LANE_READ, &read.job);
        NK_ASSERT(err == NK_OK);
        wait_for(engine, &read.done);
    } else {
        read_run(&read.job);
    }
    lsm_snapshot_release(&read.snapshot);
    return read.err;
}

static bool get(struct engine *engine, struct nk_bytes key, struct nk_buf *out_value)
{
    poll_events(engine);
    struct lsm_entry entry;
    enum nk_err err = lsm_get(engine->db, key, LSM_MEMORY, &entry, out_value);
    if (err == NK_WOULD_BLOCK) {
        err = get_from_disk(engine, key, out_value);
    }
    if (err == NK_NOT_FOUND) {
        return false;
    }
    check_tables(engine, err, "get");
    return true;
}

static size_t scan(struct engine *engine, struct nk_bytes start, size_t count,
                   void (*visit)(void *visitor, struct nk_bytes key, struct nk_bytes value),
                   void *visitor)
{
    poll_events(engine);
    struct lsm_snapshot *snapshot = lsm_snapshot_acquire(engine->db);
    struct lsm_iter *iter = NULL;
    lsm_iter_open(snapshot, start, nk_bytes_of(NULL, 0), &iter);
    size_t seen = 0;
    for (; seen < count; seen++) {
        struct nk_bytes key;
        struct nk_bytes value;
        struct lsm_entry entry;
        enum nk_err err = lsm_iter_next(iter, &key, &entry, &value);
        if (err == NK_NOT_FOUND) {
            break;
        }
        check_tables(engine, err, "iterator");
        visit(visitor, key, value);
    }
    lsm_iter_close(&iter);
    lsm_snapshot_release(&snapshot);
    return seen;
}

/* ---- Statistics ---- */

static bool is_log(const char *path)
{
    return strncmp(path, LOG_DIRECTORY "/", sizeof LOG_DIRECTORY) == 0;
}

static void describe(struct engine *engine)
{
    struct lsm_shape shape;
    lsm_get_shape(engine->db, &shape);
    (void)fprintf(stderr, "norikv\nmemtable=%zu immutable=%zu", shape.memtable_bytes,
                  shape.immutable_count);
    for (size_t i = 0; i < LSM_LEVEL_COUNT; i++) {
        (void)fprintf(stderr, " L%zu=%zu:%" PRIu64, i, shape.levels[i].table_count,
                      shape.levels[i].bytes);
    }
    struct lsm_stats *stats = lsm_engine_stats(engine->tables);
    struct raftlog_stats *log = raftlog_stats(engine->log);
    (void)fprintf(stderr,
                  "\nMB: log %.1f flushed %.1f compacted %.1f; cache hits %llu misses "
                  "%llu\n",
                  (double)nk_counter_get(&log->bytes) / 1e6,
                  (double)nk_counter_get(&stats->flushed_bytes) / 1e6,
                  (double)nk_counter_get(&stats->compacted_bytes) / 1e6,
                  (unsigned long long)nk_counter_get(&stats->cache_hits),
                  (unsigned long long)nk_counter_get(&stats->cache_misses));
}

const struct engine_ops engine_norikv = {
    .name = "norikv",
    .one_thread = true,
    .open = open_engine,
    .close = close_engine,
    .put = put,
    .get = get,
    .scan = scan,
    .put_wait_us = put_wait_us,
    .pause = pause_engine,
    .is_log = is_log,
    .describe = describe,
};
