/* A write in ten files (/README.md): writes.c -> this file -> group_commit.c.
 *
 * The order of a write:
 *
 *   1. propose   shard_propose     the command becomes an entry of the raft group
 *   2. log       stage             raft asks for the entry to be persisted: it is staged in the log
 *   3. sync      group_commit.c    one write and one sync for the entries of all shards
 *   4. commit    shard_persisted   raft learns that the entry is durable here, and commits it once
 *                                  it is durable on a majority of the replicas (replication.c)
 *   5. apply     apply.c           kv_apply changes the tree, in the order of the log
 *   6. reply     apply.c           the client gets the outcome
 *
 * Every event goes through shard_step, which carries out what raft asks for.  What is to be done
 * after it is left in the lists of the host: a raft_ready is void after the next step, so nothing
 * is begun from inside a step. */

#include "services/shardhost/shard.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/injected_bug.h"
#include "common/placement/placement.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/shardhost/fencing.h"
#include "services/shardhost/membership.h"
#include "services/shardhost/leader_events.h"
#include "services/shardhost/peer_addresses.h"

static enum nk_err propose(struct shard *shard, enum kv_op op, const struct kv_stamp *stamp,
                           struct nk_bytes request, raft_index *out_index);
static void update_clock(struct shard *shard, const struct raft_event *event,
                         const struct raft_ready *ready);
static struct peers_time time_to_send(const struct shard *shard, enum raft_message_type type);
static void stage(struct shard *shard, const struct raft_ready *ready);
static void list_due(struct shard *shard, const struct raft_ready *ready);
static void ask_voters(struct shard *shard);
static void confirm_read_points(struct shard *shard);
static void end_wait_for_read_point(struct shard *shard, struct pending *get, enum nk_err err);
static void await_applied(struct pending *pending, raft_index index);
static void set_timer(struct shard *shard, uint64_t next_tick_ms);
static void update_status(struct shard *shard);
static void set_listed(struct nk_list *list, struct nk_list *link, bool listed);
static void change_leader(struct shard *shard, bool leads, raft_term term);
static void refuse_gets(struct shard *shard);

void shard_directory(uint32_t shard, char *out, size_t size)
{
    (void)snprintf(out, size, "lsm/shard-%u", shard);
}

enum nk_err shard_propose(const struct request *write, enum kv_op op, const struct kv_stamp *stamp)
{
    struct host *host = write->shard->host;
    raft_index index;
    enum nk_err err = propose(write->shard, op, stamp, write->bytes, &index);
    if (err == NK_OK) {
        /* The entry cannot be applied yet: the group commit that makes it durable comes first. */
        struct request proposed = *write;
        proposed.bytes = nk_bytes_of(NULL, 0); /* raft has them */
        await_applied(pending_new(&host->pending, &proposed), index);
    }
    return err;
}

enum nk_err shard_propose_own(struct shard *shard, enum kv_op op, struct nk_bytes request,
                              raft_index *out_index)
{
    struct kv_stamp stamp = shard_stamp(shard);
    return propose(shard, op, &stamp, request, out_index);
}

static enum nk_err propose(struct shard *shard, enum kv_op op, const struct kv_stamp *stamp,
                           struct nk_bytes request, raft_index *out_index)
{
    struct host *host = shard->host;
    nk_buf_clear(&host->scratch);
    kv_command_encode(op, stamp, request, &host->scratch);
    struct nk_bytes payload = nk_buf_bytes(&host->scratch);
    struct raft_event event = {.type = RAFT_EVENT_PROPOSE};
    event.u.propose.payloads = &payload;
    event.u.propose.count = 1;
    enum nk_err err = shard_step(shard, &event, out_index);
    if (err != NK_OK) {
        return err;
    }
    if (shard->proposed_at_us == 0) {
        shard->proposed_at_us = host_now_us(host);
    }
    return NK_OK;
}

void shard_persisted(struct shard *shard, uint64_t persist_id)
{
    struct raft_event event = {.type = RAFT_EVENT_PERSISTED};
    event.u.persist_id = persist_id;
    if (shard_takes_part(shard)) {
        (void)shard_step(shard, &event, NULL);
    }
}

void shard_tick(struct shard *shard)
{
    struct raft_event event = {.type = RAFT_EVENT_TICK};
    if (shard_takes_part(shard)) {
        (void)shard_step(shard, &event, NULL);
    }
}

