/* One client lists the keys of a random shard from a snapshot, in small pages and with pauses
 * during which the other clients cause flushes and compactions. It may lose its snapshot only for
 * one of the reasons that the manual lists. The bank of --data-api checks the contents of such
 * pages. */

#include "common/base/alloc.h"
#include "common/base/hash.h"
#include "proto/binary.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/shardhost/shardhost.h"
#include "tests/sim/cluster/swarm/swarm.h"

/* The time for which a gateway may still regard a node as unreachable after a fault. */
#define SUSPICION_US (2 * NK_US_PER_SEC)
#define PAUSE_MS_MAX 400

/* The time for which the manual promises to retain a snapshot between two pages. */
#define RETENTION_US (30 * NK_US_PER_SEC)

struct lister {
    uint32_t shard;
    struct call *call;
    uint64_t next_call_us;

    /* The token of the next page, which is empty between two listings. */
    struct nk_buf token;

    /* The times at which the pending request and the last successful request were sent. */
    uint64_t sent_us;
    uint64_t used_us;

    /* The hashes of the processes at the last step, and of the shard's replicas at the first
     * page. */
    uint64_t processes;
    uint64_t replicas;
    uint64_t faulty_until_us;

    /* For each node, the time until which its disk counts as short of space. */
    uint64_t short_until_us[SIM_NODES_MAX];

    /* Set once the current listing has had a reason to lose its snapshot. */
    bool may_be_lost;
};

void lister_open(struct swarm *swarm)
{
    swarm->lister = nk_alloc_zero(1, sizeof *swarm->lister);
}

void lister_close(struct swarm *swarm)
{
    call_close(&swarm->lister->call);
    nk_buf_deinit(&swarm->lister->token);
    nk_free(swarm->lister);
}

/* ---- Reasons for a loss ---- */

static uint64_t extend_hash(uint64_t hash, uint64_t first, uint64_t second)
{
    uint64_t values[] = {first, second};
    return nk_xxh64(nk_bytes_of(values, sizeof values), hash);
}

/* Returns a value that changes when a replica of the shard is moved, quarantined or closed. */
static uint64_t hash_replicas(const struct swarm *swarm, uint32_t shard)
{
    uint64_t hash = 0;
    for (size_t i = 0; i < swarm->scenario.world->node_count; i++) {
        const struct observed_replica *replica = &swarm->shards[shard].replicas[i];
        hash = extend_hash(hash, replica->id, replica->condition);
    }
    return hash;
}

/* Notes whether a link has failed, a disk has stalled, or a process has started, stopped or
 * paused. */
static void observe_faults(struct lister *lister, struct sim_world *world)
{
    bool is_faulty = false;
    uint64_t hash = 0;
    for (size_t i = 0; i < sim_process_count(world); i++) {
        const struct sim_process *process = sim_process_at(world, i);
        hash = extend_hash(hash, process->incarnation, process->role != NULL && !process->stopping);
        is_faulty |= sim_process_paused(process);
    }
    for (size_t from = 0; from < world->node_count; from++) {
        is_faulty |= world->now_us < world->nodes[from].last_slow_disk_end_us;
        for (size_t to = 0; to < world->node_count; to++) {
            is_faulty |= world->partitioned[from][to] || world->drops_large[from][to];
        }
    }
    if (is_faulty || hash != lister->processes) {
        lister->faulty_until_us = world->now_us + SUSPICION_US;
    }
    lister->processes = hash;
}

/* Notes the nodes whose files have used reserved space since the last step. A shardhost may act on
 * a shortage until its next measurement, a second later. */
static void observe_disks(struct swarm *swarm)
{
    struct sim_world *world = swarm->scenario.world;
    for (size_t i = 0; i < world->node_count; i++) {
        struct machine *machine = &swarm->scenario.machines[i];
        struct shardhost_store store = {0};
        if (machine_shardhost(machine) != NULL) {
            shardhost_inspect_store(machine_shardhost(machine), &store);
        }
        if (sim_fs_take_free_bytes_min(machine->node->fs) < store.reserved_bytes) {
            swarm->lister->short_until_us[i] = world->now_us + SUSPICION_US;
        }
    }
}

