/* Each leader looks after its own group: it knows how far the replicas are, and no other process
 * has to be there for that.  A step is an entry of the group's log, so a new leader goes on where
 * the last one was.
 *
 * A new replica must copy all data of its shard, so the concurrent copies are limited by size. */

#include "services/shardhost/growth.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/hash.h"
#include "services/shardhost/disk_quorum.h"
#include "services/shardhost/leaderships.h"
#include "services/shardhost/membership.h"
#include "services/shardhost/peer_addresses.h"
#include "services/shardhost/placements.h"
#include "services/shardhost/shard.h"
#include "services/shardhost/versions.h"

/* Limits on the groups of this host whose new replicas are catching up. COPIES_MIN groups may do so
 * regardless of their size. */
#define COPIES_MIN      ((size_t)8)
#define COPIES_MAX      ((size_t)1024)
#define COPY_BYTES_MAX  ((uint64_t)(64 * NK_MIB))

/* The number of leader transfers per second. Each one delays the writes to its shard briefly. */
#define TRANSFERS_MAX   ((size_t)256)

/* 0.2.0 made ids of stores, up to 2^40.  A host takes only a higher id than it has had. */
#define FIRST_IDS       ((raft_id)1 << 41)
#define IDS_PER_TERM    ((raft_id)1 << 24)

/* The intervals between reviews while configurations change, while other work is pending, and
 * while there is nothing to do. Leaders are balanced at most once per BUSY_US. */
#define STEP_US         (50 * NK_US_PER_MS)
#define BUSY_US         (1 * NK_US_PER_SEC)
#define IDLE_US         (5 * NK_US_PER_SEC)

#define LOG_INTERVAL_US (2 * NK_US_PER_SEC)

/* The active stores that this host can reach, including itself. The arrays are parallel. */
struct stores {
    struct placement_load loads[NK_MEMBERS_MAX];
    bool has_room[NK_MEMBERS_MAX];

    /* The number of replicas in the groups that have a replica on this host. */
    size_t replicas[NK_MEMBERS_MAX];
    size_t count;
};

/* The copies that are in progress, or were started, in one review. */
struct copies {
    size_t count;
    uint64_t bytes;
};

/* A full disk takes no entries that the group can do without, so a copy there never gets whole. */
static bool has_room(const struct host *host, uint64_t store)
{
    struct peers_state state;
    return !peers_state_of(host->peers, store, &state) || state.disk_room == DISK_ROOM;
}

/* During an upgrade from 0.5 there is no registry, and every store that was not removed counts. */
static bool is_active(const struct host *host, uint64_t store)
{
    return membership_registry(host) != NULL
               ? membership_store_state(host, store) == NK_STORE_ACTIVE
               : versions_upgrade_in_progress(host) && !peer_addresses_is_removed(host, store);
}

static void list_stores(const struct host *host, struct stores *out_stores)
{
    size_t peer_count = peers_count(host->peers);
    out_stores->count = 0;
    for (size_t i = 0; i <= peer_count && out_stores->count < NK_MEMBERS_MAX; i++) {
        uint64_t store = i < peer_count ? peers_store_at(host->peers, i) : host->identity.store;
        struct peers_state state = {.leader_count = (uint32_t)host->leader_count};
        if (is_active(host, store) &&
            (i == peer_count || peers_state_of(host->peers, store, &state))) {
            out_stores->loads[out_stores->count] =
                (struct placement_load){store, state.leader_count};
            out_stores->has_room[out_stores->count] = has_room(host, store);
            out_stores->replicas[out_stores->count++] = 0;
        }
    }
}

static struct placement_load *load_of(struct stores *stores, uint64_t store)
{
    for (size_t i = 0; i < stores->count; i++) {
        if (stores->loads[i].store == store) {
            return &stores->loads[i];
        }
    }
    return NULL;
}

static void count_replica(struct stores *stores, uint64_t store)
{
    const struct placement_load *load = load_of(stores, store);
    if (load != NULL) {
        stores->replicas[load - stores->loads]++;
    }
}

