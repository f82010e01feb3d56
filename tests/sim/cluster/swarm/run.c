/* A run starts a cluster, performs a few random actions while faults are injected, and then lets
 * the operator return the cluster to health. Some seeds repeat the last two phases. */

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "tests/sim/cluster/operator/faults.h"
#include "tests/sim/cluster/swarm/swarm.h"

#define FEATURE_PERCENT 55

/* The operator abandons a call after this time. */
#define CALL_TIMEOUT_US (2 * NK_US_PER_SEC)

static const char *const event_names[EVENT_COUNT] = {
    [EVENT_STALE_SURVIVOR] = "survivor isolated before the loss",
    [EVENT_OBSOLETE_SURVIVOR] = "node with replaced replicas returned for a recovery",
    [EVENT_SECOND_DISASTER] = "second disaster",
    [EVENT_EARLY_REPLACEMENT] = "lost nodes replaced before the recovery",
    [EVENT_WITNESSED_OUTAGE] = "survivor missed writes while another survivor was running",
    [EVENT_WRITE_KNOWN_MISSING] = "write lost that the survivors know to be missing",
    [EVENT_RECOVERY_REPEATED] = "recovery repeated while the replacements were unreachable",
    [EVENT_RECOVERY_CRASH] = "survivor crashed during the recovery",
    [EVENT_RETURN_BEFORE_BAN] = "lost node returned before the ban",
    [EVENT_RETURN_AFTER_BAN] = "lost node returned after the ban",
    [EVENT_RESET] = "store corrupted",
    [EVENT_SECOND_RESET] = "store corrupted again after its reset",
    [EVENT_SET_ASIDE_REQUIRED] = "writes survived only in a corrupt store",
    [EVENT_SET_ASIDE_GIVEN_UP] = "plan announced the loss of writes in a corrupt store",
    [EVENT_SHARD_KEPT] = "shard left unchanged by a recovery",
    [EVENT_SHARD_PROMOTED] = "shard restarted from a survivor",
    [EVENT_SHARD_RECREATED] = "shard re-created",
    [EVENT_WRITE_VERIFIED] = "write verified in a healthy cluster",
    [EVENT_WRITE_LOST] = "write discarded by a recovery or a restore",
    [EVENT_WRITE_ONLY_IN_BACKUP] = "write survived only in a backup",
    [EVENT_READ_EXACT] = "key read while it had one possible state",
    [EVENT_READ_AMBIGUOUS] = "key read while it had several possible states",
    [EVENT_KEY_EXPIRED] = "key expired",
    [EVENT_RETRY_RECOGNIZED] = "retry returned the original version",
    [EVENT_RETRY_AFTER_LOSS] = "retry verified after its record was discarded or restored",
    [EVENT_RETRY_REJECTED] = "retry rejected after its window",
    [EVENT_SNAPSHOT_KEPT] = "later page of a snapshot that had to succeed",
    [EVENT_SNAPSHOT_LOST] = "snapshot of a listing lost after a fault",
    [EVENT_WATCH_EVENT_VERIFIED] = "watch event verified",
    [EVENT_WATCH_RESTARTED] = "watch started again after OUT_OF_RANGE",
    [EVENT_KEYSPACE_READ_VERIFIED] = "keyspace: key compared with its exact state",
    [EVENT_KEYSPACE_EVENT_VERIFIED] = "keyspace: revision received by a watch",
    [EVENT_KEYSPACE_PROGRESS_VERIFIED] = "keyspace: progress verified",
    [EVENT_KEYSPACE_WATCH_COMPACTED] = "keyspace: watch canceled by a compaction",
    [EVENT_KEYSPACE_FLOOR_RAISED] = "keyspace: revision floor raised",
    [EVENT_LEASE_EXPIRED] = "keyspace: lease expired",
    [EVENT_LEASE_SURVIVED] = "keyspace: lease ended on time after an outage or a stall",
    [EVENT_LEASE_HANDED_OVER] = "keyspace: lease ended on time despite leader transfers",
    [EVENT_LOCK_RELEASED] = "keyspace: lock acquired and released",
    [EVENT_FAILOVER_VERIFIED] = "failover verified after slow applying",
    [EVENT_PAUSED_LEADER_REPLACED] = "leader replaced while its machine and clock were paused",
    [EVENT_STALE_READ_VERIFIED] = "stale read verified after a restart without a quorum",
    [EVENT_VERSION_HELD] = "previous cluster version held",
    [EVENT_VERSION_RELEASED] = "hold of the cluster version released",
    [EVENT_BACKUP_PUBLISHED] = "complete backup published",
    [EVENT_BACKUP_INCOMPLETE] = "incomplete backup published",
    [EVENT_BACKUP_EXPIRED] = "backup deleted by retention",
    [EVENT_BACKUP_DELETED] = "backup deleted by the operator",
    [EVENT_RANGE_RESTORED] = "range restored",
    [EVENT_SHARD_REFILLED] = "shard restored without replacing its keys",
    [EVENT_SHARD_REPLACED] = "shard replaced by a backup",
    [EVENT_OUTAGE_REPAIRED] = "replicas of an offline node replaced",
    [EVENT_DECOMMISSIONED] = "node decommissioned",
    [EVENT_DIVERGENCE_DETECTED] = "divergence detected",
    [EVENT_DIVERGENCE_REPAIRED] = "divergence repaired",
    [EVENT_DIVERGENCE_OF_TWO] = "two replicas corrupted",
    [EVENT_ADVICE_START_NODE] = "advice: start a node",
    [EVENT_ADVICE_REMOVE_NODE] = "advice: remove a node",
    [EVENT_ADVICE_ADD_NODE] = "advice: add a node",
    [EVENT_ADVICE_LOWER_FACTOR] = "advice: lower the replication factor",
    [EVENT_ADVICE_ENLARGE_DISKS] = "advice: enlarge the disks",
    [EVENT_ADVICE_RESTORE] = "advice: restore shards",
    [EVENT_ADVICE_ACCEPT] = "advice: accept a shard",
    [EVENT_ADVICE_CHOOSE_REPLICA] = "advice: choose a replica of a diverged shard",
    [EVENT_ADVICE_RESUME_DELETION] = "advice: resume the deletion of backups",
    [EVENT_ADVICE_RECOVER] = "advice: recover the cluster",
    [EVENT_ADVICE_SALVAGE] = "advice: salvage a node",
    [EVENT_ADVICE_REPEATED] = "advice: command repeated",
};

