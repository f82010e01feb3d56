/* Defines all configuration keys. Their ranges lie within the limits of common/base/limits.h.
 * Defaults are written as a user would write them, and go through the same parser. */

#include "table.h"

#include "common/base/assert.h"
#include "common/base/limits.h"
#include "common/base/text.h"

static const char *const level_choices[] = {"debug", "info", "warn", "error", NULL};
static const char *const format_choices[] = {"json", "text", NULL};
static const char *const compression_choices[] = {"none", "lz4", "zstd", NULL};

#define FIELD(member) offsetof(struct nk_config, member), sizeof(((struct nk_config *)NULL)->member)

#define MS_MAX        ((uint64_t)10 * 60 * 1000)
#define BYTES_MAX     (1024 * NK_GIB)

/* The limit for a configured path. It leaves space for the name of a file under that path, or for
 * the rest of an error message, in a buffer of NK_PATH_BYTES_MAX bytes. */
#define PATH_LIMIT    (NK_PATH_BYTES_MAX - 256)

#define CONFINED_TEXT "Unless the node requires authentication, the host defaults to 127.0.0.1"
#define SHRINKS_TEXT  "The default shrinks to fit into memory.limit_bytes"
#define GROWS_TEXT                                                                                 \
    SHRINKS_TEXT ", and grows to an eighth of a limit that is set explicitly or by a cgroup"

