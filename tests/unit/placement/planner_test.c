/* Property tests of the planner. cluster_model.c checks the safety rules at every step, and these
 * tests check convergence, the final placement and the number of copies. The individual rules are
 * covered by tests/script/placement. */

#include "common/placement/planner.h"
#include "tests/unit/skip.h"

#include <criterion/criterion.h>
#include <stdlib.h>

#include "cluster_model.h"

TestSuite(planner, .timeout = 120);

#define ROUNDS_MAX ((size_t)5000)

static const char *const zone_names[] = {"a", "b", "c", "d", "e"};

/* Adds nodes to `zone_count` zones in turn, or without zones if the count is 0. */
static void add_nodes(struct model *model, size_t count, size_t zone_count)
{
    for (size_t i = 0; i < count; i++) {
        size_t position = model->cluster.node_count;
        model_add_node(model, zone_count > 0 ? zone_names[position % zone_count] : NULL);
    }
}

static bool has_replica(const struct planner_shard *shard, size_t node)
{
    for (size_t i = 0; i < shard->replica_count; i++) {
        if (shard->replicas[i].node == node) {
            return true;
        }
    }
    return false;
}

/* Returns a cluster in which every shard has three voters on random nodes. */
static struct model *new_cluster(struct nk_prng *prng, size_t nodes, size_t zones, size_t shards)
{
    struct model *model = model_new(shards, 3);
    add_nodes(model, nodes, zones);
    for (size_t i = 0; i <= shards; i++) {
        model->shards[i].size_bytes = NK_MIB;
        model_place_randomly(model, prng, i, 3, 0);
    }
    return model;
}

static void converge(struct model *model, struct nk_prng *prng, uint64_t seed)
{
    model_converge(model, prng, ROUNDS_MAX);
    cr_assert_null(model->violation, "seed %llu: %s", (unsigned long long)seed, model->violation);
}

/* ---- Properties of the final placement ---- */

static bool same_zone(const struct model *model, size_t a, size_t b)
{
    return a == b || (model->nodes[a].zone != NULL && model->nodes[a].zone == model->nodes[b].zone);
}

/* Returns the number of the shard's replicas in the zone of `node`, other than on `except`. */
static size_t zone_peers(const struct model *model, const struct planner_shard *shard, size_t node,
                         size_t except)
{
    size_t count = 0;
    for (size_t i = 0; i < shard->replica_count; i++) {
        size_t other = shard->replicas[i].node;
        count += other != except && same_zone(model, other, node);
    }
    return count;
}

/* Returns the rule that a shard's final placement violates, or NULL. The function tries every
 * possible move, and assumes that all nodes are up and have enough space. */
static const char *find_flaw(const struct model *model, const struct planner_shard *shard,
                             const size_t *counts)
{
    for (size_t i = 0; i < shard->replica_count; i++) {
        size_t from = shard->replicas[i].node;
        if (model->nodes[from].state != PLANNER_NODE_ACTIVE) {
            return "a replica remains on a node that is not active";
        }
        if (!shard->replicas[i].voter && shard->replica_count != 2) {
            return "a learner remains";
        }
        size_t peers = zone_peers(model, shard, from, from);
        for (size_t to = 0; to < model->cluster.node_count; to++) {
            if (model->nodes[to].state != PLANNER_NODE_ACTIVE || has_replica(shard, to)) {
                continue;
            }
            size_t peers_after = zone_peers(model, shard, to, from);
            if (peers_after < peers) {
                return "the zone spread can be improved";
            }
            if (peers_after == peers && counts[from] > counts[to] + 2 &&
                counts[from] * 100 > counts[to] * 105) {
                return "comparable nodes are not balanced";
            }
        }
    }
    return NULL;
}

