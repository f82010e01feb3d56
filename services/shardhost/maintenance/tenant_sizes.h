#pragma once

/* Keeps the footprints (engine/kv/footprint.h) of the tenants on this host's disk, including those
 * in the shards that it does not lead. Nothing is persisted, and nothing is measured unless
 * tenant_space.c asks for it. All functions must be called on the event loop thread. */

#include "services/shardhost/replica/replica.h"

struct tenant_size {
    /* The results of the last measurement. They are 0 for a tenant that it has not found. */
    uint64_t bytes;
    int64_t collected_revision;

    /* The size of the writes that this host has proposed since that measurement began. */
    uint64_t proposed_bytes;

    /* The state of tenant_space.c. These are the keyspace's sizes at the start and the end of its
     * current step of deletions, or 0, and the monotonic time before which no rejection is
     * logged. */
    uint64_t step_start_bytes;
    uint64_t step_end_bytes;
    uint64_t quiet_until_us;
};

struct tenant_totals {
    /* The number of tenants on this disk, including keyspaces that are still empty. */
    size_t count;

    /* The size of the largest tenant, or of the records that belong to no tenant if that is larger.
     * An import or a deleted keyspace would otherwise make a small tenant the largest one. */
    uint64_t largest_bytes;
    uint64_t native_bytes;
};

void tenant_sizes_open(struct host *host);

/* No job may be running. */
void tenant_sizes_close(struct host *host);

/* Starts a measurement if there is none yet, if `growth_bytes` have been written since the last
 * one, or if anything has changed and a second has passed. Call it in every tick in which the sizes
 * are needed, and tenant_sizes_forget in the others. */
void tenant_sizes_refresh(struct host *host, uint64_t growth_bytes);
void tenant_sizes_forget(struct host *host);

/* Returns the totals of the last measurement, or zeros. */
struct tenant_totals tenant_sizes_totals(const struct host *host);

/* Returns the entry of the keyspace `name`, or of the native tenant if `name` is empty. A missing
 * entry is created. The result is valid until the next tick or completed job. */
struct tenant_size *tenant_sizes_get(struct host *host, struct nk_bytes name);