enum nk_err shard_configure(struct shard *shard, const struct raft_configuration *wanted)
{
    struct raft_event event = {.type = RAFT_EVENT_CONFIGURE, .u.configuration = wanted};
    return shard_takes_part(shard) ? shard_step(shard, &event, NULL) : NK_NOT_LEADER;
}

enum nk_err shard_transfer(struct shard *shard, raft_id successor)
{
    struct raft_event event = {.type = RAFT_EVENT_TRANSFER, .u.successor = successor};
    return shard_takes_part(shard) ? shard_step(shard, &event, NULL) : NK_NOT_LEADER;
}

void shard_campaign(struct shard *shard)
{
    struct raft_event event = {.type = RAFT_EVENT_CAMPAIGN};
    (void)shard_step(shard, &event, NULL);
}

enum nk_err shard_step(struct shard *shard, const struct raft_event *event,
                       raft_index *out_proposed)
{
    struct host *host = shard->host;
    NK_ASSERT(shard_takes_part(shard));
    struct raft_ready ready;
    enum nk_err err = raft_step(shard->raft, event, host_now_us(host) / NK_US_PER_MS, &ready);
    if (out_proposed != NULL) {
        *out_proposed = ready.proposed_first;
    }
    update_clock(shard, event, &ready);
    for (size_t i = 0; i < ready.message_count; i++) {
        peers_send(host->peers, shard->id, &ready.messages[i],
                   time_to_send(shard, ready.messages[i].type));
    }
    if (ready.persist_id != 0) {
        stage(shard, &ready);
    }
    set_timer(shard, ready.next_tick_ms);
    list_due(shard, &ready);
    set_listed(&host->lacking, &shard->lacking, ready.older_wanted);
    shard->checkpoint_wanted = ready.checkpoint_wanted;
    shard->checkpoint_named = ready.snapshot;
    if (ready.checkpoint_wanted || ready.snapshot != NULL) {
        set_listed(&host->snapshots, &shard->snapshots, true);
    }
    confirm_read_points(shard);
    update_status(shard);
    host->shards_changed = true;
    return err;
}

static void stage(struct shard *shard, const struct raft_ready *ready)
{
    struct raftlog *log = shard->host->log;
    if (ready->term != shard->term_staged || ready->voted_for != shard->vote_staged) {
        struct raftlog_record state = {0};
        state.kind = RAFTLOG_STATE;
        state.shard = shard->id;
        state.term = ready->term;
        state.index = ready->voted_for;
        raftlog_stage(log, &state);
        shard->term_staged = ready->term;
        shard->vote_staged = ready->voted_for;
    }
    for (size_t i = 0; i < ready->entry_count; i++) {
        struct raftlog_record record = {0};
        record.kind = RAFTLOG_ENTRY;
        record.shard = shard->id;
        record.term = ready->entries[i].term;
        record.index = ready->entries[i].index;
        record.entry_kind = (uint8_t)ready->entries[i].kind;
        record.payload = ready->entries[i].payload;
        raftlog_stage(log, &record);
    }
    group_commit_add(shard->host->commit, shard->id, ready->persist_id);
}

static void list_due(struct shard *shard, const struct raft_ready *ready)
{
    struct host *host = shard->host;
    bool now = false;
    for (size_t i = 0; i < ready->due_count; i++) {
        now |= ready->due[i].now;
    }
    shard->due = ready->due;
    shard->due_count = ready->due_count;
    nk_list_remove(&shard->sending);
    if (ready->due_count > 0) {
        nk_list_append(now ? &host->sending : &host->telling, &shard->sending);
    }
}

/* The request can go on: the tick of the role takes it up. */
static void set_ready(struct shard *shard, struct pending *pending)
{
    nk_list_remove(&pending->link);
    nk_list_append(&shard->host->ready, &pending->link);
}

void shard_set_at_read_point(struct shard *shard, struct pending *get)
{
    get->request.at_read_point = true;
    set_ready(shard, get);
}

/* ---- What a get waits for ---- */

enum nk_err shard_await_read_point(const struct request *get)
{
    struct shard *shard = get->shard;
    struct host *host = shard->host;
    struct raft_read read;
    enum nk_err err = raft_read_begin(shard->raft, &read);
    if (err != NK_OK) {
        return err;
    }
    struct pending *pending = pending_new(&host->pending, get);
    pending->read = read;
    pending->asked_us = host_now_us(host);
    pending_wait(&host->pending, &shard->awaiting_read_point, pending);
    confirm_read_points(shard);
    if (!nk_list_empty(&shard->awaiting_read_point)) {
        ask_voters(shard);
    }
    return NK_OK;
}

