#include "common/registry/health_reports.h"

#include <stdio.h>

#include "common/base/alloc.h"

/* The age of a probe is measured on the shardhost's clock. It is increased by this fraction in case
 * that clock runs slower than the caller's. */
#define DRIFT_DIVISOR  8

/* How long reports with a lower term are ignored after a higher term was last reported. The limit
 * prevents a single incorrect report from permanently masking a shard's real leader. */
#define TERM_MEMORY_US (10 * NK_US_PER_SEC)

/* A complete report is requested at least this often, so that any value that a deposed leader has
 * overwritten is corrected. */
#define COMPLETE_US    (30 * NK_US_PER_SEC)

#define ROLE_FLAGS     (~(uint32_t)NK_REPORTED_FLAG(REPLICATING) % NK_REPORTED_FLAG(LIMIT))

typedef Norikv__Internal__V1__ReplicationReport replication_report;

static_assert(NK_STORES_MAX < NK_REPORTED_UNKNOWN_STORE, "registry positions fit in 16 bits");

void nk_health_reports_init(struct nk_health_reports *reports, uint32_t total_shards)
{
    *reports = (struct nk_health_reports){
        .total_shards = total_shards,
        .shards = nk_alloc_zero(total_shards + 1, sizeof *reports->shards),
    };
}

static void clear_shards(struct nk_health_reports *reports)
{
    for (uint32_t i = 0; i <= reports->total_shards; i++) {
        nk_free(reports->shards[i].members);
        reports->shards[i] = (struct nk_reported_shard){0};
    }
}

void nk_health_reports_deinit(struct nk_health_reports *reports)
{
    while (reports->host_count > 0) {
        nk_health_reports_forget_host(reports, reports->hosts[0].node_id);
    }
    clear_shards(reports);
    nk_free(reports->shards);
    nk_free(reports->hosts);
    nk_cluster_registry_deinit(&reports->registry);
}

const struct nk_reported_host *nk_health_reports_find_host(const struct nk_health_reports *reports,
                                                           const char *node_id)
{
    for (size_t i = 0; i < reports->host_count; i++) {
        if (strcmp(reports->hosts[i].node_id, node_id) == 0) {
            return &reports->hosts[i];
        }
    }
    return NULL;
}

const struct nk_reported_link *nk_reported_host_link(const struct nk_reported_host *host,
                                                     uint64_t store)
{
    for (size_t i = 0; i < host->link_count; i++) {
        if (host->links[i].store == store) {
            return &host->links[i];
        }
    }
    return NULL;
}

void nk_health_reports_forget_host(struct nk_health_reports *reports, const char *node_id)
{
    const struct nk_reported_host *host = nk_health_reports_find_host(reports, node_id);
    if (host != NULL) {
        nk_free(host->links);
        nk_free(host->led_shards);
        nk_free(host->corrupt_shards);
        nk_free(host->avoided_stores);
        nk_buf_deinit(&reports->hosts[host - reports->hosts].problems);
        reports->hosts[host - reports->hosts] = reports->hosts[--reports->host_count];
    }
}

/* Returns the position of a store in the registry, or NK_REPORTED_UNKNOWN_STORE. */
static uint16_t find_store_position(const struct nk_health_reports *reports, uint64_t store)
{
    const struct nk_store_record *record = nk_cluster_registry_find(&reports->registry, store);
    return record != NULL ? (uint16_t)(record - reports->registry.stores)
                          : NK_REPORTED_UNKNOWN_STORE;
}

