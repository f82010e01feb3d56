#include "services/shardhost/replica/commit_records.h"

#include "common/base/alloc.h"

/* The longest time for which a record remains scheduled. During the second half of this time, it
 * joins the next group commit. Only a log that is idle for that long needs an additional sync, so
 * a steady writer never waits for one. */
#define DELAY_US_MAX NK_US_PER_SEC

struct commit_records {
    /* The time at which the oldest scheduled record must be staged. */
    uint64_t due_us;
};

void commit_records_open(struct host *host)
{
    host->commit_records = nk_alloc_zero(1, sizeof *host->commit_records);
}

void commit_records_close(struct host *host)
{
    nk_free(host->commit_records);
    host->commit_records = NULL;
}

void commit_records_observe(struct replica *replica, const struct raft_entry *entry)
{
    struct host *host = replica->host;

    /* Only a command changes what a read returns, so an election needs no record. */
    if (entry->kind != RAFT_ENTRY_COMMAND || entry->index <= replica->log.commit_staged) {
        return;
    }
    if (!commit_records_are_scheduled(host)) {
        host->commit_records->due_us = host->tick_us + DELAY_US_MAX;
    }
    work_queue_add(replica, WORK_COMMIT_RECORD);
}

bool commit_records_are_scheduled(const struct host *host)
{
    return !work_queue_is_empty(host, WORK_COMMIT_RECORD);
}

/* Returns the last entry that is both committed and in the local log. */
static struct lsm_sequence last_committed_entry(const struct replica *replica)
{
    const struct raft_entry *entries;
    size_t count = raft_committed_entries(replica->raft, SIZE_MAX, &entries);
    return count > 0 ? (struct lsm_sequence){entries[count - 1].term, entries[count - 1].index}
                     : replica_applied(replica);
}

void commit_records_stage(struct host *host)
{
    WORK_QUEUE_FOR_EACH (replica, host, WORK_COMMIT_RECORD) {
        work_queue_remove(replica, WORK_COMMIT_RECORD);
        if (replica->state == REPLICA_RUNNING) {
            struct lsm_sequence commit = last_committed_entry(replica);
            replica->log.commit_staged = commit.index;
            raftlog_stage(host->log, &(struct raftlog_record){.kind = RAFTLOG_COMMIT,
                                                              .shard = replica->shard_id,
                                                              .term = commit.term,
                                                              .index = commit.index});
        }
    }
}

void commit_records_tick(struct host *host)
{
    uint64_t early_us = raftlog_staged_bytes(host->log) > 0 ? DELAY_US_MAX / 2 : 0;
    if (host->tick_us + early_us >= commit_records_next_us(host)) {
        commit_records_stage(host);
    }
}

/* During a shutdown, the records are written with the final checkpoint. */
uint64_t commit_records_next_us(const struct host *host)
{
    return commit_records_are_scheduled(host) && !host->stopping ? host->commit_records->due_us
                                                                 : UINT64_MAX;
}