static const struct action {
    enum swarm_feature feature;
    uint64_t weight;
    void (*run)(struct swarm *swarm);
} actions[] = {
    {FEATURE_BACKUPS, 3, jobs_create_backup},
    {FEATURE_BACKUPS, 1, jobs_verify_backup},
    {FEATURE_DELETIONS, 2, jobs_delete_backup},
    {FEATURE_RESTORES, 5, jobs_restore_backup},
    {FEATURE_MAINTENANCE, 2, jobs_maintain_shard},
    {FEATURE_DISASTERS, 4, disaster_strike},
    {FEATURE_DISASTERS, 1, advice_follow_once},
    {FEATURE_OUTAGES, 2, actions_cause_outage},
    {FEATURE_DECOMMISSIONS, 2, actions_decommission},
    {FEATURE_MOVES, 2, actions_move_replica},
    {FEATURE_MOVES, 1, actions_churn},
    {FEATURE_FACTORS, 1, actions_change_factor},
    {FEATURE_DIVERGENCE, 3, divergence_inject},
    {FEATURE_LATE_FRAMES, 4, stranding_strand_write},
    {FEATURE_CRASHES, 1, actions_crash},
    {FEATURE_PAUSES, 3, actions_pause_machine},
    {FEATURE_HELD_VERSION, 1, upgrade_release},
    {FEATURE_RESETS, 3, disaster_corrupt_stores},
};

size_t swarm_event_count(void)
{
    return EVENT_COUNT + interruptions_count();
}

