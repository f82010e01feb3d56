/* One thread updates a published value and the health state while other threads read them, as the
 * event loop and the HTTP threads do.
 *
 * A reader must never see a torn value or a value older than one that it has already seen, and a
 * value must not change while a reader holds a reference to it. Each health page must be complete
 * JSON with a consistent node list. The process must always be reported as live. */

#include <sched.h>
#include <stdio.h>
#include <stdlib.h>

#include "common/base/units.h"
#include "common/service/shared_bytes.h"
#include "common/service/health.h"
#include "tests/stress/thread.h"

#define READERS      3

/* Each round advances the clock by 1 ms, so the loop is never considered stalled. */
#define ROUNDS       1500u
#define TOTAL_SHARDS 64
#define NODES_MAX    8
#define WORDS_MAX    400

struct stress {
    struct nk_shared_bytes published;
    struct nk_health *health;

    /* The writer advances this clock, so that a slow machine does not look like a stalled loop. */
    _Atomic uint64_t now_us;
    _Atomic bool stop;
};

static struct stress stress;

static uint64_t clock_mono_us(void *)
{
    return atomic_load_explicit(&stress.now_us, memory_order_relaxed);
}

static uint64_t clock_wall_ms(void *ctx)
{
    return clock_mono_us(ctx) / NK_US_PER_MS;
}

static const struct nk_clock_ops clock_ops = {clock_mono_us, clock_wall_ms};

/* ---- Writer ---- */

/* Publishes an array in which every element is `round` and whose length depends on `round`. */
static void publish_block(uint64_t round)
{
    uint64_t words[WORDS_MAX];
    size_t count = 1 + round % WORDS_MAX;
    for (size_t i = 0; i < count; i++) {
        words[i] = round;
    }
    nk_shared_bytes_set(&stress.published, nk_bytes_of(words, count * sizeof words[0]));
}

/* Publishes a node list whose length and node IDs are derived from `round`. */
static void publish_nodes(uint64_t round)
{
    struct nk_health_node nodes[NODES_MAX];
    memset(nodes, 0, sizeof nodes);
    size_t count = round % (NODES_MAX + 1);
    for (size_t i = 0; i < count; i++) {
        (void)snprintf(nodes[i].id, sizeof nodes[i].id, "round-%llu", (unsigned long long)round);
        (void)snprintf(nodes[i].addr, sizeof nodes[i].addr, "127.0.0.1:%zu", i);
        (void)snprintf(nodes[i].role, sizeof nodes[i].role, "%s", "leader");
    }
    nk_health_set_nodes(stress.health, nodes, count);
}

static void publish_shard(uint64_t round)
{
    struct nk_health_row *row = nk_health_row(stress.health, (uint32_t)(round % TOTAL_SHARDS));
    atomic_store_explicit(&row->status, NK_SHARD_HEALTHY, memory_order_relaxed);
    atomic_store_explicit(&row->is_leader, round % 2 == 0, memory_order_relaxed);
    atomic_store_explicit(&row->raft_term, round, memory_order_relaxed);
    atomic_store_explicit(&row->commit_index, round, memory_order_relaxed);
    atomic_store_explicit(&row->last_applied, round, memory_order_relaxed);
}

static void run_loop(void)
{
    for (uint64_t round = 1; round <= ROUNDS; round++) {
        atomic_fetch_add_explicit(&stress.now_us, NK_US_PER_MS, memory_order_relaxed);
        nk_health_heartbeat(stress.health);
        publish_block(round);
        publish_nodes(round);
        publish_shard(round);
        nk_health_set(stress.health, round % 3 == 0 ? NK_DEGRADED : NK_HEALTHY,
                      round % 3 == 0 ? "disk-full" : "");
        nk_health_set_ready(stress.health, round % 5 != 0, round % 5 != 0 ? "" : "stopping");
        nk_health_set_shard0(stress.health, true);
        (void)sched_yield();
    }
}

/* ---- Readers ---- */