static bool is_well_formed(const replication_report *report, uint32_t total_shards, uint64_t now_us)
{
    if (report->request_sent_us > now_us || report->store == 0 ||
        report->n_stores > NK_STORES_MAX || report->n_link_store > NK_STORES_MAX ||
        report->n_link_age_us != report->n_link_store ||
        report->n_link_delay_us != report->n_link_store || report->n_term != report->n_shard ||
        report->n_last_index != report->n_shard || report->n_member_count != report->n_shard ||
        report->n_member_lag != report->n_member ||
        (report->n_condition != 0 && report->n_condition != report->n_shard)) {
        return false;
    }
    const Norikv__Internal__V1__PlacementReport *placement = report->placement;
    if (placement != NULL &&
        (placement->n_configuration_id != report->n_shard ||
         placement->n_size_bytes != report->n_shard || placement->n_postponed != report->n_shard ||
         placement->n_leaving_member != report->n_shard ||
         placement->n_diverged != report->n_shard || placement->n_avoided_stores > NK_STORES_MAX)) {
        return false;
    }
    size_t members = 0;
    for (size_t i = 0; i < report->n_shard; i++) {
        if (report->shard[i] > total_shards || report->member_count[i] == 0 ||
            report->member_count[i] > NK_REPORTED_MEMBERS_MAX) {
            return false;
        }
        members += report->member_count[i];
    }
    for (size_t i = 0; i < report->n_condition; i++) {
        if (report->condition[i] >= NK_SHARD_CONDITION_COUNT) {
            return false;
        }
    }
    for (size_t i = 0; i < report->n_member; i++) {
        if (report->member[i] / NK_REPORTED_FLAG(LIMIT) >= report->n_stores) {
            return false;
        }
    }
    for (size_t i = 0; i < report->n_corrupt_shards; i++) {
        if (report->corrupt_shards[i] > total_shards ||
            (i > 0 && report->corrupt_shards[i] <= report->corrupt_shards[i - 1])) {
            return false;
        }
    }
    return members == report->n_member;
}

/* Adopts the reported registry if it is newer. Returns false if it is malformed. */
static bool update_registry(struct nk_health_reports *reports, struct nk_bytes bytes)
{
    struct nk_cluster_registry registry;
    if (nk_cluster_registry_decode(bytes, NK_REGISTRY_SUMMARY, &registry) != NK_OK) {
        return false;
    }
    const struct nk_cluster_registry *old = &reports->registry;
    bool valid = registry.settings.total_shards == reports->total_shards;
    if (!valid || nk_registry_version_compare(registry.version, old->version) <= 0) {
        nk_cluster_registry_deinit(&registry);
        return valid;
    }
    /* Shard records refer to stores by their index in the registry. These indexes change only after
     * a recovery of the system shard, in which case the records must be discarded. */
    bool extends = registry.store_count >= old->store_count;
    for (size_t i = 0; extends && i < old->store_count; i++) {
        extends = registry.stores[i].store == old->stores[i].store;
    }
    if (!extends) {
        clear_shards(reports);
    }
    nk_cluster_registry_deinit(&reports->registry);
    reports->registry = registry;
    return true;
}

static struct nk_reported_host *record_host(struct nk_health_reports *reports, const char *node_id,
                                            const replication_report *report)
{
    struct nk_reported_host host = {
        .store = report->store,
        .reported_us = report->request_sent_us,
        .conditions = report->conditions,
        .disk_reclaiming = report->disk_reclaiming,
        .links = nk_alloc_zero(report->n_link_store + 1, sizeof *host.links),
        .link_count = report->n_link_store,
        .corrupt_shards = nk_alloc_zero(report->n_corrupt_shards + 1, sizeof *host.corrupt_shards),
        .corrupt_count = report->n_corrupt_shards,
    };
    (void)snprintf(host.node_id, sizeof host.node_id, "%s", node_id);
    nk_buf_append(&host.problems, nk_bytes_of(report->problems.data, report->problems.len));
    if (report->placement != NULL) {
        host.postpones_moves = report->placement->postpones_moves;
        host.repair_limit_bytes = report->placement->repair_limit_bytes;
        host.data_limit_bytes = report->placement->data_limit_bytes;
        host.data_bytes = report->placement->data_bytes;
        host.avoided_count = report->placement->n_avoided_stores;
        host.avoided_stores = nk_alloc_zero(host.avoided_count + 1, sizeof *host.avoided_stores);
        for (size_t i = 0; i < host.avoided_count; i++) {
            host.avoided_stores[i] = report->placement->avoided_stores[i];
        }
    }
    for (size_t i = 0; i < host.link_count; i++) {
        /* The report was produced after `request_sent_us`, so subtracting the age from that time
         * gives a lower bound on the time of the probe. */
        uint64_t age_us = nk_min_u64(report->link_age_us[i], report->request_sent_us);
        age_us = nk_min_u64(age_us + age_us / DRIFT_DIVISOR, report->request_sent_us);
        host.links[i] = (struct nk_reported_link){
            report->link_store[i], report->request_sent_us - age_us, report->link_delay_us[i]};
    }
    for (size_t i = 0; i < host.corrupt_count; i++) {
        host.corrupt_shards[i] = report->corrupt_shards[i];
    }
    nk_health_reports_forget_host(reports, node_id);
    reports->hosts = nk_grow(reports->hosts, reports->host_count, &reports->host_capacity,
                             sizeof *reports->hosts);
    reports->hosts[reports->host_count] = host;
    return &reports->hosts[reports->host_count++];
}