const char *swarm_event_name(size_t event)
{
    return event < EVENT_COUNT ? event_names[event] : interruptions_name(event - EVENT_COUNT);
}

void swarm_count(struct swarm *swarm, enum swarm_event event)
{
    swarm->coverage->counts[event]++;
    sim_trace(swarm->scenario.world, "swarm", event_names[event], 0);
}

bool swarm_chance(struct swarm *swarm, uint32_t percent)
{
    return nk_prng_chance(swarm->scenario.prng, percent * 10000);
}

uint32_t swarm_draw_shard(struct swarm *swarm)
{
    return (uint32_t)nk_prng_below(swarm->scenario.prng, swarm->total_shards);
}

/* ---- Waiting ---- */

void swarm_step(struct swarm *swarm)
{
    struct call **placement_call = &swarm->scenario.placement_call;
    if (*placement_call != NULL && call_result(*placement_call) != CALL_PENDING) {
        call_close(placement_call);
    }
    catalog_step(swarm);

    /* The writers must see the shards once more before a restore is known to have ended. */
    writers_step(swarm);
    mutators_step(swarm);
    lister_step(swarm);
    watchers_step(swarm);
    keyspace_clients_step(swarm);
    jobs_step(swarm);
    models_step(swarm);
    upgrade_step(swarm);
    replicas_step(swarm);
    divergence_step(swarm);
    disaster_step(swarm);
}

void swarm_observe(struct swarm *swarm, struct sim_process *process)
{
    if (process->role_type == SIM_SHARDHOST) {
        replicas_observe(swarm, &swarm->scenario.machines[process->node->number]);
    }
    interruptions_observe(swarm, process);
}

void *swarm_call(struct swarm *swarm, enum gateway_op op, const ProtobufCMessage *request,
                 const ProtobufCMessageDescriptor *response_type)
{
    struct scenario *scenario = &swarm->scenario;
    const char *name = gateway_operation_of(op)->name;
    sim_trace(scenario->world, "call", name != NULL ? name : "", 0);
    uint64_t deadline_us = scenario->world->now_us + CALL_TIMEOUT_US;
    struct call *call = call_submit(machines_draw_running(scenario), op, request);
    while (call_result(call) == CALL_PENDING && scenario->world->now_us < deadline_us &&
           scenario_wait(scenario, SCENARIO_STEP_US)) {
    }
    void *response = call_unpack(call, response_type, &swarm->responses);
    struct nk_bytes error =
        call_result(call) == CALL_FAILED ? call_response(call) : nk_bytes_of_string("");
    (void)snprintf(swarm->last_error, sizeof swarm->last_error, "%.*s", (int)error.size,
                   (const char *)error.data);
    call_close(&call);
    return response;
}

bool swarm_await(struct swarm *swarm, uint64_t timeout_ms, bool (*condition)(struct swarm *swarm))
{
    struct sim_world *world = swarm->scenario.world;
    uint64_t deadline_us = world->now_us + timeout_ms * NK_US_PER_MS;
    while (!world->failed && !condition(swarm)) {
        if (world->now_us >= deadline_us) {
            return false;
        }
        (void)scenario_wait(&swarm->scenario, SCENARIO_STEP_US);
    }
    return !world->failed;
}

/* ---- Phases ---- */

