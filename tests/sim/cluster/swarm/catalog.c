/* Reads every backup directly from the target as soon as it is published, so that the checks do not
 * depend on what the cluster reports about its backups. */

#include "common/base/alloc.h"
#include "tests/sim/cluster/swarm/swarm.h"

struct archived_backup *catalog_find(const struct swarm *swarm, const char *id)
{
    for (size_t i = 0; i < swarm->backup_count; i++) {
        if (swarm->backups[i]->exists && strcmp(swarm->backups[i]->id, id) == 0) {
            return swarm->backups[i];
        }
    }
    return NULL;
}

struct archived_backup *catalog_draw(struct swarm *swarm)
{
    struct archived_backup *chosen = NULL;
    uint64_t count = 0;
    for (size_t i = 0; i < swarm->backup_count; i++) {
        if (swarm->backups[i]->exists && nk_prng_below(swarm->scenario.prng, ++count) == 0) {
            chosen = swarm->backups[i];
        }
    }
    return chosen;
}

bool catalog_has_write(const struct swarm *swarm, uint32_t shard, size_t number,
                       struct position position, uint64_t published_us)
{
    for (size_t i = 0; i < swarm->backup_count; i++) {
        const struct archived_backup *backup = swarm->backups[i];
        if (backup->exists && !backup->discarded && backup->published_us <= published_us &&
            backup->shards[shard].writes[number] &&
            !position_precedes(backup->shards[shard].position, position)) {
            return true;
        }
    }
    return false;
}

/* ---- New backups ---- */

static enum nk_err read_shard(struct swarm *swarm, struct archived_backup *backup,
                              const Norikv__Internal__V1__ArchivedShard *files,
                              struct nk_text *reason)
{
    uint32_t id = files->summary->id;
    struct archived_shard *shard = &backup->shards[id];
    shard->present = true;
    shard->position = (struct position){files->summary->term, files->summary->index};
    struct archive_tree *tree;
    enum nk_err err =
        archive_tree_open(&backup->archive, files, ARCHIVE_CACHE_FOR_ITERATING, &tree, reason);
    if (err == NK_OK) {
        struct checkpoint_reader *reader = archive_tree_reader(tree);
        checkpoint_reader_select(reader, writers_prefix(swarm, id), (struct nk_bytes){0}, false);
        struct checkpoint_record record;
        while ((err = checkpoint_reader_next(reader, 0, &record)) == NK_OK) {
            if (models_read_record(swarm, id, &record, shard)) {
                continue;
            }
            size_t number = writers_number_of(swarm, id, record.key);
            if (number == SIZE_MAX) {
                shard->has_corrupt_counter = divergence_is_corrupt(record.value);
            } else {
                shard->writes[number] = true;
            }
        }
        err = err == NK_NOT_FOUND ? NK_OK : err;
    }
    archive_tree_close(&tree);
    return err;
}

/* Returns whether the corrupt replica can serve without learning of a mismatch that a learner has
 * found. A sole voter needs no peer, and a lost machine may return on the far side of a
 * partition. */
static bool may_be_unaware(const struct swarm *swarm, const struct swarm_shard *shard)
{
    const struct sim_node *node = shard->divergence.victim->node;
    const struct observed_replica *replica = &shard->replicas[node->number];
    return node->kind == SIM_NODE_LOST && replica->id != 0 && swarm->disaster.partitioned &&
           !shard->divergence.victim_reported &&
           raft_is_sole_voter(&replica->configuration, replica->id);
}

static void check_new_backup(struct swarm *swarm, struct archived_backup *backup, uint64_t began_ms)
{
    bool complete = true;
    for (uint32_t id = 0; id < swarm->total_shards; id++) {
        const struct divergence *divergence = &swarm->shards[id].divergence;
        complete &= backup->shards[id].present;
        if (backup->shards[id].present) {
            models_check_backup(swarm, id, &backup->shards[id], began_ms);
        }
        if (backup->shards[id].has_corrupt_counter && divergence->state == DIVERGENCE_DETECTED &&
            began_ms > divergence->detected_ms + MISMATCH_DELAY_MS &&
            !may_be_unaware(swarm, &swarm->shards[id])) {
            sim_fail(swarm->scenario.world, SIM_CHECK_BACKUP,
                     "%s copied shard %u from a replica that was known to have diverged",
                     backup->id, id);
        }
    }
    swarm_count(swarm, complete ? EVENT_BACKUP_PUBLISHED : EVENT_BACKUP_INCOMPLETE);
}

