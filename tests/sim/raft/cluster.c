#include "tests/sim/raft/cluster.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/hash.h"
#include "common/base/prng.h"
#include "common/base/units.h"

#include "tests/sim/raft/disk.h"
#include "tests/sim/raft/invariants.h"

/* The maximum number of replicas in a run, including destroyed replicas. */
#define REPLICAS_MAX          ((size_t)512)
#define PENDING_APPENDS_MAX   ((size_t)64)

/* The maximum number of entries that a leader reads from its disk at once. */
#define CATCHUP_BATCH_ENTRIES ((size_t)4)

/* A disk is considered stalled when a sync has been pending for this long. */
#define SYNC_STALLED_MS       ((uint64_t)1000)

/* The largest clock drift, in permille, that leases tolerate. A lease lasts 90% of the support
 * period. */
#define CLOCK_DRIFT_MAX       ((uint32_t)50)

/* A deep copy of a Raft message. The invariant checker owns the entry payloads. */
struct message {
    struct raft_message raft;
    struct raft_configuration first_configuration;
    struct raft_configuration members;
    struct raft_snapshot snapshot;
    struct raft_entry entries[];
};

/* A snapshot that a leader retains for its followers. */
struct retained {
    /* The ID of the snapshot, or 0 if no snapshot is retained. */
    uint64_t id;
    struct disk_state state;
};

struct replica {
    raft_id id;
    size_t group;
    uint64_t store;

    /* Set when the log has been lost or deleted. The replica is never opened again. */
    bool destroyed;

    /* Set if the replica was closed while its process kept running. */
    bool closed_in_process;
    struct disk disk;

    /* The Raft node, or NULL while the replica is closed. The fields below, except for `last`, are
     * then invalid. */
    struct raft_node *node;

    /* A number that changes each time the replica is opened. */
    uint64_t process;

    /* The Raft node's view of its log, including unsynced entries. */
    struct disk_log log;
    struct disk_state state;
    struct raft_pending_append pending_appends[PENDING_APPENDS_MAX];
    size_t pending_append_count;

    /* All times are measured on the store's clock. */
    uint64_t tick_ms;
    uint64_t apply_ms;

    /* The earliest time at which a stalled disk may trigger another leader transfer. */
    uint64_t transfer_ms;
    bool snapshot_wanted;
    struct retained retained;

    /* The snapshot that is being fetched. Its ID is 0 if there is no fetch. */
    struct raft_snapshot fetching;
    uint64_t fetch_done_ms;

    /* The status after the previous step, which is used to detect changes. */
    struct raft_status last;
    raft_index traced_durable;
};

struct pending_read {
    uint64_t id;
    struct replica *replica;
    struct raft_read read;

    /* The group's commit index when the read arrived. */
    raft_index commit_max;
};

struct cluster {
    struct cluster_options options;
    struct network *network;
    struct nk_prng prng;
    struct invariants *invariants[CLUSTER_GROUPS_MAX];
    struct raft_configuration first[CLUSTER_GROUPS_MAX];
    struct replica replicas[REPLICAS_MAX];
    size_t replica_count;

    /* The next unused replica ID of each group. */
    raft_id next_ids[CLUSTER_GROUPS_MAX];
    uint64_t processes;
    uint64_t last_snapshot_id;

    /* The time at which each disk finishes its queued syncs, on the store's clock. */
    uint64_t disk_free_ms[NETWORK_STORES_MAX];
    bool disk_blocked[NETWORK_STORES_MAX];
    struct pending_read *reads;
    size_t read_count;
    size_t read_capacity;
    uint64_t trace_hash;
};

static enum nk_err step_replica(struct cluster *cluster, struct replica *replica,
                                const struct raft_event *event);
static void check_replica(struct cluster *cluster, struct replica *replica);
static void resolve_reads(struct cluster *cluster, const struct replica *replica);

static uint64_t now_ms(const struct cluster *cluster)
{
    return network_now_ms(cluster->network);
}

static uint64_t clock_ms(const struct cluster *cluster, const struct replica *replica)
{
    return network_clock_ms(cluster->network, replica->store);
}

static struct replica *find_replica(const struct cluster *cluster, raft_id id)
{
    for (size_t i = 0; i < cluster->replica_count; i++) {
        if (cluster->replicas[i].id == id) {
            return (struct replica *)&cluster->replicas[i];
        }
    }
    return NULL;
}

/* Returns the group that a replica ID belongs to. The group is derived from the ID, because the
 * member's replica may not have been created yet. */
static size_t group_of(raft_id id)
{
    return id / CLUSTER_GROUP_IDS;
}

static struct replica *find_open(const struct cluster *cluster, raft_id id)
{
    struct replica *replica = find_replica(cluster, id);
    NK_ASSERT(replica != NULL);
    NK_ASSERT(replica->node != NULL);
    return replica;
}

static bool is_member(const struct raft_configuration *members, raft_id id)
{
    for (size_t i = 0; i < members->count; i++) {
        if (members->members[i].id == id) {
            return true;
        }
    }
    return false;
}

/* Returns the next open replica on `store` and advances *at, or returns NULL at the end. */
static struct replica *next_open_replica(struct cluster *cluster, uint64_t store, size_t *at)
{
    while (*at < cluster->replica_count) {
        struct replica *replica = &cluster->replicas[(*at)++];
        if (replica->store == store && replica->node != NULL) {
            return replica;
        }
    }
    return NULL;
}

/* ---- Traces ---- */

static void hash_number(struct cluster *cluster, uint64_t number)
{
    cluster->trace_hash = nk_xxh64(nk_bytes_of(&number, sizeof number), cluster->trace_hash);
}

static void trace_replica(struct cluster *cluster, const struct replica *replica,
                          const char *description, uint64_t number)
{
    if (cluster->options.network.trace != NULL) {
        char line[128];
        (void)snprintf(line, sizeof line, "%llu %s%llu", (unsigned long long)replica->id,
                       description, (unsigned long long)number);
        network_trace(cluster->network, line);
    }
}

static void trace_position(struct cluster *cluster, const struct replica *replica,
                           const char *description, raft_term term, raft_index index)
{
    if (cluster->options.trace_disks && cluster->options.network.trace != NULL) {
        char line[128];
        (void)snprintf(line, sizeof line, "%llu %s%llu.%llu", (unsigned long long)replica->id,
                       description, (unsigned long long)term, (unsigned long long)index);
        network_trace(cluster->network, line);
    }
}