static void configure_node(struct swarm *swarm, struct nk_config *config, uint64_t dead_after_ms)
{
    backups_configure(&(struct backups_settings){.total_shards = swarm->total_shards}, config);
    if (swarm_has(swarm, FEATURE_OUTAGES) || swarm_has(swarm, FEATURE_SMALL_DISKS)) {
        config->placement.dead_after_ms = dead_after_ms;
    }

    /* As on a real node, scans have much less memory than the write buffer. */
    config->memory.scan_bytes = config->lsm.write_buffer_total_bytes / 8;

    /* A step takes one simulated microsecond, so only a tiny time slice makes requests wait in the
     * queues of their tenants. */
    if (swarm->scenario.world->seed % 2 == 0) {
        config->limits.time_slice_us = 1;
    }

    /* The few keys of the keyspace then suffice for deletions in several steps, and for derived
     * counts. */
    config->limits.step_keys = swarm->scenario.world->seed % 8 < 6 ? 1 : 3;

    /* The corruption must find the counter in the tables. */
    if (swarm_has(swarm, FEATURE_DIVERGENCE)) {
        config->lsm.compression = NK_CONFIG_COMPRESSION_NONE;
    }
    if (swarm->has_rare_comparisons) {
        config->raft.verify_interval_ms = RARE_COMPARISON_MS;
    }

    if (swarm_has(swarm, FEATURE_KEYSPACE)) {
        config->etcd.history_ms = 3000;
        config->etcd.progress_interval_ms = 200;
    }

    if (swarm_has(swarm, FEATURE_SLOW_APPLY)) {
        config->limits.max_value_bytes = SWARM_LARGE_VALUE_BYTES;
    }

    /* With small tables, a compaction needs little space and does not rewrite the ballast. */
    if (swarm_has(swarm, FEATURE_SMALL_DISKS)) {
        config->lsm.table_bytes = 32 * NK_KIB;
    }
}

static void draw_features(struct swarm *swarm)
{
    struct scenario *scenario = &swarm->scenario;
    for (enum swarm_feature feature = 0; feature < FEATURE_COUNT; feature++) {
        bool is_rare = feature == FEATURE_SMALL_DISKS || feature == FEATURE_HELD_VERSION ||
                       feature == FEATURE_SLOW_APPLY;
        uint32_t percent = is_rare ? FEATURE_PERCENT / 2 : FEATURE_PERCENT;
        swarm->features |= (uint32_t)swarm_chance(swarm, percent) << feature;
    }
    if (swarm_has(swarm, FEATURE_DISASTERS) && swarm_chance(swarm, 40)) {
        /* The replicas of the offline node must not be replaced, and no backup may reveal that they
         * are outdated. */
        swarm->begins_with_outage = true;
        swarm->features &= ~((uint32_t)1 << FEATURE_OUTAGES | (uint32_t)1 << FEATURE_SMALL_DISKS |
                             (uint32_t)1 << FEATURE_SCHEDULES);
    }
    if (swarm_has(swarm, FEATURE_SMALL_DISKS)) {
        /* The disks have no space for the large values. */
        swarm->features &= ~((uint32_t)1 << FEATURE_SLOW_APPLY);
    }
    scenario->world->profile.delivers_late_frames = swarm_has(swarm, FEATURE_LATE_FRAMES);
    sim_trace(scenario->world, "features", "", swarm->features);
    scenario->changes_placement = swarm_has(swarm, FEATURE_ZONES);
    swarm->has_rare_comparisons = swarm_has(swarm, FEATURE_DIVERGENCE) && swarm_chance(swarm, 50);
    uint64_t dead_after_ms = nk_prng_between(scenario->prng, 1000, 2000);
    for (size_t i = 0; i < scenario->world->node_count; i++) {
        configure_node(swarm, &scenario->world->nodes[i].config, dead_after_ms);
    }
}

/* Records the state of a healthy cluster, and disposes of the machines that it no longer needs. */
static void record_health(struct swarm *swarm)
{
    struct scenario *scenario = &swarm->scenario;
    machine_set lost = machines_of_kind(scenario, SIM_NODE_LOST);
    for (struct machine *machine; (machine = machines_pop(scenario, &lost)) != NULL;) {
        machine_retire(machine);
    }
    swarm->established = swarm_members(swarm);
    swarm->leaving = 0;
    resets_forget(swarm);
    swarm->redundancy = machine_set_size(replicas_hosts(swarm, 0));
}