/* The gets wait until a quorum has answered a heartbeat that leaves from now on (R2). */
static void ask_voters(struct shard *shard)
{
    struct host *host = shard->host;
    const struct raft_configuration *configuration = raft_current_configuration(shard->raft);
    for (size_t i = 0; i < configuration->count; i++) {
        peers_ask(host->peers, configuration->members[i].store);
    }
    if (!nk_list_linked(&shard->unconfirmed)) {
        nk_list_append(&host->unconfirmed, &shard->unconfirmed);
    }
}

void shard_await_applied(const struct request *get, raft_index index)
{
    await_applied(pending_new(&get->shard->host->pending, get), index);
}

/* They are confirmed in the order in which the gets arrived. */
static void confirm_read_points(struct shard *shard)
{
    struct pending *pending;
    while ((pending = pending_first(&shard->awaiting_read_point)) != NULL) {
        enum nk_err err = raft_read_check(shard->raft, &pending->read);
        if (err == NK_WOULD_BLOCK) {
            return;
        }
        end_wait_for_read_point(shard, pending, err);
    }
}

static void end_wait_for_read_point(struct shard *shard, struct pending *get, enum nk_err err)
{
    struct host *host = shard->host;
    if (err != NK_OK) {
        replies_not_leader(host->replies, get->request.caller, shard_leader_node(shard));
        pending_free(&host->pending, &get);
        return;
    }
    nk_histogram_observe(&host->metrics.read_index, host_now_us(host) - get->asked_us);
    struct lsm_sequence applied;
    struct nk_bytes state;
    lsm_applied(shard->db, &applied, &state);
    if (applied.index >= get->read.index) {
        shard_set_at_read_point(shard, get);
    } else {
        pending_resume(get);
        await_applied(get, get->read.index);
    }
}

/* Proposes a CLOCK command, unless one is under way. */
static enum nk_err propose_clock(struct shard *shard, const char **out_message)
{
    /* Allowed when the group commit is full: a CLOCK is small, and each shard has at most one. */
    enum nk_err err = group_commit_refusal(shard->host->commit, out_message);
    if (err == NK_OK && shard->clock_index == 0) {
        struct kv_stamp stamp = shard_stamp(shard);
        err = propose(shard, KV_OP_CLOCK, &stamp, nk_bytes_of(NULL, 0), &shard->clock_index);
        *out_message =
            err == NK_BUSY ? "OVERLOADED: too many writes wait in this shard" : "NOT_LEADER";
    }
    return err;
}

enum nk_err shard_await_clock(const struct request *get, const char **out_message)
{
    struct shard *shard = get->shard;
    struct host *host = shard->host;
    enum nk_err err = propose_clock(shard, out_message);
    if (err == NK_OK) {
        await_applied(pending_new(&host->pending, get), shard->clock_index);
    }
    return err;
}

/* Puts the request into shard->awaiting_apply.  Its caller cannot cancel it there. */
static void await_applied(struct pending *pending, raft_index index)
{
    struct shard *shard = pending->request.shard;
    NK_ASSERT(index > 0);
    pending->index = index;
    pending->term = shard->term;
    struct nk_list *after = shard->awaiting_apply.prev;
    while (after != &shard->awaiting_apply &&
           NK_CONTAINER_OF(after, struct pending, link)->index > index) {
        after = after->prev;
    }
    nk_list_insert_before(after->next, &pending->link);
}

/* ---- Log time ---- */

uint64_t shard_time_ms(const struct shard *shard)
{
    return log_clock_now_ms(&shard->clock, host_now_us(shard->host));
}

/* Reports the changes of the log in one step to the clock, and starts the clock of a new leader. */
static void update_clock(struct shard *shard, const struct raft_event *event,
                         const struct raft_ready *ready)
{
    bool installed = event->type == RAFT_EVENT_INSTALLED;
    log_clock_append(&shard->clock, ready->entries, ready->entry_count);
    if (!installed && (ready->entry_count == 0 || (shard->leads && ready->term == shard->term))) {
        return;
    }
    uint64_t now_us = host_now_us(shard->host);
    struct raft_status status;
    raft_get_status(shard->raft, now_us / NK_US_PER_MS, &status);
    if (installed && shard->kv != NULL) {
        log_clock_set_applied(&shard->clock, kv_time(shard->kv));
    }
    if (installed && status.last == event->u.snapshot->index) {
        log_clock_replace_log(&shard->clock, status.last, event->u.snapshot->term);
    }
    if (status.role == RAFT_ROLE_LEADER) {
        log_clock_lead(&shard->clock, raft_current_configuration(shard->raft), shard->replica,
                       nk_wall_ms(&shard->host->env->clock), now_us);
    }
}

