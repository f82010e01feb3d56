#pragma once

/* The operation table. Each row describes one client operation, and the frontends, validation,
 * authorization, routing, retries and metrics take their behavior from that row. README.md explains
 * how to add an operation. The table is constant, so any thread may read it. */

#include <stdint.h>

#include "proto/norikv/internal/v1/shard.pb-c.h"

enum gateway_permission {
    /* Allows reading the cluster view and the console. */
    GATEWAY_PERMISSION_VIEW,
    GATEWAY_PERMISSION_READ,
    GATEWAY_PERMISSION_WRITE,

    /* Requires both read and write permission for the key. */
    GATEWAY_PERMISSION_READ_WRITE,

    /* Allows using the etcd API, which requires an administrator or a user with a keyspace. */
    GATEWAY_PERMISSION_KEYSPACE,

    /* These apply to the keys of the user's keyspace. Leases require write access to any key. */
    GATEWAY_PERMISSION_KEYSPACE_READ,
    GATEWAY_PERMISSION_KEYSPACE_WRITE,
    GATEWAY_PERMISSION_LEASE,

    /* Requires an operator or an administrator. An operation with this permission must not reveal
     * or change keys or users, delete backups, or select a backup target. */
    GATEWAY_PERMISSION_OPERATE,
    GATEWAY_PERMISSION_ADMIN,

    /* For an operation that can reveal, change or discard any keyspace or its backups. Requires an
     * administrator, who may be anonymous only if the cluster has never had a tenant. */
    GATEWAY_PERMISSION_ALL_KEYSPACES,

    /* Requires an administrator other than the anonymous user. */
    GATEWAY_PERMISSION_MANAGE_USERS,
};

static inline bool gateway_permission_is_for_keyspace(enum gateway_permission permission)
{
    return permission >= GATEWAY_PERMISSION_KEYSPACE && permission <= GATEWAY_PERMISSION_LEASE;
}

static inline bool gateway_permission_is_for_native_keys(enum gateway_permission permission)
{
    return permission >= GATEWAY_PERMISSION_READ && permission <= GATEWAY_PERMISSION_READ_WRITE;
}

/* Whether a request may be sent again when the outcome of an attempt is unknown. */
enum gateway_retry_class {
    /* Repeating the request has no additional effect. */
    GATEWAY_RETRY_IDEMPOTENT,

    /* The request may be repeated only if it has a key or token that lets the receiver detect
     * duplicates. For a write, the client supplies an idempotency key. For an Admin call, the admin
     * proxy adds a token. */
    GATEWAY_RETRY_NEEDS_KEY,
};

/* The module that serves a request. An operation that spans several shards or streams its response
 * needs a new handler, which loop.c calls from accept_request and cancel_request. */
enum gateway_handler {
    /* routing/dispatcher.h sends the request to one shard. */
    GATEWAY_HANDLER_DISPATCHER,

    /* api/batch.h submits each operation of the request to the dispatcher. */
    GATEWAY_HANDLER_BATCH,

    /* api/admin_proxy.h forwards the request to the active admin process. */
    GATEWAY_HANDLER_ADMIN_PROXY,

    /* api/ok_to_stop.h computes the response in the gateway. */
    GATEWAY_HANDLER_OK_TO_STOP,

    /* api/problem_queries.h combines the gateway's reports with those of the admin process. */
    GATEWAY_HANDLER_PROBLEMS,

    /* api/load.h queries every shardhost and adds up their reports. */
    GATEWAY_HANDLER_LOAD,

    /* etcd/usage_query.h joins the list of keyspaces with the counters of every shardhost. */
    GATEWAY_HANDLER_USAGE,

    /* api/scans.h reads several shards and merges their keys. */
    GATEWAY_HANDLER_SCAN,

    /* etcd/calls.h converts the request into requests for a keyspace. */
    GATEWAY_HANDLER_ETCD,

    /* etcd/elections.h builds a lock or an election from requests of the etcd API. */
    GATEWAY_HANDLER_ELECTIONS,

