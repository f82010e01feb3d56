#pragma once

/* System-wide hard limits. Settings can only choose values within these limits. Every queue that is
 * not bounded by a setting has its limit here. The limits on memory are upper bounds, which
 * common/config/memory.c reduces to fit into memory.limit_bytes. */

#include "common/base/units.h"

constexpr size_t NK_KEY_BYTES_MAX = 1024;
constexpr size_t NK_VALUE_BYTES_MAX = 1 * NK_MIB;
constexpr size_t NK_REQUEST_BYTES_MAX = 2 * NK_MIB;
#define NK_IDEMPOTENCY_KEY_BYTES_MAX ((size_t)128)
#define NK_IDEMPOTENCY_TTL_MS_MAX    ((uint64_t)366 * 24 * 3600 * 1000)
#define NK_CLUSTER_ID_BYTES          ((size_t)16)
#define NK_NODE_ID_BYTES_MAX         ((size_t)64)
#define NK_ADDRESS_BYTES_MAX         ((size_t)255)
#define NK_PATH_BYTES_MAX            ((size_t)1024)

/* The largest response, which is the largest message that gRPC clients accept by default. */
constexpr size_t NK_RESPONSE_BYTES_MAX = 4 * NK_MIB;

/* The number of operations in a Batch and in a Txn. */
#define NK_BATCH_OPS_MAX       ((size_t)1000)
#define NK_TXN_OPS_MAX         ((size_t)128)

/* The default and the maximum number of items in a page of a Scan. A page also ends with the item
 * at which it reaches NK_SCAN_PAGE_BYTES. */
#define NK_SCAN_ITEMS_DEFAULT  ((size_t)1000)
#define NK_SCAN_ITEMS_MAX      ((size_t)10000)
#define NK_SCAN_PAGE_BYTES     ((size_t)(1 * NK_MIB))

#define NK_USER_NAME_BYTES_MAX NK_NODE_ID_BYTES_MAX

/* The number of shards that the formats can describe. A backup of 0.9.0 may have this many. */
constexpr uint32_t NK_SHARDS_MAX = 65536;

/* The maximum value of cluster.total_shards. The Raft groups of all shards are created at
 * bootstrap. With many more groups than this, their simultaneous elections can delay heartbeats so
 * much that no election completes. */
constexpr uint32_t NK_CLUSTER_SHARDS_MAX = 8192;

/* The highest replication factor. */
#define NK_REPLICAS_MAX   ((size_t)7)

/* The number of records in the cluster registry, including replaced and removed stores. */
#define NK_STORES_MAX     ((size_t)2048)

/* The maximum length of node.zone. */
#define NK_ZONE_BYTES_MAX ((size_t)64)

/* The size limits of a frame, which carries a batch of requests or replies between processes. A
 * sender closes a batch at the soft limit, but a single request may be as large as the hard
 * limit. */
constexpr size_t NK_FRAME_BYTES_SOFT = 256 * NK_KIB;
constexpr size_t NK_FRAME_BYTES_MAX = 8 * NK_MIB;

/* The memory for the clients of a gateway: its budget and the margins around it. */
#define NK_GATEWAY_CLIENT_BYTES_MAX ((size_t)(2432 * NK_MIB))

/* The limits of the watch protocol (watch.proto): the number of ranges in a poll, the size at which
 * a response is closed, and the size of the events of one log entry. */
#define NK_WATCH_RANGES_MAX         ((size_t)64)
constexpr size_t NK_WATCH_POLL_BYTES_SOFT = 1 * NK_MIB;
constexpr size_t NK_WATCH_ENTRY_BYTES_MAX = 3 * NK_MIB;

/* The limits of a keyspace (keyspace.proto). A client's request has the same limit as in etcd, and
 * the message that carries it to the shardhost may be larger. */
#define NK_KEYSPACE_NAME_BYTES_MAX ((size_t)64)
constexpr size_t NK_KEYSPACE_KEY_BYTES_MAX = 4096;
constexpr size_t NK_ETCD_REQUEST_BYTES_MAX = 1536 * NK_KIB;
constexpr size_t NK_KEYSPACE_PACKED_BYTES_MAX = 1792 * NK_KIB;
#define NK_KEYSPACE_OPS_MAX ((size_t)10000)
constexpr size_t NK_KEYSPACE_PAGE_BYTES_MAX = 1 * NK_MIB;
#define NK_KEYSPACE_CHUNK_KEYS_MAX     ((size_t)512)
#define NK_KEYSPACE_LEASES_MAX         ((size_t)100000)
#define NK_KEYSPACE_LEASE_TTL_S_MAX    ((int64_t)9000000000)

/* The longest key of a keyspace before cluster version 0.12.0. */
#define NK_KEYSPACE_KEY_BYTES_MAX_0_11 ((size_t)1000)

/* The longest key in a shard's tree, which is a keyspace's key with a prefix. */
constexpr size_t NK_TREE_KEY_BYTES_MAX = NK_KEYSPACE_KEY_BYTES_MAX + 32;

/* A recovery assumes that the lost replicas are fewer than this many terms ahead of the survivors
 * or of the Unix time, whichever is higher. A shard with a lower term has never been recovered. */