/* Returns whether the message is an empty append or a reply without new information. */
static bool is_routine(struct replica *from, const struct raft_message *message)
{
    if (message->type == RAFT_MESSAGE_APPEND) {
        return message->entry_count == 0 && message->snapshot == NULL;
    }
    bool plain = message->type == RAFT_MESSAGE_APPEND_REPLY && message->rejected_index == 0 &&
                 !message->follower_full && !message->not_found &&
                 message->snapshot_min_index == 0 && message->epoch != 0;
    bool advanced = message->durable > from->traced_durable;
    from->traced_durable = advanced ? message->durable : from->traced_durable;
    return plain && !advanced;
}

static void trace_message(struct cluster *cluster, struct replica *from,
                          const struct raft_message *message)
{
    hash_number(cluster, now_ms(cluster) << 8 | message->type);
    hash_number(cluster, message->from << 32 | message->to);
    hash_number(cluster, message->term << 32 | message->index);
    hash_number(cluster, message->commit << 32 | message->entry_count);
    if (cluster->options.network.trace == NULL ||
        (is_routine(from, message) && !cluster->options.trace_routine)) {
        return;
    }
    char line[384];
    struct nk_text text;
    nk_text_init(&text, line, sizeof line);
    raft_describe_message(message, &text);
    network_trace(cluster->network, line);
}

/* ---- Messages ---- */

static void send_message(struct cluster *cluster, struct replica *from,
                         const struct raft_message *message)
{
    trace_message(cluster, from, message);
    if (message->type == RAFT_MESSAGE_APPEND) {
        const struct liveness *liveness = network_liveness(cluster->network, from->store);
        invariants_record_send(cluster->invariants[from->group], now_ms(cluster), message->to,
                               message->term, liveness_stream(liveness, message->to_store),
                               message->entries, message->entry_count);
    }
    size_t size = sizeof(struct message) + message->entry_count * sizeof message->entries[0];
    struct message *copy = nk_alloc(size);
    copy->raft = *message;
    if (message->first_configuration != NULL) {
        copy->first_configuration = *message->first_configuration;
        copy->raft.first_configuration = &copy->first_configuration;
    }
    if (message->members != NULL) {
        copy->members = *message->members;
        copy->raft.members = &copy->members;
    }
    if (message->snapshot != NULL) {
        copy->snapshot = *message->snapshot;
        copy->raft.snapshot = &copy->snapshot;
    }
    for (size_t i = 0; i < message->entry_count; i++) {
        copy->entries[i] = invariants_entry(cluster->invariants[from->group],
                                            message->entries[i].index, message->entries[i].term);
    }
    copy->raft.entries = copy->entries;
    network_send(cluster->network, from->store, message->to_store, copy);
}

static void describe_message(const void *message, struct nk_text *out)
{
    raft_describe_message(&((const struct message *)message)->raft, out);
}

/* ---- One step ---- */

static raft_term log_term(const struct replica *replica, raft_index index)
{
    return index == replica->state.index ? replica->state.term
                                         : disk_log_term(&replica->log, index);
}

/* Appends the ready's entries to the in-memory log and starts the sync. */
static void start_sync(struct cluster *cluster, struct replica *replica,
                       const struct raft_ready *ready)
{
    struct invariants *invariants = cluster->invariants[replica->group];
    for (size_t i = 0; i < ready->entry_count; i++) {
        const struct raft_entry *entry = &ready->entries[i];
        invariants_record_append(invariants, now_ms(cluster), replica->id, entry,
                                 log_term(replica, entry->index - 1));
        disk_log_put(&replica->log, entry->index, entry->term);
    }
    if (ready->persist_id != 0) {
        uint64_t *free_ms = &cluster->disk_free_ms[replica->store - 1];
        uint64_t clock = clock_ms(cluster, replica);
        *free_ms = nk_max_u64(*free_ms, clock) + nk_prng_between(&cluster->prng,
                                                                 cluster->options.disk_ms_min,
                                                                 cluster->options.disk_ms_max);
        disk_sync_begin(&replica->disk, ready, clock, *free_ms);
    }
}

static void update_snapshots(struct cluster *cluster, struct replica *replica,
                             const struct raft_ready *ready)
{
    replica->snapshot_wanted = ready->snapshot_wanted;
    uint64_t id = ready->snapshot != NULL ? ready->snapshot->id : 0;
    if (replica->retained.id != id) {
        replica->retained.id = 0;
    }
    if (replica->retained.id != 0 || id == 0) {
        replica->fetching.id = 0;
    } else if (replica->fetching.id != id) {
        replica->fetching = *ready->snapshot;
        replica->fetch_done_ms =
            clock_ms(cluster, replica) +
            nk_prng_between(&cluster->prng, 0, cluster->options.snapshot_fetch_ms_max);
    }
}

static enum nk_err step_replica(struct cluster *cluster, struct replica *replica,
                                const struct raft_event *event)
{
    struct raft_ready ready;
    enum nk_err err = raft_step(replica->node, event, clock_ms(cluster, replica), &ready);
    start_sync(cluster, replica, &ready);
    for (size_t i = 0; i < ready.message_count; i++) {
        send_message(cluster, replica, &ready.messages[i]);
    }
    NK_ASSERT(ready.pending_append_count <= PENDING_APPENDS_MAX);
    replica->pending_append_count = ready.pending_append_count;
    for (size_t i = 0; i < ready.pending_append_count; i++) {
        replica->pending_appends[i] = ready.pending_appends[i];
    }
    replica->tick_ms = ready.next_tick_ms;
    update_snapshots(cluster, replica, &ready);
    check_replica(cluster, replica);
    network_wake(cluster->network, replica->store);
    return err;
}

/* ---- Checks ---- */

static bool durable_on(const struct cluster *cluster, raft_id id, raft_index index, raft_term term)
{
    const struct replica *replica = find_replica(cluster, id);
    return replica != NULL && !replica->destroyed &&
           (replica->disk.state.index >= index || disk_log_term(&replica->disk.log, index) == term);
}

static bool durable_on_quorum(const struct cluster *cluster, const struct replica *leader,
                              raft_index index, raft_term term)
{
    const struct raft_configuration *configuration = raft_current_configuration(leader->node);
    size_t voters[2] = {0};
    size_t durable[2] = {0};
    for (size_t i = 0; i < configuration->count; i++) {
        const struct raft_member *member = &configuration->members[i];
        const enum raft_membership halves[2] = {member->before, member->after};
        for (size_t half = 0; half < 2; half++) {
            if (halves[half] == RAFT_VOTER) {
                voters[half]++;
                durable[half] += durable_on(cluster, member->id, index, term);
            }
        }
    }
    return durable[0] > voters[0] / 2 && durable[1] > voters[1] / 2;
}

