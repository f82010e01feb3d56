/* Each leader looks after its own group: it knows how far the replicas are, and no other process
 * has to be there for that.  A step is an entry of the group's log, so a new leader goes on where
 * the last one was.
 *
 * A new replica may have to copy all tables of its shard, so only few grow at a time. */

#include "services/shardhost/growth.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "services/shardhost/disk_quorum.h"
#include "services/shardhost/leaderships.h"
#include "services/shardhost/peer_addresses.h"
#include "services/shardhost/placements.h"
#include "services/shardhost/shard.h"

#define GROWING_MAX    ((size_t)8)  /* groups of this host with a learner that catches up */
#define HAND_OVERS     ((size_t)16) /* at a time one, and one of so many that are led here */
#define NEW_SHARDS_MAX ((size_t)8)  /* since the last look; else the counts are out of date */

/* 0.2.0 made ids of stores, up to 2^40.  A host takes only a higher id than it has had. */
#define FIRST_IDS      ((raft_id)1 << 41)
#define IDS_PER_TERM   ((raft_id)1 << 24)
#define STEP_US        (50 * NK_US_PER_MS) /* while groups change */
#define LOOK_US        (1 * NK_US_PER_SEC)
#define SPREAD_US      (1 * NK_US_PER_SEC) /* then gossip has told who leads what */

/* The live stores of this cluster, and how many shards each one leads. */
struct stores {
    struct placement_load loads[NK_MEMBERS_MAX];
    size_t count;
    uint64_t with_room[NK_MEMBERS_MAX]; /* those that may get replicas */
    size_t with_room_count;
};

/* A full disk takes no entries that the group can do without, so a copy there never gets whole. */
static bool has_room(const struct host *host, uint64_t store)
{
    struct peers_state state;
    return !peers_state_of(host->peers, store, &state) || state.disk_room == DISK_ROOM;
}

