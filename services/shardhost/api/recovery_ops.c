#include "services/shardhost/api/recovery_ops.h"

#include "common/base/hash.h"
#include "common/service/schema.h"
#include "proto/binary.h"
#include "proto/frame.h"
#include "proto/norikv/internal/v1/recovery.pb-c.h"
#include "proto/norikv/v1/admin.pb-c.h"
#include "services/shardhost/api/write.h"
#include "services/shardhost/control/group_plan.h"
#include "services/shardhost/lifecycle/destroy.h"
#include "services/shardhost/lifecycle/lifecycle.h"
#include "services/shardhost/lifecycle/lost_data.h"
#include "services/shardhost/membership/cluster_version.h"
#include "services/shardhost/membership/fencing.h"
#include "services/shardhost/membership/membership.h"
#include "services/shardhost/replica/clock_anchors.h"
#include "services/shardhost/replica/missed_writes.h"
#include "services/shardhost/repair/verification.h"
#include "services/shardhost/replica/shard_condition.h"

#define ACTION(name) NORIKV__INTERNAL__V1__RECOVERY_STEP__ACTION__ACTION_##name

static const char log_target[] = "shardhost.membership";

/* Returns zeros for a replica that has no Raft node. */
static struct raft_status status_of(const struct replica *replica)
{
    struct raft_status status = {0};
    if (replica->raft != NULL) {
        raft_get_status(replica->raft, host_now_us(replica->host) / NK_US_PER_MS, &status);
    }
    return status;
}

/* ---- Reports ---- */

static ProtobufCBinaryData move_to_arena(struct nk_buf *buffer, struct nk_arena *arena)
{
    ProtobufCBinaryData copy = {buffer->size, nk_arena_alloc(arena, buffer->size)};
    memcpy(copy.data, buffer->data, copy.len);
    nk_buf_deinit(buffer);
    return copy;
}

/* Returns the state after the last entry of the log. A recovery commits the whole log, and a
 * replica that has restarted without a leader has applied only the entries that it had flushed. */
static struct kv_restore restore_at_end_of_log(const struct replica *replica)
{
    struct kv_restore restore = kv_restore(replica->kv);
    struct nk_arena arena;
    kv_arena_init(&arena);
    const struct raft_entry *entries;
    size_t count = raft_unapplied_entries(replica->raft, &entries);
    for (size_t i = 0; i < count; i++) {
        if (entries[i].kind == RAFT_ENTRY_COMMAND) {
            nk_arena_reset(&arena);
            kv_restore_follow(&restore, entries[i].payload, &arena);
        }
    }
    nk_arena_deinit(&arena);
    return restore;
}

static void describe_restore_phase(const struct replica *replica, struct nk_arena *arena,
                                   Norikv__Internal__V1__RecoveryReplica *message)
{
    struct kv_restore restore = restore_at_end_of_log(replica);
    message->restoring = kv_phase_error(restore.phase) == NK_RESTORING;
    if (restore.phase == KV_PHASE_AWAITING) {
        Norikv__Internal__V1__SurvivorPosition *position = nk_arena_alloc(arena, sizeof *position);
        norikv__internal__v1__survivor_position__init(position);
        position->term = restore.survivor.term;
        position->index = restore.survivor.index;
        position->wall_ms = restore.survivor_wall_ms;
        message->awaiting_restore = position;
    }
}

static void describe_divergence(const struct replica *replica,
                                Norikv__Internal__V1__RecoveryReplica *message)
{
    enum kv_divergence_state logged = replica_logged_divergence(replica).state;
    message->rebuild_ordered = logged == KV_DIVERGENCE_REBUILD;
    message->diverged = !message->rebuild_ordered &&
                        (logged == KV_DIVERGENCE_UNRESOLVED || replica->verification.diverged);
}

/* Lists the members that could replace a corrupt leader. Such a leader cannot send snapshots, and
 * it promotes a learner only if it is the sole voter. */
static void describe_successors(const struct replica *replica, struct nk_arena *arena,
                                Norikv__Internal__V1__RecoveryReplica *message)
{
    const struct raft_configuration *group = raft_current_configuration(replica->raft);
    message->awaits_successor = true;
    message->successors = nk_arena_alloc(arena, group->count * sizeof *message->successors);
    for (size_t i = 0; i < group->count; i++) {
        raft_id id = group->members[i].id;
        if (id != replica->replica_id && !raft_needs_snapshot(replica->raft, id) &&
            (raft_is_voter(group, id) || replica_is_sole_voter(replica))) {
            message->successors[message->n_successors++] = id;
        }
    }
}