/* An append carries the leader's clock, and every other message carries the replica's report. */
static struct peers_time time_to_send(const struct shard *shard, enum raft_message_type type)
{
    uint64_t now_us = host_now_us(shard->host);
    struct log_time synced = log_clock_synced(&shard->clock, now_us);
    struct log_time time =
        type == RAFT_MESSAGE_APPEND ? synced : log_clock_report(&shard->clock, now_us);
    return (struct peers_time){time.log_ms, time.term, time.log_ms == synced.log_ms};
}

bool shard_is_sole_voter(const struct shard *shard)
{
    const struct raft_configuration *members = raft_current_configuration(shard->raft);
    bool is_self[RAFT_MEMBERS_MAX];
    for (size_t i = 0; i < members->count; i++) {
        is_self[i] = members->members[i].id == shard->replica;
    }
    return members->count > 0 && raft_has_quorum(members, is_self);
}

static bool needs_clock(const struct shard *shard, uint64_t now_us, uint64_t wall_ms)
{
    return log_clock_needs_stamp(&shard->clock, kv_expire_max_ms(shard->kv),
                                 shard_is_sole_voter(shard), wall_ms, now_us) ||
           lsm_reclaim_time_ms(shard->db) <= log_clock_now_ms(&shard->clock, now_us);
}

void shard_keep_time(struct shard *shard, uint64_t now_us, uint64_t wall_ms)
{
    const char *message;
    if (shard->state == SHARD_RUNNING && shard->leads && needs_clock(shard, now_us, wall_ms)) {
        (void)propose_clock(shard, &message); /* refused: the next call tries again */
    }
}

struct kv_stamp shard_stamp(const struct shard *shard)
{
    const struct host *host = shard->host;
    uint64_t wall_ms = nk_wall_ms(&host->env->clock);
    uint64_t log_ms = shard_time_ms(shard);
    if (NK_BUG_INJECTED(log_time_by_wall_clock)) {
        log_ms = nk_max_u64(wall_ms, kv_time(shard->kv).log_ms);
    }
    struct nk_cluster_settings settings = membership_settings(host);
    return (struct kv_stamp){
        .time = {log_ms, wall_ms},
        .session_ttl_ms = settings.idempotency_ttl_ms,
        .session_count_max = (uint32_t)settings.idempotency_max_per_shard,
    };
}

/* ---- After a step ---- */

static void set_timer(struct shard *shard, uint64_t next_tick_ms)
{
    struct nk_heap *timers = &shard->host->timers;
    uint64_t due_us = next_tick_ms == UINT64_MAX ? UINT64_MAX : next_tick_ms * NK_US_PER_MS;
    if (nk_heap_contains(&shard->timer)) {
        if (shard->timer.order == due_us) {
            return;
        }
        nk_heap_remove(timers, &shard->timer);
    }
    if (due_us != UINT64_MAX) {
        shard->timer.order = due_us;
        nk_heap_push(timers, &shard->timer);
    }
}

/* The shard's entries that are not applied, and those that are kept for other replicas.  Both sums
 * over all shards are bounded. */
static void charge_entries(struct shard *shard, size_t unapplied_bytes, size_t retained_bytes)
{
    struct host *host = shard->host;
    NK_ASSERT(host->entry_bytes >= shard->entry_bytes);
    NK_ASSERT(host->retained_bytes >= shard->retained_bytes);
    host->entry_bytes = host->entry_bytes - shard->entry_bytes + unapplied_bytes;
    shard->entry_bytes = unapplied_bytes;
    host->retained_bytes = host->retained_bytes - shard->retained_bytes + retained_bytes;
    shard->retained_bytes = retained_bytes;
}

const char *shard_closed_for_restore(const struct shard *shard)
{
    const struct host *host = shard->host;
    struct kv_restore restore = kv_restore(shard->kv);
    if (restore.phase != KV_PHASE_OPEN) {
        return SHARD_RESTORING_TEXT;
    }
    bool awaits =
        host->config->backup.await_restore && !restore.restored && shard->id < host->total_shards;
    return awaits ? "RESTORING: backup.await_restore is set, and no backup was restored yet" : NULL;
}

bool shard_is_written(const struct shard *shard)
{
    return shard->kv == NULL || kv_is_written(shard->kv) || lsm_durable(shard->db).index > 0 ||
           lsm_flush_pending(shard->db);
}

