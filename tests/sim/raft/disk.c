#include "tests/sim/raft/disk.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"

void disk_init(struct disk *disk, const struct raft_configuration *configuration)
{
    *disk =
        (struct disk){.base.configuration = *configuration, .state.configuration = *configuration};
}

static void free_first_sync(struct disk *disk)
{
    struct disk_sync *sync = disk->syncs;
    disk->syncs = sync->next;
    nk_free(sync->terms);
    nk_free(sync);
}

void disk_deinit(struct disk *disk)
{
    while (disk->syncs != NULL) {
        free_first_sync(disk);
    }
    nk_free(disk->log.terms);
    *disk = (struct disk){0};
}

/* ---- The log ---- */

raft_term disk_log_term(const struct disk_log *log, raft_index index)
{
    return index >= 1 && index <= log->last ? log->terms[index - 1] : 0;
}

void disk_log_put(struct disk_log *log, raft_index index, raft_term term)
{
    /* A gap can occur only below a snapshot. */
    for (raft_index i = log->last + 1; i <= index; i++) {
        log->terms = nk_grow(log->terms, (size_t)i - 1, &log->capacity, sizeof *log->terms);
        log->terms[i - 1] = 0;
    }
    log->terms[index - 1] = term;
    log->last = index;
}

void disk_log_truncate(struct disk_log *log, raft_index last)
{
    log->last = nk_min_u64(log->last, last);
}

/* ---- Syncs ---- */

void disk_sync_begin(struct disk *disk, const struct raft_ready *ready, uint64_t now_ms,
                     uint64_t done_ms)
{
    struct disk_sync *sync = nk_alloc_zero(1, sizeof *sync);
    sync->id = ready->persist_id;
    sync->started_ms = now_ms;
    sync->done_ms = done_ms;
    sync->term = ready->term;
    sync->voted_for = ready->voted_for;
    sync->count = ready->entry_count;
    sync->terms = nk_alloc_zero(ready->entry_count, sizeof *sync->terms);
    for (size_t i = 0; i < ready->entry_count; i++) {
        sync->first = ready->entries[0].index;
        sync->terms[i] = ready->entries[i].term;
    }
    struct disk_sync **tail = &disk->syncs;
    while (*tail != NULL) {
        tail = &(*tail)->next;
    }
    *tail = sync;
}

/* Writes the term, the vote and the first `count` entries. */
static void write_sync(struct disk *disk, const struct disk_sync *sync, size_t count)
{
    disk->term = sync->term;
    disk->voted_for = sync->voted_for;
    for (size_t i = 0; i < count; i++) {
        disk_log_put(&disk->log, sync->first + i, sync->terms[i]);
    }
}

uint64_t disk_sync_end(struct disk *disk, uint64_t now_ms)
{
    if (disk->syncs == NULL || disk->syncs->done_ms > now_ms) {
        return 0;
    }
    uint64_t id = disk->syncs->id;
    write_sync(disk, disk->syncs, disk->syncs->count);
    free_first_sync(disk);
    return id;
}

void disk_crash(struct disk *disk, struct nk_prng *prng)
{
    bool complete = true;
    while (disk->syncs != NULL) {
        if (complete) {
            complete = nk_prng_below(prng, 2) == 0;
            if (complete) {
                write_sync(disk, disk->syncs, disk->syncs->count);
            } else if (nk_prng_below(prng, 2) == 0) {
                write_sync(disk, disk->syncs, (size_t)nk_prng_between(prng, 0, disk->syncs->count));
            }
        }
        free_first_sync(disk);
    }
}

/* ---- The state machine ---- */

void disk_flush(struct disk *disk, const struct disk_state *state)
{
    NK_ASSERT(!disk->corrupt);
    NK_ASSERT(state->index >= disk->state.index);
    disk->base = disk->state;
    disk->state = *state;
}

void disk_install(struct disk *disk, const struct disk_state *state)
{
    if (disk_log_term(&disk->log, state->index) != state->term) {
        disk->skipped = state->index;
    }
    disk->base = *state;
    disk->state = *state;
    disk->corrupt = false;
}

void disk_restore(const struct disk *disk, const struct invariants *invariants,
                  struct raft_restore *out_restore)
{
    const struct disk_state *state = disk->corrupt ? &disk->base : &disk->state;
    *out_restore = (struct raft_restore){
        .term = disk->term,
        .voted_for = disk->voted_for,
        .applied = state->index,
        .applied_term = state->term,
        .corrupt = disk->corrupt,
        .configuration = state->configuration,
    };
    /* If the log conflicts with the snapshot's last entry, the entries after it have earlier
     * terms, because any later leader would have had the snapshot's entry. Such entries are not
     * restored. */
    if (disk->log.last <= state->index ||
        disk_log_term(&disk->log, state->index + 1) < state->term) {
        return;
    }
    out_restore->entry_count = (size_t)(disk->log.last - state->index);
    struct raft_entry *entries = nk_alloc(out_restore->entry_count * sizeof *entries);
    for (size_t i = 0; i < out_restore->entry_count; i++) {
        raft_index index = state->index + 1 + i;
        entries[i] = invariants_entry(invariants, index, disk_log_term(&disk->log, index));
    }
    out_restore->entries = entries;
}