static void assert_well_placed(const struct model *model, uint64_t seed)
{
    const struct planner_cluster *cluster = &model->cluster;
    size_t counts[MODEL_NODES_MAX];
    for (size_t i = 0; i < cluster->node_count; i++) {
        counts[i] = model_replicas_on(model, i);
    }
    for (size_t i = 0; i < cluster->shard_count; i++) {
        size_t wanted = i + 1 < cluster->shard_count
                            ? cluster->settings.replication_factor
                            : planner_system_replicas(cluster->nodes, cluster->node_count);
        const char *flaw = model->shards[i].replica_count != wanted
                               ? "the replica count is wrong"
                               : find_flaw(model, &model->shards[i], counts);
        if (flaw != NULL) {
            cr_assert_fail("seed %llu, shard %zu: %s", (unsigned long long)seed, i, flaw);
        }
    }
}

static bool tolerates_zone_loss(const struct model *model)
{
    struct planner_plan plan;
    planner_plan(&model->cluster, &plan);
    bool tolerates = plan.shards_at_zone_risk == 0;
    planner_plan_deinit(&plan);
    return tolerates;
}

/* ---- Random states ---- */

/* Returns a cluster with uneven zones, arbitrary replica counts and leftover learners. */
static struct model *new_random_cluster(struct nk_prng *prng)
{
    size_t node_count = nk_prng_between(prng, 1, 12);
    size_t zone_count = nk_prng_below(prng, NK_COUNT_OF(zone_names) + 1);
    uint32_t factor = (uint32_t)nk_prng_between(prng, 1, nk_min_size(node_count, NK_REPLICAS_MAX));
    struct model *model = model_new(nk_prng_between(prng, 1, 60), factor);
    model->cluster.settings.max_concurrent_copies = (uint32_t)nk_prng_between(prng, 1, 16);
    size_t filled_count = nk_prng_between(prng, 1, node_count);
    for (size_t i = 0; i < node_count; i++) {
        bool has_zone = zone_count > 0 && nk_prng_below(prng, 10) > 0;
        model_add_node(model, has_zone ? zone_names[nk_prng_below(prng, zone_count)] : NULL);
        for (size_t id = 0; i + 1 == filled_count && id < model->cluster.shard_count; id++) {
            model->shards[id].size_bytes = nk_prng_below(prng, 10) * NK_GIB;
            model_place_randomly(model, prng, id, nk_prng_between(prng, 1, NK_REPLICAS_MAX),
                                 nk_prng_below(prng, 3));
        }
    }
    return model;
}

Test(planner, random_states_converge_to_a_balanced_and_spread_placement)
{
    for (uint64_t seed = 0; seed < 500; seed++) {
        struct nk_prng prng;
        nk_prng_init(&prng, seed);
        struct model *model = new_random_cluster(&prng);
        for (uint16_t i = 0; i < model->cluster.node_count; i++) {
            if (nk_prng_below(&prng, 5) == 0 && planner_can_decommission(&model->cluster, i)) {
                model->nodes[i].state = PLANNER_NODE_DECOMMISSIONING;
            }
        }
        converge(model, &prng, seed);
        assert_well_placed(model, seed);
        model_free(model);
    }
}

static void inject_event(struct model *model, struct nk_prng *prng)
{
    struct planner_cluster *cluster = &model->cluster;
    struct planner_node *node = &model->nodes[nk_prng_below(prng, cluster->node_count)];
    switch (nk_prng_below(prng, 8)) {
    case 0:
    case 1:
        node->down = !node->down;
        node->down_since_ms = cluster->now_ms;
        break;
    case 2:
        cluster->now_ms += cluster->settings.dead_after_ms;
        break;
    case 3:
        node->state = (enum planner_node_state)nk_prng_below(prng, PLANNER_NODE_LOST + 1);
        break;
    case 4:
        cluster->settings.replication_factor = (uint32_t)nk_prng_between(prng, 1, NK_REPLICAS_MAX);
        break;
    case 5:
        cluster->settings.paused = !cluster->settings.paused;
        break;
    default:
        /* The node ends up between 20% below and 20% above its high watermark. */
        node->capacity_bytes = (node->used_bytes + NK_GIB) * 100 / nk_prng_between(prng, 80, 120);
        node->disk_full = node->used_bytes > node->capacity_bytes / 100 * 115;
        break;
    }
    model_elect_leaders(model);
}

