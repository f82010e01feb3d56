#include "services/admin/recovery/plan.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/hash.h"
#include "common/registry/recovery.h"
#include "proto/binary.h"
#include "proto/frame.h"
#include "services/admin/recovery/closure.h"

#define STEP(name)   NORIKV__INTERNAL__V1__RECOVERY_STEP__ACTION__ACTION_##name
#define ACTION(name) NORIKV__V1__UNAVAILABLE_SHARD__ACTION__##name

typedef Norikv__Internal__V1__SetAsideShard set_aside_shard;

static uint32_t system_shard(const struct recovery_plan *plan)
{
    return plan->input.current->total_shards;
}

static bool is_discarded(const struct recovery_plan *plan, uint32_t shard)
{
    return plan->shards[shard].verdict == SHARD_CORRUPT && plan->input.request->discard_corrupt;
}

static bool is_recreated(const struct recovery_plan *plan, uint32_t shard)
{
    return plan->shards[shard].verdict == SHARD_DATA_LOST ||
           (is_discarded(plan, shard) && !plan->shards[shard].has_data);
}

static bool needs_restart(const struct recovery_plan *plan, uint32_t shard)
{
    enum shard_verdict verdict = plan->shards[shard].verdict;
    return verdict == SHARD_QUORUM_LOST || verdict == SHARD_DATA_LOST || is_discarded(plan, shard);
}

static bool has_backup(const struct recovery_plan *plan)
{
    bool found = false;
    for (uint32_t id = 0; id < system_shard(plan); id++) {
        found |= plan->input.backups->shards[id].id != NULL ||
                 plan->input.backups->corrupt_shards[id].id != NULL;
    }
    return found;
}

static struct closure_input closure_input_of(const struct recovery_plan *plan)
{
    return (struct closure_input){plan->input.current, &plan->registry, plan->input.backups};
}

/* Returns whether the plan closes the shard, and if so, fills in *out_closure. The system shard is
 * never closed, because a restore depends on it. */
static bool find_closure(const struct recovery_plan *plan, uint32_t id, struct closure *out_closure)
{
    const struct closure_input input = closure_input_of(plan);
    return id != system_shard(plan) && needs_restart(plan, id) &&
           closure_of_restart(&input, id, is_recreated(plan, id) ? NULL : &plan->shards[id],
                              out_closure);
}

/* Returns whether a data shard remains closed because of an earlier command, and if so, fills in
 * *out_closure. During an election, it is unknown which replica's log will prevail. */
static bool find_earlier_closure(const struct recovery_plan *plan, uint32_t id,
                                 struct closure *out_closure)
{
    const struct closure_input input = closure_input_of(plan);
    const struct shard_plan *shard = &plan->shards[id];
    return id != system_shard(plan) &&
           closure_of_replica(&input, needs_restart(plan, id) ? shard->best.replica : shard->leader,
                              out_closure);
}

/* Returns whether the plan restarts a shard without the entry at a position. */
static bool omits_entry(const struct recovery_plan *plan, uint32_t id, uint64_t term,
                        uint64_t index)
{
    const Norikv__Internal__V1__RecoveryReplica *best = plan->shards[id].best.replica;
    if (!needs_restart(plan, id) || index == 0) {
        return false;
    }
    return is_recreated(plan, id) ||
           (term != best->last_term ? term > best->last_term : index > best->last_index);
}

static bool omits_usable_data(const struct recovery_plan *plan, const set_aside_shard *data)
{
    return omits_entry(plan, data->shard, data->usable_term, data->usable_index);
}

static bool omits_newest_data(const struct recovery_plan *plan, const set_aside_shard *data)
{
    return omits_entry(plan, data->shard, data->newest_term, data->newest_index);
}

/* Compares the best replicas with the data that the survivors have set aside. */
static void consider_set_aside_data(struct recovery_plan *plan)
{
    for (size_t i = 0; i < plan->input.current->count; i++) {
        const struct recovery_report *report = &plan->input.current->items[i];
        for (size_t k = 0; k < report->message->n_set_aside; k++) {
            const set_aside_shard *data = report->message->set_aside[k];
            plan->shards[data->shard].best_is_behind |= omits_newest_data(plan, data);
            if (omits_usable_data(plan, data)) {
                plan->node_to_salvage = report->node_id;
            }
        }
    }
}

