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

    /* How stores without a cluster become one (services/shardhost/formation). */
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

/* Who is told.  A client may reach a node by an address that only it knows: a published port of a
 * container, a load balancer, a tunnel.  So nodes without an advertised address are told by the
 * address by which the client has come: the node that answers, and those that listen everywhere,
 * whose host name may mean nothing to the client.  Every gateway serves every key. */
struct nk_cluster_reader {
    const char *node_id; /* of the node that answers; "": it has an advertised address */
    const char *address; /* host:port by which the client has come; "": not known */
};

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

/* Appends the same as JSON: the body of /meta/cluster, for all readers.  `node_id`: as in the
 * reader.  Where the reader's address belongs it has "*:port", the gRPC port of that node;
 * nk_cluster_json_tell then puts the host in, as the client's Host header names it. */
void nk_cluster_view_json(const struct nk_cluster *cluster, const char *node_id,
                          struct nk_buf *out);

/* Appends what is to be scraped in the form of Prometheus' HTTP service discovery: the body of
 * /meta/targets.  A node that norikv-server runs is one target, its gateway, with the label
 * node_id; the series themselves carry the role.  A process that runs alone is a target of its own,
 * with the labels role and node_id.  All processes name a target alike, or it would be scraped
 * twice.  Only a single target is "*:port", for nk_cluster_json_tell, if it is on `node_id`: as in
 * the reader. */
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
