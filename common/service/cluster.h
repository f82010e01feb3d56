#pragma once

/* What a process knows of its cluster: the replica of gossip's state that arrives as a snapshot and
 * deltas.  Gossip keeps its own state in the same table.  Loop thread only. */

#include "common/base/buf.h"
#include "common/base/endpoint.h"
#include "common/base/err.h"
#include "common/base/limits.h"
#include "common/service/cluster_settings.h"
#include "common/service/health.h"
#include "proto/norikv/internal/v1/gossip.pb-c.h"

enum nk_member_state {
    NK_MEMBER_ALIVE = 1,
    NK_MEMBER_SUSPECT = 2,
    NK_MEMBER_FAILED = 3,
};

#define NK_CLUSTER_REPLICAS_MAX ((size_t)7)
#define NK_CLUSTER_SEEDS_MAX    ((size_t)16)
#define NK_CLUSTER_REMOVED_MAX  ((size_t)16)

/* One process.  (node_id, role) is unique; addresses may change with the incarnation. */
struct nk_cluster_member {
    char node_id[65];
    char role[16];
    uint64_t incarnation;
    char bus_address[256];
    uint16_t bus_port; /* where other nodes reach its bus; 0: nowhere */
    char rpc_address[256];
    bool rpc_any_host; /* it listens everywhere and has no advertised address */
    bool leaving;      /* gateways: it stops soon, clients are told another one */
    char http_address[256];
    enum nk_member_state state;
    uint32_t total_shards;  /* shardhosts */
    uint64_t store;         /* shardhosts: the id of their data_dir; 0: not known */
    uint8_t cluster_id[16]; /* shardhosts and gossip; zero: it belongs to none yet */
    bool supervised;        /* by norikv-server: /metrics of the node's gateway answers for it */
    uint32_t revision;      /* grows with each change of what the process says of itself */

    uint32_t version;         /* of the program (version.h); 0: not reported */
    uint32_t cluster_version; /* shardhosts: of the cluster; 0: not known there */

    /* Shardhosts: stores that were removed from the cluster, those first that gossip names. */
    uint64_t removed_stores[NK_CLUSTER_REMOVED_MAX];
    size_t removed_count;

    /* The UDP address of a gossip process on another node. The port is 0 if it is unknown. */
    struct nk_endpoint gossip_address;

    /* The process's advertise_host setting, or "". */
    char advertise_host[256];

    /* The IP address under which other nodes see the process's machine, or zeros if it is unknown.
     * The port is always 0. */
    struct nk_endpoint host_ip;

    /* The DNS name under which the node's own cluster.seed_nodes lists the machine, or "". */
    char seed_host[256];

    /* Set if `rpc_address` comes from advertise_rpc_addr or advertise_host. */
    bool rpc_advertised;

    /* Set if the HTTP server listens on a wildcard address and advertise_host is not set. */
    bool http_any_host;

    /* Set if the process serves its clients over TLS. */
    bool tls;

    /* Set by a gossip process that cannot reach its seeds because it listens only on loopback. */
    bool loopback_only;

    /* Set by a gossip process that has received a packet from a member of a cluster, but does not
     * know any process of that cluster yet. */
    bool fetching_cluster;

    /* How stores without a cluster become one (services/shardhost/cluster/bootstrap/discovery). */
    uint64_t promised_to;                       /* shardhosts; 0: no promise */
    uint64_t seed_stores[NK_CLUSTER_SEEDS_MAX]; /* gossip: the stores at its seeds */
    size_t seed_count;
    char seeds_missing[128]; /* gossip: seeds at which there is no store, for people */

    /* The values in a shardhost's configuration, or zero for other roles and older releases. */
    struct nk_cluster_settings settings;
};

struct nk_cluster_shard {
    uint32_t shard; /* < NK_SHARDS_MAX */
    uint64_t term;
    char leader_node[65]; /* "": none known */
    char replica_nodes[NK_CLUSTER_REPLICAS_MAX][65];
    size_t replica_count;
    uint32_t lost;    /* bit i: the group counts on replica i, but its node has lost that data */
    uint32_t copying; /* bit i: node i gets the data of the shard now */

