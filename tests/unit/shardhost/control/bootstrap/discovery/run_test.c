/* A randomized test in which stores discover each other in any order and crash between any two
 * steps. They must always form exactly one cluster. */

#include <criterion/criterion.h>
#include <string.h>

#include "common/base/prng.h"
#include "services/shardhost/control/bootstrap/discovery/discovery.h"

TestSuite(discovery_random, .timeout = 60);

#define NODES_MAX 7

/* One node's copy of another node's registration, which may be outdated. */
struct known {
    /* The version of the registration, or 0 if the node is unknown. */
    uint64_t number;
    struct discovery_store store;
    uint64_t seeds[NODES_MAX];
};

struct node {
    char node_id[4];
    uint64_t id;

    /* This field and the next survive a crash. */
    uint64_t promised_to;
    uint8_t cluster_id[16];
    bool seed[NODES_MAX];
    bool has_seeds;
    uint64_t started_us;

    /* This node's copy of each node's registration. The element for the node itself holds the
     * registration that it last published. */
    struct known view[NODES_MAX];
};

struct run {
    struct nk_prng prng;
    struct node nodes[NODES_MAX];
    size_t count;
    size_t cluster_count;
    uint64_t number_last;
    uint64_t now_us;
};

static const uint8_t no_cluster[16];

static void init_run(struct run *run, uint64_t seed)
{
    memset(run, 0, sizeof *run);
    nk_prng_init(&run->prng, seed);
    run->count = 2 + nk_prng_below(&run->prng, NODES_MAX - 1);
    uint64_t density = 1 + nk_prng_below(&run->prng, 4);
    for (size_t i = 0; i < run->count; i++) {
        struct node *node = &run->nodes[i];
        node->node_id[0] = (char)('a' + i);
        node->id = nk_prng_next(&run->prng) | 1;
        node->has_seeds = nk_prng_below(&run->prng, 20) > 0;
        for (size_t j = 0; j < run->count && node->has_seeds; j++) {
            node->seed[j] = nk_prng_below(&run->prng, 4) < density;
        }
    }
}

/* Publishes a new registration with the node's current state and seeds. */
static void publish(struct run *run, size_t self)
{
    struct node *node = &run->nodes[self];
    struct known *known = &node->view[self];
    *known = (struct known){.number = ++run->number_last};
    known->store = (struct discovery_store){
        .id = node->id,
        .node_id = node->node_id,
        .alive = true,
        .promised_to = node->promised_to,
        .seeds_known = true,
        .seeds_missing = "",
    };
    memcpy(known->store.cluster_id, node->cluster_id, sizeof node->cluster_id);
    for (size_t i = 0; i < run->count; i++) {
        if (node->seed[i] && node->view[i].number > 0) {
            known->seeds[known->store.seed_count++] = run->nodes[i].id;
        } else if (node->seed[i]) {
            known->store.seeds_missing = "one";
        }
    }
}

/* Copies the registration of `other` from `source` to `self` if it is newer. */
static void receive_registration(struct run *run, size_t self, size_t source, size_t other)
{
    const struct known *registration = &run->nodes[source].view[other];
    if (self != other && registration->number > run->nodes[self].view[other].number) {
        run->nodes[self].view[other] = *registration;
    }
}

static void decide(struct run *run, size_t self)
{
    struct node *node = &run->nodes[self];
    if (memcmp(node->cluster_id, no_cluster, sizeof no_cluster) != 0) {
        return;
    }
    publish(run, self);
    struct discovery_store stores[NODES_MAX];
    size_t count = 1;
    for (size_t i = 0; i < run->count; i++) {
        if (node->view[i].number > 0) {
            struct discovery_store *store = i == self ? &stores[0] : &stores[count++];
            *store = node->view[i].store;
            store->seeds = node->view[i].seeds;
        }
    }
    const struct discovery_options options = {.has_seeds = node->has_seeds,
                                              .listening_since_us = node->started_us};
    struct discovery_decision decision = discovery_decide(&options, stores, count, run->now_us);
    switch (decision.action) {
    case DISCOVERY_WAIT:
        break;
    case DISCOVERY_PROMISE:
        cr_assert_eq(node->promised_to, 0);
        node->promised_to = decision.store->id;
        break;
    case DISCOVERY_BOOTSTRAP:
        cr_assert_eq(node->promised_to, 0);
        memcpy(node->cluster_id, &node->id, sizeof node->id);
        run->cluster_count++;
        break;
    case DISCOVERY_JOIN:
        memcpy(node->cluster_id, decision.store->cluster_id, sizeof node->cluster_id);
        break;
    }
}