static void count_replicas(const struct host *host, struct stores *stores)
{
    for (const struct nk_list *at = host->shards.next; at != &host->shards; at = at->next) {
        const struct shard *shard = NK_CONTAINER_OF(at, struct shard, link);
        const struct raft_configuration *members =
            shard_takes_part(shard) ? raft_current_configuration(shard->raft) : NULL;
        for (size_t i = 0; members != NULL && i < members->count; i++) {
            count_replica(stores, members->members[i].store);
        }
    }
}

/* Excludes the stores that must not receive leaders, and returns how many leaders this host may
 * transfer now. That is its surplus over the mean, so that several hosts together do not overload
 * the same store. It may always transfer one, because a store below the mean may have to pass
 * leaders on to a store that shares no shard with the busiest one. */
static size_t plan_transfers(const struct host *host, struct stores *stores)
{
    size_t total = 0;
    size_t eligible = 0;
    for (size_t i = 0; i < stores->count; i++) {
        if (leaderships_may_go_to(host, stores->loads[i].store)) {
            total += stores->loads[i].leads;
            eligible++;
        } else {
            stores->loads[i].leads = SIZE_MAX / 2; /* it gets none */
        }
    }
    const struct placement_load *own = load_of(stores, host->identity.store);
    if (own == NULL || membership_registry(host) == NULL) {
        return 0;
    }
    size_t mean = total / eligible;
    return own->leads > mean ? nk_min_size(own->leads - mean, TRANSFERS_MAX) : 1;
}

/* ---- Replicas ---- */

static bool is_growing(const struct host *host, const struct placement_plan *now,
                       struct stores *stores)
{
    for (size_t i = 0; i < now->count; i++) {
        uint64_t store = now->replicas[i].store;
        if (!now->replicas[i].voter && !now->replicas[i].caught_up && !now->replicas[i].lost &&
            load_of(stores, store) != NULL && has_room(host, store)) {
            return true;
        }
    }
    return false;
}

/* A new leader does not know whether a move is under way.  So it waits for the request to be
 * repeated before it takes the copy for one that is not needed. */
static bool awaits_move(const struct shard *shard, const struct placement_plan *now)
{
    const struct host *host = shard->host;
    return host_now_us(host) < shard->move.until_us &&
           (shard->move.to != 0 || now->count > shard_replication_factor(shard));
}

static bool has_place_on(const struct placement_plan *plan, uint64_t store)
{
    size_t i = 0;
    while (i < plan->count && plan->replicas[i].store != store) {
        i++;
    }
    return i < plan->count;
}

/* Lists the stores with the fewest replicas among those that could take one of this shard. A wiped
 * node therefore gets its share back, and a new node gets the replicas of a removed one. */
static size_t list_targets(const struct stores *stores, const struct placement_plan *now,
                           uint64_t out_targets[NK_MEMBERS_MAX])
{
    size_t count = 0;
    size_t fewest = SIZE_MAX;
    for (size_t i = 0; i < stores->count; i++) {
        if (stores->has_room[i] && stores->replicas[i] <= fewest &&
            !has_place_on(now, stores->loads[i].store)) {
            count = stores->replicas[i] < fewest ? 0 : count;
            fewest = stores->replicas[i];
            out_targets[count++] = stores->loads[i].store;
        }
    }
    return count;
}

/* What the group needs next. */
static struct placement_plan plan_next(const struct shard *shard, const struct placement_plan *now,
                                       const struct stores *stores)
{
    const struct shard_move *move = &shard->move;
    const struct host *host = shard->host;
    uint32_t factor = shard_replication_factor(shard);
    struct placement_plan plan = {0};
    if (host_now_us(host) < move->until_us && move->to != 0) {
        plan = placement_move(move->from, move->to, now->replicas, now->count);
    }
    if (plan.reason == NULL && !awaits_move(shard, now)) {
        uint64_t targets[NK_MEMBERS_MAX];
        size_t target_count = list_targets(stores, now, targets);
        plan = placement_grow(shard->id, factor, targets, target_count, now->replicas, now->count);
    }
    return plan;
}

/* Ids are given once: a term has one leader, which counts those that it gives. */
static raft_id next_id(const struct shard *shard)
{
    NK_ASSERT(shard->ids_given < IDS_PER_TERM);
    return FIRST_IDS + shard->term * IDS_PER_TERM + shard->ids_given;
}