static enum nk_err add_backup(struct swarm *swarm, const struct archive *archive, const char *id,
                              struct nk_text *reason)
{
    struct archived_backup *backup = nk_alloc_zero(1, sizeof *backup);
    (void)snprintf(backup->id, sizeof backup->id, "%s", id);
    backup->archive = *archive;
    backup->published_us = swarm->scenario.world->now_us;
    backup->exists = true;
    for (uint32_t shard = 0; shard < swarm->total_shards; shard++) {
        memset(backup->shards[shard].values, 0xff, sizeof backup->shards[shard].values);
    }
    swarm->backups =
        nk_grow(swarm->backups, swarm->backup_count, &swarm->backup_capacity, sizeof backup);
    swarm->backups[swarm->backup_count++] = backup;
    sim_trace(swarm->scenario.world, "backup-published", id, 0);
    struct nk_arena arena;
    nk_arena_init(&arena, 16 * NK_KIB, 0);
    Norikv__Internal__V1__Manifest *manifest;
    enum nk_err err = archive_manifest_get(archive, id, &arena, &manifest, reason);
    for (size_t i = 0; err == NK_OK && i < manifest->n_shards; i++) {
        err = read_shard(swarm, backup, manifest->shards[i], reason);
    }
    for (size_t i = 0; err == NK_OK && i < manifest->n_empty_shards; i++) {
        backup->shards[manifest->empty_shards[i]].present = true;
    }
    if (err == NK_OK) {
        check_new_backup(swarm, backup, manifest->summary->began_ms);
    }
    nk_arena_deinit(&arena);
    return err;
}

static enum nk_err add_new_backups(struct swarm *swarm, struct nk_text *reason)
{
    struct archive *archives;
    size_t count;
    enum nk_err err = archive_list(&swarm->target.handle, &archives, &count, reason);
    for (size_t i = 0; err == NK_OK && i < count; i++) {
        struct nk_buf ids = {0};
        err = archive_list_backups(&archives[i], &ids, reason);
        for (size_t at = 0; err == NK_OK && at < ids.size;) {
            const char *id = (const char *)ids.data + at;
            err = catalog_find(swarm, id) == NULL ? add_backup(swarm, &archives[i], id, reason)
                                                  : NK_OK;
            at += strlen(id) + 1;
        }
        nk_buf_deinit(&ids);
    }
    nk_free(archives);
    return err;
}

/* ---- Deleted backups ---- */

/* Checks that the cluster was allowed to delete a backup without the operator's request. */
static void check_expired_backup(struct swarm *swarm, size_t index)
{
    const struct archived_backup *backup = swarm->backups[index];
    for (uint32_t id = 0; id < swarm->total_shards; id++) {
        bool superseded = !backup->shards[id].present;
        for (size_t i = index + 1; i < swarm->backup_count; i++) {
            superseded |= swarm->backups[i]->exists && swarm->backups[i]->shards[id].present;
        }
        size_t lost = writers_drop_unrecoverable(swarm, id);
        if (lost > 0) {
            sim_fail(swarm->scenario.world, SIM_CHECK_RETENTION,
                     "the cluster deleted %s, which had the last copy of %zu writes to shard %u",
                     backup->id, lost, id);
        } else if (!superseded) {
            sim_fail(swarm->scenario.world, SIM_CHECK_RETENTION,
                     "the cluster deleted %s, which was the newest backup of shard %u", backup->id,
                     id);
        }
    }
}

void catalog_step(struct swarm *swarm)
{
    if (sim_fs_operations(swarm->target.fs) == swarm->target_operations) {
        return;
    }
    char buffer[256];
    struct nk_text reason;
    nk_text_init(&reason, buffer, sizeof buffer);
    enum nk_err err = add_new_backups(swarm, &reason);
    for (size_t i = 0; err == NK_OK && i < swarm->backup_count; i++) {
        struct archived_backup *backup = swarm->backups[i];
        if (!backup->exists) {
            continue;
        }
        err = archive_manifest_exists(&backup->archive, backup->id, &backup->exists, &reason);
        if (!backup->exists) {
            swarm_count(swarm, backup->discarded ? EVENT_BACKUP_DELETED : EVENT_BACKUP_EXPIRED);
        }
        if (!backup->exists && !backup->discarded) {
            check_expired_backup(swarm, i);
        }
    }
    if (err != NK_OK) {
        sim_fail(swarm->scenario.world, SIM_CHECK_BACKUP, "failed to read a backup: %s (%s)",
                 buffer, nk_err_name(err));
    }
    swarm->target_operations = sim_fs_operations(swarm->target.fs);
}

void catalog_discard(struct swarm *swarm, struct archived_backup *backup)
{
    sim_trace(swarm->scenario.world, "backup-discarded", backup->id, 0);
    backup->discarded = true;
    for (uint32_t id = 0; id < swarm->total_shards; id++) {
        (void)writers_drop_unrecoverable(swarm, id);
    }
}

void catalog_destroy(struct swarm *swarm, struct archived_backup *backup, bool with_objects)
{
    char buffer[256];
    struct nk_text reason;
    nk_text_init(&reason, buffer, sizeof buffer);
    catalog_discard(swarm, backup);
    struct archive_catalog catalog = {0};
    enum nk_err err = archive_manifest_remove(&backup->archive, backup->id, &reason);
    if (err == NK_OK && with_objects) {
        err = archive_catalog_read(&backup->archive, &catalog, &reason);
    }
    if (err == NK_OK && with_objects) {
        err = archive_sweep(&backup->archive, &catalog, archive_operation_of(backup->id), &reason);
    }
    archive_catalog_deinit(&catalog);
    if (err != NK_OK) {
        sim_fail(swarm->scenario.world, SIM_CHECK_BACKUP, "failed to delete a backup: %s", buffer);
    }
}