static void start_cluster(struct swarm *swarm)
{
    struct scenario *scenario = &swarm->scenario;
    const struct sim_options *options = &scenario->world->options;
    uint64_t nodes_min = swarm->begins_with_outage ? 4 : 3;
    uint64_t nodes =
        options->nodes != 0 ? options->nodes : nk_prng_between(scenario->prng, nodes_min, 5);
    for (uint64_t i = 0; i < nodes; i++) {
        (void)machine_provision(scenario, SIM_NODE_MEMBER);
    }
    upgrade_prepare(swarm);
    scenario_start_members(scenario);
    (void)scenario_await_health(scenario, SIM_CHECK_CLUSTER, "the first start");
    upgrade_install(swarm);
    if (scenario->world->failed) {
        return;
    }
    record_health(swarm);
    for (size_t i = 0; i < 2 && swarm_has(swarm, FEATURE_SMALL_DISKS); i++) {
        writers_add_ballast(swarm, swarm_draw_shard(swarm),
                            nk_prng_between(scenario->prng, 128, 512) * NK_KIB);
    }
    if (!swarm_await(swarm, 2 * options->recovery_ms, writers_are_idle)) {
        sim_fail(scenario->world, SIM_CHECK_AVAILABILITY, "a new cluster does not accept writes");
    }
    if (swarm_has(swarm, FEATURE_SCHEDULES)) {
        jobs_set_schedule(swarm);
    }
    if (swarm_has(swarm, FEATURE_SMALL_DISKS) && scenario_wait_random(scenario, 1000, 2000)) {
        actions_shrink_disks(swarm);
        if (swarm_chance(swarm, 50)) {
            actions_overwrite_ballast(swarm);
        }
    }
}

/* Returns a random action of the enabled features, or NULL if there is none. */
static const struct action *draw_action(struct swarm *swarm)
{
    const struct action *chosen = NULL;
    uint64_t total = 0;
    for (size_t i = 0; i < NK_COUNT_OF(actions); i++) {
        if (swarm_has(swarm, actions[i].feature)) {
            total += actions[i].weight;
            chosen = nk_prng_below(swarm->scenario.prng, total) < actions[i].weight ? &actions[i]
                                                                                    : chosen;
        }
    }
    return chosen;
}

static void run_actions(struct swarm *swarm)
{
    struct scenario *scenario = &swarm->scenario;
    struct sim_world *world = scenario->world;
    uint64_t end_us = world->now_us + world->options.run_ms * NK_US_PER_MS;
    swarm->faults_stopped = false;
    if (swarm->faulty_queue_frames_max == 0) {
        swarm->faulty_queue_frames_max = world->profile.queue_frames_max;
    }
    world->profile.queue_frames_max = swarm->faulty_queue_frames_max;
    for (uint64_t count = nk_prng_between(scenario->prng, 3, 10);
         count > 0 && world->now_us < end_us && !world->failed; count--) {
        if (swarm_has(swarm, FEATURE_PARTITIONS)) {
            faults_resume(scenario->faults);
        }
        const struct action *action = draw_action(swarm);
        if (action != NULL) {
            sim_trace(world, "action", "", (uint64_t)(action - actions));
            action->run(swarm);
        }
        nk_arena_reset(&swarm->responses);
        (void)scenario_wait_random(scenario, 1, swarm_chance(swarm, 70) ? 100 : 2000);
    }
    swarm->faults_stopped = true;
    faults_suspend(scenario->faults);

    /* A short send queue is a fault too, because it drops a fragment of every large response. */
    world->profile.queue_frames_max = NK_PEER_QUEUE_FRAMES_MAX;
}

/* Writes a part of the data for which the small disks had space, after the repairs have run. */
static void use_remaining_space(struct swarm *swarm)
{
    (void)scenario_wait_random(&swarm->scenario, 1, 3000);
    for (size_t i = 0; i < 3; i++) {
        writers_add_ballast(swarm, swarm_draw_shard(swarm), 32 * NK_KIB);
    }
    (void)swarm_await(swarm, 1000, writers_are_idle);
    (void)scenario_wait_random(&swarm->scenario, 1000, 1500);
}