/* Bit i: replica i does not have the whole shard yet, or not its vote.  Of two replicas one may
 * never vote. */
static uint32_t copying(const struct placement_plan *now)
{
    uint32_t bits = 0;
    for (size_t i = 0; i < now->count; i++) {
        const struct placement_replica *replica = &now->replicas[i];
        bits |= (uint32_t)(!replica->voter && (!replica->caught_up || now->count > 2)) << i;
    }
    return bits;
}

/* Whether the replica on a full disk is to be replaced.  Until the group has grown again it may
 * need all others, so none of them may be stopping, catching up or damaged. */
static bool gives_way(const struct shard *shard, uint64_t store)
{
    const struct raft_configuration *members = raft_current_configuration(shard->raft);
    bool may = disk_quorum_replaces(shard, store);
    for (size_t i = 0; may && i < members->count; i++) {
        const struct raft_member *other = &members->members[i];
        may = other->store == store || other->after != RAFT_VOTER ||
              (leaderships_may_go_to(shard->host, other->store) &&
               !raft_needs_checkpoint(shard->raft, other->id));
    }
    return may && !shard->host->stopping;
}

/* Counts a configuration change for the next summary. `reason` must be a static string. */
static void record_change(struct host *host, const char *reason)
{
    struct growth *growth = &host->growth;
    growth->changed_us = host_now_us(host);
    if (growth->unlogged[0].reason == NULL) {
        growth->log_due_us = growth->changed_us + LOG_INTERVAL_US;
    }
    size_t i = 0;
    while (growth->unlogged[i].reason != NULL && growth->unlogged[i].reason != reason) {
        i++;
        NK_ASSERT(i < GROWTH_REASONS_MAX);
    }
    growth->unlogged[i].reason = reason;
    growth->unlogged[i].count++;
}

static void log_changes(struct host *host)
{
    struct growth *growth = &host->growth;
    for (size_t i = 0; i < GROWTH_REASONS_MAX && growth->unlogged[i].reason != NULL; i++) {
        nk_log_info(&host->env->log, "shardhost", growth->unlogged[i].reason,
                    NK_LOG_NUMBER("shards", growth->unlogged[i].count));
    }
    memset(growth->unlogged, 0, sizeof growth->unlogged);
}

/* True: there is a step to be taken. */
static bool change(struct shard *shard, const struct placement_plan *now, struct stores *stores)
{
    struct host *host = shard->host;
    struct placement_plan plan = plan_next(shard, now, stores);
    if (plan.reason == NULL) {
        return false;
    }
    if (!has_place_on(&plan, host->identity.store) && shard_transfer(shard, 0) == NK_OK) {
        return true; /* the next leader goes on, so that no client waits for an election */
    }
    struct raft_configuration wanted =
        placements_next(&plan, raft_current_configuration(shard->raft), next_id(shard));
    if (shard_configure(shard, &wanted) == NK_OK) { /* else the next tick tries again */
        shard->ids_given++;
        record_change(host, plan.reason);
        if (plan.count > now->count) {
            count_replica(stores, plan.replicas[plan.count - 1].store);
        }
    }
    return true;
}

/* The replica on the store `heir` gets the only vote of the group, which is here. */
static void pass_vote(struct shard *shard, uint64_t heir, const char *reason)
{
    struct raft_configuration wanted = *raft_current_configuration(shard->raft);
    for (size_t i = 0; i < wanted.count; i++) {
        wanted.members[i].after = wanted.members[i].store == heir ? RAFT_VOTER : RAFT_LEARNER;
    }
    if (shard_configure(shard, &wanted) == NK_OK) { /* else the next tick tries again */
        record_change(shard->host, reason);
    }
}

/* Of a group with a single vote, here, whose tables are damaged: no other replica can lead and send
 * it tables.  But it still sends what its log has, so a replica that follows gets the vote, leads,
 * and then has the tables for this one.  True: that is to be done. */
