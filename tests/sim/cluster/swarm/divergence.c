/* Each shard has a counter. The corruption changes its value in the tables of one replica without
 * changing any checksum, as a memory error before the flush would. The next increment then has a
 * different result on that replica, which makes the digests differ. */

#include "proto/binary.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "tests/sim/cluster/swarm/swarm.h"

/* This value has the same CRC-32C as DIVERGENCE_COUNTER. */
#define CORRUPT_COUNTER "17447706524400"

/* Increments do not change this many leading digits. */
#define STABLE_DIGITS   10

/* The time within which a mismatch is normally detected and repaired. */
#define REBUILD_MS      5000

bool divergence_is_corrupt(struct nk_bytes counter)
{
    return counter.size >= STABLE_DIGITS &&
           memcmp(counter.data, CORRUPT_COUNTER, STABLE_DIGITS) == 0;
}

/* Returns whether the machine's tables of the shard contain `text`. If `replacement` is not NULL,
 * replaces every occurrence with it. */
static bool search_tables(const struct machine *machine, uint32_t shard, struct nk_bytes text,
                          const char *replacement)
{
    struct sim_fs *fs = machine->node->fs;
    char path[128];
    size_t directory_size = (size_t)snprintf(path, sizeof path, "lsm/shard-%u", shard);
    if (!sim_fs_exists(fs, path)) {
        return false;
    }
    struct nk_buf names = {0};
    struct nk_buf table = {0};
    sim_fs_list(fs, path, &names);
    nk_buf_append_u8(&names, '\0');
    bool found = false;
    for (char *name = (char *)names.data, *end; (end = strchr(name, '\n')) != NULL;
         name = end + 1) {
        *end = '\0';
        if (strstr(name, ".sst") == NULL) {
            continue;
        }
        (void)snprintf(path + directory_size, sizeof path - directory_size, "/%s", name);
        sim_fs_read(fs, path, &table);
        const uint8_t *at =
            table.size > 0 ? memmem(table.data, table.size, text.data, text.size) : NULL;
        found |= at != NULL;
        for (size_t i = 0; at != NULL && replacement != NULL && i < text.size; i++) {
            if (at[i] != (uint8_t)replacement[i]) {
                sim_fs_flip_bits(fs, path, (uint64_t)(at - table.data) + i,
                                 at[i] ^ (uint8_t)replacement[i]);
            }
        }
    }
    nk_buf_deinit(&names);
    nk_buf_deinit(&table);
    return found;
}

void divergence_exempt(struct swarm *swarm, uint32_t shard)
{
    struct divergence *divergence = &swarm->shards[shard].divergence;
    if (divergence->state != DIVERGENCE_NONE) {
        divergence->state = DIVERGENCE_EXEMPT;
    }
}

/* A copy that began before the detection may have spread the corruption. */
static bool may_have_spread(struct swarm *swarm, uint32_t shard)
{
    const struct divergence *divergence = &swarm->shards[shard].divergence;
    bool spread = replicas_hosts(swarm, shard) != divergence->hosts;
    machine_set others = divergence->hosts & ~machine_bit(divergence->victim);
    for (struct machine *other; (other = machines_pop(&swarm->scenario, &others)) != NULL;) {
        spread |= search_tables(other, shard, nk_bytes_of(CORRUPT_COUNTER, STABLE_DIGITS), NULL);
    }
    return spread;
}

bool swarm_explains_mismatch(struct swarm *swarm, const struct sim_node *reporter, uint64_t shard)
{
    if (shard >= swarm->total_shards) {
        return false;
    }
    struct divergence *divergence = &swarm->shards[shard].divergence;
    if (divergence->state == DIVERGENCE_LATENT) {
        divergence->state =
            may_have_spread(swarm, (uint32_t)shard) ? DIVERGENCE_EXEMPT : DIVERGENCE_DETECTED;
        divergence->detected_ms = sim_wall_ms(divergence->victim->node);
        swarm_count(swarm, EVENT_DIVERGENCE_DETECTED);
    }
    divergence->victim_reported |=
        divergence->victim != NULL && divergence->victim->node == reporter;
    return divergence->state != DIVERGENCE_NONE;
}