Test(planner, steps_are_safe_and_converge_despite_failures_and_full_disks)
{
    for (uint64_t seed = 0; seed < 500; seed++) {
        struct nk_prng prng;
        nk_prng_init(&prng, seed);
        struct model *model = new_random_cluster(&prng);
        for (size_t event = 0; event < 12; event++) {
            inject_event(model, &prng);
            for (size_t round = nk_prng_below(&prng, 8); round > 0; round--) {
                model_run_round(model, &prng);
            }
        }
        model->cluster.settings.paused = false;
        converge(model, &prng, seed);

        /* When the faults are repaired, the placement must recover completely. */
        for (size_t i = 0; i < model->cluster.node_count; i++) {
            model->nodes[i].state = PLANNER_NODE_ACTIVE;
            model->nodes[i].down = false;
            model->nodes[i].capacity_bytes = MODEL_DISK_BYTES;
            model->nodes[i].disk_full = false;
        }
        model->cluster.settings.replication_factor = (uint32_t)nk_min_size(
            model->cluster.settings.replication_factor, model->cluster.node_count);
        model_elect_leaders(model);
        converge(model, &prng, seed);
        assert_well_placed(model, seed);
        model_free(model);
    }
}

Test(planner, a_hundred_nodes_converge_from_a_random_state)
{
    struct nk_prng prng;
    nk_prng_init(&prng, 1);
    struct model *model = new_cluster(&prng, 90, 5, 16384);
    add_nodes(model, 10, 5);
    model->nodes[0].state = PLANNER_NODE_DECOMMISSIONING;
    model->nodes[1].state = PLANNER_NODE_LOST;
    model->cluster.settings.max_concurrent_copies = 1024;
    model_elect_leaders(model);
    converge(model, NULL, 1);
    assert_well_placed(model, 1);
    cr_assert(tolerates_zone_loss(model));
    model_free(model);
}

/* Varies the zone sizes, the replication factor, the replica counts and the number of empty nodes,
 * and uses the copy limits of the placement loop for every tenth seed. */
Test(planner, a_hundred_nodes_converge_from_many_random_states, .timeout = 3600)
{
    if (getenv("NK_LONG") == NULL) {
        skip_test("runs in `tests/run long planner-scale`");
    }
    for (uint64_t seed = 0; seed < 30; seed++) {
        struct nk_prng prng;
        nk_prng_init(&prng, seed);
        struct model *model = model_new(16384, (uint32_t)(seed + 2) % NK_REPLICAS_MAX + 1);
        model->cluster.settings.max_concurrent_copies = seed % 10 == 0 ? 8 : 1024;
        add_nodes(model, nk_prng_between(&prng, 30, 95), nk_prng_between(&prng, 3, 5));
        for (size_t id = 0; id < model->cluster.shard_count; id++) {
            model->shards[id].size_bytes = nk_prng_below(&prng, 32) * NK_MIB;
            model_place_randomly(model, &prng, id, nk_prng_between(&prng, 1, NK_REPLICAS_MAX),
                                 nk_prng_below(&prng, 3));
        }
        add_nodes(model, 100 - model->cluster.node_count, 5);
        for (size_t i = nk_prng_below(&prng, 10); i > 0; i--) {
            model->nodes[nk_prng_below(&prng, 100)].state = PLANNER_NODE_DECOMMISSIONING;
        }
        converge(model, &prng, seed);
        assert_well_placed(model, seed);
        model_free(model);
    }
}

/* ---- Disk space ---- */

static size_t count_steps(const struct model *model)
{
    struct planner_plan plan;
    planner_plan(&model->cluster, &plan);
    size_t count = plan.step_count;
    planner_plan_deinit(&plan);
    return count;
}

/* Returns whether some replica on the node could move to a node that has space for it. The cluster
 * must not have zones. */
