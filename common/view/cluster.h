#pragma once

/* A process's view of the cluster. It is a replica of the gossip state, maintained from a snapshot
 * and subsequent deltas. The gossip process stores its own state in the same structure. It must be
 * accessed only on the event loop thread. */

#include "common/base/buf.h"
#include "common/base/endpoint.h"
#include "common/base/err.h"
#include "common/base/limits.h"
#include "common/registry/cluster_registry.h"
#include "common/service/health.h"
#include "proto/norikv/internal/v1/gossip.pb-c.h"

enum nk_member_state {
    NK_MEMBER_ALIVE = 1,
    NK_MEMBER_SUSPECT = 2,
    NK_MEMBER_FAILED = 3,
};

#define NK_CLUSTER_REPLICAS_MAX ((size_t)7)
#define NK_CLUSTER_SEEDS_MAX    ((size_t)64)
#define NK_CLUSTER_REMOVED_MAX  ((size_t)16)

/* A process in the cluster, identified by (node_id, role). Its addresses may change between
 * incarnations. */
struct nk_cluster_member {
    char node_id[65];
    char role[16];
    uint64_t incarnation;
    char bus_address[256];

    /* The TCP port of the bus for other nodes, or 0 if there is none. */
    uint16_t bus_port;
    char rpc_address[256];

    /* Set if the gRPC server listens on a wildcard address and has no advertised address. */
    bool rpc_any_host;

    /* Set by a gateway that is about to shut down, so that clients are directed to another
     * gateway. */
    bool leaving;
    char http_address[256];
    enum nk_member_state state;

    /* The number of shards. Only shardhosts set it. */
    uint32_t total_shards;

    /* The store ID of a shardhost, or 0 if unknown. */
    uint64_t store;

    /* The cluster ID of a shardhost or gossip process, or all zeros if the process has not joined a
     * cluster. */
    uint8_t cluster_id[16];

    /* Set if norikv-server runs the process. The node's gateway then serves its metrics. */
    bool supervised;

    /* Incremented whenever the process changes this record. */
    uint32_t revision;

    /* The release of the process (see version.h), or 0 if not reported. */
    uint32_t version;

    /* The cluster version known to a shardhost, or 0 if unknown. */
    uint32_t cluster_version;

    /* The IDs of removed stores, as reported by a shardhost. Stores that still appear in the gossip
     * state are listed first. */
    uint64_t removed_stores[NK_CLUSTER_REMOVED_MAX];
    size_t removed_count;

    /* Bit i is set if a recovery has banned `removed_stores[i]`. */
    uint32_t banned_mask;

    /* The UDP address of a gossip process on another node. The port is 0 if it is unknown. */
    struct nk_endpoint gossip_address;

    /* The process's advertise_host setting, or "". */
    char advertise_host[256];

    /* The IP address of the process's machine as seen by other nodes, or all zeros if it is
     * unknown. The port is always 0. */
    struct nk_endpoint host_ip;

    /* The DNS name of this machine in the node's own cluster.seed_nodes setting, or "" if the
     * machine is not listed there. */
    char seed_host[256];

    /* A gateway's advertise_http_addr setting, or "". */
    char advertise_http_addr[256];

    /* Set if `rpc_address` comes from advertise_rpc_addr or advertise_host. */
    bool rpc_advertised;

    /* Set if the HTTP server listens on a wildcard address and advertise_host is not set. */
    bool http_any_host;

    /* Set if the process serves its clients over TLS. */
    bool tls;

    /* For a gateway, the Unix times in seconds at which tls.cert_file and tls.client_ca_file
     * expire. A time is 0 unless it has passed or is close. */
    uint64_t certificate_expires_s;
    uint64_t client_ca_expires_s;

    /* Set once a gateway has announced the struct nk_authority_set of its tls.client_ca_file. */
    bool has_client_ca_digest;
    uint32_t client_ca_count;
    uint8_t client_ca_digest[32];

    /* Set by a gossip process that cannot reach its seeds because it listens only on loopback. */
    bool loopback_only;

    /* Set by a gossip process that has received a packet from a member of an existing cluster, but
     * has not yet received any of that cluster's member records. */
    bool fetching_cluster;

    /* Set by a gossip process while another cluster is looking for one of its members under this
     * node's ID and address. */
    bool expected_by_other_cluster;

    /* For an admin process, the number of its recent restarts and lost leases. */
    uint32_t instability;

