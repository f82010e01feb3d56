#pragma once

/* Lists every queue, pool and limit that tenants share. A *tenant* is a keyspace, or the native API
 * as a whole, except that a gateway treats each native user as a tenant. One rule applies to all of
 * them:
 *
 *   - Every item has a tenant, and waits in that tenant's queue. The tenants are served in turns,
 *     by measured time or by bytes (fair_queue.h).
 *   - When a limit is reached, the tenant that holds the most is rejected first.
 *   - Work that a request causes later belongs to the same tenant.
 *
 * A new shared queue, pool or limit needs a row. The columns are its name, the owner and the unit
 * by which it is divided, the file that divides it, and the test that fails without that. */

/* clang-format off */
#define SHARED_QUEUES(X)                                                                           \
    /* ---- The gateway's connections ---- */                                                      \
    X(HANDSHAKES, "host", "steps", "common/bridge/bridge.c",                                       \
      "tests/unit/gateway/grpc/bridge_test.c")                                                     \
    X(SOCKET_READS, "tenant", "time", "common/bridge/bridge.c",                                    \
      "tests/unit/gateway/grpc/bridge_test.c")                                                     \
    X(SOCKET_WRITES, "tenant", "bytes", "common/bridge/bridge.c",                                  \
      "tests/unit/gateway/grpc/bridge_test.c")                                                     \
    X(INCOMING_LINK, "tenant", "packet losses", "common/bridge/pacer.c",                           \
      "tests/unit/gateway/grpc/pacer_test.c")                                                      \
    X(GATEWAY_BUDGET, "tenant", "bytes and connections", "common/accounts/accounts.c",             \
      "tests/unit/accounts/accounts_test.c")                                                       \
                                                                                                   \
    /* ---- The gRPC workers and the gateway's loop ---- */                                        \
    X(GRPC_WORKER, "tenant", "time", "services/gateway/grpc/worker.c",                             \
      "tests/system/security/busy_streams_test.py")                                                \
    X(GATEWAY_LOOP, "tenant", "time", "services/gateway/request/scheduler.c",                      \
      "tests/unit/gateway/request/scheduler_test.c")                                               \
    X(KEY_WATCH_JOBS, "tenant", "jobs", "services/gateway/watch/backfill.c",                       \
      "tests/unit/gateway/watch/key_watches_test.c")                                               \
                                                                                                   \
    /* ---- The HTTP thread and the links ---- */                                                  \
    X(HTTP_THREAD, "tenant", "time", "common/http/turns.c",                                        \
      "tests/unit/http/turns_test.c")                                                              \
    X(PEER_WINDOW, "shard", "bytes", "services/shardhost/transport/peer_stream.c",                 \
      "tests/unit/shardhost/replica/replication_test.c")                                           \
    X(LINK_REQUESTS, "tenant", "bytes", "common/rpc/rpc_link.c",                                   \
      "tests/unit/rpc/rpc_link_test.c")                                                            \
    X(LINK_REPLIES, "tenant", "bytes", "services/shardhost/transport/replies.c",                   \
      "tests/unit/shardhost/transport/replies_test.c")                                             \
    X(REPLY_MEMORY, "gateway and tenant", "bytes", "services/shardhost/transport/replies.c",       \
      "tests/unit/shardhost/transport/replies_test.c")                                             \
                                                                                                   \
    /* ---- The shardhost ---- */                                                                  \
    X(SHARDHOST_LOOP, "tenant", "time", "services/shardhost/replica/scheduler.c",                  \
      "tests/unit/shardhost/replica/scheduler_test.c")                                             \
    X(SHARDHOST_LOG, "tenant", "bytes", "services/shardhost/replica/scheduler.c",                  \
      "tests/unit/shardhost/replica/scheduler_test.c")                                             \
    X(READ_WORKERS, "tenant", "time", "services/shardhost/replica/scheduler.c",                    \
      "tests/unit/shardhost/replica/scheduler_test.c")                                             \
    X(QUERY_SLOTS, "tenant", "slots", "services/shardhost/replica/scheduler.c",                    \
      "tests/unit/shardhost/replica/scheduler_test.c")                                             \
    X(WAITING_REQUESTS, "tenant", "bytes", "services/shardhost/replica/scheduler.c",               \
      "tests/unit/shardhost/replica/scheduler_test.c")                                             \
    X(LEASE_TABLES, "tenant", "bytes", "services/shardhost/maintenance/lease_table.c",             \
      "tests/unit/shardhost/api/leases_test.c")                                                    \
    X(DISK_SPACE, "tenant", "bytes", "services/shardhost/maintenance/tenant_space.c",              \
      "tests/unit/shardhost/maintenance/tenant_space_test.c")
/* clang-format on */

#define SHARED_QUEUE_MEMBER(name, owner, unit, source, test) SHARED_QUEUE_##name,
enum shared_queue { SHARED_QUEUES(SHARED_QUEUE_MEMBER) };