static uint64_t check_block(struct nk_bytes bytes)
{
    if (bytes.size == 0) {
        return 0;
    }
    uint64_t first;
    memcpy(&first, bytes.data, sizeof first);
    NK_ASSERT(bytes.size == (1 + first % WORDS_MAX) * sizeof first);
    for (size_t at = 0; at < bytes.size; at += sizeof first) {
        NK_ASSERT(memcmp(bytes.data + at, &first, sizeof first) == 0);
    }
    return first;
}

/* Checks that the brackets are balanced and that all nodes come from the same round. */
static void check_json(const struct nk_buf *page)
{
    const char *text = (const char *)page->data;
    long depth = 0;
    for (size_t i = 0; i + 1 < page->size; i++) {
        depth += (text[i] == '{' || text[i] == '[') - (text[i] == '}' || text[i] == ']');
        NK_ASSERT(depth >= 0);
    }
    NK_ASSERT(depth == 0);
    static const char start[] = "\"id\":\"round-";
    const char *node = strstr(text, start);
    if (node == NULL) {
        return;
    }
    unsigned long long round = strtoull(node + strlen(start), NULL, 10);
    size_t count = 0;
    for (; node != NULL; node = strstr(node + 1, start)) {
        NK_ASSERT(strtoull(node + strlen(start), NULL, 10) == round);
        count++;
    }
    NK_ASSERT(count == round % (NODES_MAX + 1));
}

static void check_health(struct nk_buf *page)
{
    const char *reason = NULL;
    NK_ASSERT(nk_health_live(stress.health, &reason));
    NK_ASSERT(reason[0] == '\0');
    bool ready = nk_health_ready(stress.health, &reason);
    NK_ASSERT(ready || reason != NULL);
    enum nk_health_status status = nk_health_status(stress.health);
    NK_ASSERT(status == NK_HEALTHY || status == NK_DEGRADED || status == NK_UNHEALTHY);
    nk_buf_clear(page);
    nk_health_json(stress.health, page);
    nk_buf_append_u8(page, '\0');
    check_json(page);
}

static void *run_reader(void *argument)
{
    size_t *out_pages = argument;
    struct nk_buf page = {0};
    uint64_t seen = 0;
    struct nk_shared_bytes_block *held = NULL;
    struct nk_bytes held_bytes = {NULL, 0};
    uint64_t held_round = 0;
    while (!atomic_load_explicit(&stress.stop, memory_order_relaxed)) {
        struct nk_shared_bytes_block *block = NULL;
        struct nk_bytes bytes = nk_shared_bytes_ref(&stress.published, &block);
        uint64_t round = check_block(bytes);
        NK_ASSERT(round >= seen);
        seen = round;
        check_health(&page);

        /* Hold one reference across many updates. */
        if (*out_pages % 16 == 0) {
            NK_ASSERT(check_block(held_bytes) == held_round);
            nk_shared_bytes_release(held);
            held = block;
            held_bytes = bytes;
            held_round = round;
        } else {
            nk_shared_bytes_release(block);
        }
        nk_buf_clear(&page);
        nk_shared_bytes_copy(&stress.published, &page);
        NK_ASSERT(check_block(nk_buf_bytes(&page)) >= round);
        (*out_pages)++;
    }
    nk_shared_bytes_release(held);
    nk_buf_deinit(&page);
    return NULL;
}

int main(void)
{
    const struct nk_clock clock = {&clock_ops, NULL};
    nk_shared_bytes_init(&stress.published);
    nk_health_open(&clock, "gateway", "node0", TOTAL_SHARDS, &stress.health);
    pthread_t readers[READERS];
    static size_t pages[READERS];
    for (size_t i = 0; i < READERS; i++) {
        stress_start(&readers[i], run_reader, &pages[i]);
    }
    run_loop();
    atomic_store_explicit(&stress.stop, true, memory_order_relaxed);
    size_t sum = 0;
    for (size_t i = 0; i < READERS; i++) {
        stress_join(readers[i]);
        sum += pages[i];
    }
    NK_ASSERT(nk_health_quick(stress.health));
    nk_health_close(&stress.health);
    nk_shared_bytes_deinit(&stress.published);
    (void)printf("%zu pages read during %u rounds\n", sum, ROUNDS);
    return 0;
}