    /* etcd/keyspaces.h lists, changes or imports keyspaces. */
    GATEWAY_HANDLER_KEYSPACES,

    /* auth/authorizer.h checks the permission, and the response is empty. */
    GATEWAY_HANDLER_AUTHORIZER,
};

/* Selects the function in validation.h that the dispatcher applies to a request. */
enum gateway_validation {
    /* The request has no message, or its handler is responsible for validating it. */
    GATEWAY_VALIDATE_NONE,
    GATEWAY_VALIDATE_KEY_VALUE,
    GATEWAY_VALIDATE_TXN,
    GATEWAY_VALIDATE_TRANSFER,
    GATEWAY_VALIDATE_ACCEPT,
    GATEWAY_VALIDATE_ANY_SHARD,
    GATEWAY_VALIDATE_NODE,
};

/* How the dispatcher selects the shard of a request. */
enum gateway_routing {
    /* The dispatcher does not serve this operation. */
    GATEWAY_ROUTE_NONE,

    /* The request goes to the shard that owns its key. */
    GATEWAY_ROUTE_KEY,

    /* The request is sent to the shard specified in its message, or to shard 0 if it has no
     * message. */
    GATEWAY_ROUTE_SHARD,

    /* Any shardhost can serve the request, so it goes to the first shard that has a leader. */
    GATEWAY_ROUTE_ANY,
};

/* The protobuf field numbers of a key-value request. The number is 0 if there is no such field. */
struct gateway_request_fields {
    uint8_t key;
    uint8_t value;
    uint8_t delta;
    uint8_t ttl_ms;
    uint8_t keep_ttl;
    uint8_t idempotency_key;
    uint8_t retry_until_ms;
    uint8_t if_match;
    uint8_t consistency;
};

struct gateway_operation {
    enum gateway_permission permission;
    enum gateway_retry_class retry;
    enum gateway_handler handler;

    /* The method's name and its full gRPC path. Both are NULL for an internal operation. */
    const char *name;
    const char *grpc_path;

    /* The HTTP method under /kv/, or NULL if the operation is available only through gRPC. */
    const char *http_method;

    enum gateway_validation validation;
    struct gateway_request_fields fields;
    enum gateway_routing routing;
    Norikv__Internal__V1__ShardOp shard_op;

    /* The "operation" label of the request metrics, or NULL if requests are not counted. */
    const char *metric_label;

    /* The response field that is set if the key existed, or 0 if there is no such field. */
    uint8_t found_field;

    /* The request field that identifies the subject of an Admin call in the audit log, or 0. */
    uint8_t audit_field;
};

/* clang-format off */
#define GATEWAY_METHOD(service, method) \
    .name = #method, .grpc_path = "/norikv.v1." #service "/" #method
#define GATEWAY_ETCD_METHOD(service, method) \
    .name = #method, .grpc_path = "/etcdserverpb." #service "/" #method
#define GATEWAY_ELECTION_METHOD(package, service, method) \
    .name = #method, .grpc_path = "/" #package "." #service "/" #method
#define GATEWAY_SHARD_OP(op) .shard_op = NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_##op

/* Each row is ROW(identifier, permission, retry class, handler, other fields...). The first four
 * columns are positional, so a row that omits one of them does not compile. */