/* The hosts report at different times, so a live group that is moving can appear to have no
 * replicas. A verdict is therefore trusted only if both sets of reports show the same state, which
 * must then have existed at one instant (the "double collect" of Afek et al., "Atomic Snapshots of
 * Shared Memory", 1993). */
static void plan_shards(struct recovery_plan *plan)
{
    struct shard_plan *previous = recovery_reports_plan_shards(plan->input.previous);
    plan->shards = recovery_reports_plan_shards(plan->input.current);
    for (uint32_t id = 0; id <= system_shard(plan); id++) {
        struct shard_plan *shard = &plan->shards[id];
        if (shard->verdict != SHARD_AVAILABLE && (shard->verdict != previous[id].verdict ||
                                                  shard->fingerprint != previous[id].fingerprint)) {
            shard->verdict = SHARD_ELECTABLE;
        }
    }
    nk_free(previous);
    consider_set_aside_data(plan);
}

/* ---- The registry ---- */

static bool has_all_bans(const struct recovery_plan *plan, const struct nk_cluster_registry *other)
{
    for (size_t i = 0; i < plan->registry.store_count; i++) {
        const struct nk_store_record *record = &plan->registry.stores[i];
        if (record->banned && !nk_cluster_registry_is_banned(other, record->store)) {
            return false;
        }
    }
    return true;
}

/* Adds the shards without survivors to the registry. Returns whether any of them is new. */
static bool record_recreated_shards(struct recovery_plan *plan)
{
    struct nk_cluster_registry *registry = &plan->registry;
    uint32_t *merged = nk_alloc_zero(system_shard(plan) + 1, sizeof *merged);
    size_t count = 0;
    size_t recorded_count = 0;
    for (uint32_t id = 0; id <= system_shard(plan); id++) {
        bool recorded = recorded_count < registry->recreated_count &&
                        registry->recreated_shards[recorded_count] == id;
        recorded_count += recorded;
        if (recorded || is_recreated(plan, id)) {
            merged[count++] = id;
        }
    }
    nk_free(registry->recreated_shards);
    registry->recreated_shards = merged;
    registry->recreated_count = count;
    return count > recorded_count;
}

/* Returns whether the newest registry was issued for this recovery and is still usable. */
static bool can_reuse_registry(const struct recovery_plan *plan)
{
    const struct nk_cluster_registry *registry = &plan->registry;
    for (uint32_t id = 0; id <= system_shard(plan); id++) {
        if (needs_restart(plan, id) &&
            plan->shards[id].highest_term + 1 >= registry->recovery_term) {
            return false;
        }
    }
    if (plan->input.request->after_term >= registry->recovery_term) {
        return false;
    }

    /* Two admin processes may have issued different registries with the same version. */
    for (size_t i = 0; i < plan->input.current->count; i++) {
        const struct nk_cluster_registry *copy = &plan->input.current->items[i].registry;
        if (nk_registry_version_compare(copy->version, registry->version) == 0 &&
            (!has_all_bans(plan, copy) || copy->recovery_term != registry->recovery_term)) {
            return false;
        }
    }

    /* A restarted system shard may reuse log indexes, which order the versions of the registry. */
    return registry->version.index == 0 || !needs_restart(plan, system_shard(plan));
}

/* Returns every surviving member to normal service, because the recovered shards need all remaining
 * stores. This cancels decommissions, and reactivates a store whose replacement was lost. */
static void activate_survivors(struct nk_cluster_registry *registry)
{
    for (size_t i = 0; i < registry->store_count; i++) {
        struct nk_store_record *record = &registry->stores[i];
        if (record->state == NK_STORE_DECOMMISSIONING ||
            (record->state == NK_STORE_REPLACED &&
             nk_cluster_registry_find_node(registry, record->node_id) == NULL)) {
            record->state = NK_STORE_ACTIVE;
        }
    }
}

static bool has_log_entries(const Norikv__Internal__V1__RecoveryReport *report)
{
    bool found = false;
    for (size_t i = 0; i < report->n_replicas; i++) {
        found |= report->replicas[i]->last_index > 0;
    }
    return found;
}

