/* One fault at a time, while all else is well: what it may cost.  That leaderships leave a bad disk
 * could not be told from other reasons for it in a run with many faults. */

#include "tests/sim/shardhost/hosts.h"

#define LEAVE_US     (6 * NK_US_PER_SEC)  /* until nothing is led there */
#define STEADY_US    (5 * NK_US_PER_SEC)  /* then nothing moves */
#define FORGET_US    (31 * NK_US_PER_SEC) /* before: earlier troubles do not count any more, */
#define SPREAD_US    (4 * NK_US_PER_SEC)  /* and the load has been spread */
#define TOLD_US      (2 * NK_US_PER_SEC)  /* after that all know which disks are full */
#define STILL_US     (3 * NK_US_PER_SEC)
#define REFILL_US    (200 * NK_US_PER_MS)
#define FREE_PERCENT 70 /* of the reserve */

/* Of a shard that clients use: what is idle shows no trouble. */
static struct hosts_process *find_leader(struct hosts *hosts)
{
    for (size_t i = 1; i <= hosts->count; i++) {
        if (hosts_leads(&hosts->processes[i], HOSTS_SHARDS)) {
            return &hosts->processes[i];
        }
    }
    return NULL;
}

/* What compactions free, and what the log takes, changes nothing: some disks stay as full as they
 * are. */
static void run_for(struct hosts *hosts, uint64_t span_us)
{
    uint64_t end_us = hosts->now_us + span_us;
    while (hosts->result.check == NULL && hosts->now_us < end_us) {
        for (size_t i = 1; i <= hosts->count; i++) {
            if (hosts->processes[i].stays_full) {
                hosts_fill(&hosts->processes[i], FREE_PERCENT);
            }
        }
        hosts_run(hosts, nk_min_u64(hosts->now_us + REFILL_US, end_us), NULL);
    }
}

static void count_from_now(struct hosts *hosts)
{
    *clients_counts(hosts) = (struct clients_counts){.since_us = hosts->now_us};
}

/* The host is in trouble: it leads nothing any more, and it stays like that. */
static void expect_left(struct hosts *hosts, const struct hosts_process *ill, const char *how)
{
    run_for(hosts, LEAVE_US);
    size_t changes = hosts_leader_changes(hosts);
    if (hosts->result.check == NULL && hosts_leads(ill, HOSTS_SHARDS + 1)) {
        hosts_fail(hosts, "illness", "%s leads although it %s", ill->node_id, how);
    }
    count_from_now(hosts);
    run_for(hosts, STEADY_US);
    if (hosts->result.check == NULL && hosts_leader_changes(hosts) != changes) {
        hosts_fail(hosts, "illness", "leaderships go back and forth when a host %s", how);
    }
    if (hosts->result.check == NULL &&
        (clients_counts(hosts)->puts == 0 || clients_counts(hosts)->no_space > 0)) {
        hosts_fail(hosts, "illness", "puts do not go on when a host %s", how);
    }
}

/* All hosts but the last know that their disks are full.  Compactions may give them room for a
 * moment. */
static bool are_full(const struct hosts *hosts)
{
    bool full = true;
    for (size_t i = 1; i < hosts->count; i++) {
        full = full && nk_health_status(hosts->processes[i].context.health) == NK_DEGRADED;
    }
    return full;
}

/* A quorum of each group is full, so only deletes are taken. */
static void fill_quorum(struct hosts *hosts)
{
    for (size_t i = 1; i < hosts->count; i++) {
        hosts->processes[i].stays_full = true;
    }
    size_t refused = 0;
    uint64_t full_since_us = hosts->now_us;
    uint64_t end_us = hosts->now_us + LEAVE_US + STEADY_US;
    while (hosts->result.check == NULL && hosts->now_us < end_us) {
        count_from_now(hosts);
        run_for(hosts, REFILL_US);
        full_since_us = are_full(hosts) ? full_since_us : hosts->now_us;
        refused += clients_counts(hosts)->no_space;
        if (clients_counts(hosts)->puts > 0 && hosts->now_us >= full_since_us + TOLD_US) {
            hosts_fail(hosts, "illness", "puts are taken by full disks");
        }
    }
    if (hosts->result.check == NULL && refused == 0) {
        hosts_fail(hosts, "illness", "clients are not told that the disks are full");
    }
}

/* There is no room at all, and then the power fails: the histories show what was acknowledged. */
static void fill_wholly(struct hosts *hosts)
{
    for (size_t i = 1; i <= hosts->count; i++) {
        hosts_fill(&hosts->processes[i], 0);
    }
    hosts_run(hosts, hosts->now_us + STEADY_US, NULL);
    for (size_t i = 1; i <= hosts->count && hosts->result.check == NULL; i++) {
        hosts_kill(&hosts->processes[i], true, 100 * NK_US_PER_MS);
    }
}

void hosts_fall_ill(struct hosts *hosts)
{
    hosts_run(hosts, hosts->now_us + FORGET_US, NULL);
    clients_go_on(hosts);
    hosts_run(hosts, hosts->now_us + SPREAD_US, NULL);
    struct hosts_process *ill = find_leader(hosts);
    if (hosts->result.check != NULL || ill == NULL) {
        return;
    }
    switch (nk_prng_below(&hosts->prng, 5)) {
    case 0:
        ill->stays_full = true;
        expect_left(hosts, ill, "has a full disk");
        break;
    case 1:
        ill->sync_us = nk_prng_between(&hosts->prng, 400, 900) * NK_US_PER_MS;
        expect_left(hosts, ill, "has a slow disk");
        break;
    case 2:
        fill_quorum(hosts);
        break;
    case 3:
        hosts_pause(ill, STILL_US);
        expect_left(hosts, ill, "stood still");
        break;
    default:
        fill_wholly(hosts);
        break;
    }
    ill->sync_us = 0;
    for (size_t i = 1; i <= hosts->count; i++) {
        hosts->processes[i].stays_full = false;
        hosts_make_room(&hosts->processes[i]);
    }
}