    /* The next five fields are used for bootstrap (see services/shardhost/control/bootstrap). Only
     * shardhosts set `promised_to`. It is the ID of the store whose new cluster this shardhost has
     * committed to joining, or 0 if there is no such store. */
    uint64_t promised_to;

    /* The IDs of the stores that a gossip process has discovered on its seed nodes. */
    uint64_t seed_stores[NK_CLUSTER_SEEDS_MAX];
    size_t seed_count;

    /* A human-readable list of the seed nodes on which a gossip process has not discovered a
     * store. */
    char seeds_missing[128];

    /* The cluster settings from a shardhost's local configuration. They are zero for other
     * roles. */
    struct nk_cluster_settings settings;

    /* A shardhost's node.zone setting, or "". */
    char zone[NK_ZONE_BYTES_MAX + 1];
};

struct nk_cluster_shard {
    /* Less than NK_SHARDS_MAX. */
    uint32_t shard;
    uint64_t term;

    /* Empty if no leader is known. */
    char leader_node[65];
    char replica_nodes[NK_CLUSTER_REPLICAS_MAX][65];
    size_t replica_count;

    /* Bit i is set if replica i is in the Raft configuration but its node has lost the data. */
    uint32_t lost;

    /* Bit i is set if replica i is currently receiving a copy of the shard. */
    uint32_t copying;

    /* Set when the leader reports that the shard has applied at least one command. A shard is
     * considered active only if this flag is set. */
    bool written;

    /* The log position of a committed write that some member lacked when the leader reported it, or
     * zeros. A recovery uses it to recognize an outdated survivor. */
    uint64_t write_term;
    uint64_t write_index;
};

struct nk_cluster;

void nk_cluster_new(struct nk_cluster **out_cluster);
void nk_cluster_free(struct nk_cluster **cluster);

/* Applies an update atomically. Returns NK_NOT_FOUND if a delta skips a sequence number or comes
 * from another publisher, in which case the caller should request a snapshot. Returns NK_CONFLICT
 * if the update is stale, or NK_INVALID if it is malformed.
 *
 * The epoch never decreases. A snapshot from another publisher is stale until its epoch exceeds the
 * local one. That publisher learns the local epoch from the next registration or heartbeat. */
enum nk_err nk_cluster_update(struct nk_cluster *cluster,
                              const Norikv__Internal__V1__StateUpdate *update);

/* Return the publisher, sequence number and epoch of the last update, or 0 before the first. */
uint64_t nk_cluster_publisher(const struct nk_cluster *cluster);
uint64_t nk_cluster_sequence(const struct nk_cluster *cluster);
uint64_t nk_cluster_epoch(const struct nk_cluster *cluster);

/* Members are sorted by (node_id, role), and shards by number. Returned pointers are valid until
 * the next update. */
size_t nk_cluster_member_count(const struct nk_cluster *cluster);
const struct nk_cluster_member *nk_cluster_member_at(const struct nk_cluster *cluster, size_t i);
const struct nk_cluster_member *nk_cluster_member(const struct nk_cluster *cluster,
                                                  const char *node_id, const char *role);

/* Returns the ID of the node that hosts `store`, or an empty string if the store is unknown. */
const char *nk_cluster_node_of(const struct nk_cluster *cluster, uint64_t store);

/* Returns the active admin process, which handles admin calls and runs operations, or NULL if there
 * is none. Among the admin processes that have not failed, the one with the lowest
 * `instability` is active. Ties are broken in favor of the lowest node ID. */
const struct nk_cluster_member *nk_cluster_active_admin(const struct nk_cluster *cluster);

size_t nk_cluster_shard_count(const struct nk_cluster *cluster);
const struct nk_cluster_shard *nk_cluster_shard_at(const struct nk_cluster *cluster, size_t i);
const struct nk_cluster_shard *nk_cluster_shard(const struct nk_cluster *cluster, uint32_t shard);

/* Returns the number of shards that the cluster was created with, or 0 if no live shardhost reports
 * it. Shardhosts that have not joined a cluster are ignored, because they have no data and may be
 * configured differently. */
uint32_t nk_cluster_total_shards(const struct nk_cluster *cluster);

/* Returns the cluster ID of the shardhosts that have not failed, borrowed until the next update.
 * Returns NULL if none of them has joined a cluster, or if they belong to different clusters. */