/* Returns whether the state machine reflects all entries of earlier terms, which include the
 * command with which a recovery has closed the shard. */
static bool has_applied_current_term(const struct replica *replica)
{
    struct lsm_sequence applied;
    struct nk_bytes state;
    lsm_applied(replica->db, &applied, &state);
    return applied.term == replica->term;
}

static Norikv__Internal__V1__RecoveryReplica *describe_replica(const struct replica *replica,
                                                               struct nk_arena *arena)
{
    struct raft_status status = status_of(replica);
    Norikv__Internal__V1__RecoveryReplica *message = nk_arena_alloc(arena, sizeof *message);
    norikv__internal__v1__recovery_replica__init(message);
    message->shard = replica->shard_id;
    message->id = replica->replica_id;
    message->term = status.term;
    message->last_term = status.last_term;
    message->last_index = status.last;
    message->corrupt = replica->state != REPLICA_RUNNING;
    message->salvaged = replica_is_salvaged(replica);
    message->may_vote = replica_is_participating(replica);
    message->leads = replica->is_leader && status.confirmed && has_applied_current_term(replica);
    message->last_write_ms = log_clock_last_stamp(&replica->clock).wall_ms;
    message->leader_contact_ms = replica->leader_contact_ms;
    if (!message->corrupt && replica->kv != NULL) {
        describe_divergence(replica, message);
        describe_restore_phase(replica, arena, message);
    }
    if (replica->state == REPLICA_REPAIRING && status.role == RAFT_ROLE_LEADER) {
        describe_successors(replica, arena, message);
    }
    if (message->may_vote && raft_current_configuration(replica->raft)->count > 0) {
        struct nk_buf encoded = {0};
        raft_configuration_encode(raft_current_configuration(replica->raft), &encoded);
        message->configuration = move_to_arena(&encoded, arena);
        message->may_campaign = raft_may_campaign(replica->raft);
    }
    return message;
}

/* Returns NULL if the host knows nothing about the group. */
static Norikv__Internal__V1__GossipedGroup *describe_group(const struct host *host, uint32_t id,
                                                           struct nk_arena *arena)
{
    const struct nk_cluster_shard *shard =
        nk_cluster_shard(nk_gossip_client_cluster(host->gossip_client), id);
    struct lsm_sequence missed = missed_writes_position(host, id);
    if (shard == NULL && missed.index == 0) {
        return NULL;
    }
    Norikv__Internal__V1__GossipedGroup *group = nk_arena_alloc(arena, sizeof *group);
    norikv__internal__v1__gossiped_group__init(group);
    group->shard = id;
    group->write_term = missed.term;
    group->write_index = missed.index;
    if (shard == NULL) {
        return group;
    }
    group->term = shard->term;
    group->node_hashes = nk_arena_alloc(arena, (shard->replica_count + 1) * sizeof(uint32_t));
    for (size_t i = 0; i < shard->replica_count; i++) {
        if ((shard->lost >> i & 1) == 0) {
            group->node_hashes[group->n_node_hashes++] =
                (uint32_t)nk_xxh64(nk_bytes_of_string(shard->replica_nodes[i]), 0);
        }
    }
    return group;
}

static void describe_set_aside_data(const struct host *host, struct nk_arena *arena,
                                    Norikv__Internal__V1__RecoveryReport *report)
{
    report->set_aside = nk_arena_alloc(arena, host->shard_count * sizeof *report->set_aside);
    for (uint32_t shard = 0; shard < host->shard_count; shard++) {
        struct lost_extent extent = lost_data_extent(host, shard);
        if (extent.newest.index > 0) {
            Norikv__Internal__V1__SetAsideShard *message = nk_arena_alloc(arena, sizeof *message);
            norikv__internal__v1__set_aside_shard__init(message);
            message->shard = shard;
            message->usable_term = extent.usable.term;
            message->usable_index = extent.usable.index;
            message->newest_term = extent.newest.term;
            message->newest_index = extent.newest.index;
            report->set_aside[report->n_set_aside++] = message;
        }
    }
}