/* Adds the salvaged stores to a registry that has no active store left. Shards without survivors
 * are re-created on active stores, so the recovery needs at least one. Empty stores are not added,
 * because their previous data may still be waiting in lost/. */
static void admit_salvaged_stores(struct recovery_plan *plan)
{
    for (size_t i = 0; i < plan->input.current->count; i++) {
        const struct recovery_report *report = &plan->input.current->items[i];
        if (has_log_entries(report->message)) {
            /* A store that has been removed from the cluster is rejected. */
            (void)nk_cluster_registry_join(&plan->registry, report->message->store,
                                           report->node_id);
        }
    }
}

/* Turns the plan's registry into a version that supersedes every version that the lost nodes could
 * have committed. All shards restart in the same term, because the last term of a shard without
 * survivors is unknown. */
static enum nk_err issue_registry(struct recovery_plan *plan, struct nk_text *reason)
{
    struct nk_cluster_registry *registry = &plan->registry;
    uint64_t highest = nk_max_u64(registry->recovery_term, plan->input.request->after_term);
    for (uint32_t id = 0; id <= system_shard(plan); id++) {
        highest = nk_max_u64(highest, plan->shards[id].highest_term);
    }
    uint64_t term = nk_recovery_term(highest, plan->input.wall_ms);
    if (term > UINT32_MAX) {
        nk_text_add(reason,
                    "the new Raft term would exceed 2^32; check --after-version and the clock of "
                    "the admin process");
        return NK_CONFLICT;
    }
    nk_cluster_registry_make_writable(registry);
    registry->recovery_term = (uint32_t)term;
    registry->version = (struct nk_registry_version){.recovery = registry->version.recovery + 1};
    activate_survivors(registry);
    if (nk_cluster_registry_count(registry, NK_STORE_ACTIVE) == 0) {
        admit_salvaged_stores(plan);
    }

    /* Only a leader of the system shard can show that the survivors have not missed a hold. An
     * unwanted hold can be released, but the cluster version never decreases. */
    registry->version_held |= plan->shards[system_shard(plan)].verdict != SHARD_AVAILABLE;
    return NK_OK;
}

static bool all_have_saved_registry(const struct recovery_plan *plan,
                                    const struct recovery_reports *reports)
{
    for (size_t i = 0; i < reports->count; i++) {
        const struct recovery_report *report = &reports->items[i];
        if (!report->message->registry_saved ||
            nk_registry_version_compare(report->registry.version, plan->registry.version) != 0) {
            return false;
        }
    }
    return true;
}

static bool has_shards_to_restart(const struct recovery_plan *plan)
{
    for (uint32_t id = 0; id <= system_shard(plan); id++) {
        if (needs_restart(plan, id)) {
            return true;
        }
    }
    return false;
}

/* Returns whether the request names no node, or a node that has no store left to ban, as it does
 * when the operator repeats an earlier command with an additional node. */
static bool extends_earlier_request(const struct recovery_plan *plan,
                                    const struct nk_cluster_registry *newest)
{
    const Norikv__V1__RecoverRequest *request = plan->input.request;
    for (size_t i = 0; i < request->n_lost_nodes; i++) {
        bool has_new_ban = false;
        for (size_t k = 0; k < plan->registry.store_count; k++) {
            const struct nk_store_record *record = &plan->registry.stores[k];
            has_new_ban |= record->banned && strcmp(record->node_id, request->lost_nodes[i]) == 0 &&
                           !nk_cluster_registry_is_banned(newest, record->store);
        }
        if (!has_new_ban) {
            return true;
        }
    }
    return request->n_lost_nodes == 0;
}

/* Returns whether an earlier recovery is unfinished, because the system shard has not stored the
 * registry that it issued, or because a shard that it has re-created is still closed. */
static bool has_unfinished_recovery(const struct recovery_reports *reports)
{
    for (size_t i = 0; i < reports->count; i++) {
        const Norikv__Internal__V1__RecoveryReport *report = reports->items[i].message;
        for (size_t j = 0; j < report->n_replicas; j++) {
            const Norikv__Internal__V1__RecoveryReplica *replica = report->replicas[j];
            if (replica->awaiting_restore != NULL && replica->awaiting_restore->index == 0) {
                return true;
            }
        }
    }
    struct nk_registry_version version = recovery_reports_registry(reports)->version;
    return version.recovery > 0 && version.index == 0;
}