const uint8_t *nk_cluster_unanimous_id(const struct nk_cluster *cluster);

/* Returns the gossip process that published this state, or NULL if the state does not list it. */
const struct nk_cluster_member *nk_cluster_publishing_member(const struct nk_cluster *cluster);

/* Returns true if the member has joined a cluster. */
bool nk_cluster_member_has_joined(const struct nk_cluster_member *member);

/* Returns the cluster version, which is the oldest release that any shardhost runs, or 0 if it is
 * unknown. */
uint32_t nk_cluster_version(const struct nk_cluster *cluster);

/* What the running gateways have in tls.client_ca_file. Those without the file do not count. */
struct nk_cluster_client_ca {
    enum {
        NK_CLIENT_CA_UNKNOWN,
        NK_CLIENT_CA_UNSET,
        NK_CLIENT_CA_AGREED,
        NK_CLIENT_CA_DIFFERS,
    } state;

    /* The fields of the struct nk_authority_set of one of the files. */
    uint32_t count;
    uint8_t digest[32];
};

struct nk_cluster_client_ca nk_cluster_client_ca(const struct nk_cluster *cluster);

/* Returns NK_INVALID and writes instructions to `reason` if `cluster_version` needs a migration
 * while an earlier release still runs in the cluster. This process must then exit, because the
 * upgrade would skip a release without a full stop. */
enum nk_err nk_cluster_check_releases(const struct nk_cluster *cluster, uint32_t cluster_version,
                                      struct nk_text *reason);

/* ---- External views (cluster_view.c) ---- */

/* How a client has reached the serving process. */
enum nk_client_route {
    /* The client dialed an address that does not belong to the process, such as a load balancer,
     * a published container port or a tunnel. It may be unable to reach any node directly. */
    NK_ROUTE_INDIRECT,
    NK_ROUTE_DIRECT_BY_IP,
    NK_ROUTE_DIRECT_BY_HOST_NAME,
    NK_ROUTE_DIRECT_BY_SEED_NAME,
    NK_ROUTE_COUNT,
};

/* Classifies a client at `peer` that dialed `authority` (host:port) to reach the process `self`.
 * `own_address` is the rpc_address or the http_address of that process. */
enum nk_client_route nk_cluster_client_route(const struct nk_cluster_member *self,
                                             const char *own_address, const char *authority,
                                             const struct nk_endpoint *peer);

/* Describes the client that a view is built for. Explicitly advertised addresses are always
 * reported unchanged. If the serving node has no advertised address, the view lists it with the
 * address that the client dialed. If the client's route is indirect, the dialed address is also
 * used for all other nodes that listen on a wildcard address. */
struct nk_cluster_view_client {
    /* The serving node, or "". */
    const char *node_id;

    /* The host:port that the client dialed, or "" if it is unknown. */
    const char *address;
    enum nk_client_route route;

    /* Set if the client needs the gateways' HTTP addresses instead of their gRPC addresses. */
    bool uses_http_port;
};

/* Sets the route of an etcd client at `peer`. Such a client may send the address of its first
 * endpoint to every node, so `node_id` is replaced if the address belongs to another gateway. */
void nk_cluster_locate_client(const struct nk_cluster *cluster, const struct nk_endpoint *peer,
                              struct nk_cluster_view_client *client);

/* Writes the address of a gateway for a client, or "" if the gateway lacks the client's port. */
void nk_cluster_address_for_client(const struct nk_cluster *cluster,
                                   const struct nk_cluster_member *gateway,
                                   const struct nk_cluster_view_client *client,
                                   char out_address[NK_ADDRESS_BYTES_MAX + 1]);

/* Writes a gateway's gRPC address for an unknown client. If the gateway listens on a wildcard
 * address, its IP address is used, because clients often cannot resolve its host name. If TLS is
 * enabled, the host name is used instead, so that clients can verify the gateway's certificate. */
void nk_cluster_rpc_address(const struct nk_cluster_member *gateway,
                            char out_address[NK_ADDRESS_BYTES_MAX + 1]);

/* Writes one entry per storage node, sorted by node ID, and returns the number written. Each entry
 * has the node's ID, role (leader, follower, suspect or failed) and gRPC address. The address is
 * that of the node's own gateway if it is available, and otherwise that of the first live gateway.
 * It is empty if there is no gateway. If the node or its own gateway is not up, `own_addr` is the
 * address of that gateway, if it is known. */