/* Discards the node's volatile state. */
static void crash(struct run *run, size_t self)
{
    struct node *node = &run->nodes[self];
    memset(node->view, 0, sizeof node->view);
    node->started_us = run->now_us;
}

/* Returns whether some node is reachable from every node through seeds, in which case only one
 * cluster may form. */
static bool seeds_are_connected(const struct run *run)
{
    bool reached[NODES_MAX][NODES_MAX] = {{false}};
    for (size_t i = 0; i < run->count; i++) {
        memcpy(reached[i], run->nodes[i].seed, sizeof reached[i]);
        reached[i][i] = true;
    }
    for (size_t k = 0; k < run->count; k++) {
        for (size_t i = 0; i < run->count; i++) {
            for (size_t j = 0; j < run->count; j++) {
                reached[i][j] |= reached[i][k] && reached[k][j];
            }
        }
    }
    for (size_t target = 0; target < run->count; target++) {
        size_t sources = 0;
        for (size_t i = 0; i < run->count; i++) {
            sources += reached[i][target];
        }
        if (sources == run->count) {
            return true;
        }
    }
    return false;
}

/* Returns whether two nodes can exchange gossip. A seed connects them in both directions. */
static bool can_gossip(const struct run *run, size_t a, size_t b)
{
    return run->nodes[a].seed[b] || run->nodes[b].seed[a] || run->nodes[a].view[b].number > 0;
}

static void step(struct run *run)
{
    size_t self = nk_prng_below(&run->prng, run->count);
    size_t other = nk_prng_below(&run->prng, run->count);
    run->now_us += nk_prng_below(&run->prng, 200000);
    switch (nk_prng_below(&run->prng, 12)) {
    case 0:
        crash(run, self);
        break;
    case 1:
    case 2:
    case 3:
        decide(run, self);
        break;
    case 4:
        publish(run, self);
        break;
    default:
        if (can_gossip(run, self, other)) {
            receive_registration(run, self, other, nk_prng_below(&run->prng, run->count));
            receive_registration(run, self, other, other);
        }
        break;
    }
}

static void settle(struct run *run)
{
    for (size_t round = 0; round < (size_t)4 * NODES_MAX; round++) {
        run->now_us += DISCOVERY_LISTEN_US;
        for (size_t i = 0; i < run->count; i++) {
            publish(run, i);
            for (size_t j = 0; j < run->count; j++) {
                for (size_t k = 0; k < run->count && can_gossip(run, i, j); k++) {
                    receive_registration(run, i, j, k);
                }
                if (can_gossip(run, i, j)) {
                    receive_registration(run, i, j, j);
                }
            }
            decide(run, i);
        }
    }
}

Test(discovery_random, connected_seeds_form_exactly_one_cluster)
{
    size_t checked = 0;
    for (uint64_t seed = 1; seed <= 20000; seed++) {
        struct run run;
        init_run(&run, seed);
        if (!seeds_are_connected(&run)) {
            continue;
        }
        checked++;
        for (size_t i = nk_prng_below(&run.prng, 300); i > 0; i--) {
            step(&run);
        }
        settle(&run);
        cr_assert_eq(run.cluster_count, 1, "seed %llu: %zu clusters", (unsigned long long)seed,
                     run.cluster_count);
        for (size_t i = 0; i < run.count; i++) {
            cr_assert_arr_eq(run.nodes[i].cluster_id, run.nodes[0].cluster_id, 16,
                             "seed %llu: %s has not joined", (unsigned long long)seed,
                             run.nodes[i].node_id);
        }
    }
    cr_assert_gt(checked, 2000);
}
