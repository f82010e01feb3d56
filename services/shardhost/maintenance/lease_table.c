/* The leases of a keyspace are a sorted array, which is searched in full whenever its earliest
 * deadline may have passed. That takes less than a millisecond for the largest keyspace, and needs
 * a fifth of the memory of a hash table with a heap. */

#include "services/shardhost/maintenance/lease_internal.h"

#include "common/base/alloc.h"

/* ---- Keyspaces ---- */

/* Returns the position of the first lease whose ID is not lower than `id`. */
static size_t find_position(const struct lease_keyspace *keyspace, int64_t id)
{
    size_t low = 0;
    for (size_t high = lease_count(keyspace); low < high;) {
        size_t middle = low + (high - low) / 2;
        if ((uint64_t)lease_array(keyspace)[middle].id < (uint64_t)id) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    return low;
}

struct lease *lease_table_find_lease(const struct lease_keyspace *keyspace, int64_t id)
{
    size_t at = find_position(keyspace, id);
    struct lease *lease = at < lease_count(keyspace) ? &lease_array(keyspace)[at] : NULL;
    return lease != NULL && lease->id == id && lease_exists(lease) ? lease : NULL;
}

static void start_ttl(struct lease *lease, uint64_t now_us)
{
    NK_ASSERT(lease->state == KV_LEASE_ACTIVE);
    lease->deadline_us = now_us + (uint64_t)lease->ttl_s * NK_US_PER_SEC;
}

void lease_table_renew(const struct replica *replica, struct lease *lease)
{
    start_ttl(lease, host_now_us(replica->host));
    lease->index = replica_applied(replica).index;
}

void lease_restart_ttls(struct lease_keyspace *keyspace, uint64_t now_us)
{
    for (size_t i = 0; i < lease_count(keyspace); i++) {
        if (lease_array(keyspace)[i].state == KV_LEASE_ACTIVE) {
            start_ttl(&lease_array(keyspace)[i], now_us);
        }
    }
}

static void store_lease(struct lease_keyspace *keyspace, const struct kv_lease_report *report,
                        uint64_t now_us)
{
    NK_ASSERT(report->lease_state != KV_LEASE_EXPIRED);
    NK_ASSERT((report->lease_state == KV_LEASE_ACTIVE) == (report->ttl_s > 0));
    size_t count = lease_count(keyspace);
    size_t at = find_position(keyspace, report->id);
    if (at == count || lease_array(keyspace)[at].id != report->id) {
        (void)nk_buf_extend(&keyspace->leases, sizeof(struct lease));
        memmove(&lease_array(keyspace)[at + 1], &lease_array(keyspace)[at],
                (count - at) * sizeof(struct lease));
    } else {
        enum kv_lease_state previous = lease_array(keyspace)[at].state;
        NK_ASSERT(previous != KV_LEASE_REVOKING || report->lease_state != KV_LEASE_ACTIVE);
        NK_ASSERT(previous != KV_LEASE_REVOKED || report->lease_state != KV_LEASE_REVOKED);
    }
    struct lease *lease = &lease_array(keyspace)[at];
    *lease = (struct lease){.id = report->id,
                            .ttl_s = report->ttl_s,
                            .state = report->lease_state,
                            .index = report->index};
    if (lease->state == KV_LEASE_ACTIVE) {
        start_ttl(lease, now_us);
        if (report->deadline_ms <= keyspace->expiration_ms) {
            keyspace->barrier_index = keyspace->expiration_index;
        }
    }
    keyspace->due_us = nk_min_u64(keyspace->due_us, lease->deadline_us);
}

struct lease_keyspace *lease_add_report(struct nk_map *keyspaces, bool is_complete,
                                        const struct kv_lease_report *report, uint64_t now_us)
{
    struct lease_keyspace *keyspace = nk_map_get(keyspaces, lease_keyspace_name(report));
    if (keyspace == NULL) {
        keyspace = nk_alloc_zero(1, sizeof *keyspace);
        keyspace->is_loaded = is_complete;
        (void)nk_map_put(keyspaces, lease_keyspace_name(report), keyspace);
    }
    if (keyspace->state.keyspace_id != report->keyspace_id) {
        nk_buf_deinit(&keyspace->leases);
        nk_buf_deinit(&keyspace->postponed);
    }
    keyspace->holds_writes |= keyspace->state.deletion_phase != KEYSPACE_NOT_DELETING &&
                              report->deletion_phase == KEYSPACE_NOT_DELETING &&
                              (keyspace->is_overdue || keyspace->postponed.size > 0);
    keyspace->state = *report;
    keyspace->is_loaded &= !report->is_replaced;
    if (keyspace->is_loaded && report->id != 0) {
        store_lease(keyspace, report, now_us);
    }
    return keyspace;
}

void lease_free_keyspaces(struct nk_map *keyspaces)
{
    struct lease_keyspace *keyspace;
    for (size_t at = 0; (keyspace = lease_next_keyspace(keyspaces, &at)) != NULL;) {
        nk_buf_deinit(&keyspace->leases);
        nk_buf_deinit(&keyspace->postponed);
        nk_free(keyspace);
    }
    nk_map_deinit(keyspaces);
}

/* ---- Tables ---- */

/* Returns whether the replica leads an open shard, and has applied the entries of earlier terms. */
static bool needs_table(const struct replica *replica)
{
    return replica->is_leader && kv_has_keyspaces(replica->kv) &&
           replica_applied(replica).term == replica->term &&
           replica_check_open(replica, NULL) == NK_OK;
}

struct lease_table *lease_table_current(const struct replica *replica)
{
    struct lease_table *table = replica->leases.table;
    return table != NULL && table->term == replica->term && needs_table(replica) &&
                   table->floor == kv_revision_floor(replica->kv)
               ? table
               : NULL;
}

void lease_table_discard(struct replica *replica)
{
    struct lease_table *table = replica->leases.table;
    if (table != NULL) {
        replica->leases.discarded_term = table->term;
        replica->leases.table = NULL;
        lease_free_keyspaces(&table->keyspaces);
        nk_free(table);
    }
}

void lease_table_schedule(struct replica *replica)
{
    if (lease_table_current(replica) != NULL ||
        (replica->leases.table == NULL && !needs_table(replica))) {
        return;
    }
    lease_table_discard(replica);
    replica->host->lease_tables->due_us = 0;
    if (needs_table(replica)) {
        struct lease_table *table = nk_alloc_zero(1, sizeof *table);
        table->term = replica->term;
        table->floor = kv_revision_floor(replica->kv);
        nk_map_init(&table->keyspaces);
        replica->leases.table = table;
        work_queue_add(replica, WORK_LEASES);
    }
}

void lease_table_observe(void *ctx, const struct kv_lease_report *report)
{
    struct replica *replica = ctx;
    struct lease_table *table = replica->leases.table;

    /* The table of an earlier term may have missed the commands in a snapshot. */
    if (table == NULL || table->term != replica->term) {
        return;
    }
    if (table->load != NULL) {
        nk_buf_append(&table->load->later_reports, nk_bytes_of(report, sizeof *report));
    }
    struct lease_tables *tables = replica->host->lease_tables;
    uint64_t now_us = report->id != 0 ? host_now_us(replica->host) : 0;
    struct lease_keyspace *keyspace =
        lease_add_report(&table->keyspaces, table->is_loaded, report, now_us);
    if (report->is_replaced || keyspace->holds_writes ||
        (report->id != 0 &&
         (tables->due_us == UINT64_MAX ||
          (keyspace->has_backlog && report->index == keyspace->expiration_index)))) {
        tables->due_us = 0;
    }
}

enum nk_err lease_table_find(const struct replica *replica, struct nk_bytes name,
                             const struct lease_keyspace **out_keyspace)
{
    const struct lease_table *table = lease_table_current(replica);
    if (table == NULL || !table->is_loaded) {
        return kv_has_keyspaces(replica->kv) ? NK_WOULD_BLOCK : NK_NOT_FOUND;
    }
    const struct lease_keyspace *keyspace = nk_map_get(&table->keyspaces, name);
    if (keyspace == NULL || !keyspace->is_loaded) {
        return keyspace == NULL ? NK_NOT_FOUND : NK_WOULD_BLOCK;
    }
    *out_keyspace = keyspace;
    return NK_OK;
}

bool lease_table_postpone(struct replica *replica, struct nk_bytes command)
{
    struct keyspace_outline outline;
    keyspace_outline_parse(command, true, &outline);
    const struct lease_table *table = lease_table_current(replica);
    struct lease_keyspace *keyspace =
        table != NULL ? nk_map_get(&table->keyspaces, keyspace_outline_name(&outline)) : NULL;
    if (keyspace == NULL || keyspace->state.deletion_phase == KEYSPACE_NOT_DELETING ||
        (outline.command != KEYSPACE_COMMAND(COLLECT) &&
         outline.command != KEYSPACE_COMMAND(COMPACT))) {
        return false;
    }
    nk_buf_clear(&keyspace->postponed);
    nk_buf_append(&keyspace->postponed, command);
    return true;
}

const struct lease_keyspace *lease_table_next(const struct replica *replica, size_t *position)
{
    const struct lease_table *table = lease_table_current(replica);
    return table != NULL ? lease_next_keyspace(&table->keyspaces, position) : NULL;
}

bool lease_table_is_full(const struct host *host, const struct lease_keyspace *keyspace)
{
    const struct lease_tables *tables = host->lease_tables;
    return !tables->fits &&
           (sizeof *keyspace + keyspace->leases.capacity) * tables->keyspace_count >= tables->bytes;
}