static void track_progress(struct nk_reported_member *member, uint64_t last_index, uint64_t lag,
                           uint64_t reported_us)
{
    uint64_t match = last_index - nk_min_u64(lag, last_index);
    member->match_index = match != 0 ? match : nk_min_u64(member->match_index, last_index);
    member->lag_entries = last_index - member->match_index;
    if (match >= member->target_index) {
        member->caught_up_us = lag == 0 ? reported_us : member->target_us;
        member->target_index = last_index;
        member->target_us = reported_us;
    }
}

/* Replaces the members after a configuration change. A member that remains in the group keeps its
 * progress, because the shard would otherwise appear under-replicated during every move. A learner
 * starts again, because it may be a new replica on the same store. */
static void replace_members(struct nk_reported_shard *shard, const uint32_t *members, uint8_t count,
                            const uint16_t *positions)
{
    uint64_t earlier_us = shard->configured_us - nk_min_u64(shard->configured_us, 1);
    struct nk_reported_member *next = nk_alloc_zero(count, sizeof *next);
    for (size_t i = 0; i < count; i++) {
        for (size_t old = 0; old < shard->member_count; old++) {
            if (shard->members[old].store == positions[members[i] / NK_REPORTED_FLAG(LIMIT)] &&
                (members[i] & NK_REPORTED_FLAG(LEARNER)) == 0) {
                next[i] = shard->members[old];

                /* A former leader may have reported the old configuration in the same poll. */
                next[i].caught_up_us = nk_min_u64(next[i].caught_up_us, earlier_us);
                next[i].target_us = nk_min_u64(next[i].target_us, earlier_us);
            }
        }
    }
    nk_free(shard->members);
    shard->members = next;
    shard->member_count = count;
}

/* Stores the Raft group at index `group` of the report. Its members start at index `first`.
 * `positions` maps the report's store indexes to registry indexes. */
static void record_group(struct nk_reported_shard *shard, const replication_report *report,
                         size_t group, size_t first, const uint16_t *positions)
{
    uint8_t count = (uint8_t)report->member_count[group];
    const uint32_t *members = &report->member[first];
    bool unchanged = shard->member_count == count;
    for (size_t i = 0; unchanged && i < count; i++) {
        unchanged = shard->members[i].store == positions[members[i] / NK_REPORTED_FLAG(LIMIT)] &&
                    ((shard->members[i].flags ^ members[i]) & ROLE_FLAGS) == 0;
    }
    if (!unchanged) {
        shard->configured_us = report->request_sent_us;
        replace_members(shard, members, count, positions);
    }
    for (size_t i = 0; i < count; i++) {
        struct nk_reported_member *member = &shard->members[i];
        member->store = positions[members[i] / NK_REPORTED_FLAG(LIMIT)];
        member->flags = (uint8_t)(members[i] % NK_REPORTED_FLAG(LIMIT));
        /* A new leader may have discarded uncommitted entries at the end of the previous leader's
         * log. */
        member->target_index = nk_min_u64(member->target_index, report->last_index[group]);
        track_progress(member, report->last_index[group], report->member_lag[first + i],
                       report->request_sent_us);
    }
    const Norikv__Internal__V1__PlacementReport *placement = report->placement;
    shard->configuration_id = placement != NULL ? placement->configuration_id[group] : 0;
    shard->size_bytes = placement != NULL ? placement->size_bytes[group] : 0;
    shard->condition = report->n_condition > 0 ? report->condition[group] : NK_SHARD_SERVING;
    shard->postponed = placement != NULL && placement->postponed[group];
    shard->diverged = placement != NULL && placement->diverged[group];
    shard->leaving_member = placement != NULL ? placement->leaving_member[group] : 0;
    shard->term = report->term[group];
    shard->reported_us = report->request_sent_us;
}