static const struct config_key keys[] = {
    {.name = "node_id",
     .type = CONFIG_NODE_ID,
     FIELD(node_id),
     .min = 1,
     .max = NK_NODE_ID_BYTES_MAX,
     .flag = "--node-id",
     .help = "Unique name of this node"},
    {.name = "rpc_addr",
     .type = CONFIG_ADDRESS,
     FIELD(rpc_addr),
     .default_text = "0.0.0.0:7447",
     .max = UINT16_MAX,
     .flag = "--rpc-addr",
     .flag_alias = "--grpc-addr",
     .help = "Address on which the gateway serves gRPC. Other nodes connect to the same host. Port "
             "0 selects a free port. " CONFINED_TEXT},
    {.name = "http_addr",
     .type = CONFIG_ADDRESS,
     FIELD(http_addr),
     .default_text = "0.0.0.0:8080",
     .max = UINT16_MAX,
     .flag = "--http-addr",
     .help = "Address on which this process serves HTTP. Port 0 selects a free port. " CONFINED_TEXT
             ". If rpc_addr "
             "is a loopback address, the host defaults to that address"},
    {.name = "advertise_rpc_addr",
     .type = CONFIG_ADDRESS,
     FIELD(advertise_rpc_addr),
     .default_text = "",
     .min = 1,
     .max = UINT16_MAX,
     .help = "gRPC address to advertise to clients. If empty, the address is formed from "
             "advertise_host and the port of rpc_addr"},
    {.name = "advertise_http_addr",
     .type = CONFIG_ADDRESS,
     FIELD(advertise_http_addr),
     .default_text = "",
     .min = 1,
     .max = UINT16_MAX,
     .help = "Address to list for this gateway in etcd's member list if the client uses the HTTP "
             "port. If empty, the address is derived from http_addr"},
    {.name = "advertise_host",
     .type = CONFIG_HOST,
     FIELD(advertise_host),
     .default_text = "",
     .help = "Host name or IP address at which other nodes and clients reach this process. If "
             "empty, other nodes use the source address of the packets it sends"},
    {.name = "data_dir",
     .type = CONFIG_PATH,
     FIELD(data_dir),
     .min = 1,
     .max = PATH_LIMIT,
     .flag = "--data-dir",
     .help = "Directory in which the node stores its data. It is created if it does not exist"},

    {.name = "node.zone",
     .type = CONFIG_NODE_ID,
     FIELD(node.zone),
     .default_text = "",
     .min = 1,
     .max = NK_ZONE_BYTES_MAX,
     .help = "Failure domain of this node, such as an availability zone or a rack. The replicas of "
             "each shard are spread over as many zones as possible. If empty, the node is its own "
             "zone"},

    {.name = "bus.port",
     .type = CONFIG_NUMBER,
     FIELD(bus.port),
     .default_text = "0",
     .max = UINT16_MAX - 2,
     .help = "First of three consecutive TCP ports used for traffic between nodes. If 0, free "
             "ports are selected automatically"},

    {.name = "memory.limit_bytes",
     .type = CONFIG_BYTES,
     FIELD(memory.limit_bytes),
     .default_text = "0",
     .max = 1024 * BYTES_MAX,
     .help = "Memory that a node, or a process that runs separately, may use. Caches, buffers and "
             "queues that are not set explicitly shrink to fit. If 0, the limit is that of the "
             "cgroup or seven eighths of the machine's memory, whichever is smaller"},

    {.name = "cluster.seed_nodes",
     .type = CONFIG_ADDRESS_LIST,
     FIELD(cluster.seed_nodes),
     .default_text = "",
     .min = 1,
     .max = UINT16_MAX,
     .flag = "--seed-nodes",
     .variable_alias = "NORIKV_SEED_NODES",
     .help = "RPC addresses of the nodes to contact when joining a cluster. If empty, a new node "
             "bootstraps a single-node cluster"},
    {.name = "cluster.bootstrap_expect",
     .type = CONFIG_NUMBER,
     FIELD(cluster.bootstrap_expect),
     .default_text = "0",
     .max = NK_MEMBERS_MAX,
     .help = "Number of nodes to wait for before bootstrapping a new cluster. If 0, the node waits "
             "for all seed nodes"},
    {.name = "cluster.total_shards",
     .type = CONFIG_NUMBER,
     FIELD(cluster.total_shards),
     .default_text = "1024",
     .min = 1,
     .max = NK_CLUSTER_SHARDS_MAX,
     .flag = "--total-shards",
     .variable_alias = "NORIKV_TOTAL_SHARDS",
     .help = "Number of shards into which the keys are partitioned. Cannot be changed after the "
             "cluster is bootstrapped"},
    {.name = "cluster.replication_factor",
     .type = CONFIG_NUMBER,
     FIELD(cluster.replication_factor),
     .default_text = "3",
     .min = 1,
     .max = 7,
     .flag = "--replication-factor",
     .variable_alias = "NORIKV_REPLICATION_FACTOR",
     .help = "Number of replicas of each shard in a new cluster. To change the number later, use "
             "norikvctl placement set-replication-factor"},
    {.name = "cluster.secret_file",
     .type = CONFIG_PATH,
     FIELD(cluster.secret_file),
     .default_text = "",
     .min = 1,
     .max = PATH_LIMIT,
     .help = "File containing the secret that all nodes share. If empty, traffic between nodes is "
             "not authenticated"},
    {.name = "cluster.ignore_former_peers",
     .type = CONFIG_BOOL,
     FIELD(cluster.ignore_former_peers),
     .default_text = "false",
     .help = "Keep serving even if another cluster expects the IDs and addresses of all nodes of "
             "this cluster. By default, the node exits, because its data directory may not be "
             "mounted"},

    {.name = "server.http_port_step",
     .type = CONFIG_NUMBER,
     FIELD(server.http_port_step),
     .default_text = "100",
     .max = 20000,
     .help = "Offset between the HTTP ports that norikv-server assigns to the gateway, shardhost, "
             "gossip and admin processes. If 0, free ports are selected"},

    {.name = "server.stop_delay_ms",
     .type = CONFIG_MS,
     FIELD(server.stop_delay_ms),
     .default_text = "0",
     .max = MS_MAX,
     .help = "How long a gateway continues to serve requests after shutdown begins. During this "
             "time, /readyz returns 503 so that load balancers stop sending traffic"},
    {.name = "server.gateway_workers",
     .type = CONFIG_NUMBER,
     FIELD(server.gateway_workers),
     .default_text = "0",
     .max = 64,
     .help = "Number of threads that serve a gateway's gRPC connections. Each connection uses one "
             "thread. 0 means half of the CPU cores or of the CPU quota, but at most 8"},

    {.name = "telemetry.prometheus.enabled",
     .type = CONFIG_BOOL,
     FIELD(telemetry.prometheus.enabled),
     .default_text = "true",
     .help = "Serve metrics at /metrics"},
    {.name = "telemetry.prometheus.port",
     .type = CONFIG_NUMBER,
     FIELD(telemetry.prometheus.port),
     .default_text = "0",
     .max = UINT16_MAX,
     .help = "This setting is accepted for compatibility but has no effect. Metrics are served on "
             "http_addr"},
    {.name = "telemetry.otlp.enabled",
     .type = CONFIG_BOOL,
     FIELD(telemetry.otlp.enabled),
     .default_text = "false",
     .help = "This setting is accepted for compatibility but has no effect. To collect metrics, "
             "scrape /metrics"},
    {.name = "telemetry.otlp.endpoint",
     .type = CONFIG_URL,
     FIELD(telemetry.otlp.endpoint),
     .default_text = "",
     .max = PATH_LIMIT,
     .unused = true,
     .help = "This setting is accepted for compatibility but has no effect"},

    {.name = "raft.heartbeat_ms",
     .type = CONFIG_MS,
     FIELD(raft.heartbeat_ms),
     .default_text = "100",
     .min = 1,
     .max = MS_MAX,
     .help = "Interval at which a leader sends heartbeats. Must be at most one third of "
             "raft.lease_ms. Ignored for single-replica shards"},
    {.name = "raft.election_timeout_min_ms",
     .type = CONFIG_MS,
     FIELD(raft.election_timeout_min_ms),
     .default_text = "400",
     .min = 1,
     .max = MS_MAX,
     .help = "Minimum time that a follower waits for a heartbeat before starting an election. "
             "Twice the measured round-trip time is added. Ignored for single-replica shards"},
    {.name = "raft.election_timeout_max_ms",
     .type = CONFIG_MS,
     FIELD(raft.election_timeout_max_ms),
     .default_text = "600",
     .min = 1,
     .max = MS_MAX,
     .help = "Upper bound of the randomized election timeout. The bound is extended according to "
             "the measured round-trip time. Ignored for single-replica shards"},
    {.name = "raft.lease_ms",
     .type = CONFIG_MS,
     FIELD(raft.lease_ms),
     .default_text = "360",
     .min = 1,
     .max = MS_MAX,
     .help = "How long a leader may serve reads locally after a quorum has responded. Must be at "
             "most 90% of raft.election_timeout_min_ms. Ignored for single-replica shards"},
    {.name = "raft.lease_reads",
     .type = CONFIG_BOOL,
     FIELD(raft.lease_reads),
     .default_text = "false",
     .help = "Let a leader serve default reads and etcd keep-alives from its lease, without "
             "contacting a quorum. A leader whose clock stops, as in a paused virtual machine, can "
             "then return stale data"},
    {.name = "raft.max_entries_per_append",
     .type = CONFIG_NUMBER,
     FIELD(raft.max_entries_per_append),
     .default_text = "1000",
     .min = 1,
     .max = 100000,
     .help = "Maximum number of log entries that a leader sends to a follower in one message"},
    {.name = "raft.entry_cache_bytes",
     .type = CONFIG_BYTES,
     FIELD(raft.entry_cache_bytes),
     .default_text = "256MiB",
     .min = NK_MIB,
     .max = BYTES_MAX,
     .name_alias = "raft.snapshot_log_bytes",
     .variable_alias = "NORIKV_RAFT_SNAPSHOT_LOG_BYTES",
     .help = "Maximum amount of memory, across all shards, used to cache log entries for lagging "
             "followers. Older entries are read from the log on disk. " SHRINKS_TEXT},
    {.name = "raft.entry_cache_entries_per_shard",
     .type = CONFIG_NUMBER,
     FIELD(raft.entry_cache_entries_per_shard),
     .default_text = "1000000",
     .min = 1,
     .max = UINT32_MAX,
     .name_alias = "raft.snapshot_entry_count",
     .variable_alias = "NORIKV_RAFT_SNAPSHOT_ENTRY_COUNT",
     .help =
         "Maximum number of log entries that each shard caches in memory for lagging followers"},
    {.name = "raft.retained_log_bytes",
     .type = CONFIG_BYTES,
     FIELD(raft.retained_log_bytes),
     .default_text = "8GiB",
     .max = BYTES_MAX,
     .help = "Maximum size of the log retained for offline followers, capped at 10% of the disk. "
             "Followers that fall further behind receive a snapshot. 0 disables retention"},
    {.name = "raft.snapshot_chunk_bytes",
     .type = CONFIG_BYTES,
     FIELD(raft.snapshot_chunk_bytes),
     .default_text = "1MiB",
     .min = 4 * NK_KIB,
     .max = NK_FRAME_BYTES_MAX / 2,
     .help = "Maximum size of the chunks in which a snapshot is transferred. Smaller chunks are "
             "used on slow connections"},
    {.name = "raft.snapshot_rate_limit_bytes_per_s",
     .type = CONFIG_BYTES,
     FIELD(raft.snapshot_rate_limit_bytes_per_s),
     .default_text = "64MiB",
     .max = BYTES_MAX,
     .help = "Maximum rate at which a node fetches snapshots, across all shards. 0 means no limit"},
    {.name = "raft.max_pending_read_index",
     .type = CONFIG_NUMBER,
     FIELD(raft.max_pending_read_index),
     .default_text = "0",
     .max = 1000000,
     .help = "Maximum number of reads per shard that may wait for a quorum to confirm the leader. "
             "Further reads fail with OVERLOADED. 0 means that only the memory limits them"},
    {.name = "raft.apply_batch_size",
     .type = CONFIG_NUMBER,
     FIELD(raft.apply_batch_size),
     .default_text = "100",
     .min = 1,
     .max = 100000,
     .help = "Maximum number of committed entries that a shard applies before it yields to other "
             "shards. Large values can delay other requests and heartbeats"},
    {.name = "raft.verify_interval_ms",
     .type = CONFIG_MS,
     FIELD(raft.verify_interval_ms),
     .default_text = "30000",
     .min = 100,
     .max = 3600000,
     .help = "Interval at which the replicas of a shard compare their digests. A node also spends "
             "up to about one second per interval on reading the stored data to compare it"},
    {.name = "raft.segment_bytes",
     .type = CONFIG_BYTES,
     FIELD(raft.segment_bytes),
     .default_text = "128MiB",
     .min = 4 * NK_MIB,
     .max = 4 * NK_GIB,
     .help = "Size of each Raft log segment file. All shards on a node share one log. "
             "The default grows to half of lsm.write_buffer_total_bytes"},

    {.name = "lsm.fanout",
     .type = CONFIG_NUMBER,
     FIELD(lsm.fanout),
     .default_text = "10",
     .min = 2,
     .max = 100,
     .help = "Maximum size ratio between adjacent levels of the LSM tree"},
    {.name = "lsm.max_levels",
     .type = CONFIG_NUMBER,
     FIELD(lsm.max_levels),
     .default_text = "7",
     .min = 2,
     .max = 7,
     .help = "Number of levels in the LSM tree"},
    {.name = "lsm.l0_slowdown_files",
     .type = CONFIG_NUMBER,
     FIELD(lsm.l0_slowdown_files),
     .default_text = "6",
     .min = 1,
     .max = 1000,
     .help = "Number of files in level 0 at which their compaction takes priority. A higher "
             "value also lets writes run further ahead of compactions before they are throttled"},
    {.name = "lsm.l0_stop_files",
     .type = CONFIG_NUMBER,
     FIELD(lsm.l0_stop_files),
     .default_text = "12",
     .min = 2,
     .max = 1000,
     .help = "Writes to a shard are stopped when it has this many files in level 0"},
    {.name = "lsm.table_bytes",
     .type = CONFIG_BYTES,
     FIELD(lsm.table_bytes),
     .default_text = "16MiB",
     .min = 256 * NK_KIB,
     .max = NK_GIB,
     .help = "Target size of the table files that compaction produces"},
    {.name = "lsm.memtable_bytes",
     .type = CONFIG_BYTES,
     FIELD(lsm.memtable_bytes),
     .default_text = "64MiB",
     .min = 64 * NK_KIB,
     .max = 512 * NK_MIB,
     .help = "Maximum size of a shard's memtable (in-memory write buffer). " SHRINKS_TEXT},
    {.name = "lsm.write_buffer_total_bytes",
     .type = CONFIG_BYTES,
     FIELD(lsm.write_buffer_total_bytes),
     .default_text = "256MiB",
     .min = 64 * NK_KIB,
     .max = BYTES_MAX,
     .help = "Maximum total size of all memtables in the process. " GROWS_TEXT ", up to 1GiB"},
    {.name = "lsm.block_cache_bytes",
     .type = CONFIG_BYTES,
     FIELD(lsm.block_cache_bytes),
     .default_text = "256MiB",
     .min = NK_MIB,
     .max = BYTES_MAX,
     .help = "Size of the block cache, which all shards in the process share. " GROWS_TEXT},
    {.name = "lsm.filter_bits_per_key",
     .type = CONFIG_NUMBER,
     FIELD(lsm.filter_bits_per_key),
     .default_text = "10",
     .max = 32,
     .help = "Number of Bloom filter bits per key and per key prefix. 0 disables Bloom filters"},
    {.name = "lsm.compression",
     .type = CONFIG_CHOICE,
     FIELD(lsm.compression),
     .default_text = "lz4",
     .choices = compression_choices,
     .help = "Compression algorithm for table blocks"},
    {.name = "lsm.max_background_jobs",
     .type = CONFIG_NUMBER,
     FIELD(lsm.max_background_jobs),
     .default_text = "0",
     .max = 256,
     .help = "Maximum number of concurrent flushes and compactions. 0 means one per CPU core but "
             "at least four, or fewer if memory.limit_bytes is small"},
    {.name = "lsm.rate_limit_bytes_per_s",
     .type = CONFIG_BYTES,
     FIELD(lsm.rate_limit_bytes_per_s),
     .default_text = "0",
     .max = BYTES_MAX,
     .help = "Maximum write rate of compactions. 0 means no limit"},

    {.name = "limits.max_key_bytes",
     .type = CONFIG_BYTES,
     FIELD(limits.max_key_bytes),
     .default_text = "1024",
     .min = 1,
     .max = NK_KEY_BYTES_MAX,
     .help = "Maximum size of a key"},
    {.name = "limits.max_value_bytes",
     .type = CONFIG_BYTES,
     FIELD(limits.max_value_bytes),
     .default_text = "1MiB",
     .min = 1,
     .max = NK_VALUE_BYTES_MAX,
     .help = "Maximum size of a value"},
    {.name = "limits.request_max_bytes",
     .type = CONFIG_BYTES,
     FIELD(limits.request_max_bytes),
     .default_text = "2MiB",
     .min = NK_KIB,
     .max = NK_REQUEST_BYTES_MAX,
     .help = "Maximum size of a request"},
    {.name = "limits.max_staleness_ms",
     .type = CONFIG_MS,
     FIELD(limits.max_staleness_ms),
     .default_text = "1000",
     .min = 1,
     .max = MS_MAX,
     .help = "Maximum staleness of the data returned by a read at the bounded_staleness "
             "consistency level"},
    {.name = "limits.idempotency_ttl_ms",
     .type = CONFIG_MS,
     FIELD(limits.idempotency_ttl_ms),
     .default_text = "86400000",
     .min = 1,
     .max = NK_IDEMPOTENCY_TTL_MS_MAX,
     .help = "Default and maximum time for which a write with an idempotency key can be retried. "
             "After the cluster is bootstrapped, change it with norikvctl idempotency --set-ttl"},
    {.name = "limits.request_timeout_ms",
     .type = CONFIG_MS,
     FIELD(limits.request_timeout_ms),
     .default_text = "5000",
     .min = 1,
     .max = MS_MAX,
     .help = "Timeout for requests that do not specify a deadline. The timeout is extended "
             "automatically on high-latency networks"},
    {.name = "limits.http_idle_timeout_ms",
     .type = CONFIG_MS,
     FIELD(limits.http_idle_timeout_ms),
     .default_text = "75000",
     .min = 1000,
     .max = MS_MAX,
     .help = "Time after which an idle HTTP connection is closed. Set it higher than the idle "
             "timeout of your load balancer"},
    {.name = "limits.connection_age_ms",
     .type = CONFIG_MS,
     FIELD(limits.connection_age_ms),
     .default_text = "0",
     .max = 24 * 60 * 60 * 1000,
     .help = "Maximum age of a gRPC connection. Clients with older connections are asked to "
             "reconnect, so that a load balancer can redistribute them. 0 means no limit"},
    {.name = "limits.adaptive_window",
     .type = CONFIG_BOOL,
     FIELD(limits.adaptive_window),
     .default_text = "false",
     .help = "Let the HTTP/2 flow control window of a gRPC connection grow beyond 64 KiB. This "
             "increases the write throughput of distant clients, but weakens backpressure during "
             "an overload"},
    {.name = "limits.user_requests_per_s",
     .type = CONFIG_NUMBER,
     FIELD(limits.user_requests_per_s),
     .default_text = "0",
     .max = 1000000,
     .help = "Maximum number of key-value requests per second that each user may send to one "
             "gateway, or 0 for no limit. Each operation of a batch or transaction counts as a "
             "request. Administrators are exempt"},

    {.name = "tls.cert_file",
     .type = CONFIG_PATH,
     FIELD(tls.cert_file),
     .default_text = "",
     .min = 1,
     .max = PATH_LIMIT,
     .help = "PEM file containing the certificate chain for the gateway's gRPC and HTTP ports. The "
             "file is reloaded when it changes. If empty, TLS is disabled"},
    {.name = "tls.key_file",
     .type = CONFIG_PATH,
     FIELD(tls.key_file),
     .default_text = "",
     .min = 1,
     .max = PATH_LIMIT,
     .help =
         "PEM file containing the unencrypted private key for the certificate in tls.cert_file"},
    {.name = "tls.client_ca_file",
     .type = CONFIG_PATH,
     FIELD(tls.client_ca_file),
     .default_text = "",
     .min = 1,
     .max = PATH_LIMIT,
     .help =
         "PEM file containing the CA certificates used to verify client certificates. If set, "
         "clients must present a certificate from one of these CAs or from the issuer of a user"},

    {.name = "auth.required",
     .type = CONFIG_BOOL,
     FIELD(auth.required),
     .default_text = "false",
     .help = "Reject requests without credentials, regardless of the permissions of the anonymous "
             "user"},
    {.name = "auth.shared_connections",
     .type = CONFIG_BOOL,
     FIELD(auth.shared_connections),
     .default_text = "false",
     .help = "Allow one gRPC connection to serve several keyspaces. Enable it only for a load "
             "balancer that does not cache responses, because etcd's gRPC proxy would return one "
             "tenant's values to another"},
    {.name = "auth.admin_token_file",
     .type = CONFIG_PATH,
     FIELD(auth.admin_token_file),
     .default_text = "",
     .min = 1,
     .max = PATH_LIMIT,
     .help = "File containing the token of the built-in administrator, root. If no file is "
             "specified, the root user is disabled"},
    {.name = "auth.metrics_token_file",
     .type = CONFIG_PATH,
     FIELD(auth.metrics_token_file),
     .default_text = "",
     .min = 1,
     .max = PATH_LIMIT,
     .help = "File containing the token that is required to scrape metrics. If no file is "
             "specified, metrics can be scraped without authentication"},
    {.name = "auth.users_max_age_ms",
     .type = CONFIG_MS,
     FIELD(auth.users_max_age_ms),
     .default_text = "600000",
     .min = 2000,
     .max = 7 * 24 * 60 * 60 * 1000,
     .help = "How long a gateway continues to use its cached user list when it cannot refresh the "
             "list. After this time, the gateway rejects requests from those users"},

    {.name = "watch.history_bytes",
     .type = CONFIG_BYTES,
     FIELD(watch.history_bytes),
     .default_text = "64MiB",
     .min = 4 * NK_KIB,
     .max = 1024 * NK_MIB,
     .help =
         "Memory for the recent events of all shards in the process. A watch fails with "
         "OUT_OF_RANGE if it needs an event that no replica still has. A gateway also queues up "
         "to this amount of events for a slow watch. " SHRINKS_TEXT},

    {.name = "etcd.history_ms",
     .type = CONFIG_MS,
     FIELD(etcd.history_ms),
     .default_text = "3600000",
     .max = (uint64_t)366 * 24 * 60 * 60 * 1000,
     .help = "Age at which the revisions of a keyspace are compacted automatically. With 0, only "
             "clients compact. The value of the shard's leader applies"},
    {.name = "etcd.progress_interval_ms",
     .type = CONFIG_MS,
     FIELD(etcd.progress_interval_ms),
     .default_text = "5000",
     .min = 100,
     .max = 600000,
     .help = "Interval between the progress notifications of an idle etcd watch that has requested "
             "them"},

    {.name = "placement.dead_after_ms",
     .type = CONFIG_MS,
     FIELD(placement.dead_after_ms),
     .default_text = "600000",
     .min = 1000,
     .max = (uint64_t)30 * 24 * 60 * 60 * 1000,
     .help = "How long a node must be down before its replicas are re-created on other nodes. The "
             "value of the active admin process applies"},
    {.name = "placement.max_concurrent_copies",
     .type = CONFIG_NUMBER,
     FIELD(placement.max_concurrent_copies),
     .default_text = "8",
     .min = 1,
     .max = 32,
     .help = "Maximum number of shards that a node sends concurrently, and the maximum number that "
             "it receives. A higher value speeds up rebalancing and repairs, but increases request "
             "latency. Use the same value on all nodes"},
    {.name = "placement.stop_guard_ms",
     .type = CONFIG_MS,
     FIELD(placement.stop_guard_ms),
     .default_text = "60000",
     .min = 1000,
     .max = MS_MAX,
     .help = "How long leaders postpone the membership changes that could invalidate the result of "
             "an ok-to-stop request"},

    {.name = "disk.reserve_bytes",
     .type = CONFIG_BYTES,
     FIELD(disk.reserve_bytes),
     .default_text = "256MiB",
     .max = BYTES_MAX,
     .help = "Amount of disk space to keep free. Puts wait or fail if less is available. At "
             "least 64 MiB or one eighth of the disk is reserved, whichever is smaller"},
    {.name = "disk.high_watermark_percent",
     .type = CONFIG_NUMBER,
     FIELD(disk.high_watermark_percent),
     .default_text = "85",
     .min = 10,
     .max = 100,
     .help = "Disk usage above which the node receives replicas only for repairs, and its replicas "
             "are moved to nodes that have free space. The watermark does not limit writes"},

    {.name = "backup.target",
     .type = CONFIG_PATH_OR_URL,
     FIELD(backup.target),
     .default_text = "",
     .min = 1,
     .max = PATH_LIMIT,
     .help = "Location where backups are stored, either a directory shared by all nodes or "
             "s3://BUCKET/PREFIX. If empty, a single-node cluster uses data_dir/backups"},
    {.name = "backup.key_file",
     .type = CONFIG_PATH,
     FIELD(backup.key_file),
     .default_text = "",
     .min = 1,
     .max = PATH_LIMIT,
     .help = "File containing up to 16 keys for encrypting and authenticating backups, one per "
             "line. New backups use the first key. A backup cannot be restored without its key, so "
             "store a copy of the file outside the cluster. If empty, backups are not encrypted"},
    {.name = "backup.rate_limit_bytes_per_s",
     .type = CONFIG_BYTES,
     FIELD(backup.rate_limit_bytes_per_s),
     .default_text = "256MiB",
     .max = BYTES_MAX,
     .help = "Maximum rate at which the backup target is written and read when creating or "
             "verifying a backup. A backup reads back the data that it writes, so it copies data "
             "at half this rate. If 0, the rate is unlimited"},
    {.name = "backup.await_restore",
     .type = CONFIG_BOOL,
     FIELD(backup.await_restore),
     .default_text = "false",
     .help =
         "If true, a new cluster rejects client requests until a backup has been restored into it"},
    {.name = "backup.retry_timeout_ms",
     .type = CONFIG_MS,
     FIELD(backup.retry_timeout_ms),
     .default_text = "300000",
     .min = 1000,
     .max = 6 * MS_MAX,
     .help = "How long to wait for a request to the backup location to succeed, including retries. "
             "The timeout applies to each request, not to the whole operation"},
    {.name = "backup.s3.endpoint",
     .type = CONFIG_URL,
     FIELD(backup.s3.endpoint),
     .default_text = "",
     .min = 1,
     .max = NK_ADDRESS_BYTES_MAX,
     .help = "URL of the S3 server, such as https://s3.example.com. If empty, the AWS endpoint for "
             "backup.s3.region is used"},
    {.name = "backup.s3.region",
     .type = CONFIG_NODE_ID,
     FIELD(backup.s3.region),
     .default_text = "us-east-1",
     .min = 1,
     .max = NK_NODE_ID_BYTES_MAX,
     .help = "Region used to sign S3 requests"},
    {.name = "backup.s3.ca_file",
     .type = CONFIG_PATH,
     FIELD(backup.s3.ca_file),
     .default_text = "",
     .min = 1,
     .max = PATH_LIMIT,
     .help = "PEM file containing the certificate authorities to trust for S3 and for its "
             "credentials endpoints. If empty, the system's certificate authorities are trusted"},
    {.name = "backup.s3.credentials_file",
     .type = CONFIG_PATH,
     FIELD(backup.s3.credentials_file),
     .default_text = "",
     .min = 1,
     .max = PATH_LIMIT,
     .help = "File containing the S3 credentials, either in the format of AWS's credentials file, "
             "or as the access key ID, the secret access key and an optional session token on "
             "separate lines. The file is read again for every request"},
    {.name = "backup.s3.web_identity_token_file",
     .type = CONFIG_PATH,
     FIELD(backup.s3.web_identity_token_file),
     .default_text = "",
     .min = 1,
     .max = PATH_LIMIT,
     .help = "File containing an OpenID Connect token, such as that of a Kubernetes service "
             "account, which is exchanged for temporary S3 credentials. Requires "
             "backup.s3.role_arn and backup.s3.sts_endpoint"},
    {.name = "backup.s3.role_arn",
     .type = CONFIG_ARN,
     FIELD(backup.s3.role_arn),
     .default_text = "",
     .min = 1,
     .max = PATH_LIMIT,
     .help = "Role to assume with the web identity token"},
    {.name = "backup.s3.sts_endpoint",
     .type = CONFIG_URL,
     FIELD(backup.s3.sts_endpoint),
     .default_text = "",
     .min = 1,
     .max = NK_ADDRESS_BYTES_MAX,
     .help = "URL of the Security Token Service that accepts the web identity token, such as "
             "https://sts.us-east-1.amazonaws.com"},
    {.name = "backup.s3.container_credentials_url",
     .type = CONFIG_URL,
     FIELD(backup.s3.container_credentials_url),
     .default_text = "",
     .min = 1,
     .max = NK_ADDRESS_BYTES_MAX,
     .help = "URL from which temporary S3 credentials are fetched, such as that of the EKS Pod "
             "Identity Agent"},
    {.name = "backup.s3.container_token_file",
     .type = CONFIG_PATH,
     FIELD(backup.s3.container_token_file),
     .default_text = "",
     .min = 1,
     .max = PATH_LIMIT,
     .help = "File containing the authorization token for backup.s3.container_credentials_url"},

    {.name = "log.level",
     .type = CONFIG_CHOICE,
     FIELD(log.level),
     .default_text = "info",
     .choices = level_choices,
     .flag = "--log-level",
     .help = "Minimum severity of the messages to log: debug, info, warn or error"},
    {.name = "log.format",
     .type = CONFIG_CHOICE,
     FIELD(log.format),
     .default_text = "json",
     .choices = format_choices,
     .help = "Log format: json or text"},
};

