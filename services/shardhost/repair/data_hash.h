#pragma once

/* Computes the data hash of a replica, which covers the records that are live at one log index.
 *
 * A worker reads a snapshot of the replica in slices, and a host computes one hash at a time. A
 * hash that no operation is waiting for is computed at no more than VERIFICATION_BYTES_PER_S. An
 * urgent hash precedes the others, and is limited only by the low priority of its worker.
 *
 * All functions must be called on the event loop thread. */

#include <stdint.h>

#include "common/base/units.h"

/* The rate at which scrubs and periodic comparisons read the tables, and the longest pause between
 * two passes over the same data. */
#define VERIFICATION_BYTES_PER_S  (8 * NK_MIB)
#define VERIFICATION_PAUSE_US_MAX (24 * 3600 * NK_US_PER_SEC)

struct host;
struct replica;

struct data_hash_request {
    bool urgent;

    /* Called with a NULL `hash` once per `progress_interval_us` while the host's worker is making
     * progress, and then once with the result. There is no final call if the computation is
     * canceled, which happens if the replica stops running or a read fails. A corrupt replica is
     * also quarantined. */
    void (*report)(struct replica *replica, const uint64_t *hash);
    uint64_t progress_interval_us;

    /* Called before data_hash_yield cancels the computation. */
    void (*report_yield)(struct replica *replica);
};

void data_hash_open(struct host *host);
void data_hash_close(struct host *host);

/* Starts to hash the replica's data at its applied index, in place of any earlier computation. The
 * replica must be running. */
void data_hash_begin(struct replica *replica, const struct data_hash_request *request);

/* Cancels the replica's computation, if it has one. */
void data_hash_cancel(struct replica *replica);

/* Cancels one computation that pins obsolete tables. Returns false if there is none. */
bool data_hash_yield(struct host *host);

/* Submits the next slice, and reports the progress. Returns the monotonic time at which the next
 * slice is due, or UINT64_MAX. */
uint64_t data_hash_tick(struct host *host);