static void check_new_leader(struct cluster *cluster, const struct replica *replica, raft_term term)
{
    struct invariants *invariants = cluster->invariants[replica->group];
    invariants_record_leader(invariants, now_ms(cluster), replica->id, replica->process, term);
    for (raft_index i = replica->state.index + 1; i <= invariants_commit_max(invariants); i++) {
        raft_term committed = invariants_committed_before(invariants, i, term);
        if (committed != 0 && disk_log_term(&replica->log, i) != committed) {
            invariants_record_violation(
                invariants, now_ms(cluster), replica->id,
                "leader completeness: the new leader is missing committed entry", i);
        }
    }
}

/* Checks the rules for a leader that has just advanced the group's commit index. The entry must be
 * from the leader's own term (Ongaro's dissertation, section 3.6.2), and the first commit of a term
 * requires that a quorum of stores currently supports the leader's store. */
static void check_commit_rules(struct cluster *cluster, const struct replica *leader,
                               const struct raft_status *status)
{
    struct invariants *invariants = cluster->invariants[leader->group];
    if (disk_log_term(&leader->log, status->commit) != status->term) {
        invariants_record_violation(invariants, now_ms(cluster), leader->id,
                                    "committed an earlier term's entry at index", status->commit);
    }
    const struct liveness *liveness = network_liveness(cluster->network, leader->store);
    const struct raft_configuration *configuration = raft_current_configuration(leader->node);
    bool supports[RAFT_MEMBERS_MAX];
    for (size_t i = 0; i < configuration->count; i++) {
        uint64_t store = configuration->members[i].store;
        supports[i] = store == leader->store || liveness_received_support(liveness, store).active;
    }
    if (!leader->last.established && !raft_has_quorum(configuration, supports)) {
        invariants_record_violation(invariants, now_ms(cluster), leader->id,
                                    "an unsupported leader made its first commit at index",
                                    status->commit);
    }
}

static void check_commits(struct cluster *cluster, const struct replica *replica,
                          const struct raft_status *status)
{
    struct invariants *invariants = cluster->invariants[replica->group];
    raft_index known = invariants_commit_max(invariants);
    for (raft_index i = nk_max_u64(replica->last.commit, replica->state.index) + 1;
         i <= status->commit; i++) {
        invariants_record_commit(invariants, now_ms(cluster), replica->id, i,
                                 disk_log_term(&replica->log, i), status->term);
    }
    if (invariants_commit_max(invariants) > known && status->role == RAFT_ROLE_LEADER) {
        check_commit_rules(cluster, replica, status);
    }
    if (invariants_commit_max(invariants) > known &&
        !durable_on_quorum(cluster, replica, status->commit,
                           disk_log_term(&replica->log, status->commit))) {
        invariants_record_violation(invariants, now_ms(cluster), replica->id,
                                    "durability: a quorum has not synced committed entry",
                                    status->commit);
    }
}

/* Returns whether the clock drift is within the bound that leases require. No other property
 * depends on clock rates. */
static bool drift_is_bounded(const struct cluster *cluster)
{
    return cluster->options.network.drift_permille <= CLOCK_DRIFT_MAX;
}

/* Checks that every leader with a valid lease knows the latest commit index. */
static void check_leases(struct cluster *cluster, size_t group)
{
    if (!drift_is_bounded(cluster)) {
        return;
    }
    struct invariants *invariants = cluster->invariants[group];
    for (size_t i = 0; i < cluster->replica_count; i++) {
        const struct replica *replica = &cluster->replicas[i];
        if (replica->group == group && replica->node != NULL) {
            struct raft_status status;
            raft_get_status(replica->node, clock_ms(cluster, replica), &status);
            if (status.lease_valid && status.commit < invariants_commit_max(invariants)) {
                invariants_record_violation(
                    invariants, now_ms(cluster), replica->id,
                    "stale lease: the lease holder is missing committed entry",
                    invariants_commit_max(invariants));
            }
        }
    }
}

/* Checks the freshness that a follower reports. The follower must have applied every entry that was
 * committed before the reported time. Entries committed within the same millisecond are exempt. */
static void check_freshness(struct cluster *cluster, const struct replica *replica)
{
    struct invariants *invariants = cluster->invariants[replica->group];
    uint64_t fresh_ms = raft_fresh_ms(replica->node);
    if (fresh_ms == 0 || !drift_is_bounded(cluster)) {
        return;
    }
    uint64_t time_ms = network_time_of(cluster->network, replica->store, fresh_ms);
    raft_index committed = time_ms == 0 ? 0 : invariants_commit_at(invariants, time_ms - 1);
    if (replica->state.index < committed) {
        invariants_record_violation(
            invariants, now_ms(cluster), replica->id,
            "stale follower: the state is reported as current but is missing entry", committed);
    }
}

static void check_replica(struct cluster *cluster, struct replica *replica)
{
    static const char *const names[] = {
        [RAFT_ROLE_FOLLOWER] = "is follower in term ",
        [RAFT_ROLE_PRE_CANDIDATE] = "is pre-candidate in term ",
        [RAFT_ROLE_CANDIDATE] = "is candidate in term ",
        [RAFT_ROLE_LEADER] = "is leader in term ",
    };
    struct raft_status status;
    raft_get_status(replica->node, clock_ms(cluster, replica), &status);
    const struct raft_status *last = &replica->last;
    if (status.term < last->term) {
        invariants_record_violation(cluster->invariants[replica->group], now_ms(cluster),
                                    replica->id, "the term decreased to", status.term);
    }
    if (status.role != last->role || status.term != last->term) {
        trace_replica(cluster, replica, names[status.role], status.term);
        if (status.role == RAFT_ROLE_LEADER) {
            check_new_leader(cluster, replica, status.term);
        }
    }
    if (status.commit > last->commit) {
        trace_replica(cluster, replica, "commits up to ", status.commit);
        check_commits(cluster, replica, &status);
    }
    replica->last = status;
    check_leases(cluster, replica->group);
    check_freshness(cluster, replica);
}

/* ---- Host tasks ---- */

static void send_pending_append(struct cluster *cluster, struct replica *replica, uint64_t store)
{
    struct raft_event event = {
        .type = RAFT_EVENT_SEND,
        .u.send = {store, cluster->options.append_bytes_max},
    };
    (void)step_replica(cluster, replica, &event);
}

