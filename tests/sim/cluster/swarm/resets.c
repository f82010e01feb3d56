/* Corrupts the stores of members, and tracks the writes that remain on their disks.
 *
 * A write counts as intact on a disk if the old store had applied it, and the disk still has a
 * record of that entry or of a later one. A recovery must keep such a write unless a plan that the
 * operator has reviewed names the shard. */

#include <stdio.h>

#include "services/shardhost/engine/raftlog/raftlog.h"
#include "services/shardhost/shardhost.h"
#include "tests/sim/cluster/swarm/swarm.h"
#include "tests/sim/env/corruption.h"

/* The number of bits that are tried before the metadata is deleted instead. */
#define FLIP_ATTEMPTS 8

/* A shardhost that has not started within this time cannot reset itself. */
#define START_MS      3000

/* ---- Reading the log ---- */

static void note_record(void *visitor, const struct raftlog_record *record)
{
    raft_index *highest = (raft_index *)visitor + record->shard;
    raft_index index = record->kind == RAFTLOG_ENTRY ? record->index : record->state.released.index;
    *highest = record->kind == RAFTLOG_FORGET ? 0 : nk_max_u64(*highest, index);
}

static void ignore_gap(void *)
{
}

/* Finds the highest index of each shard that has an intact record. Returns whether a shardhost
 * would reject the log. */
static bool read_log(struct machine *machine, raft_index out_highest[SWARM_SHARDS_MAX + 1])
{
    memset(out_highest, 0, (SWARM_SHARDS_MAX + 1) * sizeof *out_highest);
    const struct nk_fs fs = sim_fs_handle(machine->node->fs);
    const struct raftlog_salvage visitor = {note_record, ignore_gap, out_highest};
    struct raftlog_losses losses;
    return raftlog_salvage(&fs, "raft", &visitor, &losses, NULL) == NK_OK && losses.rejected;
}

/* ---- Replacing a store ---- */

/* Adds the size of the old store to a small disk, which has space for only one store. */
static void add_space_for_store(struct sim_fs *fs)
{
    struct sim_fs *copy = sim_fs_copy(fs, 0);
    sim_fs_remove(copy, "raft");
    if (sim_fs_exists(copy, "lsm")) {
        sim_fs_remove(copy, "lsm");
    }
    sim_fs_add_space(fs, sim_fs_used_bytes(fs) - sim_fs_used_bytes(copy));
    sim_fs_free(&copy);
}

/* Records that the store of a stopped machine will be replaced, and the writes that it leaves. */
static void record_replacement(struct swarm *swarm, struct machine *machine)
{
    raft_index highest[SWARM_SHARDS_MAX + 1];
    (void)read_log(machine, highest);
    size_t number = machine->node->number;
    for (uint32_t id = 0; id <= swarm->total_shards; id++) {
        struct swarm_shard *shard = &swarm->shards[id];
        const struct observed_replica *replica = &shard->replicas[number];
        if (replica->last.term >= shard->restart.term) {
            shard->set_aside[number] =
                nk_max_u64(shard->set_aside[number], nk_min_u64(replica->applied_max, highest[id]));
        }
        shard->replicas[number] = (struct observed_replica){0};
    }
    if (sim_fs_exists(machine->node->fs, "raft")) {
        add_space_for_store(machine->node->fs);
    }
    oracle_record_detached(swarm->scenario.oracle, machine->store);
    machine->store = 0;
    swarm->established &= ~machine_bit(machine);
    swarm->disaster.reset |= machine_bit(machine);
    swarm->disaster.named_nodes |= machine_bit(machine);
}

/* Runs "norikv-server --salvage" as the manual describes. */
static void salvage_machine(struct swarm *swarm, struct machine *machine)
{
    swarm_count(swarm, EVENT_ADVICE_SALVAGE);
    machine_power_off(machine);
    record_replacement(swarm, machine);
    struct nk_env env = machine->node->processes[SIM_SHARDHOST].env;
    env.random_seed = nk_prng_next(swarm->scenario.prng);
    const struct nk_service_context context = {.env = &env, .config = &machine->node->config};
    char memory[512];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct nk_buf report = {0};
    enum nk_err err;
    while ((err = shardhost_salvage(&context, &report, &reason)) == NK_NO_SPACE) {
        actions_enlarge_disks(swarm, machine_bit(machine), 0);
    }
    if (err != NK_OK) {
        sim_fail(swarm->scenario.world, SIM_CHECK_ADVICE, "the salvage of %s failed: %s",
                 machine->node->node_id, memory);
    }
    nk_buf_deinit(&report);
    machine_start(machine);
}

/* ---- Corruption ---- */

/* Flips a bit that makes the log unusable, and returns false if it has found no such bit. Any other
 * bit is obsolete, or belongs to the last group commit, in which a flip resembles a torn write. */