#define NK_RECOVERY_TERM_MARGIN         ((uint64_t)1 << 20)

/* The revision floor of a shard follows its highest revision, and must remain exact in a double. */
#define NK_KEYSPACE_IMPORT_REVISION_MAX ((int64_t)999999999999999)

/* The number of keys and bytes that one write to a keyspace may read. They bound the time for which
 * a command occupies the event loop. */
#define NK_KEYSPACE_READ_KEYS_MAX       ((size_t)10000)
#define NK_KEYSPACE_READ_BYTES_MAX      ((size_t)(8 * NK_MIB))

/* The number of pending requests in a shardhost, across all shards. */
constexpr size_t NK_SHARDHOST_REQUESTS_MAX = 65536;

/* The total payload size of the requests that a shardhost has not yet applied. */
constexpr size_t NK_SHARDHOST_BYTES_MAX = 256 * NK_MIB;

/* The size of the responses that wait in a shardhost for the send windows of remote gateways. */
#define NK_SHARDHOST_REPLY_BYTES_MAX ((size_t)(256 * NK_MIB))

/* The memory for the iterators of the scans that a shardhost is running. */
#define NK_SHARDHOST_SCAN_BYTES_MAX  ((size_t)(256 * NK_MIB))

/* The memory for the data that a backup or a restore is transferring. */
#define NK_ADMIN_BACKUP_BYTES_MAX    ((size_t)(64 * NK_MIB))

/* How long a change of a node's free space may take to reach the other nodes. Each node measures
 * it once per second, and reports it with its heartbeats. */
#define NK_SPACE_REPORT_AGE_US_MAX   (2 * NK_US_PER_SEC)

/* The maximum number of shards in a CompactShardsRequest. */
#define NK_COMPACT_SHARDS_MAX        ((size_t)64)

/* The size of a group commit. Writes that do not fit are deferred. */
#define NK_GROUP_COMMIT_DIVISOR      8
constexpr size_t NK_GROUP_COMMIT_BYTES_MAX = NK_SHARDHOST_BYTES_MAX / NK_GROUP_COMMIT_DIVISOR;

/* The maximum number and total size of deferred writes. These limits reserve the remaining capacity
 * of the shardhost and the gateways for reads. */
constexpr size_t NK_DEFER_REQUESTS_MAX = 8192;
#define NK_DEFER_DIVISOR 2
constexpr size_t NK_DEFER_BYTES_MAX = NK_SHARDHOST_BYTES_MAX / NK_DEFER_DIVISOR;

/* The number of peers of one process. */
constexpr size_t NK_PEERS_MAX = 4096;

/* The number of frames queued for one peer. */
#define NK_PEER_QUEUE_FRAMES_MAX ((size_t)4096)

/* The number of bytes in flight to one shardhost. */
#define NK_PEER_BYTES_MAX        ((size_t)(2 * NK_MIB))

/* The number of processes in a cluster. */
constexpr size_t NK_MEMBERS_MAX = 1024;

/* The number of jobs queued in one worker lane. */
#define NK_WORKER_JOBS_MAX ((size_t)4096)

/* ---- Relations between the limits ---- */

static_assert(NK_KEY_BYTES_MAX + NK_VALUE_BYTES_MAX < NK_REQUEST_BYTES_MAX,
              "a put of the largest key and value must fit into a request");
static_assert(NK_ETCD_REQUEST_BYTES_MAX < NK_KEYSPACE_PACKED_BYTES_MAX &&
                  NK_KEYSPACE_PACKED_BYTES_MAX < NK_REQUEST_BYTES_MAX,
              "an etcd request grows on its way to the shardhost, and must remain a valid request");
static_assert(NK_KEYSPACE_PAGE_BYTES_MAX + 2 * NK_KEYSPACE_PACKED_BYTES_MAX < NK_FRAME_BYTES_MAX,
              "a frame must hold a full page and an event with its previous value");
static_assert(NK_FRAME_BYTES_SOFT + NK_RESPONSE_BYTES_MAX < NK_FRAME_BYTES_MAX,
              "the largest response must fit into a batch that is not yet closed");
static_assert(NK_WATCH_POLL_BYTES_SOFT + NK_WATCH_ENTRY_BYTES_MAX <= NK_RESPONSE_BYTES_MAX,
              "the events of one entry must fit into a response that is not yet closed");
static_assert(NK_KEY_BYTES_MAX < NK_TREE_KEY_BYTES_MAX, "a native key has a prefix in the tree");
static_assert(NK_REQUEST_BYTES_MAX <= NK_GROUP_COMMIT_BYTES_MAX &&
                  NK_REQUEST_BYTES_MAX <= NK_DEFER_BYTES_MAX,
              "the largest write must be able to wait and to commit");
static_assert(NK_DEFER_REQUESTS_MAX < NK_SHARDHOST_REQUESTS_MAX, "reads need the remainder");
static_assert(NK_CLUSTER_SHARDS_MAX <= NK_SHARDS_MAX, "the formats must describe every shard");
static_assert(NK_MEMBERS_MAX <= NK_PEERS_MAX, "a process must be able to reach all others");
