#pragma once

/* Reads the live keys and the leases from a snapshot of etcd 3.4 to 3.7, or from the file
 * member/snap/db of a stopped member. A snapshot is a copy of that file, followed by its SHA-256
 * hash.
 *
 * The functions that return false append the cause to `reason`. */

#include "proto/etcd/v3/mvcc.pb-c.h"

#include "bolt.h"

/* With this value of `records_per_pass`, opening a snapshot needs up to 384 MiB, plus one bit for
 * each record. */
#define ETCD_SNAPSHOT_RECORDS_PER_PASS ((uint32_t)1 << 24)

struct etcd_snapshot_options {
    /* etcd stores one record for each change of a key. The search for the live keys reads the file
     * once for each this many records. */
    uint32_t records_per_pass;

    /* Unless this is empty, the snapshot appears to have only the keys that start with it, and only
     * the leases of those keys. */
    struct nk_bytes prefix;

    /* Called frequently during etcd_snapshot_open. `percent` is negative if it is unknown. */
    void (*on_progress)(void *ctx, const char *step, int percent);
    void *ctx;
};

struct etcd_snapshot_lease {
    int64_t id;

    /* The TTL with which the lease was granted. */
    int64_t ttl_s;
};

struct etcd_snapshot {
    /* False for a db file. */
    bool has_checksum;

    /* Set if etcd required its clients to authenticate. */
    bool has_authentication;

    /* The number of members in etcd's cluster. The file contains the state of only one of them. */
    size_t member_count;

    /* The revision of etcd, which can be higher than that of every live key. */
    int64_t revision;
    uint32_t key_count;

    /* In the order of their IDs as unsigned numbers. */
    struct etcd_snapshot_lease *leases;
    size_t lease_count;

    /* The remaining fields are private. Bit N of `live_bits` is set if record N is a live key. */
    struct bolt_file file;
    uint32_t record_count;
    uint8_t *live_bits;
};

/* Receives a key, which is valid during the call. Returns false to fail the visit. */
typedef bool etcd_snapshot_visit_fn(void *ctx, const Mvccpb__KeyValue *kv);

/* Verifies the file and finds its live keys. Fails if the file records that its data is corrupt or
 * has a newer format. `fd` is borrowed until etcd_snapshot_deinit, which the caller must also call
 * after a failure. */
bool etcd_snapshot_open(struct etcd_snapshot *snapshot, int fd,
                        const struct etcd_snapshot_options *options, struct nk_text *reason);
void etcd_snapshot_deinit(struct etcd_snapshot *snapshot);

/* Calls `visit` for each live key in the order of the revisions. The key is not empty, and its
 * revisions and version are consistent. If `visit` fails, `reason` is not changed. */
bool etcd_snapshot_visit(const struct etcd_snapshot *snapshot, etcd_snapshot_visit_fn *visit,
                         void *ctx, struct nk_text *reason);

/* Returns the TTL of a lease, or 0 if the snapshot has no such lease. */
int64_t etcd_snapshot_lease_ttl_s(const struct etcd_snapshot *snapshot, int64_t id);