void divergence_check_counter(struct swarm *swarm, uint32_t shard, struct nk_bytes counter)
{
    struct divergence *divergence = &swarm->shards[shard].divergence;
    if (divergence->state != DIVERGENCE_DETECTED && divergence->state != DIVERGENCE_REPAIRED) {
        return;
    }
    if (divergence_is_corrupt(counter)) {
        sim_fail(swarm->scenario.world, SIM_CHECK_DIVERGENCE,
                 "the cluster is healthy, but shard %u serves the value of the diverged replica",
                 shard);
    } else if (divergence->state == DIVERGENCE_DETECTED) {
        divergence->state = DIVERGENCE_REPAIRED;
        swarm_count(swarm, EVENT_DIVERGENCE_REPAIRED);
    }
}

/* Corrupts a random replica of the shard. Returns false if the shard has no suitable replica. */
static bool corrupt_replica(struct swarm *swarm, uint32_t shard)
{
    struct scenario *scenario = &swarm->scenario;
    Norikv__V1__ShardInfo request = NORIKV__V1__SHARD_INFO__INIT;
    request.id = shard;
    (void)swarm_call(swarm, GATEWAY_OP_FLUSH_SHARD, &request.base,
                     &norikv__v1__operation__descriptor);
    (void)scenario_wait_random(scenario, 200, 400);
    machine_set hosts = replicas_hosts(swarm, shard);
    struct machine *victim =
        machines_draw(scenario, hosts & machines_members_in(scenario, MACHINE_ON));
    if (victim == NULL || machine_set_size(hosts) < 2 ||
        !search_tables(victim, shard, nk_bytes_of_string(DIVERGENCE_COUNTER), CORRUPT_COUNTER)) {
        return false;
    }
    sim_trace(scenario->world, "corrupt-counter", victim->node->node_id, shard);
    swarm->shards[shard].divergence =
        (struct divergence){.state = DIVERGENCE_LATENT, .victim = victim, .hosts = hosts};

    /* The restart empties the block cache. */
    sim_process_kill(&victim->node->processes[SIM_SHARDHOST], NK_US_PER_MS);
    return true;
}

void divergence_inject(struct swarm *swarm)
{
    uint32_t shard = swarm_draw_shard(swarm);
    const struct divergence *divergence = &swarm->shards[shard].divergence;
    if (divergence->state != DIVERGENCE_NONE || !corrupt_replica(swarm, shard)) {
        return;
    }
    if (swarm_chance(swarm, 60) && scenario_wait_random(&swarm->scenario, 500, 1000)) {
        actions_request_move(swarm, shard, NULL, divergence->victim, true);
        (void)swarm_await(swarm, 1000, actions_move_has_ended);
    }
    Norikv__V1__IncrementRequest request = NORIKV__V1__INCREMENT_REQUEST__INIT;
    request.key = nk_binary_of(writers_prefix(swarm, shard));
    request.delta = 1;
    (void)swarm_call(swarm, GATEWAY_OP_INCREMENT, &request.base,
                     &norikv__v1__increment_response__descriptor);
    if ((swarm_has(swarm, FEATURE_MOVES) || swarm_has(swarm, FEATURE_DECOMMISSIONS)) &&
        swarm_chance(swarm, 50)) {
        (void)scenario_wait_random(&swarm->scenario, 1, 1000);
        actions_vacate(swarm, shard, divergence->victim);
        return;
    }
    interruptions_plan(swarm, PHASE_REBUILD_DETECTED, PHASE_REBUILD_COPYING);
    swarm->trap.shard = shard;
    swarm->trap.subject = divergence->victim;
    interruptions_run(swarm, REBUILD_MS);
}