/* Sends one append message to each store that has an append due now. */
static void send_pending_appends(struct cluster *cluster, struct replica *replica)
{
    struct raft_pending_append due[PENDING_APPENDS_MAX];
    size_t count = replica->pending_append_count;
    for (size_t i = 0; i < count; i++) {
        due[i] = replica->pending_appends[i];
    }
    for (size_t i = 0; i < count; i++) {
        if (due[i].now) {
            send_pending_append(cluster, replica, due[i].store);
        }
    }
}

static void apply_committed(struct cluster *cluster, struct replica *replica)
{
    const struct cluster_options *options = &cluster->options;
    const struct raft_entry *entries;
    size_t count;
    while (clock_ms(cluster, replica) >= replica->apply_ms &&
           (count = raft_committed_entries(replica->node, 8, &entries)) > 0) {
        struct disk_state *state = &replica->state;
        for (size_t i = 0; i < count; i++) {
            state->index = entries[i].index;
            state->term = entries[i].term;
            state->hash = nk_xxh64(entries[i].payload, state->hash + state->index);
            trace_position(cluster, replica, "applies ", state->term, state->index);
            invariants_record_apply(cluster->invariants[replica->group], now_ms(cluster),
                                    replica->id, state->index, state->term, state->hash);
        }
        replica->apply_ms =
            clock_ms(cluster, replica) + nk_prng_between(&cluster->prng, 0, options->apply_ms_max);
        struct raft_event event = {.type = RAFT_EVENT_APPLIED, .u.applied = state->index};
        (void)step_replica(cluster, replica, &event);
        state->configuration = *raft_applied_configuration(replica->node);
        if (nk_prng_chance(&cluster->prng, options->flush_per_million)) {
            disk_flush(&replica->disk, state);
        }
    }
}

/* Sends entries that are no longer in memory from the leader's disk, if the disk still has them. */
static void send_catchup_entries(struct cluster *cluster, struct replica *replica)
{
    const struct disk *disk = &replica->disk;
    size_t position = 0;
    struct raft_lagging_follower follower;
    while (raft_next_lagging_follower(replica->node, &position, &follower)) {
        struct raft_entry entries[CATCHUP_BATCH_ENTRIES];
        struct raft_event event = {.type = RAFT_EVENT_CATCHUP,
                                   .u.catchup = {.store = follower.store}};
        struct raft_catchup *catchup = &event.u.catchup;
        bool available = (disk->skipped == 0 || follower.next > disk->skipped + 1) &&
                         follower.next <= disk->log.last &&
                         disk->log.last - follower.next < cluster->options.catchup_entries_max;
        size_t count =
            available ? (size_t)nk_prng_between(&cluster->prng, 1, CATCHUP_BATCH_ENTRIES) : 0;
        while (catchup->count < count && follower.next + catchup->count <= disk->log.last) {
            raft_index index = follower.next + catchup->count;
            entries[catchup->count++] = invariants_entry(cluster->invariants[replica->group], index,
                                                         disk_log_term(&disk->log, index));
        }
        catchup->entries = entries;
        catchup->previous_term = disk_log_term(&disk->log, follower.next - 1);
        if (follower.open) {
            (void)step_replica(cluster, replica, &event);
        }
    }
}

static void create_snapshot(struct cluster *cluster, struct replica *replica)
{
    const struct disk_state *state = &replica->state;
    replica->retained = (struct retained){.id = ++cluster->last_snapshot_id, .state = *state};
    struct raft_snapshot snapshot = {
        .id = replica->retained.id,
        .index = state->index,
        .term = state->term,
        .configuration = state->configuration,
    };
    struct raft_event event = {.type = RAFT_EVENT_SNAPSHOT_CREATED, .u.snapshot = &snapshot};
    (void)step_replica(cluster, replica, &event);
}

/* Returns the replica that retains the snapshot, or NULL if the snapshot is unreachable. */
static const struct replica *find_snapshot_source(const struct cluster *cluster,
                                                  const struct replica *to)
{
    for (size_t i = 0; i < cluster->replica_count; i++) {
        const struct replica *from = &cluster->replicas[i];
        if (from->node != NULL && from->retained.id == to->fetching.id &&
            network_connected(cluster->network, from->store, to->store) &&
            network_connected(cluster->network, to->store, from->store)) {
            return from;
        }
    }
    return NULL;
}

static void install_snapshot(struct cluster *cluster, struct replica *replica)
{
    const struct replica *from = find_snapshot_source(cluster, replica);
    /* The log must record the snapshot before it is installed, so earlier writes must be synced
     * first. */
    if (from == NULL || replica->disk.syncs != NULL ||
        !raft_may_install(replica->node, replica->fetching.index)) {
        replica->fetch_done_ms =
            clock_ms(cluster, replica) + 1 + cluster->options.snapshot_fetch_ms_max;
        return;
    }
    struct raft_snapshot snapshot = replica->fetching;
    if (log_term(replica, snapshot.index) != snapshot.term) {
        /* The log conflicts with the snapshot, so the entries after the snapshot are
         * discarded. */
        disk_log_truncate(&replica->log, snapshot.index);
    }
    replica->state = from->retained.state;
    disk_install(&replica->disk, &replica->state);
    trace_replica(cluster, replica, "installs a snapshot up to ", snapshot.index);
    struct raft_event event = {.type = RAFT_EVENT_SNAPSHOT_INSTALLED, .u.snapshot = &snapshot};
    (void)step_replica(cluster, replica, &event);
}

static void complete_syncs(struct cluster *cluster, struct replica *replica)
{
    uint64_t id;
    while (!cluster->disk_blocked[replica->store - 1] &&
           (id = disk_sync_end(&replica->disk, clock_ms(cluster, replica))) != 0) {
        const struct disk_log *log = &replica->disk.log;
        trace_position(cluster, replica, "persists ", disk_log_term(log, log->last), log->last);
        struct raft_event event = {.type = RAFT_EVENT_PERSISTED, .u.persist_id = id};
        (void)step_replica(cluster, replica, &event);
    }
}

/* Ticks the replica. As in the shardhost, a replica with a stalled disk does not campaign, and a
 * leader with a stalled disk transfers its leadership. */