void recovery_ops_report(struct host *host, struct caller caller,
                         const Norikv__Internal__V1__ShardRequest *)
{
    if (fencing_is_fenced(host)) {
        replies_add(host->replies, caller, NK_CONFLICT, "its store is fenced", NULL);
        return;
    }
    struct nk_arena arena;
    nk_arena_init(&arena, 64 * NK_KIB, 0);
    Norikv__Internal__V1__RecoveryReport report = NORIKV__INTERNAL__V1__RECOVERY_REPORT__INIT;
    report.store = host->identity.store;
    report.highest_replica_ids = host->replica_ids.highest;
    report.n_highest_replica_ids = host->shard_count;
    if (membership_registry(host) != NULL) {
        struct nk_buf encoded = {0};
        nk_cluster_registry_encode(membership_registry(host), NK_REGISTRY_COMPLETE, &encoded);
        report.registry = move_to_arena(&encoded, &arena);
        report.registry_saved = membership_is_saved(host);
    }
    report.reachable_stores = nk_arena_alloc(&arena, peers_count(host->peers) * sizeof(uint64_t));
    for (size_t i = 0; i < peers_count(host->peers); i++) {
        if (peers_is_reachable(host->peers, peers_store_at(host->peers, i))) {
            report.reachable_stores[report.n_reachable_stores++] = peers_store_at(host->peers, i);
        }
    }
    report.replicas = nk_arena_alloc(&arena, host->replica_count * sizeof *report.replicas);
    for (uint32_t shard = 0; shard < host->shard_count; shard++) {
        const struct replica *replica = host->by_shard[shard];
        if (replica != NULL && replica->state != REPLICA_REMOVED) {
            report.replicas[report.n_replicas++] = describe_replica(replica, &arena);
        }
    }
    report.groups = nk_arena_alloc(&arena, host->shard_count * sizeof *report.groups);
    for (uint32_t shard = 0; shard < host->shard_count; shard++) {
        Norikv__Internal__V1__GossipedGroup *group = describe_group(host, shard, &arena);
        if (group != NULL) {
            report.groups[report.n_groups++] = group;
        }
    }
    describe_set_aside_data(host, &arena, &report);
    replies_add(host->replies, caller, NK_OK, NULL, &report.base);
    nk_arena_deinit(&arena);
}

/* ---- Steps ---- */

static bool is_unchanged(const struct replica *replica,
                         const Norikv__Internal__V1__RecoveryStep *step)
{
    struct raft_status status = status_of(replica);
    return replica->replica_id == step->replica_id && status.last_term == step->last_term &&
           status.last == step->last_index && !replica->is_leader && !replica->installer.installing;
}

/* Returns the new replica, or NULL if it cannot be created. The ID belongs to the term before
 * `term`, which never has a leader that could assign the same ID. */
static struct replica *create_empty_replica(struct host *host, uint32_t shard, raft_term term)
{
    raft_id id = group_plan_replica_id(term - 1, 0);
    struct replica *replica;
    return id > host->replica_ids.highest[shard] &&
                   lifecycle_create_replica(host, shard, id, NULL, &replica) == NK_OK
               ? replica
               : NULL;
}

/* Appends the log entry for a restore command. Returns false if the command is invalid. */
static bool encode_command(struct replica *replica,
                           const Norikv__Internal__V1__RestoreCommand *command, struct nk_buf *out)
{
    struct nk_buf request = {0};
    nk_pack(&command->base, &request);

    /* The stamp must include the outage, because it invalidates every estimate of log time. */
    uint64_t excess_ms = clock_anchors_excess_ms(replica->host);
    struct kv_stamp stamp = replica_stamp(replica);
    stamp.time.log_ms =
        log_clock_survivor_ms(&replica->clock, excess_ms, host_now_us(replica->host));
    kv_command_encode(KV_OP_RESTORE, &stamp, nk_buf_bytes(&request), out);
    enum nk_err err = kv_request_check(replica->kv, KV_OP_RESTORE, nk_buf_bytes(&request));
    nk_buf_deinit(&request);
    return err == NK_OK;
}

static bool has_keyspace_instances(const struct host *host)
{
    return nk_schema_has(cluster_version_current(host), NK_SCHEMA_KEYSPACE_RECORDS);
}