static void take_stores(const struct host *host, struct stores *out_stores)
{
    const struct nk_cluster *cluster = nk_member_cluster(host->member);
    out_stores->count = 0;
    out_stores->with_room_count = 0;
    for (size_t i = 0; i < nk_cluster_member_count(cluster); i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        if (member->store != 0 && member->state == NK_MEMBER_ALIVE &&
            !peer_addresses_lost(host, member->store) &&
            memcmp(member->cluster_id, host->identity.cluster_id, sizeof member->cluster_id) == 0) {
            out_stores->loads[out_stores->count++].store = member->store;
            if (has_room(host, member->store)) {
                out_stores->with_room[out_stores->with_room_count++] = member->store;
            }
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

static void count_leaders(const struct host *host, struct stores *stores)
{
    const struct nk_cluster *cluster = nk_member_cluster(host->member);
    for (size_t i = 0; i < stores->count; i++) {
        stores->loads[i].leads = 0;
    }
    for (size_t i = 0; i < nk_cluster_shard_count(cluster); i++) {
        const struct nk_cluster_member *leader =
            nk_cluster_member(cluster, nk_cluster_shard_at(cluster, i)->leader_node, "shardhost");
        struct placement_load *load = leader != NULL ? load_of(stores, leader->store) : NULL;
        if (load != NULL) {
            load->leads++;
        }
    }
    for (size_t i = 0; i < stores->count; i++) {
        if (!leaderships_may_go_to(host, stores->loads[i].store)) {
            stores->loads[i].leads = SIZE_MAX / 2; /* it gets none */
        }
    }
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
           (shard->move.to != 0 || now->count > placements_factor(host->config, shard->id));
}

/* What the group needs next. */
static struct placement_plan plan_next(const struct shard *shard, const struct placement_plan *now,
                                       const struct stores *stores)
{
    const struct shard_move *move = &shard->move;
    const struct host *host = shard->host;
    uint32_t factor = placements_factor(host->config, shard->id);
    struct placement_plan plan = {0};
    if (host_now_us(host) < move->until_us && move->to != 0) {
        plan = placement_move(move->from, move->to, now->replicas, now->count);
    }
    if (plan.reason == NULL && !awaits_move(shard, now)) {
        plan = placement_grow(shard->id, factor, stores->with_room, stores->with_room_count,
                              now->replicas, now->count);
    }
    return plan;
}

/* Ids are given once: a term has one leader, which counts those that it gives. */
static raft_id next_id(const struct shard *shard)
{
    NK_ASSERT(shard->ids_given < IDS_PER_TERM);
    return FIRST_IDS + shard->term * IDS_PER_TERM + shard->ids_given;
}

static bool has_place_on(const struct placement_plan *plan, uint64_t store)
{
    size_t i = 0;
    while (i < plan->count && plan->replicas[i].store != store) {
        i++;
    }
    return i < plan->count;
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

/* True: there is a step to be taken. */
static bool change(struct shard *shard, const struct placement_plan *now,
                   const struct stores *stores)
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
        host->growth.stepped_us = host_now_us(host);
        nk_log_info(&host->env->log, "shardhost", plan.reason, NK_LOG_NUMBER("shard", shard->id),
                    NK_LOG_NUMBER("replicas", plan.count));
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
        nk_log_info(&shard->host->env->log, "shardhost", reason, NK_LOG_NUMBER("shard", shard->id));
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
    for (size_t i = 0; to != 0 && i < members->count; i++) {
        if (members->members[i].store == to &&
            shard_transfer(shard, members->members[i].id) == NK_OK) { /* else later again */
            load_of(stores, from)->leads--;
            load_of(stores, to)->leads++;
        }
    }
    return to != 0;
}

/* ---- The tick ---- */

/* Goes through the groups that are led here.  False: nothing is to be done and nothing is under
 * way. */
static bool look(struct host *host, struct stores *stores, bool spreads)
{
    const struct placement_load *own = load_of(stores, host->identity.store);
    size_t hand_overs_max = spreads && own != NULL ? 1 + own->leads / HAND_OVERS : 0;
    size_t growing = 0;
    size_t handed_over = 0;
    bool changing = false;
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
            growing++;
            if (now.count > placements_factor(host->config, shard->id) &&
                !awaits_move(shard, &now)) {
                (void)change(shard, &now, stores); /* a copy that is not needed never gets whole */
            }
            continue; /* under another leader its learner would begin anew */
        }
        changing = changing || awaits_move(shard, &now);
        changing |= give_vote_back(shard, &now);
        if (growing < GROWING_MAX) {
            growing += change(shard, &now, stores);
        }
        /* The next leader of a group with a surplus replica would wait for a move anew. */
        if (shard->id < host->total_shards && handed_over < hand_overs_max &&
            now.count <= placements_factor(host->config, shard->id)) {
            handed_over += hand_over(shard, &now, stores);
        }
    }
    return growing > 0 || handed_over > 0 || changing;
}

void growth_move(struct shard *shard, uint64_t from, uint64_t to)
{
    struct host *host = shard->host;
    shard->move = (struct shard_move){from, to, host_now_us(host) + SHARD_MOVE_US};
    host->growth.settled_generation = 0;
    host->growth.due_us = nk_min_u64(host->growth.due_us, host_now_us(host) + STEP_US);
}

bool growth_settled(const struct host *host)
{
    return nk_member_generation(host->member) == host->growth.settled_generation;
}

void growth_tick(struct host *host)
{
    struct growth *growth = &host->growth;
    uint64_t now_us = host_now_us(host);
    uint64_t generation = nk_member_generation(host->member);
    growth->due_us = now_us + LOOK_US;
    if (growth_settled(host)) {
        return;
    }
    bool spreads = now_us >= growth->spread_due_us;
    struct stores *stores = nk_alloc(sizeof *stores);
    take_stores(host, stores);
    if (spreads) {
        size_t shards = nk_cluster_shard_count(nk_member_cluster(host->member));
        spreads = shards <= growth->shards_seen + NEW_SHARDS_MAX;
        growth->shards_seen = shards;
        growth->spread_due_us = now_us + SPREAD_US;
        count_leaders(host, stores);
    }
    bool busy = stores->count > 0 && look(host, stores, spreads);
    bool awaits_room = stores->with_room_count < stores->count; /* gossip does not tell of it */
    if (!busy && spreads && !awaits_room) {
        growth->settled_generation = generation;
    }
    if (growth->stepped_us != 0 && now_us < growth->stepped_us + LOOK_US) {
        growth->due_us = now_us + STEP_US;
    }
    nk_free(stores);
}
