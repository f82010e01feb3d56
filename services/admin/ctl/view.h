#pragma once

/* What status, nodes and shards have in common: each asks for the cluster's view and prints it;
 * with --watch again every second. */

#include "common/base/arena.h"
#include "common/base/buf.h"
#include "common/service/json.h"
#include "proto/norikv/v1/meta.pb-c.h"

#include "services/admin/ctl/ctl.h"
#include "services/admin/ctl/options.h"

struct ctl_health;
struct ctl_health_node;

struct ctl_view {
    const Norikv__V1__ClusterView *cluster;
    uint16_t http_port; /* of the node that has answered; 0: not told */
};

struct ctl_view_command {
    const char *name;
    const char *help;
    struct ctl_common common;
    bool watch;
    enum ctl_exit (*print)(const struct ctl_view_command *command, const struct ctl_view *view);
    const void *own; /* for print */
};

#define CTL_VIEW_OPTIONS(command)                                                                  \
    CTL_COMMON_OPTIONS(&(command)->common),                                                        \
    {                                                                                              \
        "--watch", CTL_OPTION_FLAG, &(command)->watch                                              \
    }

#define CTL_WATCH_HELP "  --watch           again every second, until Ctrl-C\n"

/* Takes the command line apart.  False: there is nothing more to do but to end with *out_exit. */
bool ctl_view_begin(struct ctl_view_command *command, const struct ctl_option *options,
                    size_t option_count, int argc, char **argv, enum ctl_exit *out_exit);

/* Asks and prints. */
enum ctl_exit ctl_view_show(const struct ctl_view_command *command);

/* Appends a page of the HTTP port of the node that has answered, as text that ends with a NUL.
 * `http_address`: another place, host:port; NULL: none.  False: there is no answer. */
bool ctl_view_page(const struct ctl_view_command *command, const struct ctl_view *view,
                   const char *http_address, const char *path, struct nk_buf *out);

/* Fetches and parses /health. `http_address` is as for ctl_view_page. If the request fails, the
 * status is "unknown". The caller must release the result with ctl_health_deinit. */
void ctl_view_health(const struct ctl_view_command *command, const struct ctl_view *view,
                     const char *http_address, struct ctl_health *out_health);

/* Writes the fields of a node's JSON object that come from /health. */
void ctl_view_node_json(struct nk_json *json, const struct ctl_health_node *node);

/* "0.4 ms"; "-": not known. */
void ctl_view_sync(const struct ctl_health_node *state, char out[24]);

/* The node that leads a shard; "": none. */
const char *ctl_view_leader(const Norikv__V1__ShardInfo *shard);

/* How many shards no node leads. */
size_t ctl_view_leaderless(const Norikv__V1__ClusterView *cluster);

/* Whether none of the nodes is suspect or has failed. */
bool ctl_view_all_nodes(const Norikv__V1__ClusterView *cluster);

/* For people: "-" for a node that does not answer: clients are told another gateway for it. */
const char *ctl_view_address(const Norikv__V1__ClusterNode *node);

/* Returns the view with an additional failed node for each registered node that gossip does not
 * list. The result borrows from all three arguments. */
Norikv__V1__ClusterView ctl_view_with_registered_nodes(const Norikv__V1__ClusterView *cluster,
                                                       const struct ctl_health *health,
                                                       struct nk_arena *arena);