/* `replica` may be NULL. */
static bool promote_replica(struct replica *replica, raft_term term,
                            const Norikv__Internal__V1__RecoveryStep *step)
{
    if (replica == NULL || replica->state != REPLICA_RUNNING) {
        return false;
    }

    /* Even a replica without keyspaces may have missed the creation of one. A shard that the step
     * closes raises its floor when it is opened. */
    Norikv__Internal__V1__RestoreCommand floor = NORIKV__INTERNAL__V1__RESTORE_COMMAND__INIT;
    floor.step = NORIKV__INTERNAL__V1__RESTORE_COMMAND__STEP__RAISE_FLOOR;
    floor.may_lack_keyspaces = has_keyspace_instances(replica->host);
    const Norikv__Internal__V1__RestoreCommand *first = step->first_command;
    if (first == NULL && replica->shard_id < replica->host->total_shards) {
        first = &floor;
    }
    struct nk_buf command = {0};
    bool valid = first == NULL || encode_command(replica, first, &command);
    const struct raft_event event = {
        .type = RAFT_EVENT_FORCE_SOLE_VOTER,
        .u.force = {term, nk_buf_bytes(&command), step->learners, step->n_learners}};
    bool promoted = valid && replica_step(replica, &event, NULL) == NK_OK;
    nk_buf_deinit(&command);
    return promoted;
}

/* Returns whether the step has restarted a group. */
static bool execute_recovery_step(struct host *host, const Norikv__Internal__V1__RecoveryStep *step,
                                  raft_term term)
{
    if (step->shard >= host->shard_count) {
        return false;
    }
    struct replica *replica = host->by_shard[step->shard];
    if (replica != NULL ? !is_unchanged(replica, step) : step->replica_id != 0) {
        return false;
    }
    if (step->action == ACTION(PROMOTE)) {
        return promote_replica(
            replica != NULL ? replica : create_empty_replica(host, step->shard, term), term, step);
    }
    if (step->action == ACTION(DISCARD) && replica != NULL && replica->state != REPLICA_RUNNING) {
        nk_log_warn(&host->env->log, log_target, "discarding a corrupt replica for a recovery",
                    NK_LOG_NUMBER("shard", step->shard));
        destroy_begin(replica);
    }
    return false;
}

static void execute_recovery_steps(struct host *host,
                                   const Norikv__Internal__V1__RecoverySteps *steps)
{
    raft_term term = membership_registry(host)->recovery_term;
    size_t restarted = 0;
    for (size_t i = 0; i < steps->n_steps; i++) {
        restarted += execute_recovery_step(host, steps->steps[i], term);
    }
    if (restarted > 0) {
        nk_log_warn(&host->env->log, log_target, "restarted shards that had lost their quorum",
                    NK_LOG_NUMBER("shards", restarted), NK_LOG_NUMBER("term", term));
    }
}

void recovery_ops_execute_steps(struct host *host, struct caller caller,
                                const Norikv__Internal__V1__ShardRequest *request)
{
    struct nk_arena arena;
    nk_arena_init(&arena, 64 * NK_KIB, 2 * NK_FRAME_BYTES_MAX);
    const Norikv__Internal__V1__RecoverySteps *steps =
        (const void *)nk_unpack(&norikv__internal__v1__recovery_steps__descriptor,
                                nk_bytes_of_binary(request->request), &arena);
    struct nk_cluster_registry registry = {0};
    if (steps == NULL ||
        nk_cluster_registry_decode(nk_bytes_of_binary(steps->registry), NK_REGISTRY_COMPLETE,
                                   &registry) != NK_OK ||
        registry.version.recovery == 0 || registry.recovery_term == 0) {
        replies_add(host->replies, caller, NK_INVALID, "malformed RecoverySteps", NULL);
    } else {
        struct nk_registry_version version = registry.version;
        membership_adopt(host, &registry);
        if (!host->stopping &&
            nk_registry_version_compare(version, membership_version(host)) == 0) {
            execute_recovery_steps(host, steps);
        }
        replies_add(host->replies, caller, NK_OK, NULL, NULL);
    }
    nk_cluster_registry_deinit(&registry);
    nk_arena_deinit(&arena);
}

/* ---- Accepting a shard ---- */

static const struct raft_member *find_member_on_node(const struct replica *replica,
                                                     const char *node_id)
{
    const struct raft_configuration *group = raft_current_configuration(replica->raft);
    for (size_t i = 0; i < group->count; i++) {
        const struct raft_member *member = &group->members[i];
        if (strcmp(peer_addresses_resolve_node(replica->host, member->store), node_id) == 0 &&
            !replica_member_is_lost(replica, member)) {
            return member;
        }
    }
    return NULL;
}

/* Returns whether the reachable members form a quorum only together with a member that receives no
 * entries until it has a snapshot. A corrupt member needs a snapshot, but may receive entries. */
