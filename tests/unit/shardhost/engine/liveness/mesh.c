#include "mesh.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/prng.h"

/* This exceeds the sum of a lease, a support period, a pause and the maximum frame delay. */
#define ONE_WAY_LIMIT_MS ((uint64_t)4000)
#define LEASE_MS         ((uint64_t)360)

struct message {
    bool reply;
    uint64_t epoch;
    uint64_t period;
};

/* One store's state with respect to another store. */
struct pair {
    /* The ID of the current uninterrupted period during which the local replica has followed the
     * remote leader, or 0 if the replica is not following that leader. */
    uint64_t follows;

    /* The epoch and the period in the remote follower's last reply to the local leader. */
    uint64_t recorded_epoch;
    uint64_t recorded_period;
};

struct mesh {
    struct network *network;
    size_t store_count;
    uint32_t append_every_ms;
    struct nk_prng prng;
    uint64_t periods;
    uint64_t event_count;
    struct pair pairs[NETWORK_STORES_MAX][NETWORK_STORES_MAX];
    char violation[160];
};

/* ---- Store behavior ---- */

static void send(struct mesh *mesh, uint64_t from, uint64_t to, struct message content)
{
    struct message *message = nk_alloc(sizeof *message);
    *message = content;
    network_send(mesh->network, from, to, message);
}

static void on_event(void *ctx, uint64_t store, const struct liveness_event *event)
{
    struct mesh *mesh = ctx;
    mesh->event_count++;
    if (event->type == LIVENESS_SUPPORT_GIVEN_ENDED) {
        mesh->pairs[store - 1][event->store - 1].follows = 0;
    }
}

static void ignore(void *, uint64_t, uint64_t)
{
}

static void receive(void *ctx, uint64_t store, uint64_t from, const void *content)
{
    struct mesh *mesh = ctx;
    const struct message *message = content;
    struct pair *pair = &mesh->pairs[store - 1][from - 1];
    if (message->reply) {
        pair->recorded_epoch = message->epoch;
        pair->recorded_period = message->period;
        return;
    }
    struct liveness *liveness = network_liveness(mesh->network, store);
    uint64_t now_ms = network_clock_ms(mesh->network, store);
    pair->follows = pair->follows != 0 ? pair->follows : ++mesh->periods;
    send(mesh, store, from,
         (struct message){.reply = true,
                          .epoch = liveness_give_support(liveness, from, now_ms),
                          .period = pair->follows});
}

static uint64_t end_iteration(void *, uint64_t, uint64_t)
{
    return UINT64_MAX;
}

static void describe(const void *content, struct nk_text *out)
{
    const struct message *message = content;
    nk_text_add(out, message->reply ? "append-reply epoch=" : "append");
    if (message->reply) {
        nk_text_add_u64(out, message->epoch >> 32);
        nk_text_add(out, ".");
        nk_text_add_u64(out, (uint32_t)message->epoch);
    }
}

/* ---- Invariants ---- */

static void record_violation(struct mesh *mesh, const char *invariant, uint64_t leader,
                             uint64_t follower)
{
    if (mesh->violation[0] == '\0') {
        (void)snprintf(mesh->violation, sizeof mesh->violation,
                       "%llu ms, %s: leader on %llu, replica on %llu",
                       (unsigned long long)network_now_ms(mesh->network), invariant,
                       (unsigned long long)leader, (unsigned long long)follower);
        network_trace(mesh->network, mesh->violation);
    }
}

static void check_pair(struct mesh *mesh, uint64_t leader, uint64_t follower)
{
    struct liveness *remote = network_liveness(mesh->network, follower);
    if (network_liveness(mesh->network, leader) == NULL || remote == NULL) {
        /* A store that is down cannot vote. */
        return;
    }
    uint64_t follows = mesh->pairs[follower - 1][leader - 1].follows;
    if (mesh_supported(mesh, leader, follower) &&
        follows != mesh->pairs[leader - 1][follower - 1].recorded_period &&
        network_clock_ms(mesh->network, follower) >= liveness_votes_from_ms(remote)) {
        record_violation(mesh, "lease", leader, follower);
    }
    uint64_t received_ms = network_last_received_ms(mesh->network, leader, follower);
    if (follows != 0 && network_now_ms(mesh->network) - received_ms > ONE_WAY_LIMIT_MS) {
        record_violation(mesh, "one-way", leader, follower);
    }
}

/* ---- Public interface ---- */

struct mesh *mesh_open(const struct network_options *options, uint32_t append_every_ms)
{
    struct mesh *mesh = nk_alloc_zero(1, sizeof *mesh);
    mesh->store_count = options->store_count;
    mesh->append_every_ms = append_every_ms;
    nk_prng_init(&mesh->prng, options->seed);
    struct network_host host = {
        .ctx = mesh,
        .event = on_event,
        .heartbeat_replied = ignore,
        .before_heartbeat = ignore,
        .receive = receive,
        .iteration_end = end_iteration,
        .release = nk_free,
        .describe = describe,
    };
    mesh->network = network_open(options, &host);
    return mesh;
}

void mesh_close(struct mesh **mesh)
{
    network_close(&(*mesh)->network);
    nk_free(*mesh);
    *mesh = NULL;
}

struct network *mesh_network(const struct mesh *mesh)
{
    return mesh->network;
}

/* Occasionally sends an append to a random peer. Silent peers are skipped, because a real leader
 * would have resigned. */
static void append_at_random(struct mesh *mesh, uint64_t store)
{
    uint64_t to = nk_prng_between(&mesh->prng, 1, mesh->store_count);
    uint64_t now_ms = network_now_ms(mesh->network);
    if (network_liveness(mesh->network, store) != NULL && to != store &&
        nk_prng_below(&mesh->prng, mesh->append_every_ms) == 0 &&
        now_ms - network_last_received_ms(mesh->network, store, to) < LEASE_MS) {
        mesh_append(mesh, store, to);
    }
}

void mesh_advance(struct mesh *mesh, uint64_t span_ms)
{
    for (uint64_t i = 0; i < span_ms; i++) {
        for (uint64_t store = 1; mesh->append_every_ms > 0 && store <= mesh->store_count; store++) {
            append_at_random(mesh, store);
        }
        network_advance(mesh->network, 1);
        for (uint64_t pair = 0; pair < mesh->store_count * mesh->store_count; pair++) {
            uint64_t leader = pair / mesh->store_count + 1;
            uint64_t follower = pair % mesh->store_count + 1;
            if (leader != follower) {
                check_pair(mesh, leader, follower);
            }
        }
    }
}

void mesh_crash(struct mesh *mesh, uint64_t store)
{
    network_crash(mesh->network, store);
    memset(mesh->pairs[store - 1], 0, sizeof mesh->pairs[store - 1]);
}

void mesh_append(struct mesh *mesh, uint64_t from, uint64_t to)
{
    send(mesh, from, to, (struct message){0});
}

bool mesh_supported(const struct mesh *mesh, uint64_t store, uint64_t by)
{
    const struct pair *pair = &mesh->pairs[store - 1][by - 1];
    struct liveness *liveness = network_liveness(mesh->network, store);
    if (liveness == NULL || pair->recorded_epoch == 0) {
        return false;
    }
    struct liveness_support support = liveness_received_support(liveness, by);
    return support.epoch == pair->recorded_epoch &&
           network_clock_ms(mesh->network, store) < support.until_ms;
}

uint64_t mesh_event_count(const struct mesh *mesh)
{
    return mesh->event_count;
}

const char *mesh_violation(const struct mesh *mesh)
{
    return mesh->violation[0] != '\0' ? mesh->violation : network_violation(mesh->network);
}
