#pragma once

/* Remembers across restarts which replicas were quarantined. Opening a tree reads none of its table
 * blocks, so a restarted replica would otherwise appear intact until the same block is read again.
 *
 * The record is the value "fault/<shard>" in meta/shardhost. It holds the name of the corrupt
 * table, or is empty if the fault was not in one table. A record is not a verdict: startup verifies
 * the table again, so a fault ends when the table has been replaced or restored, or when a read
 * error was transient. All functions must be called on the event loop thread. */

#include "services/shardhost/host/host.h"

/* Starts persisting a fault that was found in the open tables of `shard`. */
void known_faults_add(struct host *host, uint32_t shard, const struct lsm_fault *fault);

/* Retries the writes that have failed. Call it once per second. */
void known_faults_save(struct host *host);

/* Verifies the table that the shard's record names, or all tables if it names none, and deletes the
 * record if they are intact. Returns NK_OK if there is no record. Otherwise, may return NK_BUSY, or
 * NK_CORRUPT or NK_IO with details in lsm_last_fault. Blocks on the disk, so call it only during
 * startup. */
enum nk_err known_faults_verify(struct host *host, uint32_t shard, struct lsm_db *db);

/* Verifies the checksums of all tables, and fails like known_faults_verify. Blocks on the disk. */
enum nk_err known_faults_verify_all_tables(struct lsm_db *db);

void known_faults_open(struct host *host);
void known_faults_close(struct host *host);