static void tick_replica(struct cluster *cluster, struct replica *replica)
{
    uint64_t clock = clock_ms(cluster, replica);
    const struct disk_sync *sync = replica->disk.syncs;
    bool stalled = sync != NULL && clock - sync->started_ms >= SYNC_STALLED_MS;
    bool leads = replica->last.role == RAFT_ROLE_LEADER;
    if (clock >= replica->tick_ms && (leads || !stalled)) {
        struct raft_event event = {.type = RAFT_EVENT_TICK};
        (void)step_replica(cluster, replica, &event);
    }
    if (leads && stalled && replica->last.commit > replica->last.persisted &&
        clock >= replica->transfer_ms) {
        replica->transfer_ms = clock + SYNC_STALLED_MS;
        struct raft_event event = {.type = RAFT_EVENT_TRANSFER_LEADERSHIP};
        (void)step_replica(cluster, replica, &event);
    }
}

/* Returns the replica's next deadline on the clock of its store. */
static uint64_t next_deadline_ms(const struct cluster *cluster, const struct replica *replica)
{
    uint64_t next = replica->tick_ms;
    const struct raft_entry *entries;
    if (replica->disk.syncs != NULL && !cluster->disk_blocked[replica->store - 1]) {
        next = nk_min_u64(next, replica->disk.syncs->done_ms);
    }
    if (raft_committed_entries(replica->node, 1, &entries) > 0) {
        next = nk_min_u64(next, replica->apply_ms);
    }
    if (replica->fetching.id != 0) {
        next = nk_min_u64(next, replica->fetch_done_ms);
    }
    for (size_t i = 0; i < replica->pending_append_count; i++) {
        next = replica->pending_appends[i].now ? 0 : next;
    }
    return next;
}

/* ---- Network callbacks ---- */

static void on_event(void *ctx, uint64_t store, const struct liveness_event *event)
{
    static const enum raft_event_type types[] = {
        [LIVENESS_SUPPORT_GIVEN_ENDED] = RAFT_EVENT_SUPPORT_GIVEN_ENDED,
        [LIVENESS_SUPPORT_RECEIVED_ENDED] = RAFT_EVENT_SUPPORT_RECEIVED,
        [LIVENESS_STREAM_BEGAN] = RAFT_EVENT_STREAM_BEGAN,
    };
    struct raft_event raft_event = {.type = types[event->type], .u.store = event->store};
    struct replica *replica;
    for (size_t at = 0; (replica = next_open_replica(ctx, store, &at)) != NULL;) {
        (void)step_replica(ctx, replica, &raft_event);
    }
}

static void on_heartbeat_reply(void *ctx, uint64_t store, uint64_t peer)
{
    struct raft_event event = {.type = RAFT_EVENT_SUPPORT_RECEIVED, .u.store = peer};
    struct replica *replica;
    for (size_t at = 0; (replica = next_open_replica(ctx, store, &at)) != NULL;) {
        if (replica->last.role == RAFT_ROLE_LEADER) {
            (void)step_replica(ctx, replica, &event);
        }
        check_freshness(ctx, replica);
        resolve_reads(ctx, replica);
    }
}

static void on_before_heartbeat(void *ctx, uint64_t store, uint64_t peer)
{
    struct replica *replica;
    for (size_t at = 0; (replica = next_open_replica(ctx, store, &at)) != NULL;) {
        bool due = false;
        for (size_t i = 0; i < replica->pending_append_count; i++) {
            due = due || replica->pending_appends[i].store == peer;
        }
        if (due) {
            /* Followers must receive the commit index before the heartbeat. */
            send_pending_append(ctx, replica, peer);
        }
    }
}

static struct replica *add_replica(struct cluster *cluster, size_t group, uint64_t store,
                                   raft_id id)
{
    NK_ASSERT(cluster->replica_count < REPLICAS_MAX);
    struct replica *replica = &cluster->replicas[cluster->replica_count++];
    *replica = (struct replica){.id = id, .group = group, .store = store};
    disk_init(&replica->disk, &cluster->first[group]);
    return replica;
}

/* Creates the replica that a message is addressed to. The ID must exceed the IDs of all earlier
 * replicas of the group on this store, because a delayed message must not recreate a replica whose
 * vote was deleted. */
static struct replica *create_recipient(struct cluster *cluster, uint64_t store,
                                        const struct raft_message *message)
{
    size_t group = group_of(message->from);
    raft_id highest = 0;
    for (size_t i = 0; i < cluster->replica_count; i++) {
        const struct replica *replica = &cluster->replicas[i];
        if (replica->group == group && replica->store == store) {
            highest = nk_max_u64(highest, replica->id);
        }
    }
    if (message->to <= highest || cluster->replica_count == REPLICAS_MAX) {
        return NULL;
    }
    (void)add_replica(cluster, group, store, message->to);
    cluster_open_replica(cluster, message->to);
    return find_replica(cluster, message->to);
}

/* Returns the store's replica of the group that `member` belongs to, or NULL. */
static struct replica *replica_of(const struct cluster *cluster, raft_id member, uint64_t store)
{
    return find_replica(cluster, cluster_replica(cluster, group_of(member), store));
}

/* Deletes the store's replica if the message shows that it was removed, as a shardhost does. */
static void delete_removed(struct cluster *cluster, uint64_t store,
                           const struct raft_message *message)
{
    const struct replica *replica = replica_of(cluster, message->from, store);
    if (!cluster->options.deletes_removed || replica == NULL || replica->node == NULL ||
        replica->last.role == RAFT_ROLE_LEADER ||
        !raft_message_removes_replica(message, replica->id, replica->last.term)) {
        return;
    }
    raft_id leader = cluster_leader(cluster, replica->group);
    if (leader != 0 && is_member(cluster_configuration(cluster, leader), replica->id)) {
        invariants_record_violation(
            cluster->invariants[replica->group], now_ms(cluster), replica->id,
            "a current member was deleted after a message from replica", message->from);
    }
    cluster_lose_log(cluster, replica->id);
}