static bool give_vote_away(struct shard *shard)
{
    struct placement_plan now;
    bool settled = placements_now(shard->raft, &now);
    uint64_t heir = 0;
    for (size_t i = 0; settled && i < now.count; i++) {
        const struct placement_replica *replica = &now.replicas[i];
        if (replica->store != shard->host->identity.store && replica->voter) {
            return false;
        }
        heir = !replica->voter && replica->caught_up ? replica->store : heir;
    }
    if (heir != 0) {
        pass_vote(shard, heir, "another replica gets the vote of one with damaged tables");
    }
    return now.count > 1;
}

/* The store with the only vote of a group of two; 0: the group is of another kind. */
static uint64_t only_voter(const struct placement_plan *now)
{
    const struct placement_replica *pair = now->replicas;
    return now->count == 2 && pair[0].voter != pair[1].voter ? pair[pair[1].voter].store : 0;
}

/* Of two nodes one may die if all votes are on the other: the one that has the vote of the system
 * shard.  A vote that was given away returns when its replica is whole.  True: it is to return. */
static bool give_vote_back(struct shard *shard, const struct placement_plan *now)
{
    const struct host *host = shard->host;
    const struct shard *system = host->by_id[host->total_shards];
    struct placement_plan of_system;
    if (only_voter(now) == 0 || system == NULL || !shard_takes_part(system) ||
        !placements_now(system->raft, &of_system)) {
        return false;
    }
    size_t other = now->replicas[0].voter;
    const struct placement_replica *heir = &now->replicas[other];
    if (heir->store != only_voter(&of_system)) {
        return false;
    }
    raft_id id = raft_current_configuration(shard->raft)->members[other].id;
    if (heir->caught_up && !raft_needs_checkpoint(shard->raft, id) &&
        leaderships_may_go_to(host, heir->store)) {
        pass_vote(shard, heir->store,
                  "the vote goes to the node that has the votes of other shards");
    }
    return true;
}

/* ---- Leaderships ---- */

/* True: another store should lead the shard. */
static bool hand_over(struct shard *shard, const struct placement_plan *now, struct stores *stores)
{
    uint64_t from = shard->host->identity.store;
    uint64_t to =
        placement_hand_over(from, stores->loads, stores->count, now->replicas, now->count);
    const struct raft_configuration *members = raft_current_configuration(shard->raft);

    /* Balancing can wait. Behind a full send window, the successor would learn of the transfer only
     * after another replica has started an election. */
    bool reachable = to != 0 && peers_room(shard->host->peers, to) > 0;
    for (size_t i = 0; reachable && i < members->count; i++) {
        if (members->members[i].store == to &&
            shard_transfer(shard, members->members[i].id) == NK_OK) { /* else later again */
            load_of(stores, from)->leads--;
            load_of(stores, to)->leads++;
        }
    }
    return to != 0;
}

/* ---- The tick ---- */

static void add_copy(struct copies *copies, const struct shard *shard)
{
    struct lsm_shape shape;
    lsm_get_shape(shard->db, &shape);
    copies->count++;
    copies->bytes += shape.table_bytes + shape.memtable_bytes;
}

static bool may_start_copy(const struct copies *copies)
{
    return copies->count < COPIES_MIN ||
           (copies->count < COPIES_MAX && copies->bytes < COPY_BYTES_MAX);
}

/* Counts the copies in progress before the review starts any, so that the limits hold regardless of
 * the order of the shards. */
static struct copies count_copies(const struct host *host, struct stores *stores)
{
    struct copies copies = {0};
    for (const struct nk_list *at = host->shards.next; at != &host->shards; at = at->next) {
        const struct shard *shard = NK_CONTAINER_OF(at, struct shard, link);
        struct placement_plan now;
        if (shard->leads && placements_now(shard->raft, &now) && is_growing(host, &now, stores)) {
            add_copy(&copies, shard);
        }
    }
    return copies;
}

static bool awaits_new_store(const struct host *host, const struct stores *stores)
{
    return host_now_us(host) < host->growth.join_wait_us &&
           stores->count < nk_cluster_registry_count(membership_registry(host), NK_STORE_ACTIVE);
}

/* Goes through the groups that are led here.  False: nothing is to be done and nothing is under
 * way. */