    /* Set when the leader reports that the shard has applied a command. Only written shards count
     * as active. Every shard that a 0.5.0 leader reports counts as written. */
    bool written;
};

struct nk_cluster;

void nk_cluster_new(struct nk_cluster **out_cluster);
void nk_cluster_free(struct nk_cluster **cluster);

/* Takes an update.  NK_OK: applied; NK_NOT_FOUND: a number is missing or the publisher is another
 * one, ask for the whole; NK_CONFLICT: older than what is here, ignored; NK_INVALID: senseless,
 * ignored.
 *
 * The epoch never goes back: a whole state of another publisher counts as older until its epoch is
 * above ours.  That publisher learns ours with the next registration or heartbeat. */
NK_MUST_CHECK enum nk_err nk_cluster_update(struct nk_cluster *cluster,
                                            const Norikv__Internal__V1__StateUpdate *update);

uint64_t nk_cluster_publisher(const struct nk_cluster *cluster); /* 0: nothing known yet */
uint64_t nk_cluster_sequence(const struct nk_cluster *cluster);  /* of the last update */
uint64_t nk_cluster_epoch(const struct nk_cluster *cluster);     /* 0: nothing known yet */

/* Members by (node_id, role), shards by number; pointers are borrowed until the next update. */
size_t nk_cluster_member_count(const struct nk_cluster *cluster);
const struct nk_cluster_member *nk_cluster_member_at(const struct nk_cluster *cluster, size_t i);
const struct nk_cluster_member *nk_cluster_member(const struct nk_cluster *cluster,
                                                  const char *node_id, const char *role);

/* The node of the shardhost with that store; "": not known. */
const char *nk_cluster_node_of(const struct nk_cluster *cluster, uint64_t store);

/* The admin process that takes calls and runs operations: of those that have not failed, the one
 * with the lowest node id.  NULL: there is none. */
const struct nk_cluster_member *nk_cluster_active_admin(const struct nk_cluster *cluster);

size_t nk_cluster_shard_count(const struct nk_cluster *cluster);
const struct nk_cluster_shard *nk_cluster_shard_at(const struct nk_cluster *cluster, size_t i);
const struct nk_cluster_shard *nk_cluster_shard(const struct nk_cluster *cluster, uint32_t shard);

/* What the cluster's data was created with: of the live shardhosts; 0 while none is known.  One
 * that belongs to no cluster yet has no data, and may be configured with another number. */
uint32_t nk_cluster_total_shards(const struct nk_cluster *cluster);

/* Returns the cluster ID of the shardhosts that have not failed, borrowed until the next update.
 * Returns NULL if none of them has joined a cluster, or if they belong to different clusters. */
const uint8_t *nk_cluster_unanimous_id(const struct nk_cluster *cluster);

/* Returns the gossip process that published this state, or NULL if the state does not list it. */
const struct nk_cluster_member *nk_cluster_publishing_member(const struct nk_cluster *cluster);

/* Returns true if the member has joined a cluster. */
bool nk_cluster_member_has_joined(const struct nk_cluster_member *member);

/* The lowest release that all shardhosts run, as recorded in the cluster; 0: not known. */
uint32_t nk_cluster_version(const struct nk_cluster *cluster);

/* ---- What the outside is told (cluster_view.c) ---- */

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

/* The client for which a view is built. Advertised addresses are reported as they are. Otherwise,
 * the serving node is reported under the address that the client dialed. Other nodes that listen on
 * a wildcard address are reported under that address too, unless the route is direct. */
struct nk_cluster_reader {
    /* The serving node, or "". */
    const char *node_id;

    /* The host:port that the client dialed, or "" if it is unknown. */
    const char *address;
    enum nk_client_route route;
};

/* Writes the gRPC address of a gateway for use where the client is unknown. A gateway that listens
 * on a wildcard address is reported under its IP address, because clients often cannot resolve its
 * host name. With TLS it is reported under its host name, which a certificate can confirm. */
void nk_cluster_rpc_address(const struct nk_cluster_member *gateway,
                            char out_address[NK_ADDRESS_BYTES_MAX + 1]);