static void on_receive(void *ctx, uint64_t store, uint64_t from, const void *content)
{
    struct cluster *cluster = ctx;
    struct raft_message message = ((const struct message *)content)->raft;
    message.from_store = from;
    struct replica *replica = find_replica(cluster, message.to);
    if (message.type == RAFT_MESSAGE_APPEND_REPLY) {
        invariants_record_reply(
            cluster->invariants[group_of(message.from)], message.from, message.epoch,
            message.rejected_index != 0 || message.send_append || message.follower_full);
    }
    bool request = message.type == RAFT_MESSAGE_APPEND || message.type == RAFT_MESSAGE_VOTE ||
                   message.type == RAFT_MESSAGE_PRE_VOTE;
    const struct replica *present = replica_of(cluster, message.from, store);

    /* The recipient replica cannot be created until the group's previous replica on this store has
     * been deleted. */
    bool awaits_predecessor = present != NULL && present->id < message.to;
    if (replica == NULL && request && present == NULL) {
        replica = create_recipient(cluster, store, &message);
    }
    struct raft_message reply;
    if (replica != NULL && replica->node != NULL) {
        struct raft_event event = {.type = RAFT_EVENT_MESSAGE, .u.message = &message};
        (void)step_replica(cluster, replica, &event);
    } else if (raft_reply_for_absent_replica(
                   &message, awaits_predecessor || (replica != NULL && !replica->destroyed),
                   &reply)) {
        struct message *copy = nk_alloc_zero(1, sizeof *copy);
        copy->raft = reply;
        network_send(cluster->network, store, from, copy);
    }
    delete_removed(cluster, store, &message);
}

static uint64_t on_iteration_end(void *ctx, uint64_t store, uint64_t)
{
    struct cluster *cluster = ctx;
    uint64_t next = UINT64_MAX;
    struct replica *replica;
    for (size_t at = 0; (replica = next_open_replica(cluster, store, &at)) != NULL;) {
        complete_syncs(cluster, replica);
        apply_committed(cluster, replica);
        send_catchup_entries(cluster, replica);
        if (replica->snapshot_wanted && !replica->disk.corrupt) {
            create_snapshot(cluster, replica);
        }
        if (replica->fetching.id != 0 && clock_ms(cluster, replica) >= replica->fetch_done_ms) {
            install_snapshot(cluster, replica);
        }
        tick_replica(cluster, replica);
        resolve_reads(cluster, replica);
        send_pending_appends(cluster, replica);
        next = nk_min_u64(next, next_deadline_ms(cluster, replica));
    }
    return next;
}

/* ---- Reads ---- */

/* Completes the reads that a quorum has confirmed, and abandons the reads of a former leader. */
static void resolve_reads(struct cluster *cluster, const struct replica *replica)
{
    size_t remaining = 0;
    for (size_t i = 0; i < cluster->read_count; i++) {
        const struct pending_read *read = &cluster->reads[i];
        enum nk_err err =
            read->replica == replica ? raft_read_check(replica->node, &read->read) : NK_WOULD_BLOCK;
        if (err == NK_WOULD_BLOCK) {
            cluster->reads[remaining++] = *read;
            continue;
        }
        trace_replica(cluster, replica, err == NK_OK ? "confirms read " : "fails read ", read->id);
        if (err == NK_OK && read->read.index < read->commit_max) {
            invariants_record_violation(
                cluster->invariants[replica->group], now_ms(cluster), replica->id,
                "stale read: a confirmed read is missing committed entry", read->commit_max);
        }
    }
    cluster->read_count = remaining;
}

/* Drops the pending reads of a replica that is closing. */
static void drop_reads(struct cluster *cluster, const struct replica *replica)
{
    size_t remaining = 0;
    for (size_t i = 0; i < cluster->read_count; i++) {
        if (cluster->reads[i].replica != replica) {
            cluster->reads[remaining++] = cluster->reads[i];
        }
    }
    cluster->read_count = remaining;
}

enum nk_err cluster_read(struct cluster *cluster, raft_id id, uint64_t read_id)
{
    struct replica *replica = find_open(cluster, id);
    struct pending_read read = {
        .id = read_id,
        .replica = replica,
        .commit_max = invariants_commit_max(cluster->invariants[replica->group]),
    };
    enum nk_err err = raft_read_begin(replica->node, &read.read);
    if (err != NK_OK) {
        return err;
    }
    cluster->reads = nk_grow(cluster->reads, cluster->read_count, &cluster->read_capacity,
                             sizeof *cluster->reads);
    cluster->reads[cluster->read_count++] = read;
    struct raft_configuration members = *raft_current_configuration(replica->node);
    for (size_t i = 0; i < members.count; i++) {
        if (members.members[i].store != replica->store) {
            network_request_heartbeat(cluster->network, replica->store, members.members[i].store);
        }
    }
    network_wake(cluster->network, replica->store);
    return NK_OK;
}

size_t cluster_pending_reads(const struct cluster *cluster)
{
    return cluster->read_count;
}

/* ---- Replicas ---- */

void cluster_open_replica(struct cluster *cluster, raft_id id)
{
    struct replica *replica = find_replica(cluster, id);
    NK_ASSERT(replica->node == NULL);
    NK_ASSERT(!replica->destroyed);
    const struct cluster_options *options = &cluster->options;
    const struct liveness_options *settings = network_settings(cluster->network, replica->store);
    struct raft_options raft_options = {
        .id = id,
        .store = replica->store,
        .liveness = network_liveness(cluster->network, replica->store),
        .shard = (uint32_t)replica->group,
        .seed = nk_prng_next(&cluster->prng),
        .heartbeat_ms = settings->heartbeat_ms,
        .election_timeout_min_ms = settings->support_ms,
        .election_timeout_max_ms = settings->support_ms + 200,
        .entries_per_append_max = options->entries_per_append_max,
        .unapplied_bytes_max = options->unapplied_bytes_max,
        .retained_bytes_max = options->retained_bytes_max,
        .catchup_from_disk = options->catchup_entries_max > 0,
    };
    struct raft_restore restore;
    disk_restore(&replica->disk, cluster->invariants[replica->group], &restore);

    /* A replica that is reopened without a process restart retains its known leader. */
    if (replica->closed_in_process) {
        restore.leader = replica->last.leader;
        restore.leader_store = replica->last.leader_store;
        restore.leader_epoch = replica->last.leader_epoch;
    }
    raft_open(&raft_options, &restore, clock_ms(cluster, replica), &replica->node);
    replica->closed_in_process = false;
    replica->process = ++cluster->processes;
    replica->state = replica->disk.corrupt ? replica->disk.base : replica->disk.state;
    replica->log.last = 0;
    if (restore.applied > 0) {
        disk_log_put(&replica->log, restore.applied, restore.applied_term);
    }
    for (size_t i = 0; i < restore.entry_count; i++) {
        disk_log_put(&replica->log, restore.entries[i].index, restore.entries[i].term);
    }
    nk_free((void *)restore.entries);
    replica->tick_ms = 0;
    replica->apply_ms = 0;
    replica->transfer_ms = 0;
    replica->pending_append_count = 0;
    replica->snapshot_wanted = false;
    replica->retained.id = 0;
    replica->fetching.id = 0;
    replica->traced_durable = 0;
    replica->last =
        (struct raft_status){.term = replica->disk.term, .commit = replica->state.index};
    network_wake(cluster->network, replica->store);
}