#define GATEWAY_OPERATIONS(ROW) \
    ROW(PUT, WRITE, NEEDS_KEY, DISPATCHER, GATEWAY_METHOD(Kv, Put), .http_method = "PUT", \
        .validation = GATEWAY_VALIDATE_KEY_VALUE, \
        .fields = {.key = 1, .value = 2, .ttl_ms = 3, .idempotency_key = 4, .if_match = 5, \
                   .retry_until_ms = 6, .keep_ttl = 7}, \
        .routing = GATEWAY_ROUTE_KEY, GATEWAY_SHARD_OP(PUT), .metric_label = "put") \
    ROW(GET, READ, IDEMPOTENT, DISPATCHER, GATEWAY_METHOD(Kv, Get), .http_method = "GET", \
        .validation = GATEWAY_VALIDATE_KEY_VALUE, .fields = {.key = 1, .consistency = 2}, \
        .routing = GATEWAY_ROUTE_KEY, GATEWAY_SHARD_OP(GET), .metric_label = "get", \
        .found_field = 2) \
    ROW(DELETE, WRITE, NEEDS_KEY, DISPATCHER, GATEWAY_METHOD(Kv, Delete), .http_method = "DELETE", \
        .validation = GATEWAY_VALIDATE_KEY_VALUE, \
        .fields = {.key = 1, .idempotency_key = 2, .if_match = 3, .retry_until_ms = 4}, \
        .routing = GATEWAY_ROUTE_KEY, GATEWAY_SHARD_OP(DELETE), .metric_label = "delete", \
        .found_field = 1) \
    ROW(INCREMENT, READ_WRITE, NEEDS_KEY, DISPATCHER, GATEWAY_METHOD(Kv, Increment), \
        .validation = GATEWAY_VALIDATE_KEY_VALUE, .http_method = "POST", \
        .fields = {.key = 1, .delta = 2, .ttl_ms = 3, .idempotency_key = 4, .retry_until_ms = 5}, \
        .routing = GATEWAY_ROUTE_KEY, GATEWAY_SHARD_OP(INCREMENT), .metric_label = "increment") \
    ROW(TOUCH, WRITE, NEEDS_KEY, DISPATCHER, GATEWAY_METHOD(Kv, Touch), .http_method = "PATCH", \
        .validation = GATEWAY_VALIDATE_KEY_VALUE, \
        .fields = {.key = 1, .ttl_ms = 2, .idempotency_key = 3, .if_match = 4, \
                   .retry_until_ms = 5}, \
        .routing = GATEWAY_ROUTE_KEY, GATEWAY_SHARD_OP(TOUCH), .metric_label = "touch", \
        .found_field = 1) \
    \
    /* Each operation of a Txn is authorized by its own row. The dispatcher serves a Txn that */ \
    /* stores nothing as a TXN_READ, which clients cannot submit directly. */ \
    ROW(TXN, READ_WRITE, NEEDS_KEY, DISPATCHER, GATEWAY_METHOD(Kv, Txn), \
        .validation = GATEWAY_VALIDATE_TXN, .fields = {.idempotency_key = 2, .retry_until_ms = 3}, \
        .routing = GATEWAY_ROUTE_KEY, GATEWAY_SHARD_OP(TXN), .metric_label = "txn") \
    ROW(TXN_READ, READ, IDEMPOTENT, DISPATCHER, GATEWAY_SHARD_OP(TXN_READ)) \
    \
    ROW(GET_TIME, VIEW, IDEMPOTENT, DISPATCHER, GATEWAY_METHOD(Kv, GetTime), \
        .routing = GATEWAY_ROUTE_ANY, GATEWAY_SHARD_OP(GET_TIME)) \
    \
    /* Each operation of a batch has the permission and the retry class of its own row. */ \
    ROW(BATCH, VIEW, NEEDS_KEY, BATCH, GATEWAY_METHOD(Kv, Batch), .metric_label = "batch") \
    \
    /* A check occurs only inside a Txn, and is never submitted as a request. */ \
    ROW(CHECK, READ, IDEMPOTENT, DISPATCHER, .fields = {.key = 1, .if_match = 2}) \
    \
    /* A scan reads the shards of each shardhost with one internal SCAN_SHARDS request. */ \
    ROW(SCAN, READ, IDEMPOTENT, SCAN, GATEWAY_METHOD(Kv, Scan), \
        .metric_label = "scan", .found_field = 1) \
    ROW(SCAN_SHARDS, READ, IDEMPOTENT, DISPATCHER, GATEWAY_SHARD_OP(SCAN)) \
    \
    /* Key watches (watch/feed.h) submit polls as internal requests. */ \
    ROW(WATCH_POLL, READ, IDEMPOTENT, DISPATCHER, GATEWAY_SHARD_OP(WATCH_POLL)) \
    ROW(WATCH_WAKE, READ, IDEMPOTENT, DISPATCHER, GATEWAY_SHARD_OP(WATCH_WAKE)) \
    \
    /* The etcd API. ETCD_WATCH and ETCD_LEASE_KEEP_ALIVE are the messages of its two streams. */ \
    /* ETCD_RANGE_STREAM and ETCD_SNAPSHOT are one page of their streams. */ \
    ROW(ETCD_RANGE, KEYSPACE, IDEMPOTENT, ETCD, GATEWAY_ETCD_METHOD(KV, Range), \
        .metric_label = "etcd_range", .found_field = 4) \
    ROW(ETCD_RANGE_STREAM, KEYSPACE, IDEMPOTENT, ETCD, .metric_label = "etcd_range_stream") \
    ROW(ETCD_PUT, KEYSPACE, NEEDS_KEY, ETCD, GATEWAY_ETCD_METHOD(KV, Put), \
        .metric_label = "etcd_put") \
    ROW(ETCD_DELETE_RANGE, KEYSPACE, NEEDS_KEY, ETCD, GATEWAY_ETCD_METHOD(KV, DeleteRange), \
        .metric_label = "etcd_delete_range") \
    ROW(ETCD_TXN, KEYSPACE, NEEDS_KEY, ETCD, GATEWAY_ETCD_METHOD(KV, Txn), \
        .metric_label = "etcd_txn") \
    ROW(ETCD_COMPACT, KEYSPACE, NEEDS_KEY, ETCD, GATEWAY_ETCD_METHOD(KV, Compact)) \
    ROW(ETCD_WATCH, KEYSPACE, NEEDS_KEY, ETCD, .routing = GATEWAY_ROUTE_NONE) \
    ROW(ETCD_LEASE_GRANT, LEASE, NEEDS_KEY, ETCD, GATEWAY_ETCD_METHOD(Lease, LeaseGrant), \
        .metric_label = "etcd_lease_grant") \
    ROW(ETCD_LEASE_REVOKE, LEASE, NEEDS_KEY, ETCD, GATEWAY_ETCD_METHOD(Lease, LeaseRevoke)) \
    ROW(ETCD_LEASE_KEEP_ALIVE, LEASE, IDEMPOTENT, ETCD, .metric_label = "etcd_keep_alive") \
    ROW(ETCD_LEASE_TIME_TO_LIVE, KEYSPACE, IDEMPOTENT, ETCD, \
        GATEWAY_ETCD_METHOD(Lease, LeaseTimeToLive)) \
    ROW(ETCD_LEASE_LEASES, KEYSPACE, IDEMPOTENT, ETCD, GATEWAY_ETCD_METHOD(Lease, LeaseLeases)) \
    ROW(ETCD_MEMBER_LIST, KEYSPACE, IDEMPOTENT, ETCD, GATEWAY_ETCD_METHOD(Cluster, MemberList)) \
    ROW(ETCD_STATUS, KEYSPACE, IDEMPOTENT, ETCD, GATEWAY_ETCD_METHOD(Maintenance, Status)) \
    ROW(ETCD_ALARM, KEYSPACE, IDEMPOTENT, ETCD, GATEWAY_ETCD_METHOD(Maintenance, Alarm)) \
    ROW(ETCD_DEFRAGMENT, KEYSPACE, IDEMPOTENT, ETCD, GATEWAY_ETCD_METHOD(Maintenance, Defragment)) \
    ROW(ETCD_SNAPSHOT, KEYSPACE, IDEMPOTENT, ETCD, .metric_label = "etcd_snapshot") \
    ROW(ETCD_AUTHENTICATE, KEYSPACE, IDEMPOTENT, ETCD, GATEWAY_ETCD_METHOD(Auth, Authenticate)) \
    \
    /* The steps of these methods are authorized by their own rows. ETCD_OBSERVE is a stream. */ \
    ROW(ETCD_LOCK, KEYSPACE, NEEDS_KEY, ELECTIONS, \
        GATEWAY_ELECTION_METHOD(v3lockpb, Lock, Lock)) \
    ROW(ETCD_UNLOCK, KEYSPACE, NEEDS_KEY, ELECTIONS, \
        GATEWAY_ELECTION_METHOD(v3lockpb, Lock, Unlock)) \
    ROW(ETCD_CAMPAIGN, KEYSPACE, NEEDS_KEY, ELECTIONS, \
        GATEWAY_ELECTION_METHOD(v3electionpb, Election, Campaign)) \
    ROW(ETCD_PROCLAIM, KEYSPACE, NEEDS_KEY, ELECTIONS, \
        GATEWAY_ELECTION_METHOD(v3electionpb, Election, Proclaim)) \
    ROW(ETCD_RESIGN, KEYSPACE, NEEDS_KEY, ELECTIONS, \
        GATEWAY_ELECTION_METHOD(v3electionpb, Election, Resign)) \
    ROW(ETCD_LEADER, KEYSPACE, IDEMPOTENT, ELECTIONS, \
        GATEWAY_ELECTION_METHOD(v3electionpb, Election, Leader)) \
    ROW(ETCD_OBSERVE, KEYSPACE, IDEMPOTENT, ELECTIONS, .routing = GATEWAY_ROUTE_NONE) \
    \
    ROW(LIST_KEYSPACES, OPERATE, IDEMPOTENT, KEYSPACES, GATEWAY_METHOD(Admin, ListKeyspaces)) \
    ROW(READ_KEYSPACE, ALL_KEYSPACES, IDEMPOTENT, KEYSPACES, \
        GATEWAY_METHOD(Admin, ReadKeyspace), .audit_field = 1) \
    ROW(EXPORT_KEYSPACE, ALL_KEYSPACES, IDEMPOTENT, KEYSPACES, \
        GATEWAY_METHOD(Admin, ExportKeyspace), .audit_field = 1) \
    ROW(CREATE_KEYSPACE, ALL_KEYSPACES, NEEDS_KEY, KEYSPACES, \
        GATEWAY_METHOD(Admin, CreateKeyspace), .audit_field = 1) \
    ROW(SET_KEYSPACE, ALL_KEYSPACES, NEEDS_KEY, KEYSPACES, \
        GATEWAY_METHOD(Admin, SetKeyspace), .audit_field = 1) \
    ROW(DELETE_KEYSPACE, ALL_KEYSPACES, NEEDS_KEY, KEYSPACES, \
        GATEWAY_METHOD(Admin, DeleteKeyspace), .audit_field = 1) \
    ROW(IMPORT_KEYSPACE, ALL_KEYSPACES, IDEMPOTENT, KEYSPACES, \
        GATEWAY_METHOD(Admin, ImportKeyspace), .audit_field = 1) \
    \
    /* The etcd API submits these as internal requests (etcd/keyspace_client.h). */ \
    ROW(KEYSPACE_WRITE, KEYSPACE, NEEDS_KEY, DISPATCHER, GATEWAY_SHARD_OP(KEYSPACE_WRITE)) \
    ROW(KEYSPACE_READ, KEYSPACE, IDEMPOTENT, DISPATCHER, GATEWAY_SHARD_OP(KEYSPACE_READ)) \
    ROW(KEYSPACE_POLL, KEYSPACE, IDEMPOTENT, DISPATCHER, GATEWAY_SHARD_OP(KEYSPACE_POLL)) \
    \
    /* These calls send one internal LOAD_REPORT request to each shardhost. */ \
    ROW(GET_LOAD, VIEW, IDEMPOTENT, LOAD, GATEWAY_METHOD(Admin, GetLoad)) \
    ROW(GET_HOT_KEYS, ADMIN, IDEMPOTENT, LOAD, GATEWAY_METHOD(Admin, GetHotKeys)) \
    ROW(LOAD_REPORT, READ, IDEMPOTENT, DISPATCHER, GATEWAY_SHARD_OP(LOAD_REPORT)) \
    \
    /* The handler confines a tenant to its keyspace. An update is sent to one node, so it is */ \
    /* never repeated, although the dispatcher accepts only idempotent rows for that. */ \
    ROW(GET_USAGE, VIEW, IDEMPOTENT, USAGE, GATEWAY_METHOD(Admin, GetUsage)) \
    ROW(USAGE_REPORT, READ, IDEMPOTENT, DISPATCHER, GATEWAY_SHARD_OP(USAGE_REPORT)) \
    ROW(USAGE_UPDATE, READ, IDEMPOTENT, DISPATCHER, GATEWAY_SHARD_OP(USAGE_UPDATE)) \
    \
    /* Only the gateway itself submits the probe of shard 0, so the probe skips authorization. */ \
    ROW(PROBE, VIEW, IDEMPOTENT, DISPATCHER, \
        .routing = GATEWAY_ROUTE_SHARD, GATEWAY_SHARD_OP(PROBE)) \
    \
    /* The HTTP frontend submits this operation for a page that must wait for the user list. */ \
    ROW(AUTHORIZE_VIEW, VIEW, IDEMPOTENT, AUTHORIZER, .routing = GATEWAY_ROUTE_NONE) \
    \
    ROW(TRANSFER, OPERATE, IDEMPOTENT, DISPATCHER, GATEWAY_METHOD(Admin, TransferShard), \
        .validation = GATEWAY_VALIDATE_TRANSFER, .routing = GATEWAY_ROUTE_SHARD, \
        GATEWAY_SHARD_OP(TRANSFER), .audit_field = 1) \
    ROW(TRANSFER_NODE, OPERATE, IDEMPOTENT, DISPATCHER, GATEWAY_METHOD(Admin, TransferNode), \
        .validation = GATEWAY_VALIDATE_NODE, .routing = GATEWAY_ROUTE_ANY, \
        GATEWAY_SHARD_OP(TRANSFER_NODE), .audit_field = 1) \
    ROW(RELEASE_DATA, ALL_KEYSPACES, IDEMPOTENT, DISPATCHER, GATEWAY_METHOD(Admin, ReleaseData), \
        .validation = GATEWAY_VALIDATE_NODE, .routing = GATEWAY_ROUTE_ANY, \
        GATEWAY_SHARD_OP(RELEASE_DATA), .audit_field = 1) \
    ROW(REMOVE_NODE, OPERATE, IDEMPOTENT, DISPATCHER, GATEWAY_METHOD(Admin, RemoveNode), \
        .validation = GATEWAY_VALIDATE_NODE, .routing = GATEWAY_ROUTE_ANY, \
        GATEWAY_SHARD_OP(REMOVE_NODE), .audit_field = 1) \
    ROW(OK_TO_STOP, OPERATE, IDEMPOTENT, OK_TO_STOP, GATEWAY_METHOD(Admin, OkToStop)) \
    \
    ROW(DECOMMISSION_NODE, OPERATE, IDEMPOTENT, DISPATCHER, \
        GATEWAY_METHOD(Admin, DecommissionNode), .validation = GATEWAY_VALIDATE_NODE, \
        .routing = GATEWAY_ROUTE_ANY, GATEWAY_SHARD_OP(DECOMMISSION_NODE), .audit_field = 1) \
    ROW(SET_REPLICATION_FACTOR, ADMIN, IDEMPOTENT, DISPATCHER, \
        GATEWAY_METHOD(Admin, SetReplicationFactor), \
        .routing = GATEWAY_ROUTE_ANY, GATEWAY_SHARD_OP(SET_REPLICATION_FACTOR), .audit_field = 1) \
    ROW(SET_IDEMPOTENCY_TTL, ADMIN, IDEMPOTENT, DISPATCHER, \
        GATEWAY_METHOD(Admin, SetIdempotencyTtl), \
        .routing = GATEWAY_ROUTE_ANY, GATEWAY_SHARD_OP(SET_IDEMPOTENCY_TTL), .audit_field = 1) \
    ROW(PAUSE_PLACEMENT, OPERATE, IDEMPOTENT, DISPATCHER, GATEWAY_METHOD(Admin, PausePlacement), \
        .routing = GATEWAY_ROUTE_ANY, GATEWAY_SHARD_OP(PAUSE_PLACEMENT), .audit_field = 1) \
    ROW(HOLD_CLUSTER_VERSION, OPERATE, IDEMPOTENT, DISPATCHER, \
        GATEWAY_METHOD(Admin, HoldClusterVersion), \
        .routing = GATEWAY_ROUTE_ANY, GATEWAY_SHARD_OP(HOLD_CLUSTER_VERSION)) \
    ROW(RELEASE_CLUSTER_VERSION, ADMIN, IDEMPOTENT, DISPATCHER, \
        GATEWAY_METHOD(Admin, ReleaseClusterVersion), \
        .routing = GATEWAY_ROUTE_ANY, GATEWAY_SHARD_OP(RELEASE_CLUSTER_VERSION)) \
    ROW(GET_PROBLEMS, VIEW, IDEMPOTENT, PROBLEMS, GATEWAY_METHOD(Admin, GetProblems)) \
    ROW(GET_PLACEMENT, VIEW, IDEMPOTENT, ADMIN_PROXY, GATEWAY_METHOD(Admin, GetPlacement)) \
    ROW(RECOVER, ALL_KEYSPACES, IDEMPOTENT, ADMIN_PROXY, GATEWAY_METHOD(Admin, Recover)) \
    ROW(ACCEPT_SHARD, ALL_KEYSPACES, IDEMPOTENT, DISPATCHER, GATEWAY_METHOD(Admin, AcceptShard), \
        .validation = GATEWAY_VALIDATE_ACCEPT, .routing = GATEWAY_ROUTE_SHARD, \
        GATEWAY_SHARD_OP(ACCEPT), .audit_field = 1) \
    ROW(COMPARE_SHARD, OPERATE, IDEMPOTENT, DISPATCHER, GATEWAY_METHOD(Admin, CompareShard), \
        .validation = GATEWAY_VALIDATE_ANY_SHARD, .routing = GATEWAY_ROUTE_SHARD, \
        GATEWAY_SHARD_OP(COMPARE_SHARD), .audit_field = 1) \
    ROW(LIST_REPLICA_RECORDS, ALL_KEYSPACES, IDEMPOTENT, DISPATCHER, \
        GATEWAY_METHOD(Admin, ListReplicaRecords), .validation = GATEWAY_VALIDATE_ANY_SHARD, \
        .routing = GATEWAY_ROUTE_SHARD, GATEWAY_SHARD_OP(LIST_REPLICA_RECORDS), .audit_field = 1) \
    \
    ROW(SNAPSHOT_SHARD, OPERATE, NEEDS_KEY, ADMIN_PROXY, \
        GATEWAY_METHOD(Admin, SnapshotShard), .audit_field = 1) \
    ROW(CREATE_BACKUP, OPERATE, NEEDS_KEY, ADMIN_PROXY, \
        GATEWAY_METHOD(Admin, CreateBackup), .audit_field = 2) \
    ROW(LIST_BACKUPS, OPERATE, IDEMPOTENT, ADMIN_PROXY, GATEWAY_METHOD(Admin, ListBackups)) \
    ROW(DESCRIBE_BACKUP, OPERATE, IDEMPOTENT, ADMIN_PROXY, \
        GATEWAY_METHOD(Admin, DescribeBackup), .audit_field = 2) \
    ROW(VERIFY_BACKUP, OPERATE, NEEDS_KEY, ADMIN_PROXY, \
        GATEWAY_METHOD(Admin, VerifyBackup), .audit_field = 2) \
    ROW(DELETE_BACKUP, ALL_KEYSPACES, NEEDS_KEY, ADMIN_PROXY, \
        GATEWAY_METHOD(Admin, DeleteBackup), .audit_field = 2) \
    ROW(RESUME_BACKUP_DELETION, ALL_KEYSPACES, NEEDS_KEY, ADMIN_PROXY, \
        GATEWAY_METHOD(Admin, ResumeBackupDeletion)) \
    ROW(GET_BACKUP_STATUS, VIEW, IDEMPOTENT, ADMIN_PROXY, GATEWAY_METHOD(Admin, GetBackupStatus)) \
    ROW(RESTORE, ALL_KEYSPACES, NEEDS_KEY, ADMIN_PROXY, \
        GATEWAY_METHOD(Admin, Restore), .audit_field = 2) \
    ROW(COMPACT_SHARDS, OPERATE, NEEDS_KEY, ADMIN_PROXY, GATEWAY_METHOD(Admin, CompactShards)) \
    ROW(GET_OPERATION, OPERATE, IDEMPOTENT, ADMIN_PROXY, \
        GATEWAY_METHOD(Admin, GetOperation), .audit_field = 1) \
    ROW(LIST_OPERATIONS, OPERATE, IDEMPOTENT, ADMIN_PROXY, GATEWAY_METHOD(Admin, ListOperations)) \
    ROW(CANCEL_OPERATION, ALL_KEYSPACES, NEEDS_KEY, ADMIN_PROXY, \
        GATEWAY_METHOD(Admin, CancelOperation), .audit_field = 1) \
    ROW(PUT_SCHEDULE, ALL_KEYSPACES, NEEDS_KEY, ADMIN_PROXY, \
        GATEWAY_METHOD(Admin, PutSchedule), .audit_field = 1) \
    ROW(DELETE_SCHEDULE, ALL_KEYSPACES, NEEDS_KEY, ADMIN_PROXY, \
        GATEWAY_METHOD(Admin, DeleteSchedule), .audit_field = 1) \
    ROW(LIST_SCHEDULES, OPERATE, IDEMPOTENT, ADMIN_PROXY, GATEWAY_METHOD(Admin, ListSchedules)) \
    ROW(ADD_USER, MANAGE_USERS, NEEDS_KEY, ADMIN_PROXY, \
        GATEWAY_METHOD(Admin, AddUser), .audit_field = 1) \
    ROW(SET_USER, MANAGE_USERS, NEEDS_KEY, ADMIN_PROXY, \
        GATEWAY_METHOD(Admin, SetUser), .audit_field = 1) \
    ROW(ROTATE_USER, MANAGE_USERS, NEEDS_KEY, ADMIN_PROXY, \
        GATEWAY_METHOD(Admin, RotateUser), .audit_field = 1) \
    ROW(CHANGE_ISSUERS, MANAGE_USERS, NEEDS_KEY, ADMIN_PROXY, \
        GATEWAY_METHOD(Admin, ChangeIssuers)) \
    ROW(REMOVE_USER, MANAGE_USERS, NEEDS_KEY, ADMIN_PROXY, \
        GATEWAY_METHOD(Admin, RemoveUser), .audit_field = 1) \
    ROW(LIST_USERS, MANAGE_USERS, IDEMPOTENT, ADMIN_PROXY, GATEWAY_METHOD(Admin, ListUsers))
/* clang-format on */

/* Identifies a row of the table. The values are never stored or sent. */
enum gateway_op {
    GATEWAY_OP_NONE,
#define GATEWAY_OP_ENUMERATOR(id, ...) GATEWAY_OP_##id,
    GATEWAY_OPERATIONS(GATEWAY_OP_ENUMERATOR)
#undef GATEWAY_OP_ENUMERATOR
        GATEWAY_OP_END,
};

/* The first operation, for loops that end at GATEWAY_OP_END. */
#define GATEWAY_OP_FIRST (GATEWAY_OP_NONE + 1)

/* Returns the row of an operation. */
const struct gateway_operation *gateway_operation_of(enum gateway_op op);

/* Returns whether the operation is administrative. Such calls are recorded in the audit log. */
bool gateway_op_is_admin(enum gateway_op op);

/* Returns whether a request may wait for other clients for any length of time. */
static inline bool gateway_op_is_lasting(enum gateway_op op)
{
    return op == GATEWAY_OP_ETCD_LOCK || op == GATEWAY_OP_ETCD_CAMPAIGN;
}