static bool review_groups(struct host *host, struct stores *stores, size_t hand_overs_max)
{
    struct copies copies = count_copies(host, stores);
    size_t handed_over = 0;
    bool waiting = awaits_new_store(host, stores);
    bool changing = waiting;
    for (struct nk_list *at = host->shards.next; at != &host->shards; at = at->next) {
        struct shard *shard = NK_CONTAINER_OF(at, struct shard, link);
        struct placement_plan now;
        if (shard->state == SHARD_DAMAGED) {
            changing |= give_vote_away(shard);
        }
        if (!shard->leads || shard->state == SHARD_QUARANTINED) {
            continue;
        }
        bool settled = placements_now(shard->raft, &now);
        shard_tell_repair(shard, settled ? copying(&now) : shard->copying_told);
        if (!settled) {
            changing = true;
            continue;
        }
        for (size_t i = 0; i < now.count; i++) {
            now.replicas[i].lost =
                (shard->lost_told >> i & 1) != 0 || gives_way(shard, now.replicas[i].store);
        }
        if (shard->lost_told != 0) {
            shard->move = (struct shard_move){0}; /* the repair comes first */
        }
        if (is_growing(host, &now, stores)) {
            if (now.count > shard_replication_factor(shard) && !awaits_move(shard, &now)) {
                (void)change(shard, &now, stores); /* a copy that is not needed never gets whole */
            }
            continue; /* under another leader its learner would begin anew */
        }
        changing = changing || awaits_move(shard, &now);
        changing |= give_vote_back(shard, &now);
        if (!waiting && may_start_copy(&copies) && change(shard, &now, stores)) {
            add_copy(&copies, shard);
            continue;
        }
        /* The next leader of a group with a surplus replica would wait for a move anew. */
        if (shard->id < host->total_shards && handed_over < hand_overs_max &&
            now.count <= shard_replication_factor(shard)) {
            handed_over += hand_over(shard, &now, stores);
        }
    }
    return copies.count > 0 || handed_over > 0 || changing;
}

void growth_move(struct shard *shard, uint64_t from, uint64_t to)
{
    struct host *host = shard->host;
    shard->move = (struct shard_move){from, to, host_now_us(host) + SHARD_MOVE_US};
    host->growth.due_us = nk_min_u64(host->growth.due_us, host_now_us(host) + STEP_US);
}

/* Returns whether the leader counts have been the same for three round trips. Until then, they may
 * not reflect the elections in progress, and acting on them would move leaders back and forth. */
static bool leader_counts_settled(struct host *host, const struct stores *stores)
{
    struct growth *growth = &host->growth;
    uint64_t hash = 0;
    for (size_t i = 0; i < stores->count; i++) {
        const uint64_t count = stores->loads[i].leads;
        hash = nk_xxh64(nk_bytes_of(&count, sizeof count), hash);
    }
    if (hash != growth->leader_counts_hash) {
        growth->leader_counts_hash = hash;
        growth->leader_counts_changed_us = host_now_us(host);
    }
    return host_now_us(host) - growth->leader_counts_changed_us >=
           3 * peers_measure_network(host->peers).round_trip_ms * NK_US_PER_MS;
}

void growth_tick(struct host *host)
{
    struct growth *growth = &host->growth;
    uint64_t now_us = host_now_us(host);
    struct stores *stores = nk_alloc(sizeof *stores);
    list_stores(host, stores);
    count_replicas(host, stores);
    bool settled = leader_counts_settled(host, stores);
    bool balances = now_us >= growth->balance_due_us;
    if (balances) {
        growth->balance_due_us = now_us + BUSY_US;
    }
    bool busy = review_groups(host, stores, balances && settled ? plan_transfers(host, stores) : 0);
    nk_free(stores);
    if (now_us >= growth->log_due_us) {
        log_changes(host);
    }
    if ((growth->changed_us != 0 && now_us < growth->changed_us + BUSY_US) ||
        now_us < growth->join_wait_us) {
        growth->due_us = now_us + STEP_US;
    } else if (busy || !balances || !settled || growth->unlogged[0].reason != NULL ||
               disk_quorum_is_short(host)) {
        growth->due_us = growth->balance_due_us;
    } else {
        growth->due_us = now_us + IDLE_US;
    }
}
