#pragma once

/* The contents of one simulated file, both as readers see them and as they may be after a power
 * loss. This header is private to the simulated file system.
 *
 * `bytes` holds the current contents. Each sector that has changed since the last sync has an entry
 * in `dirty` with its durable contents. All other sectors are durable. `capacity` is a multiple of
 * the sector size, and the bytes from `size` to `capacity` are zero. */

#include "common/base/bytes.h"
#include "common/base/prng.h"

#define SIM_SECTOR_BYTES ((size_t)512)

struct sim_sector {
    size_t number;

    /* Set after a sync of the sector has failed. Later syncs report success without writing it. */
    bool sync_failed;

    /* Bytes beyond the durable end of the file are zero. */
    uint8_t durable[SIM_SECTOR_BYTES];
};

struct sim_data {
    uint8_t *bytes;
    size_t size;
    size_t capacity;
    size_t durable_size;

    /* The dirty sectors, ordered by the time of their first change. */
    struct sim_sector *dirty;
    size_t dirty_count;
    size_t dirty_capacity;

    /* The position of each sector in `dirty` plus one, or 0 if the sector is clean. */
    uint32_t *dirty_positions;
};

/* Selects the unsynced changes that survive a crash. Losing a contiguous run in the middle models
 * pages that are written back out of order. */
struct sim_survivors {
    /* If set, each change survives independently. Otherwise, the survivors are the changes inside
     * or outside [first, limit), depending on `inside`. */
    bool independent;
    bool inside;
    size_t first;
    size_t limit;
};

/* Draws which of `count` unsynced changes survive. */
struct sim_survivors sim_survivors_draw(size_t count, struct nk_prng *prng);

/* Returns whether the change with index `i` survives. */
bool sim_survives(const struct sim_survivors *survivors, size_t i, struct nk_prng *prng);

void sim_data_init(struct sim_data *data);
void sim_data_deinit(struct sim_data *data);

void sim_data_write(struct sim_data *data, uint64_t offset, struct nk_bytes bytes);
void sim_data_resize(struct sim_data *data, uint64_t size);
void sim_data_sync(struct sim_data *data);

/* Applies a random part of a write that has failed. */
void sim_data_write_partially(struct sim_data *data, uint64_t offset, struct nk_bytes bytes,
                              struct nk_prng *prng);

/* Simulates a failed sync. A random subset of the dirty sectors becomes durable. Later syncs skip
 * the others until they are written again. */
void sim_data_sync_partially(struct sim_data *data, struct nk_prng *prng);

/* Corrupts a byte in both the current and the durable contents. */
void sim_data_flip(struct sim_data *data, uint64_t offset, uint8_t mask);

/* Simulates a power loss. The surviving contents become durable. */
void sim_data_crash(struct sim_data *data, struct nk_prng *prng);
