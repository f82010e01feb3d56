/* Runs a Raft log on a real disk with two threads. The event loop stages records, releases entries
 * and reads statistics while a worker writes. They synchronize only to hand off a group commit, so
 * ThreadSanitizer reports any other shared state. The test also checks that all acknowledged
 * entries survive a reopen. */

#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

#include "common/base/assert.h"
#include "common/base/buf.h"
#include "common/base/units.h"
#include "common/env_posix/env_posix.h"
#include "services/shardhost/engine/raftlog/raftlog.h"

#define COMMITS       1500
#define SHARDS        16
#define PAYLOAD_BYTES 300

static const struct raftlog_options options = {.segment_bytes = 256 * 1024, .recycled_max = 2};

enum handoff {
    /* The loop owns the log, and no write is pending. */
    HANDOFF_LOOP,
    /* The worker owns the current group commit. */
    HANDOFF_WORKER,
    HANDOFF_QUIT,
};

struct stress {
    struct raftlog *log;
    pthread_mutex_t lock;
    pthread_cond_t changed;

    /* Protected by `lock`. */
    enum handoff handoff;
    uint64_t last[SHARDS];
    uint64_t acknowledged[SHARDS];
    uint64_t seen[SHARDS];
};

static void hand_off(struct stress *stress, enum handoff to)
{
    NK_ASSERT(pthread_mutex_lock(&stress->lock) == 0);
    stress->handoff = to;
    NK_ASSERT(pthread_cond_signal(&stress->changed) == 0);
    NK_ASSERT(pthread_mutex_unlock(&stress->lock) == 0);
}

static bool loop_has_commit(struct stress *stress)
{
    NK_ASSERT(pthread_mutex_lock(&stress->lock) == 0);
    bool has = stress->handoff == HANDOFF_LOOP;
    NK_ASSERT(pthread_mutex_unlock(&stress->lock) == 0);
    return has;
}

static void *run_worker(void *ctx)
{
    struct stress *stress = ctx;
    for (;;) {
        NK_ASSERT(pthread_mutex_lock(&stress->lock) == 0);
        while (stress->handoff == HANDOFF_LOOP) {
            NK_ASSERT(pthread_cond_wait(&stress->changed, &stress->lock) == 0);
        }
        bool quit = stress->handoff == HANDOFF_QUIT;
        NK_ASSERT(pthread_mutex_unlock(&stress->lock) == 0);
        if (quit) {
            return NULL;
        }
        NK_ASSERT(raftlog_write_and_sync(stress->log) == NK_OK);
        hand_off(stress, HANDOFF_LOOP);
    }
}

static void stage(struct stress *stress, uint64_t number)
{
    uint8_t payload[PAYLOAD_BYTES];
    memset(payload, (int)(number % 251), sizeof payload);
    struct raftlog_record record = {
        .kind = number % 17 == 0 ? RAFTLOG_STATE : RAFTLOG_ENTRY,
        .shard = (uint32_t)(number % SHARDS),
        .term = number + 1,
    };
    if (record.kind == RAFTLOG_ENTRY) {
        record.index = ++stress->last[record.shard];
        record.payload = nk_bytes_of(payload, sizeof payload);
    }
    raftlog_stage(stress->log, &record);
}

static void release(struct stress *stress, uint64_t number)
{
    uint32_t shard = (uint32_t)(number % SHARDS);
    uint64_t index = stress->acknowledged[shard];
    raftlog_release(stress->log, shard, index > 50 ? index - 50 : 0, 0);
    uint64_t holder_index;
    if (raftlog_oldest_holder(stress->log, NULL, NULL, &shard, &holder_index)) {
        NK_ASSERT(holder_index <= stress->last[shard]);
    }
}