static_assert(NK_COUNT_OF(keys) <= CONFIG_KEYS_MAX, "increase CONFIG_KEYS_MAX");
static_assert(NK_CONFIG_LOG_ERROR == NK_COUNT_OF(level_choices) - 2,
              "each enum value needs a name");
static_assert(NK_CONFIG_LOG_TEXT == NK_COUNT_OF(format_choices) - 2,
              "each enum value needs a name");
static_assert(NK_CONFIG_COMPRESSION_ZSTD == NK_COUNT_OF(compression_choices) - 2,
              "each enum value needs a name");

size_t config_key_count(void)
{
    return NK_COUNT_OF(keys);
}

const struct config_key *config_key_at(size_t i)
{
    NK_ASSERT(i < NK_COUNT_OF(keys));
    return &keys[i];
}

static bool has_name(const struct config_key *key, struct nk_bytes name)
{
    return nk_bytes_equal(name, nk_bytes_of_string(key->name)) ||
           (key->name_alias != NULL && nk_bytes_equal(name, nk_bytes_of_string(key->name_alias)));
}

size_t config_key_find(struct nk_bytes name)
{
    size_t i = 0;
    while (i < NK_COUNT_OF(keys) && !has_name(&keys[i], name)) {
        i++;
    }
    return i;
}