static bool corrupt_log(struct swarm *swarm, struct machine *machine)
{
    for (size_t attempt = 0; attempt < FLIP_ATTEMPTS; attempt++) {
        struct sim_corruption flip = sim_corrupt_log(machine->node->fs, swarm->scenario.prng);
        raft_index highest[SWARM_SHARDS_MAX + 1];
        if (flip.description == NULL) {
            continue;
        }
        if (read_log(machine, highest)) {
            sim_trace(swarm->scenario.world, flip.description, flip.file, flip.offset);
            return true;
        }
        sim_fs_flip_bits(machine->node->fs, flip.file, flip.offset, flip.mask);
    }
    return false;
}

void resets_corrupt(struct swarm *swarm, struct machine *machine)
{
    struct sim_node *node = machine->node;
    machine_power_off(machine);
    const struct nk_fs fs = sim_fs_handle(node->fs);
    if (swarm_chance(swarm, 15) || !corrupt_log(swarm, machine)) {
        if (!shardhost_is_replaceable(&fs)) {
            return;
        }
        sim_meta_clear(&node->processes[SIM_SHARDHOST].meta);
    }
    char manifest[64];
    (void)snprintf(manifest, sizeof manifest, "lsm/shard-%u/manifest", swarm_draw_shard(swarm));
    if (swarm_chance(swarm, 20) && sim_fs_exists(node->fs, manifest)) {
        sim_fs_flip_bits(node->fs, manifest, 0, 1);
    }
    swarm_count(swarm, (swarm->disaster.reset & machine_bit(machine)) != 0 ? EVENT_SECOND_RESET
                                                                           : EVENT_RESET);
    node->corrupted = true;
    record_replacement(swarm, machine);
}

static bool have_new_stores(struct swarm *swarm)
{
    bool started = true;
    machine_set reset = swarm->disaster.reset;
    for (struct machine *machine; (machine = machines_pop(&swarm->scenario, &reset)) != NULL;) {
        started &= machine->store != 0;
    }
    return started;
}

void resets_restart(struct swarm *swarm)
{
    scenario_start_members(&swarm->scenario);
    (void)swarm_await(swarm, START_MS, have_new_stores);
    machine_set reset = swarm->disaster.reset;
    for (struct machine *machine; (machine = machines_pop(&swarm->scenario, &reset)) != NULL;) {
        if (machine->store == 0 && !swarm->scenario.world->failed) {
            salvage_machine(swarm, machine);
        }
        machine->node->corrupted = false;
    }
}

/* ---- Recoveries ---- */

void resets_follow_error(struct swarm *swarm, struct nk_bytes error)
{
    machine_set members = swarm_members(swarm);
    for (struct machine *machine; (machine = machines_pop(&swarm->scenario, &members)) != NULL;) {
        char phrase[NK_NODE_ID_BYTES_MAX + 64];
        size_t size = (size_t)snprintf(phrase, sizeof phrase, "the data that %s has set aside",
                                       machine->node->node_id);
        if (error.size > 0 && memmem(error.data, error.size, phrase, size) != NULL) {
            salvage_machine(swarm, machine);
        }
    }
}

bool resets_review_plan(struct swarm *swarm, const Norikv__V1__RecoverResponse *plan)
{
    for (size_t i = 0; i < plan->n_set_aside; i++) {
        const Norikv__V1__SetAsideData *data = plan->set_aside[i];
        struct machine *machine = advice_find_member(swarm, data->node_id);
        if (data->n_salvageable_shards > 0) {
            if (machine != NULL) {
                salvage_machine(swarm, machine);
            }
            return false;
        }
    }
    for (size_t i = 0; i < plan->n_set_aside; i++) {
        for (size_t k = 0; k < plan->set_aside[i]->n_unusable_shards; k++) {
            swarm->disaster.given_up |= (shard_set)1 << plan->set_aside[i]->unusable_shards[k];
        }
    }
    return true;
}

raft_index resets_take_intact_index(struct swarm *swarm, uint32_t id)
{
    struct swarm_shard *shard = &swarm->shards[id];
    raft_index intact = 0;
    machine_set members = swarm_members(swarm);
    for (struct machine *machine; (machine = machines_pop(&swarm->scenario, &members)) != NULL;) {
        const struct sim_fs *fs = machine->node->fs;
        if (sim_fs_exists(fs, "lost") || sim_fs_exists(fs, "salvaged")) {
            intact = nk_max_u64(intact, shard->set_aside[machine->node->number]);
        }
    }
    memset(shard->set_aside, 0, sizeof shard->set_aside);
    if (intact > shard->restart.applied) {
        bool given_up = (swarm->disaster.given_up >> id & 1) != 0;
        swarm_count(swarm, given_up ? EVENT_SET_ASIDE_GIVEN_UP : EVENT_SET_ASIDE_REQUIRED);
        return given_up ? 0 : intact;
    }
    return 0;
}

void resets_forget(struct swarm *swarm)
{
    for (uint32_t id = 0; id <= swarm->total_shards; id++) {
        memset(swarm->shards[id].set_aside, 0, sizeof swarm->shards[id].set_aside);
    }
    swarm->disaster.reset = 0;
}
