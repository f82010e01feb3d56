#pragma once

/* Shared code for the status, nodes and shards commands, which fetch and print the cluster view. */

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

    /* The HTTP port of the responding node, or 0 if it is unknown. */
    uint16_t http_port;
};

struct ctl_view_command {
    const char *name;
    const char *help;
    struct ctl_common common;
    bool watch;
    enum ctl_exit (*print)(const struct ctl_view_command *command, const struct ctl_view *view);

    /* Command-specific data for `print`. */
    const void *own;
};

#define CTL_VIEW_OPTIONS(command)                                                                  \
    CTL_COMMON_OPTIONS(&(command)->common),                                                        \
    {                                                                                              \
        "--watch", CTL_OPTION_FLAG, &(command)->watch                                              \
    }

#define CTL_WATCH_HELP "  --watch           refresh every second until interrupted\n"

/* Parses the command line. Returns false if the command should exit with *out_exit. */
bool ctl_view_begin(struct ctl_view_command *command, const struct ctl_option *options,
                    size_t option_count, int argc, char **argv, enum ctl_exit *out_exit);

/* Fetches and prints the view. With --watch, repeats every second. */
enum ctl_exit ctl_view_show(const struct ctl_view_command *command);

/* Fetches `path` from the responding node's HTTP port, or from `http_address` (HOST:PORT) if it is
 * not NULL. Appends the body and a NUL to `out`. Returns false if there is no response. */
bool ctl_view_fetch_page(const struct ctl_view_command *command, const struct ctl_view *view,
                         const char *http_address, const char *path, struct nk_buf *out);

/* Fetches and parses /health. `http_address` is as for ctl_view_page. If the request fails, the
 * status is "unknown". The caller must release the result with ctl_health_deinit. */
void ctl_view_health(const struct ctl_view_command *command, const struct ctl_view *view,
                     const char *http_address, struct ctl_health *out_health);

/* Writes the fields of a node's JSON object that come from /health. */
void ctl_view_node_json(struct nk_json *json, const struct ctl_health_node *node);

/* Formats the node's sync latency, such as "0.4 ms", or "-" if it is unknown. */
void ctl_view_sync(const struct ctl_health_node *state, char out[24]);

/* Returns the ID of the shard's leader, or an empty string. */
const char *ctl_view_leader(const Norikv__V1__ShardInfo *shard);

/* Returns the number of shards that have no leader. */
size_t ctl_view_leaderless(const Norikv__V1__ClusterView *cluster);

/* Returns true if no node is suspect or failed. */
bool ctl_view_all_nodes_up(const Norikv__V1__ClusterView *cluster);

/* Returns the node's address for display. Returns "-" for a suspect or failed node, because the
 * view substitutes the address of another gateway. */
const char *ctl_view_address(const Norikv__V1__ClusterNode *node);

/* Returns the view with an additional failed node for each registered node that gossip does not
 * list. The result borrows from all three arguments. */
Norikv__V1__ClusterView ctl_view_with_registered_nodes(const Norikv__V1__ClusterView *cluster,
                                                       const struct ctl_health *health,
                                                       struct nk_arena *arena);