/* Closes a replica. A leader must resign first, because its store keeps sending heartbeats and the
 * followers would not otherwise elect a successor. */
static void resign_and_close(struct cluster *cluster, struct replica *replica)
{
    struct raft_event event = {.type = RAFT_EVENT_RESIGN};
    (void)step_replica(cluster, replica, &event);
    drop_reads(cluster, replica);
    raft_close(&replica->node);
}

void cluster_close_replica(struct cluster *cluster, raft_id id)
{
    struct replica *replica = find_open(cluster, id);
    resign_and_close(cluster, replica);
    while (disk_sync_end(&replica->disk, UINT64_MAX) != 0) {
        /* The process keeps running, so all pending syncs complete. */
        continue;
    }
    replica->closed_in_process = true;
}

void cluster_lose_log(struct cluster *cluster, raft_id id)
{
    struct replica *replica = find_replica(cluster, id);
    NK_ASSERT(!replica->destroyed);
    if (replica->node != NULL) {
        resign_and_close(cluster, replica);
    }
    disk_deinit(&replica->disk);
    replica->destroyed = true;
}

void cluster_corrupt_replica(struct cluster *cluster, raft_id id)
{
    struct replica *replica = find_open(cluster, id);
    replica->disk.corrupt = true;
    struct raft_event event = {.type = RAFT_EVENT_CORRUPTED};
    (void)step_replica(cluster, replica, &event);
}

void cluster_campaign(struct cluster *cluster, raft_id id)
{
    struct raft_event event = {.type = RAFT_EVENT_CAMPAIGN};
    (void)step_replica(cluster, find_open(cluster, id), &event);
}

void cluster_query_membership(struct cluster *cluster, raft_id id)
{
    const struct replica *replica = find_open(cluster, id);
    raft_id leader = cluster_leader(cluster, replica->group);
    if (leader == 0 || leader == id || replica->last.leader != 0) {
        return;
    }
    struct message *query = nk_alloc_zero(1, sizeof *query);
    query->raft = (struct raft_message){
        .type = RAFT_MESSAGE_PRE_VOTE,
        .from = id,
        .to = leader,
        .to_store = cluster_store(cluster, leader),
        .term = replica->last.term + 1,
    };
    network_send(cluster->network, replica->store, query->raft.to_store, query);
}

enum nk_err cluster_propose(struct cluster *cluster, raft_id id, struct nk_bytes payload)
{
    struct raft_event event = {.type = RAFT_EVENT_PROPOSE, .u.propose = {&payload, 1}};
    return step_replica(cluster, find_open(cluster, id), &event);
}

enum nk_err cluster_transfer(struct cluster *cluster, raft_id id, raft_id successor)
{
    struct raft_event event = {.type = RAFT_EVENT_TRANSFER_LEADERSHIP, .u.successor = successor};
    return step_replica(cluster, find_open(cluster, id), &event);
}

enum nk_err cluster_configure(struct cluster *cluster, raft_id id,
                              const struct raft_configuration *wanted)
{
    struct raft_event event = {.type = RAFT_EVENT_CONFIGURE, .u.configuration = wanted};
    return step_replica(cluster, find_open(cluster, id), &event);
}

void cluster_status(const struct cluster *cluster, raft_id id, struct raft_status *out_status)
{
    const struct replica *replica = find_open(cluster, id);
    raft_get_status(replica->node, clock_ms(cluster, replica), out_status);
}

const struct raft_configuration *cluster_configuration(const struct cluster *cluster, raft_id id)
{
    return raft_current_configuration(find_open(cluster, id)->node);
}

void cluster_describe(const struct cluster *cluster, raft_id id, struct nk_text *out)
{
    raft_describe(find_open(cluster, id)->node, out);
}

raft_id cluster_replica(const struct cluster *cluster, size_t group, uint64_t store)
{
    for (size_t i = cluster->replica_count; i > 0; i--) {
        const struct replica *replica = &cluster->replicas[i - 1];
        if (replica->group == group && replica->store == store && !replica->destroyed) {
            return replica->id;
        }
    }
    return 0;
}

bool cluster_is_open(const struct cluster *cluster, raft_id id)
{
    const struct replica *replica = find_replica(cluster, id);
    return replica != NULL && replica->node != NULL;
}

bool cluster_is_lost(const struct cluster *cluster, raft_id id)
{
    const struct replica *replica = find_replica(cluster, id);
    return replica != NULL && replica->destroyed;
}

uint64_t cluster_store(const struct cluster *cluster, raft_id id)
{
    return find_replica(cluster, id)->store;
}

/* ---- Stores ---- */

void cluster_crash(struct cluster *cluster, uint64_t store)
{
    for (size_t i = 0; i < cluster->replica_count; i++) {
        struct replica *replica = &cluster->replicas[i];
        if (replica->store == store && !replica->destroyed) {
            drop_reads(cluster, replica);
            raft_close(&replica->node);
            disk_crash(&replica->disk, &cluster->prng);
            replica->closed_in_process = false;
        }
    }
    network_crash(cluster->network, store);
    cluster->disk_blocked[store - 1] = false;
    cluster->disk_free_ms[store - 1] = 0;
}

void cluster_restart(struct cluster *cluster, uint64_t store)
{
    network_start(cluster->network, store);
    for (size_t i = 0; i < cluster->replica_count; i++) {
        const struct replica *replica = &cluster->replicas[i];
        if (replica->store == store && !replica->destroyed &&
            !nk_prng_chance(&cluster->prng, cluster->options.keep_closed_per_million)) {
            cluster_open_replica(cluster, replica->id);
        }
    }
}

void cluster_set_sync_times(struct cluster *cluster, uint32_t ms_min, uint32_t ms_max)
{
    cluster->options.disk_ms_min = ms_min;
    cluster->options.disk_ms_max = ms_max;
}

void cluster_block_disk(struct cluster *cluster, uint64_t store, bool blocked)
{
    cluster->disk_blocked[store - 1] = blocked;
    if (network_liveness(cluster->network, store) != NULL) {
        network_wake(cluster->network, store);
    }
}

/* ---- The cluster ---- */