bool config_key_is_section(struct nk_bytes name)
{
    if (name.size == 0) {
        return false;
    }
    for (size_t i = 0; i < NK_COUNT_OF(keys); i++) {
        if (nk_bytes_starts_with(nk_bytes_of_string(keys[i].name), name) &&
            keys[i].name[name.size] == '.') {
            return true;
        }
    }
    return false;
}

const struct config_key *config_key_nearest(struct nk_bytes name)
{
    if (name.size > CONFIG_NAME_BYTES_MAX) {
        return NULL;
    }
    const struct config_key *nearest = NULL;

    /* A name with a larger edit distance than this is probably not a typo. */
    size_t nearest_distance = 1 + name.size / 3;
    for (size_t i = 0; i < NK_COUNT_OF(keys); i++) {
        size_t distance = nk_edit_distance(name, nk_bytes_of_string(keys[i].name));
        if (distance <= nearest_distance && (nearest == NULL || distance < nearest_distance)) {
            nearest = &keys[i];
            nearest_distance = distance;
        }
    }
    return nearest;
}

void config_key_variable(const struct config_key *key, char out_name[static CONFIG_VARIABLE_BYTES])
{
    size_t size = strlen(key->name);
    NK_ASSERT(size <= CONFIG_NAME_BYTES_MAX);
    static const char prefix[] = "NORIKV_";
    memcpy(out_name, prefix, sizeof prefix - 1);
    char *out = out_name + sizeof prefix - 1;
    for (size_t i = 0; i < size; i++) {
        char c = key->name[i];
        *out++ = c == '.' ? '_' : c >= 'a' && c <= 'z' ? (char)(c - 'a' + 'A') : c;
    }
    *out = '\0';
}