struct lsm_checkpoint *shard_begin_checkpoint(struct shard *shard)
{
    return lsm_has_unflushed_records(shard->db) ? lsm_checkpoint_begin(shard->db)
                                                : lsm_checkpoint_begin_latest(shard->db);
}

bool shard_has_others(const struct shard *shard)
{
    return shard->state == SHARD_RUNNING && raft_current_configuration(shard->raft)->count > 1;
}

bool shard_takes_part(const struct shard *shard)
{
    return shard->state == SHARD_RUNNING || shard->state == SHARD_DAMAGED;
}

const char *shard_node_of(const struct host *host, uint64_t store)
{
    if (store == host->identity.store) {
        return host->config->node_id;
    }
    const struct nk_cluster_registry *registry = membership_registry(host);
    const struct nk_store_record *record =
        registry != NULL ? nk_cluster_registry_find(registry, store) : NULL;
    if (record != NULL) {
        return record->node_id;
    }
    const char *node = nk_cluster_node_of(nk_member_cluster(host->member), store);
    return node[0] != '\0' ? node : peer_addresses_node(host, store);
}

const char *shard_leader_node(const struct shard *shard)
{
    const struct host *host = shard->host;
    if (shard->leads) {
        return host->config->node_id;
    }
    if (shard->leader_store == host->identity.store) {
        return ""; /* its tables are damaged: another one will lead */
    }
    return nk_cluster_node_of(nk_member_cluster(host->member), shard->leader_store);
}

/* They were not proposed, so they had no effect. */
static void refuse_deferred(struct shard *shard)
{
    struct host *host = shard->host;
    struct pending *pending;
    while ((pending = pending_first(&shard->deferred)) != NULL) {
        replies_not_leader(host->replies, pending->request.caller, shard_leader_node(shard));
        pending_free(&host->pending, &pending);
    }
}

bool shard_member_is_lost(const struct shard *shard, const struct raft_member *member)
{
    const struct host *host = shard->host;
    if (NK_BUG_INJECTED(unknown_store_is_lost) && member->store != host->identity.store &&
        !peers_heard(host->peers, member->store) &&
        nk_cluster_node_of(nk_member_cluster(host->member), member->store)[0] == '\0') {
        return true;
    }
    return raft_is_gone(shard->raft, member->id) ||
           membership_store_state(host, member->store) == NK_STORE_REPLACED ||
           peer_addresses_is_removed(host, member->store);
}

uint32_t shard_replication_factor(const struct shard *shard)
{
    const struct host *host = shard->host;
    if (shard->id == host->total_shards) {
        return PLACEMENT_SYSTEM_REPLICAS;
    }
    uint32_t factor = (uint32_t)membership_settings(host).replication_factor;
    if (membership_registry(host) != NULL) {
        return factor;
    }

    /* Without a registry, the configured value is only a guess, so it must not shrink the group. */
    const struct raft_configuration *members = raft_current_configuration(shard->raft);
    uint32_t voters = 0;
    for (size_t i = 0; i < members->count; i++) {
        voters += members->members[i].after == RAFT_VOTER;
    }
    return (uint32_t)nk_max_u64(factor, voters == 1 && members->count > 1 ? 2 : voters);
}

/* Returns a mask in which bit i is set if member i is lost. */
static uint32_t lost_members(const struct shard *shard)
{
    const struct raft_configuration *members = raft_current_configuration(shard->raft);
    uint32_t lost = 0;
    for (size_t i = 0; i < members->count; i++) {
        lost |= (uint32_t)shard_member_is_lost(shard, &members->members[i]) << i;
    }
    return lost;
}

static const struct raft_configuration *members_of(const struct shard *shard)
{
    return shard->raft != NULL ? raft_current_configuration(shard->raft) : NULL;
}