static enum nk_err choose_stage(struct recovery_plan *plan, struct nk_text *reason)
{
    const struct nk_cluster_registry *newest = recovery_reports_registry(plan->input.current);
    if (!has_all_bans(plan, newest) && !has_unfinished_recovery(plan->input.current) &&
        !extends_earlier_request(plan, newest)) {
        /* The recorded shards belong to an earlier, finished recovery. */
        plan->registry.recreated_count = 0;
    }
    if (!has_shards_to_restart(plan)) {
        plan->stage = RECOVERY_IDLE;
        uint64_t after_term = plan->input.request->after_term;
        if (after_term > 0 && after_term >= newest->recovery_term) {
            nk_text_add(reason, "no shard needs a restart, so --after-version cannot take effect");
            return NK_CONFLICT;
        }
        return NK_OK;
    }
    if ((record_recreated_shards(plan) || !can_reuse_registry(plan)) &&
        issue_registry(plan, reason) != NK_OK) {
        return NK_CONFLICT;
    }
    if (nk_cluster_registry_count(&plan->registry, NK_STORE_ACTIVE) == 0) {
        nk_text_add(reason, "no member of the cluster has survived; ");
        if (plan->node_to_salvage != NULL) {
            nk_text_printf(reason,
                           "to use the data that %s has set aside, stop it, run \"norikv-server "
                           "--salvage\" with its usual settings, and start it",
                           plan->node_to_salvage);
        } else {
            nk_text_add(reason, "start the nodes whose disks are readable, or restore a backup "
                                "into a new cluster");
        }
        return NK_CONFLICT;
    }

    /* Until every survivor rejects the lost stores, a lost store that returns could complete the
     * quorum of a group that is being restarted. */
    bool banned = all_have_saved_registry(plan, plan->input.previous) &&
                  all_have_saved_registry(plan, plan->input.current);
    plan->stage = banned ? RECOVERY_RESTART : RECOVERY_BAN;
    return NK_OK;
}

/* ---- Binding a request to a plan ---- */

static bool is_new_ban(const struct recovery_plan *plan, const struct nk_store_record *record)
{
    return record->banned && !nk_cluster_registry_is_banned(
                                 recovery_reports_registry(plan->input.current), record->store);
}

/* Returns whether the plan bans a store for which the operator has given an ambiguous node ID. A
 * removed store is banned whether or not it is named. */
static bool bans_replacement(const struct recovery_plan *plan, size_t position)
{
    const struct nk_store_record *record = &plan->registry.stores[position];
    return is_new_ban(plan, record) && lost_stores_is_replacement(&plan->registry, position) &&
           nk_cluster_registry_state(recovery_reports_registry(plan->input.current),
                                     record->store) != NK_STORE_REMOVED;
}

/* Returns whether a ban or a deleted replica can explain why the shard has no quorum. Otherwise,
 * its best survivor is an ordinary voter whose peers have failed for another reason. */
static bool is_affected_by_recovery(const struct recovery_plan *plan, uint32_t id)
{
    const struct shard_plan *shard = &plan->shards[id];
    if (!shard->best_is_voter || shard->best_is_behind) {
        return true;
    }
    struct raft_configuration configuration = shard_plan_configuration(shard->best.replica);
    bool affected = false;
    for (size_t i = 0; i < configuration.count; i++) {
        affected |= nk_cluster_registry_is_banned(&plan->registry, configuration.members[i].store);
    }
    return affected;
}

/* Returns whether the plan only completes the recovery that has issued the newest registry. A plan
 * that bans or re-creates anything else, or restarts a shard again, issues another registry. */
static bool completes_last_recovery(const struct recovery_plan *plan)
{
    for (uint32_t id = 0; id <= system_shard(plan); id++) {
        if (needs_restart(plan, id) &&
            (is_discarded(plan, id) || !is_affected_by_recovery(plan, id))) {
            return false;
        }
    }
    const struct nk_cluster_registry *newest = recovery_reports_registry(plan->input.current);
    return nk_registry_version_compare(plan->registry.version, newest->version) == 0;
}