/* Makes the cluster copy replicas to the small disks, by raising the factor or losing a node. */
static void provoke_repair(struct swarm *swarm)
{
    struct scenario *scenario = &swarm->scenario;
    size_t members = machine_set_size(swarm_members(swarm));
    if (members <= swarm->redundancy) {
        return;
    }
    if (swarm_has(swarm, FEATURE_FACTORS)) {
        members = nk_min_size(members, SCENARIO_MEMBERS_MAX);
        scenario->requested_factors |= (uint32_t)1 << members;
        scenario->placement_call =
            call_set_replication_factor(machines_draw_running(scenario), (uint32_t)members);
    } else if (disaster_lose_node(swarm, machines_draw(scenario, swarm_members(swarm)))) {
        (void)scenario_wait_random(scenario, 3000, 6000);
    }
}

static void run_rounds(struct swarm *swarm)
{
    struct sim_world *world = swarm->scenario.world;

    /* A late write has an effect only if its shard is serving and has kept its leader, which is
     * rare once the actions have begun. */
    for (size_t i = 0; i < 3 && swarm_has(swarm, FEATURE_LATE_FRAMES) && !world->failed; i++) {
        stranding_strand_write(swarm);
    }
    if (swarm->begins_with_outage && !world->failed) {
        disaster_strike_after_outage(swarm);
    }
    bool repairs_first = swarm->has_small_disks && swarm_chance(swarm, 60);
    if (repairs_first) {
        provoke_repair(swarm);
        use_remaining_space(swarm);
    }
    for (size_t round = 0;
         !world->failed && (round == 0 || (round == 1 && swarm_chance(swarm, 20))); round++) {
        run_actions(swarm);
        if (swarm->has_small_disks && round == 0 && !repairs_first) {
            use_remaining_space(swarm);
        }
        advice_reach_health(swarm);
        if (!world->failed && divergence_await_detection(swarm)) {
            advice_reach_health(swarm);
        }
        if (!world->failed) {
            record_health(swarm);
            writers_verify(swarm);
            mutators_verify(swarm);
            keyspace_clients_verify(swarm);
        }
    }
    if (!world->failed) {
        leases_check(swarm);
    }
    if (!world->failed && swarm_has(swarm, FEATURE_SLOW_APPLY)) {
        applied_check_failover(swarm);
    }
    if (!world->failed && swarm_has(swarm, FEATURE_CRASHES)) {
        applied_check_restart(swarm);
    }
}

void swarm_run_seed(uint64_t seed, const struct sim_options *options, struct sim_coverage *coverage,
                    struct sim_result *out_result)
{
    struct swarm swarm = {.coverage = coverage};
    struct scenario *scenario = &swarm.scenario;
    struct sim_coverage operator_coverage = {0};
    struct sim_options with_target = *options;
    backups_target_init(&swarm.target, seed);
    with_target.target = swarm.target.handle;
    scenario_init(scenario, seed, &with_target, &operator_coverage);
    scenario->swarm = &swarm;
    swarm.total_shards = scenario->world->config.cluster.total_shards;
    NK_ASSERT(swarm.total_shards <= SWARM_SHARDS_MAX);
    swarm.shards = nk_alloc_zero(swarm.total_shards + 1, sizeof *swarm.shards);
    nk_arena_init(&swarm.responses, 4 * NK_KIB, 0);
    shard_writers_open(&swarm);
    models_open(&swarm);
    mutators_open(&swarm);
    lister_open(&swarm);
    watchers_open(&swarm);
    draw_features(&swarm);
    keyspace_clients_open(&swarm);
    start_cluster(&swarm);
    run_rounds(&swarm);

    shard_writers_close(&swarm);
    mutators_close(&swarm);
    lister_close(&swarm);
    keyspace_clients_stop(&swarm);
    call_close(&swarm.job.call);
    call_close(&swarm.move);
    scenario_deinit(scenario, out_result);
    watchers_close(&swarm);
    keyspace_clients_close(&swarm);
    models_close(&swarm);
    for (size_t i = 0; i < swarm.backup_count; i++) {
        nk_free(swarm.backups[i]);
    }
    nk_free(swarm.backups);
    nk_free(swarm.shards);
    nk_arena_deinit(&swarm.responses);
    backups_target_deinit(&swarm.target);
}