void shard_describe(const struct shard *shard, struct nk_cluster_shard *out_info)
{
    const struct host *host = shard->host;
    const struct raft_configuration *members = members_of(shard);
    uint32_t lost = members != NULL ? lost_members(shard) : 0;
    *out_info = (struct nk_cluster_shard){.shard = shard->id, .term = shard->term};
    out_info->written = shard_is_written(shard);
    for (size_t i = 0; members != NULL && i < members->count; i++) {
        const char *node = shard_node_of(host, members->members[i].store);
        size_t at = 0; /* a node has two while a lost replica is being replaced */
        while (at < out_info->replica_count && strcmp(out_info->replica_nodes[at], node) != 0) {
            at++;
        }
        if (node[0] != '\0' && at < NK_CLUSTER_REPLICAS_MAX) {
            out_info->lost |= (lost >> i & 1) << at;
            out_info->copying |= (shard->copying_told >> i & 1) << at;
            (void)snprintf(out_info->replica_nodes[at], sizeof out_info->replica_nodes[0], "%s",
                           node);
            out_info->replica_count = nk_max_size(out_info->replica_count, at + 1);
        }
    }
    if (members == NULL) { /* quarantined at the start, which gateways learn here */
        (void)snprintf(out_info->replica_nodes[0], sizeof out_info->replica_nodes[0], "%s",
                       host->config->node_id);
        out_info->replica_count = 1;
    }
    if (shard->leads) {
        (void)snprintf(out_info->leader_node, sizeof out_info->leader_node, "%s",
                       host->config->node_id);
    }
}

/* Returns how many members have a known node ID. A new store can become a leader before it has
 * received the registry, and its report then lacks the members that gossip does not list. */
static size_t count_named_members(const struct shard *shard)
{
    const struct raft_configuration *members = members_of(shard);
    size_t count = 0;
    for (size_t i = 0; members != NULL && i < members->count; i++) {
        count += shard_node_of(shard->host, members->members[i].store)[0] != '\0';
    }
    return count;
}

/* Tells gateways and gossip that this replica leads the shard, or does not any more, and gossip who
 * has the others. */
static void report_leader(struct shard *shard)
{
    replies_lead(shard->host->replies, shard->id, shard->leads ? shard->term : 0);
    leader_events_record(shard->host->leader_events, shard->id, shard->leads);
    const struct raft_configuration *members = members_of(shard);
    struct nk_cluster_shard info;
    shard->members_told = members != NULL ? members->count : 0;
    shard->named_members_reported = count_named_members(shard);
    shard->lost_told = members != NULL ? lost_members(shard) : 0;
    shard_describe(shard, &info);
    shard->written_reported = info.written;
    nk_member_report_shard(shard->host->member, &info);
}

void shard_tell_repair(struct shard *shard, uint32_t copying)
{
    uint32_t lost = lost_members(shard);
    if (shard->leads && (lost != shard->lost_told || copying != shard->copying_told ||
                         count_named_members(shard) != shard->named_members_reported)) {
        shard->copying_told = copying;
        report_leader(shard);
    }
}

static void open_metrics(struct shard *shard)
{
    struct host *host = shard->host;
    if (shard->metrics == NULL) {
        metrics_shard_open(host->context, &host->metrics, shard->id, &shard->metrics);
    }
}

/* After an event: passes on what raft says about the shard, to gossip and the metrics, and lets the
 * requests go on that waited for a leader. */
static void update_status(struct shard *shard)
{
    struct host *host = shard->host;
    struct raft_status status;
    raft_get_status(shard->raft, host_now_us(host) / NK_US_PER_MS, &status);
    charge_entries(shard, status.unapplied_bytes, status.retained_bytes);
    const struct raft_entry *entry;
    set_listed(&host->applying, &shard->applying,
               !shard->apply_paused && !shard->installing &&
                   raft_committed(shard->raft, 1, &entry) > 0);
    bool leads = status.role == RAFT_ROLE_LEADER && shard->state == SHARD_RUNNING &&
                 !fencing_is_fenced(host);
    bool awaits_successor = shard->state == SHARD_DAMAGED; /* which has to support it (P7) */
    set_listed(&host->unconfirmed, &shard->unconfirmed,
               status.role == RAFT_ROLE_LEADER && (!status.established || awaits_successor ||
                                                   (!nk_list_empty(&shard->awaiting_read_point) &&
                                                    !NK_BUG_INJECTED(waiting_reads_forgotten))));
    shard->transferring = status.transferring;
    shard->leader_store = status.leader_store;
    shard->may_lead = leads || raft_current_configuration(shard->raft)->count == 1 ||
                      (status.role != RAFT_ROLE_FOLLOWER && status.last == 0);
    if (shard_is_written(shard)) {
        open_metrics(shard);
    }
    if (shard->metrics != NULL && status.leader != 0 && status.term != shard->leader_term) {
        shard->leader_term = status.term;
        metrics_shard_elected(shard->metrics);
    }
    if (leads != shard->leads || status.term != shard->term) {
        change_leader(shard, leads, status.term);
    } else if (leads && (raft_current_configuration(shard->raft)->count != shard->members_told ||
                         shard_is_written(shard) != shard->written_reported)) {
        report_leader(shard);
    }
    if (shard->state == SHARD_DAMAGED) {
        return;
    }
    if (shard->metrics != NULL) {
        metrics_shard_raft(shard->metrics, &status);
    }
    if (leads || !shard->may_lead) {
        shard_serve_waiting(shard);
    }
}

