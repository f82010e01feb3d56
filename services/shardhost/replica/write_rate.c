/* Measures the rate at which a leader's shard accepts writes. api/write.c enforces it. */

#include "services/shardhost/replica/replica_internal.h"

/* Even a slow disk or link leaves space for a group commit of hundreds of small writes. */
#define WINDOW_BYTES_MIN ((size_t)(256 * NK_KIB))

void replica_charge_tree(struct replica *replica, size_t bytes)
{
    lsm_engine_admit_write(replica->host->engine, bytes);
    if (replica->source.paces_puts) {
        replica->source.put_credit_bytes -= (int64_t)bytes;
    }
}

void replica_reset_window(struct replica *replica)
{
    nk_send_window_init(&replica->log.window, WINDOW_BYTES_MIN, NK_REQUEST_BYTES_MAX,
                        REPLICA_ENTRY_BYTES_MAX);
    replica->log.timed_index = 0;
}

void replica_measure_window(struct replica *replica, raft_index index, uint64_t now_us)
{
    struct replica_log *log = &replica->log;
    if (log->timed_index != 0 && index >= log->timed_index) {
        nk_send_window_acknowledge(&log->window, log->timed_bytes, now_us - log->timed_since_us,
                                   now_us);
        log->timed_index = 0;
    }
}

void replica_time_entry(struct replica *replica, raft_index index)
{
    /* In a burst, a later entry is timed instead, because the first one waits for no other. */
    if (replica->log.timed_index == 0 || replica->log.entry_bytes > 2 * replica->log.timed_bytes) {
        replica->log.timed_index = index;
        replica->log.timed_since_us = host_now_us(replica->host);
        replica->log.timed_bytes = replica->log.entry_bytes;
    }
}