static bool lacks_disk_space(const struct swarm *swarm, uint32_t shard)
{
    const struct sim_world *world = swarm->scenario.world;
    for (size_t i = 0; i < world->node_count; i++) {
        if (swarm->shards[shard].replicas[i].id != 0 &&
            world->now_us < swarm->lister->short_until_us[i]) {
            return true;
        }
    }
    return false;
}

static bool has_reason_for_loss(const struct swarm *swarm)
{
    const struct lister *lister = swarm->lister;
    uint64_t now_us = swarm->scenario.world->now_us;

    /* The clock of a node may run faster than simulated time. */
    bool has_paused = now_us - lister->used_us >= RETENTION_US / 10 * 9;
    return now_us < lister->faulty_until_us || has_paused ||
           lacks_disk_space(swarm, lister->shard) ||
           hash_replicas(swarm, lister->shard) != lister->replicas ||
           writers_is_being_restored(swarm, lister->shard);
}

/* ---- Pages ---- */

static void request_page(struct swarm *swarm)
{
    struct lister *lister = swarm->lister;
    lister->sent_us = swarm->scenario.world->now_us;
    if (lister->token.size == 0) {
        lister->shard = swarm_draw_shard(swarm);
        lister->replicas = hash_replicas(swarm, lister->shard);
        lister->used_us = lister->sent_us;
        lister->may_be_lost = false;
    }
    Norikv__V1__KeyRange range = NORIKV__V1__KEY_RANGE__INIT;
    range.prefix = nk_binary_of(writers_tag(swarm, lister->shard));
    Norikv__V1__ScanRequest request = NORIKV__V1__SCAN_REQUEST__INIT;
    request.range = &range;
    request.prefer_snapshot = true;
    request.limit = (uint32_t)nk_prng_between(swarm->scenario.prng, 1, 20);
    request.page_token = nk_binary_of(nk_buf_bytes(&lister->token));
    lister->call =
        call_submit(machines_draw_running(&swarm->scenario), GATEWAY_OP_SCAN, &request.base);
}

static void handle_page(struct swarm *swarm)
{
    struct lister *lister = swarm->lister;
    struct nk_arena arena;
    nk_arena_init(&arena, 4 * NK_KIB, 0);
    const Norikv__V1__ScanResponse *page =
        call_unpack(lister->call, &norikv__v1__scan_response__descriptor, &arena);
    if (lister->token.size > 0 && page->is_snapshot && !lister->may_be_lost) {
        swarm->coverage->counts[EVENT_SNAPSHOT_KEPT]++;
    }
    lister->used_us = lister->sent_us;
    nk_buf_clear(&lister->token);
    nk_buf_append(&lister->token, nk_bytes_of_binary(page->next_page_token));
    nk_arena_deinit(&arena);
}

static void handle_lost_snapshot(struct swarm *swarm)
{
    struct lister *lister = swarm->lister;
    if (!lister->may_be_lost) {
        sim_fail(swarm->scenario.world, SIM_CHECK_SCAN,
                 "a listing of shard %u has lost its snapshot without a fault", lister->shard);
    }
    swarm_count(swarm, EVENT_SNAPSHOT_LOST);
    nk_buf_clear(&lister->token);
}

void lister_step(struct swarm *swarm)
{
    struct lister *lister = swarm->lister;
    struct sim_world *world = swarm->scenario.world;
    observe_faults(lister, world);
    observe_disks(swarm);
    if (lister->call == NULL && world->now_us >= lister->next_call_us) {
        request_page(swarm);
    }
    lister->may_be_lost |= has_reason_for_loss(swarm);

    /* Slow requests are canceled, so that an isolated gateway does not stall the client. */
    if (lister->call == NULL ||
        (call_result(lister->call) == CALL_PENDING && !swarm_chance(swarm, 3))) {
        return;
    }
    if (call_result(lister->call) == CALL_SUCCEEDED) {
        handle_page(swarm);
    } else if (call_result(lister->call) == CALL_FAILED &&
               nk_bytes_starts_with(call_response(lister->call),
                                    nk_bytes_of_string("SNAPSHOT_LOST"))) {
        handle_lost_snapshot(swarm);
    }
    call_close(&lister->call);
    lister->next_call_us =
        world->now_us + nk_prng_below(swarm->scenario.prng, PAUSE_MS_MAX) * NK_US_PER_MS;
}