static void set_listed(struct nk_list *list, struct nk_list *link, bool listed)
{
    if (!listed) {
        nk_list_remove(link);
    } else if (!nk_list_linked(link)) {
        nk_list_append(list, link);
    }
}

static void set_leads(struct shard *shard, bool leads)
{
    struct host *host = shard->host;
    if (shard->id < host->total_shards) {
        host->leader_count = host->leader_count - shard->leads + leads;
    }
    shard->leads = leads;
}

static void change_leader(struct shard *shard, bool leads, raft_term term)
{
    struct host *host = shard->host;
    bool led = shard->leads;
    set_leads(shard, leads);
    shard->ids_given = term != shard->term ? 0 : shard->ids_given;
    shard->term = term;
    shard->copying_told = 0; /* growth.c finds out */
    shard->proposed_at_us = 0;
    if (leads) {
        shard->move = (struct shard_move){.until_us = host_now_us(host) + SHARD_MOVE_US};
        growth_wake(&host->growth);
        nk_counter_add(&host->metrics.elections, 1);
    }
    if (leads || led) {
        report_leader(shard);
    }
    if (led) {
        refuse_gets(shard);
        refuse_deferred(shard);
    }
}

/* The next leader may cut off the entries that they wait for. */
static void refuse_gets(struct shard *shard)
{
    struct host *host = shard->host;
    if (NK_BUG_INJECTED(cut_off_clock_awaited)) {
        return;
    }
    shard->clock_index = 0;
    for (struct nk_list *link = shard->awaiting_apply.next; link != &shard->awaiting_apply;) {
        struct pending *pending = NK_CONTAINER_OF(link, struct pending, link);
        link = link->next;
        if (!request_is_write(&pending->request)) {
            replies_not_leader(host->replies, pending->request.caller, shard_leader_node(shard));
            pending_free(&host->pending, &pending);
        }
    }
}

void shard_serve_waiting(struct shard *shard)
{
    while (!nk_list_empty(&shard->awaiting_leader)) {
        set_ready(shard, pending_first(&shard->awaiting_leader));
    }
}

static void set_quarantined_count(struct host *host, size_t count)
{
    host->quarantined_count = count;
    nk_gauge_set(&host->metrics.quarantined_shards, (int64_t)count);
}

/* ---- After a checkpoint ---- */

enum nk_err shard_reopen(struct shard *shard, raft_index index)
{
    struct host *host = shard->host;
    struct kv_options options = {.shard = shard->id, .arena = &host->commands};
    struct kv *kv;
    enum nk_err err = kv_open(shard->db, &options, &kv);
    if (err != NK_OK) {
        shard_quarantine(shard, err, "installing a checkpoint", lsm_last_fault(shard->db));
        return err;
    }
    kv_close(&shard->kv);
    shard->kv = kv;
    if (shard->state == SHARD_DAMAGED) {
        shard->state = SHARD_RUNNING;
        if (!NK_BUG_INJECTED(repaired_stays_paused)) {
            shard->apply_paused = false; /* the fetch of an apply may have met the damage */
        }
        set_quarantined_count(host, host->quarantined_count - 1);
        nk_log_info(&host->env->log, "shardhost.shard",
                    "the shard is whole again: its data came from another replica",
                    NK_LOG_NUMBER("shard", shard->id));
    }
    shard_fail_skipped(shard, index);
    return NK_OK;
}

void shard_fail_skipped(struct shard *shard, raft_index index)
{
    struct host *host = shard->host;
    enum nk_err outcome = NK_BUG_INJECTED(skipped_write_refused) ? NK_NOT_LEADER : NK_TIMEOUT;
    struct pending *pending;
    while ((pending = pending_first(&shard->awaiting_apply)) != NULL && pending->index <= index) {
        replies_add(host->replies, pending->request.caller, outcome,
                    "COMMIT_TIMEOUT: the outcome is not known after a checkpoint", NULL);
        pending_free(&host->pending, &pending);
    }
}

/* ---- Quarantine ---- */

void shard_refuse_damaged(const struct shard *shard, struct caller caller)
{
    struct replies *replies = shard->host->replies;
    if (shard->state == SHARD_DAMAGED || shard->state == SHARD_REMOVED) {
        replies_not_leader(replies, caller, shard_leader_node(shard));
    } else {
        replies_add(replies, caller, NK_QUARANTINED, SHARD_QUARANTINED_TEXT, NULL);
    }
}

