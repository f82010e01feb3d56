#include "services/shardhost/api/operations.h"

#include "proto/wire.h"
#include "services/shardhost/api/backup_ops.h"
#include "services/shardhost/api/comparison_ops.h"
#include "services/shardhost/api/get.h"
#include "services/shardhost/api/health_report.h"
#include "services/shardhost/api/keyspace.h"
#include "services/shardhost/api/load.h"
#include "services/shardhost/api/placement_ops.h"
#include "services/shardhost/api/recovery_ops.h"
#include "services/shardhost/api/release_data.h"
#include "services/shardhost/api/remove_node.h"
#include "services/shardhost/api/retry_window.h"
#include "services/shardhost/api/scan.h"
#include "services/shardhost/api/leader_transfer.h"
#include "services/shardhost/api/watch_poll.h"
#include "services/shardhost/api/txn_read.h"
#include "services/shardhost/api/write.h"
#include "services/shardhost/replica/keyspace_usage.h"

#define OP(name) NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_##name

static struct nk_bytes body_of(const Norikv__Internal__V1__ShardRequest *request)
{
    return nk_bytes_of(request->request.data, request->request.len);
}

/* Returns the shard of a request whose first field is a shard ID. A gateway addresses a request for
 * the system shard to shard 0. */
static uint32_t find_named_shard(struct host *host,
                                 const Norikv__Internal__V1__ShardRequest *request)
{
    uint32_t shard;
    return wire_find_u32(body_of(request), 1, &shard) && shard == host->total_shards
               ? shard
               : request->shard;
}

static void serve_positions(struct host *host, struct caller caller,
                            const Norikv__Internal__V1__ShardRequest *request)
{
    health_report_serve(host, caller, body_of(request));
}

static void serve_remove_node(struct host *host, struct caller caller,
                              const Norikv__Internal__V1__ShardRequest *request)
{
    remove_node_serve(host, caller, request->token, body_of(request));
}

static void serve_transfer_node(struct host *host, struct caller caller,
                                const Norikv__Internal__V1__ShardRequest *request)
{
    leader_transfer_serve_node(host, caller, body_of(request));
}

static void serve_read_point(const struct request *request)
{
    backup_ops_prepare_read_point(request);
    get_serve(request);
}

/* A command that has waited for the log has been admitted, either here or as the acceptance of a
 * shard (recovery_ops.c). */
static void serve_restore(const struct request *request)
{
    if (request_has_awaited(request, SCHEDULER_LOG) || backup_ops_admit_restore(request)) {
        write_serve(request);
    }
}

static const struct operation operations[] = {
    [OP(NONE)] = {0},
    [OP(PUT)] = {.serve_replica = write_serve, .from_client = true},
    [OP(GET)] = {.serve_replica = get_serve, .from_client = true},
    [OP(DELETE)] = {.serve_replica = write_serve, .from_client = true},
    [OP(INCREMENT)] = {.serve_replica = write_serve, .from_client = true},
    [OP(TOUCH)] = {.serve_replica = write_serve, .from_client = true},
    [OP(TXN)] = {.serve_replica = write_serve, .from_client = true},
    [OP(TXN_READ)] = {.serve_replica = txn_read_serve, .from_client = true},
    [OP(SCAN)] = {.serve_replica = scan_serve, .from_client = true},
    [OP(KEYSPACE_WRITE)] = {.serve_replica = keyspace_api_serve_write, .from_client = true},
    [OP(KEYSPACE_READ)] = {.serve_replica = keyspace_api_serve_read, .from_client = true},
    [OP(KEYSPACE_POLL)] = {.serve_replica = keyspace_api_serve_read},
    [OP(PROBE)] = {.serve_replica = get_serve},
    [OP(READ_POINT)] = {.serve_replica = serve_read_point},
    [OP(RESTORE)] = {.serve_replica = serve_restore},
    [OP(ACCEPT)] = {.serve_replica = recovery_ops_accept, .find_shard = find_named_shard},
    [OP(COMPARE_SHARD)] = {.serve_replica = comparison_ops_compare, .find_shard = find_named_shard},
    [OP(LIST_REPLICA_RECORDS)] = {.serve_replica = comparison_ops_list_records,
                                  .find_shard = find_named_shard},
    [OP(TRANSFER)] = {.serve_replica = leader_transfer_serve_shard},
    [OP(TRANSFER_NODE)] = {.serve_host = serve_transfer_node},
    [OP(RELEASE_DATA)] = {.serve_host = release_data_serve},
    [OP(REMOVE_NODE)] = {.serve_host = serve_remove_node},
    [OP(DECOMMISSION_NODE)] = {.serve_host = placement_ops_decommission},
    [OP(SET_REPLICATION_FACTOR)] = {.serve_host = placement_ops_set_replication_factor},
    [OP(SET_IDEMPOTENCY_TTL)] = {.serve_host = placement_ops_set_idempotency_ttl},
    [OP(HOLD_CLUSTER_VERSION)] = {.serve_host = placement_ops_hold_version},
    [OP(RELEASE_CLUSTER_VERSION)] = {.serve_host = placement_ops_release_version},
    [OP(GET_TIME)] = {.serve_host = retry_window_serve_time},
    [OP(PAUSE_PLACEMENT)] = {.serve_host = placement_ops_pause},
    [OP(PLACEMENT_STEPS)] = {.serve_host = placement_ops_execute_steps},
    [OP(RECOVERY_REPORT)] = {.serve_host = recovery_ops_report, .always_served = true},
    [OP(RECOVERY_STEPS)] = {.serve_host = recovery_ops_execute_steps},
    [OP(FLUSH)] = {.serve_host = backup_ops_serve},
    [OP(COMPACT)] = {.serve_host = backup_ops_serve},
    [OP(TAKE_CHECKPOINT)] = {.serve_host = backup_ops_serve},
    [OP(READ_CHECKPOINT)] = {.serve_host = backup_ops_serve},
    [OP(DROP_CHECKPOINT)] = {.serve_host = backup_ops_serve},
    [OP(KEEP_CHECKPOINTS)] = {.serve_host = backup_ops_serve},
    [OP(DROP_CHECKPOINTS)] = {.serve_host = backup_ops_serve},
    [OP(WATCH_POLL)] = {.serve_host = watch_poll_serve, .always_served = true},
    [OP(WATCH_WAKE)] = {.serve_host = watch_poll_wake, .always_served = true},
    [OP(LOAD_REPORT)] = {.serve_host = load_serve_report, .always_served = true},
    [OP(USAGE_UPDATE)] = {.serve_host = keyspace_usage_serve_update, .always_served = true},
    [OP(USAGE_REPORT)] = {.serve_host = keyspace_usage_serve_report, .always_served = true},
    [OP(HEALTH_REPORT)] = {.serve_host = serve_positions, .always_served = true},
};

const struct operation *operation_of(Norikv__Internal__V1__ShardOp op)
{
    return &operations[(size_t)op < NK_COUNT_OF(operations) ? op : OP(NONE)];
}

void operation_serve(const struct request *request)
{
    operation_of(request->op)->serve_replica(request);
}