/* The result does not depend on the order of the stores, or on whether the ban has been saved. */
static uint32_t hash_bans(const struct recovery_plan *plan)
{
    uint64_t hash = 0;
    for (size_t i = 0; i < plan->registry.store_count; i++) {
        const struct nk_store_record *record = &plan->registry.stores[i];
        hash += record->banned ? nk_xxh64(nk_bytes_of(&record->store, sizeof record->store), 0) : 0;
    }
    return (uint32_t)hash;
}

/* The fingerprint of a shard covers the IDs of all surviving stores. */
static uint32_t hash_restarts(const struct recovery_plan *plan)
{
    uint64_t hash = 0;
    for (uint32_t id = 0; id <= system_shard(plan); id++) {
        if (needs_restart(plan, id)) {
            struct closure closure;
            const uint64_t fields[] = {id, plan->shards[id].fingerprint,
                                       find_closure(plan, id, &closure)};
            hash = nk_xxh64(nk_bytes_of(fields, sizeof fields), hash);
        }
    }
    return (uint32_t)hash;
}

/* The first half of a plan ID identifies the bans. The second half changes as the shards restart,
 * so it is ignored while the recovery with those bans is being completed.
 *
 * A request without a plan ID identifies stores only by their node IDs. It may therefore ban only
 * the first store of each node, which remains the same store however often it is repeated. Nobody
 * has reviewed its plan, so it may not give up data that a salvage could use either. */
static enum nk_err bind_request(struct recovery_plan *plan, struct nk_text *reason)
{
    const Norikv__V1__RecoverRequest *request = plan->input.request;
    if (plan->stage == RECOVERY_IDLE) {
        return NK_OK;
    }
    (void)snprintf(plan->id, sizeof plan->id, "%08" PRIx32 "%08" PRIx32, hash_bans(plan),
                   hash_restarts(plan));
    size_t compared_bytes = completes_last_recovery(plan) ? sizeof plan->id / 2 : sizeof plan->id;
    if (strncmp(request->plan_id, plan->id, compared_bytes) == 0) {
        return NK_OK;
    }
    if (request->plan_id[0] != '\0') {
        nk_text_add(reason, "the situation has changed since this plan was made; to review the "
                            "current plan, run the command without --plan and --confirm");
        return NK_CONFLICT;
    }
    if (request->confirm && plan->node_to_salvage != NULL) {
        nk_text_printf(reason,
                       "%s has set aside newer data than the replicas from which the shards would "
                       "restart; review the plan without --confirm, which shows how to use it",
                       plan->node_to_salvage);
        return NK_CONFLICT;
    }
    for (size_t i = 0; request->confirm && i < plan->registry.store_count; i++) {
        if (bans_replacement(plan, i)) {
            nk_text_printf(reason,
                           "the unreachable store of %s is a replacement, which may still be "
                           "running; if it is lost too, review the plan without --confirm, and run "
                           "the command that it prints",
                           plan->registry.stores[i].node_id);
            return NK_CONFLICT;
        }
    }
    return NK_OK;
}

/* ---- Planning ---- */

/* Returns whether corrupt replicas make a shard unavailable, which requires no lost node. */
static bool has_corrupt_shard(const struct recovery_reports *reports)
{
    struct shard_plan *shards = recovery_reports_plan_shards(reports);
    bool found = false;
    for (uint32_t id = 0; id <= reports->total_shards; id++) {
        found |= shards[id].verdict == SHARD_CORRUPT;
    }
    nk_free(shards);
    return found;
}

enum nk_err recovery_plan_init(const struct recovery_input *input, struct recovery_plan *out_plan,
                               struct nk_text *reason)
{
    const struct nk_cluster_registry *newest = recovery_reports_registry(input->current);
    if (newest == NULL) {
        nk_text_add(reason, "recovery requires a running node of a cluster that has finished its "
                            "bootstrap");
        return NK_CONFLICT;
    }
    if (input->request->n_lost_nodes == 0 && newest->version.recovery == 0 &&
        !has_corrupt_shard(input->current)) {
        nk_text_add(reason, "the cluster has no earlier recovery; list the lost nodes with --lost");
        return NK_CONFLICT;
    }
    struct recovery_plan plan = {.input = *input};
    nk_cluster_registry_copy(newest, &plan.registry);
    enum nk_err err =
        lost_stores_ban(input->request, input->current, input->gossip, &plan.registry, reason);
    if (err == NK_OK) {
        plan_shards(&plan);
        err = choose_stage(&plan, reason);
    }
    if (err == NK_OK) {
        err = bind_request(&plan, reason);
    }
    if (err == NK_OK) {
        *out_plan = plan;
    } else {
        recovery_plan_deinit(&plan);
    }
    return err;
}