/* One entry per node that holds data, in the order of node ids: its id, the gRPC address that
 * clients should use for it (of its own gateway, else of the first live one, "" while there is
 * none), and leader, follower, suspect or failed.  Returns how many were written. */
size_t nk_cluster_nodes(const struct nk_cluster *cluster, const struct nk_cluster_reader *reader,
                        struct nk_health_node *out_nodes, size_t capacity);

/* Whether clients of the node can be sent to another gateway than its own. */
bool nk_cluster_has_other_gateway(const struct nk_cluster *cluster, const char *node_id);

/* Shows the same in the health of this process. */
void nk_cluster_show_nodes(const struct nk_cluster *cluster, struct nk_health *health);

/* Appends the norikv.v1.ClusterView, packed. */
void nk_cluster_view_pack(const struct nk_cluster *cluster, const struct nk_cluster_reader *reader,
                          struct nk_buf *out);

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

/* Appends what is to be scraped in the form of Prometheus' HTTP service discovery: the body of
 * /meta/targets.  A node that norikv-server runs is one target, its gateway, with the label
 * node_id; the series themselves carry the role.  A process that runs alone is a target of its own,
 * with the labels role and node_id.  All processes name a target alike, or it would be scraped
 * twice.  Only a single target is "*:port", for nk_cluster_json_tell, if it is on `node_id` and
 * has no advertised address. */
void nk_cluster_targets_json(const struct nk_cluster *cluster, const char *node_id,
                             struct nk_buf *out);

/* Replaces each "*" of such a page by the host of a request's Host header. */
void nk_cluster_json_tell(struct nk_buf *json, struct nk_bytes host_header);

/* ---- The publisher's side ---- */

/* Adds or replaces one entry.  NK_BUSY: NK_MEMBERS_MAX are here, nothing changed. */
NK_MUST_CHECK enum nk_err nk_cluster_put_member(struct nk_cluster *cluster,
                                                const struct nk_cluster_member *member);
void nk_cluster_remove_member(struct nk_cluster *cluster, const char *node_id, const char *role);
void nk_cluster_put_shard(struct nk_cluster *cluster, const struct nk_cluster_shard *shard);

/* Sets the publisher, the number of its update, and the epoch. */
void nk_cluster_stamp(struct nk_cluster *cluster, uint64_t publisher, uint64_t sequence,
                      uint64_t epoch);

/* ---- To and from messages (cluster_wire.c) ---- */

/* "tcp://10.0.0.1:4711": where the process at that IP address has its bus; "" for port 0. */
#define NK_NODE_BUS_ADDRESS_BYTES (NK_ENDPOINT_TEXT_BYTES + 8)
void nk_cluster_node_bus_address(const struct nk_endpoint *host, uint16_t port,
                                 char out_address[NK_NODE_BUS_ADDRESS_BYTES]);

/* Sets the fields of `member` that describe the configured addresses of this process. `role` must
 * be set already. */
struct nk_config;
void nk_cluster_member_configure(struct nk_cluster_member *member, const struct nk_config *config);

bool nk_cluster_node_id_valid(const char *node_id); /* 1..64 of [A-Za-z0-9._-] */
bool nk_cluster_role_valid(const char *role);       /* 1..15 of [a-z] */

/* Strict: NK_INVALID for anything that the other direction does not make. */
NK_MUST_CHECK enum nk_err nk_cluster_member_read(const Norikv__Internal__V1__Member *message,
                                                 struct nk_cluster_member *out_member);
NK_MUST_CHECK enum nk_err nk_cluster_shard_read(const Norikv__Internal__V1__ShardState *message,
                                                struct nk_cluster_shard *out_shard);

/* The message borrows the struct; `replicas` has room for NK_CLUSTER_REPLICAS_MAX names. */
void nk_cluster_member_write(const struct nk_cluster_member *member,
                             Norikv__Internal__V1__Member *out_message);
void nk_cluster_shard_write(const struct nk_cluster_shard *shard, char **replicas,
                            Norikv__Internal__V1__ShardState *out_message);
