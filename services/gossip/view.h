#pragma once

/* The cluster view that gossip publishes. It turns registrations and shard reports into numbered
 * deltas and snapshots, and performs no I/O.
 *
 * Each delta has the next sequence number and a higher epoch. A process that applies all updates of
 * a publisher in order reaches exactly the state of gossip_view_cluster(). */

#include "common/base/buf.h"
#include "common/view/cluster.h"

struct gossip_view;

/* Creates an empty view. `publisher` is the incarnation of this gossip process and must not be
 * 0. */
void gossip_view_new(uint64_t publisher, struct gossip_view **out_view);
void gossip_view_free(struct gossip_view **view);

const struct nk_cluster *gossip_view_cluster(const struct gossip_view *view);

/* Adds or replaces a member. Returns NK_BUSY if the view is full. */
enum nk_err gossip_view_put_member(struct gossip_view *view,
                                   const struct nk_cluster_member *member);
void gossip_view_remove_member(struct gossip_view *view, const char *node_id, const char *role);

/* Applies a shard report from the shardhost on `node_id`. The report with the highest term takes
 * precedence, and within a term, the leader's own report does. If the reported leader is not a live
 * shardhost, the leader field is ignored. Pass "" as `node_id` if the reporter is unknown but is
 * not the leader. */
void gossip_view_report(struct gossip_view *view, const char *node_id,
                        const struct nk_cluster_shard *shard);

/* Clears the leader of every shard that the failed shardhost led. */
void gossip_view_node_failed(struct gossip_view *view, const char *node_id);

/* Works like gossip_view_node_failed, and also resets the term of each shard whose only replica is
 * on the node, because the node may have restarted with different data. */
void gossip_view_node_restarted(struct gossip_view *view, const char *node_id);

/* These functions return whether there have been any changes, any member changes or any shard
 * changes, respectively, since the last delta. */
bool gossip_view_changed(const struct gossip_view *view);
bool gossip_view_member_changed(const struct gossip_view *view);
bool gossip_view_shard_changed(const struct gossip_view *view);

/* Appends an NK_FRAME_STATE_UPDATE frame with the pending changes. `epoch` must exceed all previous
 * epochs. A delta holds a limited number of shards, so the caller must repeat the call until
 * gossip_view_changed() returns false. */
void gossip_view_delta(struct gossip_view *view, uint64_t epoch, struct nk_buf *out);

/* Appends a snapshot with the sequence number and epoch of the last delta. There must be no pending
 * changes. Returns the number of shards that were omitted because the frame was full. */
size_t gossip_view_snapshot(const struct gossip_view *view, struct nk_buf *out);