/* Stores a report whose shards are the same as in the host's last complete report. No member was
 * lagging in that report, so all members are still caught up. */
static void renew_report(struct nk_health_reports *reports, const char *node_id,
                         const replication_report *report)
{
    const struct nk_reported_host *found = nk_health_reports_find_host(reports, node_id);
    if (found == NULL) {
        return;
    }
    if (found->store != report->store || found->shards_hash == 0 ||
        found->shards_hash != report->shards_hash) {
        /* The shards cannot be renewed, but a new problem must affect the health at once. */
        struct nk_reported_host *kept = &reports->hosts[found - reports->hosts];
        kept->shards_hash = 0;
        nk_buf_clear(&kept->problems);
        nk_buf_append(&kept->problems, nk_bytes_of(report->problems.data, report->problems.len));
        return;
    }
    struct nk_reported_host previous = *found;
    reports->hosts[found - reports->hosts].led_shards = NULL;
    struct nk_reported_host *host = record_host(reports, node_id, report);
    host->shards_hash = previous.shards_hash;
    host->complete_us = previous.complete_us;
    host->led_shards = previous.led_shards;
    host->led_count = previous.led_count;
    uint16_t leader = find_store_position(reports, report->store);
    for (size_t i = 0; i < host->led_count; i++) {
        struct nk_reported_shard *shard = &reports->shards[host->led_shards[i]];
        if (shard->leader != leader || shard->reported_us != previous.reported_us) {
            /* The record has been replaced or discarded since the previous report. */
            host->shards_hash = 0;
            continue;
        }
        shard->reported_us = host->reported_us;
        for (size_t k = 0; k < shard->member_count; k++) {
            shard->members[k].caught_up_us = host->reported_us;
            shard->members[k].target_us = host->reported_us;
        }
    }
}

uint64_t nk_health_reports_known_hash(const struct nk_health_reports *reports, const char *node_id,
                                      uint64_t now_us)
{
    const struct nk_reported_host *host = nk_health_reports_find_host(reports, node_id);
    return host != NULL && now_us - host->complete_us < COMPLETE_US ? host->shards_hash : 0;
}

bool nk_health_reports_add(struct nk_health_reports *reports, const char *node_id,
                           const replication_report *report, uint64_t now_us)
{
    struct nk_bytes registry = nk_bytes_of(report->registry.data, report->registry.len);
    if (!is_well_formed(report, reports->total_shards, now_us) ||
        (registry.size > 0 && !update_registry(reports, registry))) {
        return false;
    }
    if (report->shards_unchanged) {
        renew_report(reports, node_id, report);
        return true;
    }
    struct nk_reported_host *host = record_host(reports, node_id, report);
    uint16_t leader = find_store_position(reports, report->store);
    if (leader == NK_REPORTED_UNKNOWN_STORE) {
        return true;
    }
    bool renewable = true;
    uint16_t positions[NK_STORES_MAX];
    for (size_t i = 0; i < report->n_stores; i++) {
        positions[i] = find_store_position(reports, report->stores[i]);
        renewable &= positions[i] != NK_REPORTED_UNKNOWN_STORE;
    }
    size_t first = 0;
    for (size_t i = 0; i < report->n_shard; first += report->member_count[i++]) {
        struct nk_reported_shard *shard = &reports->shards[report->shard[i]];
        /* A delayed report must not replace the report of a later leader. */
        if (report->term[i] >= shard->term ||
            report->request_sent_us > shard->reported_us + TERM_MEMORY_US) {
            record_group(shard, report, i, first, positions);
            shard->leader = leader;
        } else {
            renewable = false;
        }
    }
    if (renewable && report->shards_hash != 0) {
        host->shards_hash = report->shards_hash;
        host->complete_us = host->reported_us;
        host->led_count = report->n_shard;
        host->led_shards = nk_alloc_zero(host->led_count + 1, sizeof *host->led_shards);
        for (size_t i = 0; i < host->led_count; i++) {
            host->led_shards[i] = report->shard[i];
        }
    }
    return true;
}