void recovery_plan_deinit(struct recovery_plan *plan)
{
    nk_cluster_registry_deinit(&plan->registry);
    nk_free(plan->shards);
    plan->shards = NULL;
}

/* ---- Encoding ----
 *
 * Protobuf merges concatenated messages, so each element of a list is packed separately. */

/* The system shard must need a restart. */
static struct nk_system_restart system_restart_of(const struct recovery_plan *plan)
{
    struct nk_system_restart restart = {
        .registry = &plan->registry,
        .has_secret = plan->input.has_secret,
        .may_have_backups = has_backup(plan) || plan->input.backups->error[0] != '\0',
    };
    if (!is_recreated(plan, system_shard(plan))) {
        restart.last_term = plan->shards[system_shard(plan)].best.replica->last_term;
        restart.last_index = plan->shards[system_shard(plan)].best.replica->last_index;
    }
    return restart;
}

static bool suspends_deletion(const struct recovery_plan *plan)
{
    if (!needs_restart(plan, system_shard(plan))) {
        return false;
    }
    const struct nk_system_restart restart = system_restart_of(plan);
    return nk_recovery_suspends_deletion(&restart);
}

/* A replica was current when it received its last write. Its contact with the leader extends that
 * time, unless there is a reason to close the shard. */
static uint64_t last_current_ms(const struct recovery_plan *plan, uint32_t id)
{
    const Norikv__Internal__V1__RecoveryReplica *replica = plan->shards[id].best.replica;
    struct closure closure;
    return find_closure(plan, id, &closure)
               ? replica->last_write_ms
               : nk_max_u64(replica->last_write_ms, replica->leader_contact_ms);
}

static void describe_lost_store(const struct recovery_plan *plan, size_t position,
                                struct nk_buf *out)
{
    char store_id[17];
    (void)snprintf(store_id, sizeof store_id, "%016" PRIx64, plan->registry.stores[position].store);
    Norikv__V1__LostStore message = NORIKV__V1__LOST_STORE__INIT;
    message.node_id = plan->registry.stores[position].node_id;
    message.store_id = store_id;
    message.node_id_reused = bans_replacement(plan, position);
    Norikv__V1__RecoverResponse part = NORIKV__V1__RECOVER_RESPONSE__INIT;
    part.lost_stores = (Norikv__V1__LostStore *[]){&message};
    part.n_lost_stores = 1;
    nk_pack(&part.base, out);
}

static void describe_shard(const struct recovery_plan *plan, uint32_t id, struct nk_buf *out)
{
    const struct shard_plan *shard = &plan->shards[id];
    Norikv__V1__UnavailableShard message = NORIKV__V1__UNAVAILABLE_SHARD__INIT;
    message.shard = id;
    if (is_recreated(plan, id)) {
        message.action = ACTION(RECREATE);
    } else if (needs_restart(plan, id)) {
        message.action = ACTION(PROMOTE);
        message.node_id =
            (char *)recovery_reports_find(plan->input.current, shard->best.store)->node_id;
        message.last_term = shard->best.replica->last_term;
        message.last_index = shard->best.replica->last_index;
        message.learner = !shard->best_is_voter;
        message.salvaged = shard->best.replica->salvaged;
        message.current_ms = last_current_ms(plan, id);
    } else if (shard->verdict == SHARD_CORRUPT) {
        message.action = ACTION(SKIP_CORRUPT);
    }
    Norikv__V1__RecoverResponse part = NORIKV__V1__RECOVER_RESPONSE__INIT;
    part.unavailable = (Norikv__V1__UnavailableShard *[]){&message};
    part.n_unavailable = 1;
    nk_pack(&part.base, out);
}

