#pragma once

/* Declarations that are shared by the files that implement lease_table.h. */

#include "common/base/map.h"
#include "services/shardhost/maintenance/lease_table.h"

/* An *outage* is a period in which a shard accepts no renewals, and that is longer than the
 * shortest TTL. Shorter interruptions, such as a leader transfer, do not restart the TTLs. */
#define LEASE_OUTAGE_US NK_US_PER_SEC

struct lease_tables {
    /* The monotonic time of the next check, or UINT64_MAX if no table has a lease. */
    uint64_t due_us;

    /* The memory and the number of keyspaces at the last check, and whether the memory was within
     * its limit. */
    size_t bytes;
    size_t keyspace_count;
    bool fits;
};

struct lease_table {
    /* The table is discarded when the term or the revision floor changes. */
    raft_term term;
    int64_t floor;

    /* Maps names to struct lease_keyspace. Once `is_loaded` is set, it has every keyspace. */
    struct nk_map keyspaces;
    bool is_loaded;

    /* The load in progress, or NULL. */
    struct lease_load *load;

    /* The monotonic time of the last check at which the leader could accept renewals. */
    uint64_t available_us;
};

struct lease_load {
    struct nk_job job;
    struct replica *replica;

    /* An array of the struct kv_lease_report that have arrived since the snapshot. */
    struct nk_buf later_reports;

    /* The worker owns these fields until the job is done. */
    struct kv_reader reader;
    struct nk_map keyspaces;
    enum nk_err err;
};

/* Works like nk_map_next, but returns the keyspace. */
static inline struct lease_keyspace *lease_next_keyspace(const struct nk_map *keyspaces,
                                                         size_t *position)
{
    const struct nk_map_entry *entry = nk_map_next(keyspaces, position);
    return entry != NULL ? entry->value : NULL;
}

static inline struct lease *lease_array(const struct lease_keyspace *keyspace)
{
    return (struct lease *)keyspace->leases.data;
}

static inline size_t lease_count(const struct lease_keyspace *keyspace)
{
    return keyspace->leases.size / sizeof(struct lease);
}

static inline struct nk_bytes lease_keyspace_name(const struct kv_lease_report *report)
{
    return nk_bytes_of(report->name, report->name_size);
}

/* ---- lease_table.c ---- */

/* Adds a report to a map of keyspaces, and returns its keyspace. `is_complete` must be set if a
 * keyspace that is missing from the map has no leases. May be called on any thread. */
struct lease_keyspace *lease_add_report(struct nk_map *keyspaces, bool is_complete,
                                        const struct kv_lease_report *report, uint64_t now_us);
void lease_free_keyspaces(struct nk_map *keyspaces);
void lease_restart_ttls(struct lease_keyspace *keyspace, uint64_t now_us);

/* Returns the replica's table, or NULL if it has none or the table is outdated. */
struct lease_table *lease_table_current(const struct replica *replica);
void lease_table_discard(struct replica *replica);

/* ---- lease_handover.c ---- */

/* Shortens the full TTLs with which the leases were loaded, unless the transfer has turned into an
 * outage. Keeps the handover while it may still be needed for a table that is not loaded yet. */
void lease_handover_apply(struct replica *replica);
void lease_handover_discard(struct replica *replica);

/* ---- lease_load.c ---- */

/* Loads the keyspaces that the replica's table lacks. No other load may be in progress. */
void lease_load_start(struct replica *replica);