static bool quorum_needs_snapshot(const struct replica *replica)
{
    const struct raft_configuration *group = raft_current_configuration(replica->raft);
    bool reachable[RAFT_MEMBERS_MAX];
    bool usable[RAFT_MEMBERS_MAX];
    for (size_t i = 0; i < group->count; i++) {
        const struct raft_member *member = &group->members[i];
        reachable[i] = member->id == replica->replica_id ||
                       peers_is_reachable(replica->host->peers, member->store);
        usable[i] = reachable[i] && (!raft_needs_snapshot(replica->raft, member->id) ||
                                     raft_replicates_from_memory(replica->raft, member->id));
    }
    return raft_has_quorum(group, reachable) && !raft_has_quorum(group, usable);
}

/* Resolves a divergence in favor of the replica on `node_id`, which is "" if the operator has named
 * no node. Returns NK_OK if nothing remains to be resolved, NK_BUSY if the caller must retry, or
 * NK_CONFLICT with a message. */
static enum nk_err accept_replica(struct replica *replica, const char *node_id,
                                  const char **out_message)
{
    if (strcmp(node_id, replica->host->config->node_id) == 0) {
        verification_choose_leader(replica);
    }
    if (!verification_permits_copy(replica) && quorum_needs_snapshot(replica)) {
        *out_message = "the shard cannot commit until its leader has copied its data to another "
                       "replica; start the nodes that are down, restore a backup, or choose the "
                       "leader that `norikvctl shards` lists";
        return NK_CONFLICT;
    }
    if (!has_applied_current_term(replica)) {
        return NK_BUSY;
    }
    if (node_id[0] == '\0') {
        *out_message = "the shard's replicas have diverged; use --from to choose the node whose "
                       "replica is kept";
        return replica_shard_condition(replica) == NK_SHARD_DIVERGED ? NK_CONFLICT : NK_OK;
    }
    const struct raft_member *member = find_member_on_node(replica, node_id);
    if (member == NULL) {
        *out_message = "the node has no replica of the shard";
        return NK_CONFLICT;
    }
    if (raft_needs_snapshot(replica->raft, member->id)) {
        *out_message = "the node's replica is corrupt, too far behind or being rebuilt";
        return NK_CONFLICT;
    }
    if (!replica->verification.diverged) {
        return verification_check_kept(replica, member, out_message);
    }
    return verification_keep_member(replica, member, out_message) == NK_CONFLICT ? NK_CONFLICT
                                                                                 : NK_BUSY;
}

/* The request is served as a restore command. Its RestoreOutcome has no fields set, and is
 * therefore a valid AcceptShardResponse. */
static void reopen_shard(const struct request *request)
{
    Norikv__Internal__V1__RestoreCommand command = NORIKV__INTERNAL__V1__RESTORE_COMMAND__INIT;
    command.step = NORIKV__INTERNAL__V1__RESTORE_COMMAND__STEP__ACCEPT;
    command.may_lack_keyspaces = has_keyspace_instances(request->replica->host);
    struct nk_buf packed = {0};
    nk_pack(&command.base, &packed);
    struct request write = *request;
    write.op = NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_RESTORE;
    write.bytes = nk_buf_bytes(&packed);
    write_serve(&write);
    nk_buf_deinit(&packed);
}

static const Norikv__V1__AcceptShardRequest *unpack_accept(struct host *host, struct nk_bytes bytes)
{
    nk_arena_reset(&host->decode);
    return (const void *)nk_unpack(&norikv__v1__accept_shard_request__descriptor, bytes,
                                   &host->decode);
}

void recovery_ops_accept(const struct request *request)
{
    struct replica *replica = request->replica;
    struct host *host = replica->host;
    const Norikv__V1__AcceptShardRequest *accept = unpack_accept(host, request->bytes);
    const char *message = "malformed AcceptShardRequest";
    enum nk_err err = accept == NULL ? NK_INVALID
                      : !replica->is_leader
                          ? NK_BUSY
                          : accept_replica(replica, accept->from_node_id, &message);
    if (err == NK_BUSY) {
        replies_not_leader(host->replies, request->caller,
                           replica->is_leader ? host->config->node_id
                                              : replica_leader_node(replica));
    } else if (err != NK_OK) {
        replies_add(host->replies, request->caller, err, message, NULL);
    } else if (replica->shard_id == host->total_shards) {
        /* The system shard is never closed. */
        replies_add(host->replies, request->caller, NK_OK, NULL, NULL);
    } else {
        reopen_shard(request);
    }
}