struct cluster_options cluster_default_options(size_t store_count, uint64_t seed)
{
    return (struct cluster_options){
        .network = network_default_options(store_count, seed),
        .group_count = 1,
        .voter_count = store_count,
        .disk_ms_min = 2,
        .disk_ms_max = 2,
        .entries_per_append_max = 100,
        .append_bytes_max = 4096,
        .unapplied_bytes_max = (size_t)NK_MIB,
        .retained_bytes_max = (size_t)(16 * NK_MIB),
    };
}

struct cluster *cluster_open(const struct cluster_options *options)
{
    NK_ASSERT(options->group_count <= CLUSTER_GROUPS_MAX);
    struct cluster *cluster = nk_alloc_zero(1, sizeof *cluster);
    cluster->options = *options;
    nk_prng_init(&cluster->prng, options->network.seed + 1);
    struct network_host host = {
        .ctx = cluster,
        .event = on_event,
        .heartbeat_replied = on_heartbeat_reply,
        .before_heartbeat = on_before_heartbeat,
        .receive = on_receive,
        .iteration_end = on_iteration_end,
        .release = nk_free,
        .describe = describe_message,
    };
    cluster->network = network_open(&options->network, &host);
    network_advance(cluster->network, options->store_warmup_ms);
    for (size_t group = 0; group < options->group_count; group++) {
        cluster->invariants[group] = invariants_open();
        cluster->next_ids[group] = group * CLUSTER_GROUP_IDS + options->network.store_count + 1;
        struct raft_configuration *first = &cluster->first[group];
        for (uint64_t store = 1; store <= options->voter_count; store++) {
            first->members[first->count++] = (struct raft_member){
                .id = store + group * CLUSTER_GROUP_IDS,
                .store = store,
                .before = RAFT_VOTER,
                .after = RAFT_VOTER,
            };
        }
        for (size_t i = 0; i < first->count; i++) {
            (void)add_replica(cluster, group, first->members[i].store, first->members[i].id);
            cluster_open_replica(cluster, first->members[i].id);
        }
    }
    return cluster;
}

void cluster_close(struct cluster **cluster)
{
    struct cluster *c = *cluster;
    for (size_t i = 0; i < c->replica_count; i++) {
        raft_close(&c->replicas[i].node);
        disk_deinit(&c->replicas[i].disk);
        nk_free(c->replicas[i].log.terms);
    }
    network_close(&c->network);
    for (size_t group = 0; group < c->options.group_count; group++) {
        invariants_close(&c->invariants[group]);
    }
    nk_free(c->reads);
    nk_free(c);
    *cluster = NULL;
}

struct network *cluster_network(const struct cluster *cluster)
{
    return cluster->network;
}

size_t cluster_store_count(const struct cluster *cluster)
{
    return cluster->options.network.store_count;
}

void cluster_advance(struct cluster *cluster, uint64_t duration_ms)
{
    network_advance(cluster->network, duration_ms);
}

void cluster_stop_faults(struct cluster *cluster)
{
    network_stop_faults(cluster->network);
    cluster->options.keep_closed_per_million = 0;
    for (uint64_t store = 1; store <= cluster->options.network.store_count; store++) {
        cluster_block_disk(cluster, store, false);
    }
}

raft_id cluster_member_id(struct cluster *cluster, size_t group, uint64_t store)
{
    raft_id leader = cluster_leader(cluster, group);
    const struct raft_configuration *members =
        leader != 0 ? cluster_configuration(cluster, leader) : &cluster->first[group];
    for (size_t i = 0; i < members->count; i++) {
        const struct raft_member *member = &members->members[i];
        if (member->store == store && member->after != RAFT_NO_MEMBER &&
            !cluster_is_lost(cluster, member->id)) {
            return member->id;
        }
    }
    return cluster->next_ids[group]++;
}

bool cluster_has_corruption(const struct cluster *cluster, size_t group)
{
    bool corrupt = false;
    for (size_t i = 0; i < cluster->replica_count; i++) {
        const struct replica *replica = &cluster->replicas[i];
        corrupt = corrupt || (replica->group == group && replica->disk.corrupt);
    }
    return corrupt;
}

bool cluster_tolerates_loss(const struct cluster *cluster, raft_id id)
{
    size_t group = find_replica(cluster, id)->group;
    raft_id leader = cluster_leader(cluster, group);
    if (leader == 0 || !find_replica(cluster, leader)->last.lease_valid) {
        return false;
    }
    const struct raft_configuration *configuration = cluster_configuration(cluster, leader);
    size_t voters = 0;
    bool stable =
        find_replica(cluster, leader)->last.commit == find_replica(cluster, leader)->last.last;
    for (size_t i = 0; i < configuration->count; i++) {
        const struct raft_member *member = &configuration->members[i];
        const struct replica *replica = find_replica(cluster, member->id);
        stable =
            stable && member->before == member->after && replica != NULL && !replica->destroyed;
        voters += member->after == RAFT_VOTER;
    }
    return stable && voters >= 3 && !cluster_has_corruption(cluster, group);
}

raft_id cluster_leader(const struct cluster *cluster, size_t group)
{
    raft_id leader = 0;
    raft_term term = 0;
    for (size_t i = 0; i < cluster->replica_count; i++) {
        const struct replica *replica = &cluster->replicas[i];
        if (replica->group == group && replica->node != NULL &&
            replica->last.role == RAFT_ROLE_LEADER && replica->last.term >= term) {
            leader = replica->id;
            term = replica->last.term;
        }
    }
    return leader;
}

raft_index cluster_commit_max(const struct cluster *cluster, size_t group)
{
    return invariants_commit_max(cluster->invariants[group]);
}

bool cluster_converged(const struct cluster *cluster, size_t group)
{
    raft_id leader = cluster_leader(cluster, group);
    if (leader == 0) {
        return false;
    }
    struct raft_status status;
    cluster_status(cluster, leader, &status);
    const struct raft_configuration *configuration = cluster_configuration(cluster, leader);
    bool converged = status.lease_valid && status.commit == status.last;
    for (size_t i = 0; i < configuration->count; i++) {
        const struct replica *replica = find_replica(cluster, configuration->members[i].id);
        converged = converged && replica != NULL && replica->node != NULL &&
                    replica->state.index == status.commit && !replica->disk.corrupt;
    }
    return converged;
}

const char *cluster_violation(const struct cluster *cluster)
{
    const char *violation = network_violation(cluster->network);
    for (size_t group = 0; group < cluster->options.group_count && violation == NULL; group++) {
        violation = invariants_violation(cluster->invariants[group]);
    }
    return violation;
}

uint64_t cluster_trace_hash(const struct cluster *cluster)
{
    return cluster->trace_hash;
}