static void describe_closed_shard(const struct recovery_plan *plan, uint32_t id, struct nk_buf *out)
{
    struct closure closure;
    if (find_closure(plan, id, &closure) || find_earlier_closure(plan, id, &closure)) {
        Norikv__V1__RecoverResponse part = NORIKV__V1__RECOVER_RESPONSE__INIT;
        part.closed_shards = (Norikv__V1__ClosedShard *[]){&closure.description};
        part.n_closed_shards = 1;
        nk_pack(&part.base, out);
    }
}

static void describe_set_aside_data(const struct recovery_plan *plan,
                                    const struct recovery_report *report, struct nk_buf *out)
{
    size_t count = report->message->n_set_aside;
    Norikv__V1__SetAsideData message = NORIKV__V1__SET_ASIDE_DATA__INIT;
    message.node_id = (char *)report->node_id;
    message.salvageable_shards = nk_alloc_zero(count, sizeof(uint32_t));
    message.unusable_shards = nk_alloc_zero(count, sizeof(uint32_t));
    for (size_t i = 0; i < count; i++) {
        const set_aside_shard *data = report->message->set_aside[i];
        if (omits_usable_data(plan, data)) {
            message.salvageable_shards[message.n_salvageable_shards++] = data->shard;
        } else if (omits_newest_data(plan, data)) {
            message.unusable_shards[message.n_unusable_shards++] = data->shard;
        }
    }
    Norikv__V1__RecoverResponse part = NORIKV__V1__RECOVER_RESPONSE__INIT;
    part.set_aside = (Norikv__V1__SetAsideData *[]){&message};
    part.n_set_aside = message.n_salvageable_shards + message.n_unusable_shards > 0;
    nk_pack(&part.base, out);
    nk_free(message.salvageable_shards);
    nk_free(message.unusable_shards);
}

static int compare_node_ids(const void *a, const void *b)
{
    return strcmp(*(char *const *)a, *(char *const *)b);
}

void recovery_plan_describe(const struct recovery_plan *plan, struct nk_buf *out)
{
    const struct recovery_reports *reports = plan->input.current;
    const struct nk_cluster_registry *newest = recovery_reports_registry(reports);
    Norikv__V1__RecoverResponse head = NORIKV__V1__RECOVER_RESPONSE__INIT;
    head.total_shards = system_shard(plan);
    head.recreated_shards = plan->registry.recreated_shards;
    head.n_recreated_shards = plan->registry.recreated_count;
    head.banned = has_all_bans(plan, newest);
    head.backup_error = (char *)plan->input.backups->error;
    head.has_backup = has_backup(plan);
    head.plan_id = (char *)plan->id;
    head.version_held = plan->registry.version_held;
    head.suspends_deletion = suspends_deletion(plan);
    head.denies_anonymous = plan->input.has_secret && needs_restart(plan, system_shard(plan));
    head.n_surviving_nodes = reports->count;
    head.surviving_nodes = nk_alloc_zero(reports->count, sizeof *head.surviving_nodes);
    for (size_t i = 0; i < reports->count; i++) {
        head.surviving_nodes[i] = reports->items[i].node_id;
    }
    qsort(head.surviving_nodes, reports->count, sizeof *head.surviving_nodes, compare_node_ids);
    nk_pack(&head.base, out);
    nk_free(head.surviving_nodes);
    for (size_t i = 0; i < reports->count; i++) {
        describe_set_aside_data(plan, &reports->items[i], out);
    }
    for (size_t i = 0; i < plan->registry.store_count; i++) {
        if (is_new_ban(plan, &plan->registry.stores[i])) {
            describe_lost_store(plan, i, out);
        }
    }
    for (uint32_t id = 0; id <= system_shard(plan); id++) {
        if (plan->shards[id].verdict != SHARD_AVAILABLE) {
            describe_shard(plan, id, out);
        }
        describe_closed_shard(plan, id, out);
    }
}

/* Returns the store on which a shard without any replica is re-created. The choice depends only on
 * the registry, and a step is valid only for one version of the registry, so a delayed step cannot
 * create a second group on another store. */
static uint64_t choose_new_store(const struct nk_cluster_registry *registry, uint32_t shard)
{
    size_t skipped = shard % nk_cluster_registry_count(registry, NK_STORE_ACTIVE);
    const struct nk_store_record *record = registry->stores;
    while (record->state != NK_STORE_ACTIVE || skipped > 0) {
        skipped -= record->state == NK_STORE_ACTIVE;
        record++;
    }
    return record->store;
}