static bool can_shed(const struct model *model, size_t from)
{
    for (size_t id = 0; id < model->cluster.shard_count; id++) {
        const struct planner_shard *shard = &model->shards[id];
        for (size_t to = 0; to < model->cluster.node_count; to++) {
            const struct planner_node *target = &model->nodes[to];
            if (shard->size_bytes > 0 && has_replica(shard, from) && !has_replica(shard, to) &&
                target->used_bytes + shard->size_bytes < target->capacity_bytes / 100 * 94) {
                return true;
            }
        }
    }
    return false;
}

/* The rules for bytes and for counts pull in different directions here, because the disks and the
 * shards both differ in size by an order of magnitude. */
Test(planner, unequal_disks_and_shards_converge)
{
    for (uint64_t seed = 0; seed < 2000; seed++) {
        struct nk_prng prng;
        nk_prng_init(&prng, seed);
        struct model *model = new_random_cluster(&prng);
        const struct planner_cluster *cluster = &model->cluster;
        uint64_t data_bytes = 0;
        for (size_t id = 0; id + 1 < cluster->shard_count; id++) {
            model_grow_shard(model, id, nk_prng_below(&prng, 8) == 0 ? 50 * NK_GIB : 0);
            data_bytes += model->shards[id].size_bytes * cluster->settings.replication_factor;
        }
        uint64_t mean_bytes =
            data_bytes / cluster->node_count * nk_prng_between(&prng, 90, 250) / 100;
        bool has_zones = false;
        for (size_t i = 0; i < cluster->node_count; i++) {
            model->nodes[i].capacity_bytes =
                NK_GIB + mean_bytes * nk_prng_between(&prng, 20, 200) / 100;
            has_zones |= model->nodes[i].zone != NULL;
        }
        converge(model, seed % 2 == 0 ? &prng : NULL, seed);
        cr_assert_leq(model->copy_count,
                      3 * cluster->shard_count * cluster->settings.replication_factor + 5,
                      "seed %llu: %zu copies", (unsigned long long)seed, model->copy_count);
        for (size_t i = 0; !has_zones && i < cluster->node_count; i++) {
            const struct planner_node *node = &model->nodes[i];
            cr_assert(node->used_bytes <= node->capacity_bytes || !can_shed(model, i),
                      "seed %llu: node %zu stays above its watermark", (unsigned long long)seed, i);
        }
        model_free(model);
    }
}

/* Two of five disks are half as large as the others, and a few shards grow ten times as fast as the
 * rest. The watermark is at 85% of each disk, and no disk may reach its reserve of one eighth. */
Test(planner, unequal_disks_fill_evenly_and_the_plan_stays_empty)
{
    static const uint64_t disk_gib[] = {1000, 1000, 1000, 500, 500};
    for (uint64_t seed = 0; seed < 100; seed++) {
        struct nk_prng prng;
        nk_prng_init(&prng, seed);
        size_t shard_count = nk_prng_between(&prng, 32, 128);
        size_t large_count = nk_prng_between(&prng, 2, 5);
        struct model *model = new_cluster(&prng, NK_COUNT_OF(disk_gib), 0, shard_count);
        for (size_t i = 0; i < NK_COUNT_OF(disk_gib); i++) {
            model->nodes[i].capacity_bytes = disk_gib[i] * NK_GIB / 100 * 85;
        }
        converge(model, &prng, seed);

        /* Each iteration fills one percent of the cluster. */
        uint64_t unit_bytes = 4000 * NK_GIB / 100 / 3 / (shard_count + 9 * large_count);
        for (size_t percent = 1; percent <= 75; percent++) {
            for (size_t id = 0; id < shard_count; id++) {
                model_grow_shard(model, id, id < large_count ? 10 * unit_bytes : unit_bytes);
            }
            for (size_t i = 0; i < NK_COUNT_OF(disk_gib); i++) {
                cr_assert_lt(model->nodes[i].used_bytes, disk_gib[i] * NK_GIB / 8 * 7,
                             "seed %llu: node %zu is full when the cluster is at %zu%%",
                             (unsigned long long)seed, i, percent);
            }
            for (size_t round = 0; round < 6; round++) {
                model_run_round(model, &prng);
            }
        }
        converge(model, &prng, seed);
        cr_assert_eq(count_steps(model), 0);
        model_free(model);
    }
}