/* The outcome of a proposed write is unknown: it may be in the log and be applied after a repair,
 * or by other replicas.  All other requests had no effect. */
static void refuse_all(struct shard *shard, struct nk_list *list)
{
    struct host *host = shard->host;
    struct pending *pending;
    while ((pending = pending_first(list)) != NULL) {
        struct caller caller = pending->request.caller;
        if (list == &shard->awaiting_apply && request_is_write(&pending->request)) {
            replies_add(host->replies, caller, NK_TIMEOUT,
                        "COMMIT_TIMEOUT: the replica was quarantined or removed", NULL);
        } else {
            shard_refuse_damaged(shard, caller);
        }
        pending_free(&host->pending, &pending);
    }
}

static void stop_serving(struct shard *shard)
{
    refuse_all(shard, &shard->deferred);
    refuse_all(shard, &shard->awaiting_leader);
    refuse_all(shard, &shard->awaiting_read_point);
    refuse_all(shard, &shard->awaiting_tables);
    refuse_all(shard, &shard->awaiting_apply);
    disk_set_tree_full(&shard->host->disk, &shard->tree_full, false);
    if (shard->db != NULL) {
        lsm_pause_work(shard->db);
    }
    nk_list_remove(&shard->applying);
}

static void leave_group(struct shard *shard)
{
    nk_heap_remove(&shard->host->timers, &shard->timer);
    nk_list_remove(&shard->sending);
    nk_list_remove(&shard->lacking);
    nk_list_remove(&shard->unconfirmed);
    charge_entries(shard, 0, 0); /* they stay in memory but never grow, so other shards go on */
}

void shard_quarantine(struct shard *shard, enum nk_err err, const char *while_doing,
                      const struct lsm_fault *fault)
{
    struct host *host = shard->host;
    if (shard->state != SHARD_RUNNING) {
        return;
    }
    const struct raft_configuration *members = members_of(shard);
    bool alone =
        members == NULL || (members->count == 1 && members->members[0].id == shard->replica);
    shard->state = alone ? SHARD_QUARANTINED : SHARD_DAMAGED;
    if (err == NK_NOT_FOUND && !alone) {
        nk_log_warn(&host->env->log, "shardhost.shard",
                    "the replica has no tables, and gets them from the others",
                    NK_LOG_NUMBER("shard", shard->id), NK_LOG_TEXT("file", fault->file));
    } else {
        nk_log_error(&host->env->log, "shardhost.shard",
                     "the shard is quarantined: its data cannot be trusted",
                     NK_LOG_NUMBER("shard", shard->id), NK_LOG_TEXT("error", nk_err_name(err)),
                     NK_LOG_TEXT("while", while_doing), NK_LOG_TEXT("file", fault->file),
                     NK_LOG_NUMBER("offset", fault->offset),
                     NK_LOG_TEXT("what", fault->what != NULL ? fault->what : ""));
    }
    set_leads(shard, false);
    report_leader(shard);
    set_quarantined_count(host, host->quarantined_count + 1);
    open_metrics(shard);
    metrics_shard_quarantined(shard->metrics);
    stop_serving(shard);
    if (shard->state == SHARD_DAMAGED) {
        growth_wake(&host->growth); /* it may have the only vote */
        shard_ask_repair(shard);    /* a leader hands over */
    } else {
        leave_group(shard);
    }
}

void shard_end(struct shard *shard)
{
    struct host *host = shard->host;
    NK_ASSERT(!shard->leads);
    if (shard->state != SHARD_RUNNING) {
        set_quarantined_count(host, host->quarantined_count - 1);
    }
    shard->state = SHARD_REMOVED;
    stop_serving(shard);
    leave_group(shard);
}

void shard_ask_repair(struct shard *shard)
{
    struct raft_event event = {.type = RAFT_EVENT_DAMAGED};
    event.u.snapshot_min_index = shard->db != NULL ? lsm_durable(shard->db).index : 0;
    (void)shard_step(shard, &event, NULL);
}

void shard_expire(struct shard *shard, uint64_t now_us)
{
    struct nk_list *lists[] = {&shard->deferred, &shard->awaiting_leader, &shard->awaiting_apply,
                               &shard->awaiting_read_point, &shard->awaiting_tables};
    for (size_t i = 0; i < NK_COUNT_OF(lists); i++) {
        pending_expire(&shard->host->pending, lists[i], now_us);
    }
}
