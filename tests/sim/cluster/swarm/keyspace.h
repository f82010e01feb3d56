#pragma once

/* The workload on the keyspace "default", which uses the gateways' etcd API.
 *
 * The *history* holds the changes of each revision that a response or an event has revealed. A
 * revision never denotes anything else, even after a recovery or a restore, so the history is never
 * corrected. A revision floor has no changes and thus remains unknown, which separates the
 * revisions before it from those after it. */

#include "common/base/codec.h"
#include "common/base/map.h"
#include "proto/etcd/v3/rpc.pb-c.h"
#include "tests/sim/cluster/frontend.h"
#include "tests/sim/cluster/swarm/swarm.h"

/* The keys start with single letters from "a" on. Those from KEYSPACE_GROUP on are always put and
 * deleted together, so a part of a revision is recognizable even after a restore or a recovery. */
#define KEYSPACE_KEYS     16
#define KEYSPACE_GROUP    8
#define KEYSPACE_CLIENTS  3
#define KEYSPACE_WATCHERS 2
#define KEYSPACE_LOCKERS  3

/* The keys of the lock are within the range of the watchers, but not within that of the reads. */
#define LOCK_NAME         "r"
#define LOCK_PREFIX       LOCK_NAME "/"

/* The last key of the keyspace. No client reads it, but the end of its lease takes a revision. */
#define IMPORTED_KEY      "z"

/* The TTL of the lockers' leases. */
#define LOCK_TTL_S        10

#define KEYSPACE_DELETED  UINT32_MAX

/* For each key, 0 if the revision has not changed it, KEYSPACE_DELETED, or the number with which
 * its value starts. No two puts have the same number. */
struct keyspace_changes {
    uint32_t values[KEYSPACE_KEYS];
};

/* What the clients had seen when a request was sent. */
struct keyspace_moment {
    uint64_t time_us;
    int64_t revision;
    int64_t size_bytes;
};

struct keyspace_client {
    struct call *call;
    enum gateway_op op;
    struct keyspace_moment sent;

    /* The revision that a range reads, or the mod_revision that a transaction expects of `key`. */
    int64_t revision;
    size_t key;

    /* The kind of a transaction, and the limit of the range that starts at `key`. */
    enum { KEYSPACE_UPDATES_KEY, KEYSPACE_UPDATES_GROUP, KEYSPACE_COUNTS } txn_kind;
    int64_t limit;

    /* The puts of a transaction. */
    struct keyspace_changes puts;

    /* The client's lease or 0, and the times at which its grant and its last successful grant or
     * renewal were sent. The end of an outage counts as a renewal. The client lets an abandoned
     * lease expire. */
    int64_t lease;
    uint64_t granted_us;
    uint64_t renewed_us;
    bool abandons_lease;

    /* The time of the last grant or query that found the lease. */
    uint64_t found_us;

    /* The time at which the last successful transaction was sent. */
    uint64_t served_us;
};

struct keyspace_watcher {
    struct keyspace *keyspace;

    /* NULL unless the stream is open or closing. */
    struct machine *via;
    bool is_closing;
    struct frontend_connection connection;
    struct gateway_watch stream;
    size_t unconsumed_bytes;

    /* The request in progress, and what had been seen when the last request was sent. */
    struct call *call;
    struct keyspace_moment sent;
    bool has_requested_watch;

    /* The last revision that has been received, or 0 to start at the current revision. */
    int64_t revision;
};

struct locker {
    /* The method of the call in progress, or else of the next call. */
    enum gateway_op next_op;
    struct call *call;
    struct keyspace_moment sent;

    /* The current lease, the time at which its grant was sent, and the revision at which it
     * obtained the lock. */
    int64_t lease;
    uint64_t granted_us;
    int64_t lock_revision;
};

struct keyspace {
    struct swarm *swarm;
    uint32_t shard;

    /* Maps a revision to its struct keyspace_changes. */
    struct nk_map history;
    struct keyspace_moment seen;
    uint32_t last_value;

    /* The time of the first request, and the last time at which a recovery or a restore may have
     * been discarding writes. */
    uint64_t started_us;
    uint64_t unstable_us;
    size_t expired_count;

    /* The last times at which the shard had a leader with a lease, at which it had none or a new
     * one, and at which it had lacked one for longer than a transfer takes. */
    uint64_t led_us;
    uint64_t leaderless_until_us;
    uint64_t interrupted_us;
    raft_term term;

    /* Set if the last client also deletes and replaces the keyspace. Its current import has taken
     * `import_step` as its last step. */
    bool is_replaced;
    uint64_t import_id;
    int import_step;

    struct keyspace_client clients[KEYSPACE_CLIENTS];
    struct keyspace_watcher watchers[KEYSPACE_WATCHERS];
    struct locker lockers[KEYSPACE_LOCKERS];

    /* Element i belongs to the locker's lease with the ID i + 1. */
    struct lock_acquisition *acquisitions;
    size_t acquisition_count;
    size_t acquisition_capacity;

    /* The time at which the last successful Lock call was sent. */
    uint64_t locked_us;

    /* The last time at which a client's grant was rejected because of overload, and whether the
     * lockers have stopped requesting leases to make room for it. */
    uint64_t grant_rejected_us;
    bool lockers_are_idle;
};

/* ---- keyspace_history.c ---- */

struct keyspace_moment keyspace_now(const struct keyspace *keyspace);

/* Records the revision of a response, which must not precede what had been seen at `sent`. */
void keyspace_observe(struct keyspace *keyspace, struct keyspace_moment sent, int64_t revision);

/* Adds a put or a deletion to *changes. */
void keyspace_add_change(struct keyspace *keyspace, const Mvccpb__KeyValue *kv, bool is_deletion,
                         struct keyspace_changes *changes);

/* Records the changes of a revision, which must equal any earlier report of them. */
void keyspace_learn(struct keyspace *keyspace, int64_t revision,
                    const struct keyspace_changes *changes);

/* Returns whether the changes of a revision have been recorded. */
bool keyspace_knows(const struct keyspace *keyspace, int64_t revision);

/* Checks that `range` lists all keys as of `revision`. */
void keyspace_check_range(struct keyspace *keyspace, int64_t revision,
                          const Etcdserverpb__RangeResponse *range);

/* ---- keyspace_watchers.c ---- */

void keyspace_watcher_step(struct keyspace_watcher *watcher);

/* ---- lockers.c ---- */

void locker_step(struct keyspace *keyspace, struct locker *locker);

/* Checks an event of a key of the lock. Returns false if the event belongs to another key. */
bool lockers_observe_event(struct keyspace *keyspace, const Mvccpb__Event *event);
