/* Each shard has a counter. The corruption changes its value in the tables of one or two replicas
 * without changing any checksum, as a memory error before the flush would. Sometimes the counter is
 * then incremented, which makes the digests differ. Otherwise it is only read, and only a
 * comparison of the stored data can reveal the corruption. */

#include "proto/binary.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/shardhost/shardhost.h"
#include "tests/sim/cluster/swarm/swarm.h"

/* This is twice the longest timeout of a comparison round. */
#define COMPARISON_TIMEOUT_US (32 * NK_US_PER_SEC)

/* These values have the same CRC-32C as DIVERGENCE_COUNTER. Each victim gets a different one. */
static const char *const corrupt_counters[] = {"17447706524400", "\xc0\x46\xdc"
                                                                 "51000000000"};

/* Increments do not change this many leading digits. */
#define STABLE_DIGITS 10

/* The time within which a mismatch is normally detected and repaired. */
#define REBUILD_MS    5000

/* A replica that has lacked applied entries for this long may be unable to take part in a
 * comparison. */
#define LAG_US        (300 * NK_US_PER_MS)

bool divergence_is_corrupt(struct nk_bytes counter)
{
    bool corrupt = false;
    for (size_t i = 0; counter.size >= STABLE_DIGITS && i < NK_COUNT_OF(corrupt_counters); i++) {
        corrupt |= memcmp(counter.data, corrupt_counters[i], STABLE_DIGITS) == 0;
    }
    return corrupt;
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

bool divergence_affects(const struct machine *machine, uint32_t shard)
{
    bool found = false;
    for (size_t i = 0; i < NK_COUNT_OF(corrupt_counters); i++) {
        found |=
            search_tables(machine, shard, nk_bytes_of(corrupt_counters[i], STABLE_DIGITS), NULL);
    }
    return found;
}

/* Returns the hosts of a shard whose tables contain a corrupt value. */
static machine_set find_corrupt_hosts(struct swarm *swarm, uint32_t shard)
{
    machine_set hosts = replicas_hosts(swarm, shard);
    machine_set corrupt = 0;
    for (struct machine *host; (host = machines_pop(&swarm->scenario, &hosts)) != NULL;) {
        corrupt |= divergence_affects(host, shard) ? machine_bit(host) : 0;
    }
    return corrupt;
}

void divergence_shard_restarted(struct swarm *swarm, uint32_t shard, const struct machine *source)
{
    /* A source with salvaged data has a new store, so it is not among the hosts yet. */
    if (swarm->shards[shard].divergence.state != DIVERGENCE_NONE &&
        (divergence_affects(source, shard) || find_corrupt_hosts(swarm, shard) != 0)) {
        divergence_exempt(swarm, shard);
    }
}

/* Returns the running hosts that have every entry that any host has applied. */
static machine_set find_current_hosts(struct swarm *swarm, uint32_t id)
{
    const struct swarm_shard *shard = &swarm->shards[id];
    raft_index applied = 0;
    machine_set hosts = replicas_hosts(swarm, id);
    machine_set rest = hosts;
    for (struct machine *host; (host = machines_pop(&swarm->scenario, &rest)) != NULL;) {
        applied = nk_max_u64(applied, shard->replicas[host->node->number].applied);
    }
    machine_set current = 0;
    for (struct machine *host; (host = machines_pop(&swarm->scenario, &hosts)) != NULL;) {
        const struct observed_replica *replica = &shard->replicas[host->node->number];
        if (machine_shardhost(host) != NULL && replica->id != 0 && replica->last.index >= applied) {
            current |= machine_bit(host);
        }
    }
    return current;
}

static bool has_lost_host(const struct swarm *swarm, const struct divergence *divergence)
{
    return (divergence->hosts & machines_of_kind(&swarm->scenario, SIM_NODE_LOST)) != 0;
}

/* Until a leader knows of the mismatch, the cluster may replace a replica that is offline or far
 * behind. The corrupt value may prevail if that happens while no correct replica is current, or if
 * the comparison for a removal has preceded the corruption. */
static void check_witnesses(struct swarm *swarm, uint32_t id)
{
    struct swarm_shard *shard = &swarm->shards[id];
    struct divergence *divergence = &shard->divergence;
    const struct machine *leader = replicas_leader(swarm, id);
    divergence->leader_knows |=
        leader != NULL && shard->replicas[leader->node->number].condition == NK_SHARD_DIVERGED;
    if (divergence->leader_knows) {
        return;
    }
    uint64_t now_us = swarm->scenario.world->now_us;
    machine_set corrupt = find_corrupt_hosts(swarm, id);
    machine_set witnesses = find_current_hosts(swarm, id) & ~corrupt;
    if (witnesses != 0) {
        divergence->witnessed_us = now_us;
    }

    /* A replica that the cluster has removed or overwritten while it was current does not count as
     * a lack of witnesses. */
    if (corrupt != replicas_hosts(swarm, id)) {
        divergence->follows_comparison &= divergence->hosts == replicas_hosts(swarm, id);
        divergence->hosts = replicas_hosts(swarm, id);
        divergence->lacks_witness = now_us > divergence->witnessed_us + LAG_US;
    } else if (divergence->lacks_witness || divergence->follows_comparison ||
               has_lost_host(swarm, divergence)) {
        divergence_exempt(swarm, id);
    }
}

void divergence_step(struct swarm *swarm)
{
    for (uint32_t id = 0; id < swarm->total_shards; id++) {
        enum divergence_state state = swarm->shards[id].divergence.state;
        if (state == DIVERGENCE_LATENT || state == DIVERGENCE_DETECTED) {
            check_witnesses(swarm, id);
        }
    }
}

bool swarm_explains_mismatch(struct swarm *swarm, const struct sim_node *reporter, uint64_t shard)
{
    if (shard >= swarm->total_shards) {
        return false;
    }
    struct divergence *divergence = &swarm->shards[shard].divergence;
    if (divergence->state == DIVERGENCE_LATENT) {
        divergence->state = DIVERGENCE_DETECTED;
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
    if (divergence->state == DIVERGENCE_NONE || divergence->state == DIVERGENCE_EXEMPT) {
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

/* ---- The operator's view ---- */

/* Returns the counter of a machine's replica, which is empty if the replica lacks it. Returns false
 * if the replica cannot be read. */
static bool read_counter(struct swarm *swarm, uint32_t shard, const struct machine *machine,
                         struct nk_bytes *out_counter)
{
    struct nk_buf key = {0};
    nk_buf_append_u8(&key, 'k');
    nk_buf_append(&key, writers_prefix(swarm, shard));
    Norikv__V1__ListReplicaRecordsRequest request = NORIKV__V1__LIST_REPLICA_RECORDS_REQUEST__INIT;
    request.shard = shard;
    request.node_id = machine->node->node_id;
    request.start = nk_binary_of(nk_buf_bytes(&key));
    request.limit = 1;
    request.values = true;
    const Norikv__V1__ListReplicaRecordsResponse *page =
        swarm_call(swarm, GATEWAY_OP_LIST_REPLICA_RECORDS, &request.base,
                   &norikv__v1__list_replica_records_response__descriptor);
    bool found = page != NULL && page->n_records > 0 &&
                 nk_bytes_equal(nk_bytes_of_binary(page->records[0]->key), nk_buf_bytes(&key));
    *out_counter = found ? nk_bytes_of_binary(page->records[0]->value) : (struct nk_bytes){0};
    nk_buf_deinit(&key);
    return page != NULL;
}

void divergence_compare_keys(struct swarm *swarm, uint32_t shard)
{
    struct divergence *divergence = &swarm->shards[shard].divergence;
    Norikv__V1__CompareShardRequest request = NORIKV__V1__COMPARE_SHARD_REQUEST__INIT;
    request.shard = shard;
    request.start = true;
    const Norikv__V1__CompareShardResponse *result;
    struct sim_world *world = swarm->scenario.world;
    uint64_t deadline_us = world->now_us + COMPARISON_TIMEOUT_US;
    while ((result = swarm_call(swarm, GATEWAY_OP_COMPARE_SHARD, &request.base,
                                &norikv__v1__compare_shard_response__descriptor)) != NULL &&
           result->running && scenario_wait(&swarm->scenario, 5 * SCENARIO_STEP_US)) {
        request.start = false;
        if (world->now_us >= deadline_us) {
            sim_fail(world, SIM_CHECK_ADVICE, "the comparison of shard %u does not end", shard);
        }
    }
    divergence->seen_correct = divergence->seen_corrupt = 0;
    for (size_t i = 0; result != NULL && i < result->n_replicas; i++) {
        const struct machine *machine = advice_find_member(swarm, result->replicas[i]->node_id);
        struct nk_bytes counter;
        if (machine != NULL && result->replicas[i]->compared &&
            read_counter(swarm, shard, machine, &counter)) {
            *(divergence_is_corrupt(counter) ? &divergence->seen_corrupt
                                             : &divergence->seen_correct) |= machine_bit(machine);
        }
    }
}

/* ---- Detection ---- */

static bool has_no_latent_corruption(struct swarm *swarm)
{
    bool latent = false;
    for (uint32_t id = 0; id < swarm->total_shards; id++) {
        latent |= swarm->shards[id].divergence.state == DIVERGENCE_LATENT &&
                  find_corrupt_hosts(swarm, id) != 0;
    }
    return !latent;
}

/* Returns whether the gateways have had time to learn of every mismatch. */
static bool are_mismatches_reported(struct swarm *swarm)
{
    bool reported = true;
    for (uint32_t id = 0; id < swarm->total_shards; id++) {
        const struct divergence *divergence = &swarm->shards[id].divergence;
        reported &=
            divergence->state != DIVERGENCE_DETECTED ||
            sim_wall_ms(divergence->victim->node) > divergence->detected_ms + MISMATCH_DELAY_MS;
    }
    return reported;
}

bool divergence_await_detection(struct swarm *swarm)
{
    if (has_no_latent_corruption(swarm) && are_mismatches_reported(swarm)) {
        return false;
    }
    (void)swarm_await(swarm, swarm_detection_us(swarm) / NK_US_PER_MS, has_no_latent_corruption);
    (void)swarm_await(swarm, 2 * MISMATCH_DELAY_MS, are_mismatches_reported);
    for (uint32_t id = 0; id < swarm->total_shards; id++) {
        machine_set hosts = replicas_hosts(swarm, id);
        struct nk_bytes counter;
        for (struct machine *host; swarm->shards[id].divergence.state == DIVERGENCE_LATENT &&
                                   (host = machines_pop(&swarm->scenario, &hosts)) != NULL;) {
            /* A later write may have replaced the corrupt record. */
            if (read_counter(swarm, id, host, &counter) && divergence_is_corrupt(counter)) {
                sim_fail(swarm->scenario.world, SIM_CHECK_DIVERGENCE,
                         "the corrupt value of shard %u on %s was not detected", id,
                         host->node->node_id);
            }
        }
    }
    return true;
}

/* ---- Injection ---- */

/* Corrupts one of `candidates`, and returns it. Returns NULL if it has no table with the
 * counter. */
static struct machine *corrupt_replica(struct swarm *swarm, uint32_t shard, machine_set candidates,
                                       const char *value)
{
    struct machine *victim = machines_draw(&swarm->scenario, candidates);
    if (victim == NULL ||
        !search_tables(victim, shard, nk_bytes_of_string(DIVERGENCE_COUNTER), value)) {
        return NULL;
    }
    sim_trace(swarm->scenario.world, "corrupt-counter", victim->node->node_id, shard);

    /* The restart empties the block cache. */
    sim_process_kill(&victim->node->processes[SIM_SHARDHOST], NK_US_PER_MS);
    return victim;
}

/* Returns whether the leader would not compare the machine's replica again before a removal. */
static bool was_just_compared(struct swarm *swarm, uint32_t shard, const struct machine *machine)
{
    const struct machine *leader = replicas_leader(swarm, shard);
    struct shardhost_replica replica;
    if (leader == NULL || machine_shardhost(leader) == NULL ||
        !shardhost_inspect(machine_shardhost(leader), shard, &replica)) {
        return false;
    }
    raft_id id = swarm->shards[shard].replicas[machine->node->number].id;
    return (replica.compared >> raft_member_position(replica.configuration, id) & 1) != 0;
}

/* Corrupts one or two replicas of the shard, and leaves at least one intact. Returns false if the
 * shard has no suitable replica. */
static bool corrupt_shard(struct swarm *swarm, uint32_t shard)
{
    struct scenario *scenario = &swarm->scenario;
    Norikv__V1__CompactShardsRequest request = NORIKV__V1__COMPACT_SHARDS_REQUEST__INIT;
    request.shards = &shard;
    request.n_shards = 1;
    request.flush_only = true;
    (void)swarm_call(swarm, GATEWAY_OP_COMPACT_SHARDS, &request.base,
                     &norikv__v1__operation__descriptor);
    (void)scenario_wait_random(scenario, 200, 400);
    machine_set hosts = replicas_hosts(swarm, shard);
    machine_set running = hosts & machines_members_in(scenario, MACHINE_ON);
    struct machine *victim = machine_set_size(hosts) >= 2
                                 ? corrupt_replica(swarm, shard, running, corrupt_counters[0])
                                 : NULL;
    if (victim == NULL) {
        return false;
    }
    swarm->shards[shard].divergence = (struct divergence){
        .state = DIVERGENCE_LATENT,
        .victim = victim,
        .hosts = hosts,
        .follows_comparison = was_just_compared(swarm, shard, victim),
        .lacks_witness = true,
    };
    if (machine_set_size(hosts) >= 3 && swarm_chance(swarm, 25) &&
        corrupt_replica(swarm, shard, running & ~machine_bit(victim), corrupt_counters[1]) !=
            NULL) {
        swarm_count(swarm, EVENT_DIVERGENCE_OF_TWO);
    }
    return true;
}

static void increment_counter(struct swarm *swarm, uint32_t shard)
{
    Norikv__V1__IncrementRequest request = NORIKV__V1__INCREMENT_REQUEST__INIT;
    request.key = nk_binary_of(writers_prefix(swarm, shard));
    request.delta = 1;
    (void)swarm_call(swarm, GATEWAY_OP_INCREMENT, &request.base,
                     &norikv__v1__increment_response__descriptor);
}

void divergence_inject(struct swarm *swarm)
{
    uint32_t shard = swarm_draw_shard(swarm);
    const struct divergence *divergence = &swarm->shards[shard].divergence;
    if (divergence->state != DIVERGENCE_NONE || !corrupt_shard(swarm, shard)) {
        return;
    }
    if (swarm_chance(swarm, 60) && scenario_wait_random(&swarm->scenario, 500, 1000)) {
        actions_request_move(swarm, shard, NULL, divergence->victim, true);
        (void)swarm_await(swarm, 1000, actions_move_has_ended);
    }
    bool increments_first = swarm_chance(swarm, 40);
    if (increments_first) {
        increment_counter(swarm, shard);
    }
    if ((swarm_has(swarm, FEATURE_MOVES) || swarm_has(swarm, FEATURE_DECOMMISSIONS)) &&
        swarm_chance(swarm, 50)) {
        (void)scenario_wait_random(&swarm->scenario, 1, 1000);
        actions_vacate(swarm, shard, divergence->victim, swarm_chance(swarm, 50) ? 1 : SIZE_MAX);
        if (!increments_first && swarm_chance(swarm, 50)) {
            increment_counter(swarm, shard);
        }
        return;
    }
    interruptions_plan(swarm, PHASE_REBUILD_DETECTED, PHASE_REBUILD_COPYING);
    swarm->trap.shard = shard;
    swarm->trap.subject = divergence->victim;
    interruptions_run(swarm, REBUILD_MS + (swarm->has_rare_comparisons ? RARE_COMPARISON_MS : 0));
}