/* Runs COMMITS group commits, starting each as soon as the previous commit has completed. */
static void run_loop(struct stress *stress)
{
    uint64_t begun[SHARDS] = {0};
    uint64_t number = 0;
    size_t commits = 0;
    bool running = false;
    while (commits < COMMITS || running) {
        if (running && loop_has_commit(stress)) {
            raftlog_end_group_commit(stress->log);
            memcpy(stress->acknowledged, begun, sizeof begun);
            running = false;
            commits++;
        }
        if (!running && commits < COMMITS && raftlog_begin_group_commit(stress->log)) {
            memcpy(begun, stress->last, sizeof begun);
            running = true;
            hand_off(stress, HANDOFF_WORKER);
        }
        if (raftlog_staged_bytes(stress->log) < 64 * NK_KIB) {
            stage(stress, number++);
        }
        release(stress, number);
        NK_ASSERT(nk_gauge_get(&raftlog_stats(stress->log)->segments) > 0);
    }
    hand_off(stress, HANDOFF_QUIT);
}

static void check_record(void *visitor, const struct raftlog_record *record)
{
    struct stress *stress = visitor;
    if (record->kind == RAFTLOG_ENTRY) {
        uint64_t *seen = &stress->seen[record->shard];
        NK_ASSERT(*seen == 0 || record->index == *seen + 1);
        NK_ASSERT(record->payload.size == PAYLOAD_BYTES);
        NK_ASSERT(record->payload.data[0] == (record->term - 1) % 251);
        *seen = record->index;
    }
}

static void add_name(void *visitor, const char *name)
{
    struct nk_buf *names = visitor;
    nk_buf_append(names, nk_bytes_of(name, strlen(name) + 1));
}

static void remove_files(const struct nk_fs *fs, const char *root)
{
    struct nk_buf names = {0};
    NK_ASSERT(nk_fs_list(fs, "raft", add_name, &names) == NK_OK);
    for (size_t at = 0; at < names.size; at += strlen((char *)names.data + at) + 1) {
        char path[300];
        (void)snprintf(path, sizeof path, "raft/%s", (char *)names.data + at);
        NK_ASSERT(nk_fs_remove(fs, path) == NK_OK);
    }
    nk_buf_deinit(&names);
    NK_ASSERT(nk_fs_remove(fs, "raft") == NK_OK);
    NK_ASSERT(rmdir(root) == 0);
}

int main(void)
{
    char root[] = "/tmp/norikv-raftlog-stress-XXXXXX";
    NK_ASSERT(mkdtemp(root) != NULL);
    char memory[200];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct env_posix_fs *posix;
    NK_ASSERT(env_posix_fs_open(root, &posix, &reason) == NK_OK);
    struct nk_fs fs = env_posix_fs(posix);

    static struct stress stress;
    stress.lock = (pthread_mutex_t)PTHREAD_MUTEX_INITIALIZER;
    stress.changed = (pthread_cond_t)PTHREAD_COND_INITIALIZER;
    NK_ASSERT(raftlog_open(&fs, "raft", &options, check_record, &stress, &stress.log, NULL) ==
              NK_OK);
    pthread_t worker;
    NK_ASSERT(pthread_create(&worker, NULL, run_worker, &stress) == 0);
    run_loop(&stress);
    NK_ASSERT(pthread_join(worker, NULL) == 0);
    struct raftlog_stats *stats = raftlog_stats(stress.log);
    (void)printf("%llu records, %llu bytes, %llu syncs, %lld segments\n",
                 (unsigned long long)nk_counter_get(&stats->records),
                 (unsigned long long)nk_counter_get(&stats->bytes),
                 (unsigned long long)nk_counter_get(&stats->syncs),
                 (long long)nk_gauge_get(&stats->segments));
    raftlog_close(&stress.log);

    NK_ASSERT(raftlog_open(&fs, "raft", &options, check_record, &stress, &stress.log, NULL) ==
              NK_OK);
    raftlog_close(&stress.log);
    for (size_t i = 0; i < SHARDS; i++) {
        NK_ASSERT(stress.seen[i] == stress.acknowledged[i]);
    }
    remove_files(&fs, root);
    env_posix_fs_close(&posix);
    return 0;
}
