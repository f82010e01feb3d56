#pragma once

/* Fetches the cluster view and the health report, for the commands that print or check them. */

#include "common/base/arena.h"
#include "common/base/buf.h"
#include "common/config/config.h"
#include "common/service/json.h"
#include "proto/norikv/v1/meta.pb-c.h"

#include "services/ctl/ctl.h"
#include "services/ctl/options.h"

struct ctl_health;
struct ctl_health_node;

struct ctl_view {
    /* The gateway's cluster view. Registered nodes that are unknown to gossip are added to it as
     * failed nodes. */
    Norikv__V1__ClusterView cluster;

    /* The same gateway's /health. The status is "unknown" if it could not be fetched. */
    struct ctl_health *health;

    /* Why the HTTP port did not respond, or an empty string. */
    char http_error[256];
    struct nk_arena arena;
};

/* Fetches the view from the first node that is able to serve it. A node that reports an unhealthy
 * cluster may merely be isolated, so its view is used only if no other node has a better one.
 * Afterward, the selected node is the client's current node. `http_address` overrides the node's
 * HTTP address, and may be NULL.
 *
 * Returns false and sets `reason` on failure. The caller must call ctl_view_deinit in either
 * case. */
bool ctl_view_fetch(const struct client *client, const char *http_address,
                    struct ctl_view *out_view, struct nk_text *reason);
void ctl_view_deinit(struct ctl_view *view);

/* Calls an Admin method for details that supplement the view. Returns the response, which is
 * allocated from `arena`, or NULL on any error. The timeout is short, because the rest of the
 * output must not be delayed for long if no admin process is running. */
const void *ctl_view_query_admin(const struct ctl_common *common, const char *path,
                                 const ProtobufCMessage *request,
                                 const ProtobufCMessageDescriptor *response_type,
                                 struct nk_arena *arena);

/* Returns the HTTP address of the client's current node, or false if no response has reported
 * it. */
bool ctl_view_http_address(const struct client *client, struct nk_config_address *out_address);

/* Checks whether any of the node IDs is unknown to the cluster. If so, replaces `reason` with an
 * explanation and returns true. NULL entries are ignored. The server's error message is replaced
 * because it does not say which ID is wrong or which IDs exist. */
bool ctl_view_explain_unknown_node(const struct ctl_common *common, const char *const *node_ids,
                                   size_t count, struct nk_text *reason);

struct ctl_view_command {
    const char *name;
    const char *help;
    struct ctl_common common;
    bool watch;

    /* The value of --http, or NULL. */
    const char *http_address;
    enum ctl_exit (*print)(const struct ctl_view_command *command, const struct ctl_view *view);

    /* Command-specific data for `print`. */
    const void *ctx;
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

/* Writes the members of a node's JSON object. */
void ctl_view_node_json(struct nk_json *json, const struct ctl_view *view,
                        const Norikv__V1__ClusterNode *node);

/* Returns "up", "suspect" or "down". */
const char *ctl_view_node_state(const Norikv__V1__ClusterNode *node);

/* Formats the node's sync latency, such as "0.4 ms", or "-" if it is unknown. */
void ctl_view_sync(const struct ctl_health_node *state, char out[24]);

/* Returns the ID of the shard's leader, or an empty string. */
const char *ctl_view_leader(const Norikv__V1__ShardInfo *shard);

/* Returns the number of shards that have no leader. */
size_t ctl_view_leaderless(const Norikv__V1__ClusterView *cluster);

/* Returns true if every node is up. */
bool ctl_view_all_nodes_up(const Norikv__V1__ClusterView *cluster);

/* Returns the node's address for display, or "-" if it is unknown. The address of a node that is
 * not up comes from /health, because the view lists such a node under another gateway's address. */
const char *ctl_view_address(const struct ctl_health *health, const Norikv__V1__ClusterNode *node);

/* Appends the output of "status --json" for the view. Implemented in commands/status.c. */
void ctl_status_json(const struct ctl_common *common, const struct ctl_view *view,
                     struct nk_buf *out);

/* Returns the number of data shards, or 0 if it is unknown. */
uint32_t ctl_view_total_shards(const struct ctl_view *view);