/* `replica` is NULL if the store has no replica of the shard. `first_command` may be NULL. */
static void encode_step(const struct recovery_plan *plan, uint32_t shard,
                        Norikv__Internal__V1__RecoveryStep__Action action,
                        const Norikv__Internal__V1__RecoveryReplica *replica,
                        Norikv__Internal__V1__RestoreCommand *first_command, struct nk_buf *out)
{
    Norikv__Internal__V1__RecoveryStep step = NORIKV__INTERNAL__V1__RECOVERY_STEP__INIT;
    step.shard = shard;
    step.action = action;
    step.first_command = first_command;
    if (replica != NULL) {
        step.replica_id = replica->id;
        step.last_term = replica->last_term;
        step.last_index = replica->last_index;
    }
    if (action == STEP(PROMOTE)) {
        step.learners = plan->shards[shard].learners;
        step.n_learners = plan->shards[shard].learner_count;
    }
    Norikv__Internal__V1__RecoverySteps part = NORIKV__INTERNAL__V1__RECOVERY_STEPS__INIT;
    part.steps = (Norikv__Internal__V1__RecoveryStep *[]){&step};
    part.n_steps = 1;
    nk_pack(&part.base, out);
}

static void encode_promotion(const struct recovery_plan *plan, uint32_t id, struct nk_buf *out)
{
    const Norikv__Internal__V1__RecoveryReplica *replica = plan->shards[id].best.replica;
    Norikv__Internal__V1__RestoreCommand command = NORIKV__INTERNAL__V1__RESTORE_COMMAND__INIT;
    struct closure closure;
    if (find_closure(plan, id, &closure)) {
        command.step = NORIKV__INTERNAL__V1__RESTORE_COMMAND__STEP__AWAIT;
        command.survivor = &closure.survivor;
        encode_step(plan, id, STEP(PROMOTE), replica, &command, out);
    } else if (id == system_shard(plan)) {
        const struct nk_system_restart restart = system_restart_of(plan);
        struct nk_recovery_system_command first;
        encode_step(plan, id, STEP(PROMOTE), replica,
                    nk_recovery_system_command_init(&first, &restart), out);
        nk_recovery_system_command_deinit(&first);
    } else {
        encode_step(plan, id, STEP(PROMOTE), replica, NULL, out);
    }
}

/* A discarded shard is restarted by a later plan, once its corrupt replicas have been deleted,
 * because those replicas could otherwise still elect a leader. */
static void encode_restart_steps(const struct recovery_plan *plan,
                                 const Norikv__Internal__V1__RecoveryReport *report,
                                 struct nk_buf *out)
{
    for (size_t i = 0; i < report->n_replicas; i++) {
        const Norikv__Internal__V1__RecoveryReplica *replica = report->replicas[i];
        if (replica->corrupt && is_discarded(plan, replica->shard)) {
            encode_step(plan, replica->shard, STEP(DISCARD), replica, NULL, out);
        }
    }
    for (uint32_t id = 0; id <= system_shard(plan); id++) {
        const struct shard_survivor *best = &plan->shards[id].best;
        if (needs_restart(plan, id) && !is_discarded(plan, id) &&
            report->store ==
                (best->replica != NULL ? best->store : choose_new_store(&plan->registry, id))) {
            encode_promotion(plan, id, out);
        }
    }
}

void recovery_plan_encode_steps(const struct recovery_plan *plan,
                                const struct recovery_report *report, struct nk_buf *out)
{
    NK_ASSERT(plan->stage != RECOVERY_IDLE);
    struct nk_buf registry = {0};
    nk_cluster_registry_encode(&plan->registry, NK_REGISTRY_COMPLETE, &registry);
    Norikv__Internal__V1__RecoverySteps head = NORIKV__INTERNAL__V1__RECOVERY_STEPS__INIT;
    head.registry = nk_binary_of(nk_buf_bytes(&registry));
    nk_pack(&head.base, out);
    nk_buf_deinit(&registry);
    if (plan->stage == RECOVERY_RESTART) {
        encode_restart_steps(plan, report->message, out);
    }
}