/* ---- Numbers of copies ---- */

Test(planner, growth_needs_at_most_ten_percent_more_moves_than_the_minimum)
{
    static const struct {
        size_t before;
        size_t after;
        size_t zones;
        uint32_t limit;
    } cases[] = {{3, 5, 0, 8},  {3, 5, 0, 64}, {3, 5, 0, 4096},
                 {3, 4, 0, 32}, {3, 6, 3, 32}, {5, 10, 5, 32}};
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct nk_prng prng;
        nk_prng_init(&prng, i);
        struct model *model = new_cluster(&prng, cases[i].before, cases[i].zones, 1024);
        model->cluster.settings.max_concurrent_copies = cases[i].limit;
        converge(model, NULL, i);
        model->copy_count = 0;
        add_nodes(model, cases[i].after - cases[i].before, cases[i].zones);
        converge(model, &prng, i);
        assert_well_placed(model, i);

        /* Each replica that ends up on a new node requires one copy. */
        size_t minimum = 0;
        for (size_t node = cases[i].before; node < cases[i].after; node++) {
            minimum += model_replicas_on(model, node);
        }
        cr_assert_leq(model->copy_count * 10, minimum * 11, "case %zu: %zu copies, minimum %zu", i,
                      model->copy_count, minimum);
        model_free(model);
    }
}

Test(planner, a_decommission_needs_at_most_ten_percent_more_moves_than_the_minimum)
{
    struct nk_prng prng;
    nk_prng_init(&prng, 1);
    struct model *model = new_cluster(&prng, 6, 0, 1024);
    converge(model, NULL, 1);
    model->copy_count = 0;
    size_t minimum = model_replicas_on(model, 0);
    model->nodes[0].state = PLANNER_NODE_DECOMMISSIONING;
    converge(model, &prng, 1);
    assert_well_placed(model, 1);
    cr_assert_leq(model->copy_count * 10, minimum * 11);
    model_free(model);
}

/* ---- Zones ---- */

Test(planner, assigning_zones_makes_the_cluster_tolerate_the_loss_of_any_zone)
{
    struct nk_prng prng;
    nk_prng_init(&prng, 1);
    struct model *model = new_cluster(&prng, 6, 0, 256);
    converge(model, &prng, 1);
    for (size_t i = 0; i < 6; i++) {
        model->nodes[i].zone = zone_names[i / 2];
    }
    cr_assert_not(tolerates_zone_loss(model));
    converge(model, &prng, 1);
    cr_assert(tolerates_zone_loss(model));

    for (size_t zone = 0; zone < 3; zone++) {
        for (size_t i = 0; i < 6; i++) {
            model->nodes[i].down = i / 2 == zone;
        }
        model_elect_leaders(model);
        for (size_t i = 0; i < model->cluster.shard_count; i++) {
            cr_assert_neq(model->shards[i].leader, PLANNER_NO_NODE);
        }
    }
    model_free(model);
}

Test(planner, the_system_shard_has_five_voters_unless_three_tolerate_more_zone_failures)
{
    /* Each letter is the zone of one node, and '-' is a node without a zone. */
    static const struct {
        const char *zones;
        size_t replicas;
    } cases[] = {{"-", 1},     {"--", 2},     {"---", 3},   {"----", 3},  {"-----", 5},
                 {"aaaaa", 5}, {"aaabb", 5},  {"aabbc", 5}, {"aaabc", 3}, {"aaaaaabc", 3},
                 {"aaa--", 3}, {"aaabcd", 5}, {"aabbcc", 5}};
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct planner_node nodes[8] = {0};
        size_t count = strlen(cases[i].zones);
        for (size_t j = 0; j < count; j++) {
            nodes[j].zone = cases[i].zones[j] == '-' ? "" : zone_names[cases[i].zones[j] - 'a'];
        }
        cr_assert_eq(planner_system_replicas(nodes, count), cases[i].replicas, "%s",
                     cases[i].zones);
    }
}