size_t nk_cluster_nodes(const struct nk_cluster *cluster,
                        const struct nk_cluster_view_client *client,
                        struct nk_health_node *out_nodes, size_t capacity);

/* Returns whether the node's clients can be redirected to a gateway on another node. */
bool nk_cluster_has_other_gateway(const struct nk_cluster *cluster, const char *node_id);

/* Publishes the node list and the cluster version in `health`. */
void nk_cluster_publish_nodes(const struct nk_cluster *cluster, struct nk_health *health);

/* Appends the serialized norikv.v1.ClusterView. */
void nk_cluster_view_pack(const struct nk_cluster *cluster,
                          const struct nk_cluster_view_client *client, struct nk_buf *out);

/* The client of an HTTP request. */
struct nk_http_client {
    struct nk_bytes host_header;
    struct nk_endpoint peer;
};

/* Appends a template of /meta/cluster as served by the process of `node_id` and `role`. The
 * template is not JSON, and does not refer to `cluster`. */
void nk_cluster_view_template(const struct nk_cluster *cluster, const char *node_id,
                              const char *role, struct nk_buf *out);

/* Appends the body of /meta/cluster for one client, or nothing if the template is empty. May be
 * called on any thread. */
void nk_cluster_view_json(struct nk_bytes view_template, const struct nk_http_client *client,
                          struct nk_buf *out);

/* Appends the body of /meta/targets in the Prometheus HTTP service discovery format.
 *
 * A node run by norikv-server is a single target, its gateway, with a node_id label. Its series
 * carry their own role labels. A standalone process is a separate target with role and node_id
 * labels. Every process must report a target under the same address, because Prometheus would
 * otherwise scrape it twice. As an exception, a sole target on `node_id` without an advertised
 * address is written as "*:port" for nk_cluster_json_set_host to complete. */
void nk_cluster_targets_json(const struct nk_cluster *cluster, const char *node_id,
                             struct nk_buf *out);

/* Replaces each "*" in `json` with the host from a request's Host header. */
void nk_cluster_json_set_host(struct nk_buf *json, struct nk_bytes host_header);

/* ---- Publisher interface ---- */

/* Adds or replaces a member. Returns NK_BUSY if adding it would exceed NK_MEMBERS_MAX. */
enum nk_err nk_cluster_put_member(struct nk_cluster *cluster,
                                  const struct nk_cluster_member *member);
void nk_cluster_remove_member(struct nk_cluster *cluster, const char *node_id, const char *role);
void nk_cluster_put_shard(struct nk_cluster *cluster, const struct nk_cluster_shard *shard);

/* Sets the publisher, sequence number and epoch. */
void nk_cluster_set_position(struct nk_cluster *cluster, uint64_t publisher, uint64_t sequence,
                             uint64_t epoch);

/* ---- Serialization (cluster_wire.c) ---- */

/* The size of a TCP bus address such as "tcp://10.0.0.1:4711". */
#define NK_NODE_BUS_ADDRESS_BYTES (NK_ENDPOINT_TEXT_BYTES + 8)

/* Formats the bus address for `host` and `port`, or writes an empty string if `port` is 0. */
void nk_cluster_node_bus_address(const struct nk_endpoint *host, uint16_t port,
                                 char out_address[NK_NODE_BUS_ADDRESS_BYTES]);

/* Sets the fields of `member` that describe the configured addresses of this process. `role` must
 * be set already. */
struct nk_config;
void nk_cluster_member_configure(struct nk_cluster_member *member, const struct nk_config *config);

/* Returns whether `role` consists of 1 to 15 lowercase letters. */
bool nk_cluster_role_valid(const char *role);

/* Validate and convert a received message. Return NK_INVALID if any field is malformed. */
enum nk_err nk_cluster_member_read(const Norikv__Internal__V1__Member *message,
                                   struct nk_cluster_member *out_member);
enum nk_err nk_cluster_shard_read(const Norikv__Internal__V1__ShardState *message,
                                  struct nk_cluster_shard *out_shard);

/* Convert a struct to a message that borrows from it. `replicas` must have space for
 * NK_CLUSTER_REPLICAS_MAX pointers. */
void nk_cluster_member_write(const struct nk_cluster_member *member,
                             Norikv__Internal__V1__Member *out_message);
void nk_cluster_shard_write(const struct nk_cluster_shard *shard, char **replicas,
                            Norikv__Internal__V1__ShardState *out_message);
