/* Reports the leader and the members of a group to gossip and to the gateways. */

#include "services/shardhost/replica/replica_internal.h"

#include <stdio.h>

#include "services/shardhost/membership/peer_addresses.h"
#include "services/shardhost/replica/leader_events.h"

static uint32_t lost_member_mask(const struct replica *replica);
static uint32_t copying_member_mask(const struct replica *replica);
static size_t count_named_members(const struct replica *replica);

void replica_report_leader(struct replica *replica)
{
    replies_announce_leader(replica->host->replies, replica->shard_id,
                            replica->is_leader ? replica->term : 0);
    leader_events_record(replica->host->leader_events, replica->shard_id, replica->is_leader);
    const struct raft_configuration *members = replica_members(replica);
    struct nk_cluster_shard info;
    replica->reported.member_count = members != NULL ? members->count : 0;
    replica->reported.named_member_count = count_named_members(replica);
    replica->reported.lost = members != NULL ? lost_member_mask(replica) : 0;
    replica->reported.copying = copying_member_mask(replica);
    replica_describe(replica, &info);
    replica->reported.written = info.written;
    nk_gossip_client_report_shard(replica->host->gossip_client, &info);
}

void replica_report_repair(struct replica *replica, raft_id caught_up_learner)
{
    replica->reported.caught_up_learner = caught_up_learner;
    uint32_t lost = lost_member_mask(replica);
    uint32_t copying = copying_member_mask(replica);
    if (replica->is_leader &&
        (lost != replica->reported.lost || copying != replica->reported.copying ||
         count_named_members(replica) != replica->reported.named_member_count)) {
        replica_report_leader(replica);
    }
}

/* A member may have received entries that it has not acknowledged, and a new leader does not know
 * the log of an unreachable member at all. The member could therefore have the first write that is
 * reported for it, but not the second, which is applied after it has fallen behind. Further reports
 * would only change the cluster view throughout an outage. */
void replica_report_missed_write(struct replica *replica)
{
    struct replica_reported *reported = &replica->reported;
    struct lsm_sequence write = replica->apply.last_write;
    if (!replica->is_leader || replica->shard_id == replica->host->total_shards ||
        replica_applied(replica).term != replica->term || write.index == reported->write.index) {
        return;
    }
    const struct raft_configuration *members = raft_current_configuration(replica->raft);
    bool may_be_missed = false;
    bool missed = false;
    for (size_t i = 0; i < members->count; i++) {
        const struct raft_member *member = &members->members[i];
        raft_index match = raft_match(replica->raft, member->id);
        if (member->id != replica->replica_id && match < write.index &&
            match >= reported->previous_write_index) {
            may_be_missed = true;
            missed |= match < reported->reviewed_write_index ||
                      !peers_is_reachable(replica->host->peers, member->store);
        }
    }
    reported->reviewed_write_index = write.index;
    if (missed) {
        reported->previous_write_index =
            reported->write.term == replica->term ? reported->write.index : 0;
        reported->write = write;
        replica_report_leader(replica);
    } else if (may_be_missed) {
        work_queues_request_housekeeping(replica->host);
    }
}

void replica_describe(const struct replica *replica, struct nk_cluster_shard *out_info)
{
    const struct host *host = replica->host;
    const struct raft_configuration *members = replica_members(replica);
    uint32_t lost = members != NULL ? lost_member_mask(replica) : 0;
    uint32_t copying = copying_member_mask(replica);

    /* A store that has declined a copy has not lost any data. */
    lost &= ~copying;
    *out_info = (struct nk_cluster_shard){.shard = replica->shard_id, .term = replica->term};
    out_info->written = replica_is_written(replica);
    out_info->write_term = replica->reported.write.term;
    out_info->write_index = replica->reported.write.index;
    for (size_t i = 0; members != NULL && i < members->count; i++) {
        const char *node = peer_addresses_resolve_node(host, members->members[i].store);

        /* A node can have two members while a lost replica is being replaced, but is listed
         * once. */
        size_t at = 0;
        while (at < out_info->replica_count && strcmp(out_info->replica_nodes[at], node) != 0) {
            at++;
        }
        if (node[0] != '\0' && at < NK_CLUSTER_REPLICAS_MAX) {
            out_info->lost |= (lost >> i & 1) << at;
            out_info->copying |= (copying >> i & 1) << at;
            (void)snprintf(out_info->replica_nodes[at], sizeof out_info->replica_nodes[0], "%s",
                           node);
            out_info->replica_count = nk_max_size(out_info->replica_count, at + 1);
        }
    }

    /* The replica was quarantined at startup. List this node, so that gateways can find the
     * shard. */
    if (members == NULL) {
        (void)snprintf(out_info->replica_nodes[0], sizeof out_info->replica_nodes[0], "%s",
                       host->config->node_id);
        out_info->replica_count = 1;
    }
    if (replica->is_leader) {
        (void)snprintf(out_info->leader_node, sizeof out_info->leader_node, "%s",
                       host->config->node_id);
    }
}

/* Returns a mask in which bit i is set if member i is lost. */
static uint32_t lost_member_mask(const struct replica *replica)
{
    const struct raft_configuration *members = raft_current_configuration(replica->raft);
    uint32_t lost = 0;
    for (size_t i = 0; i < members->count; i++) {
        lost |= (uint32_t)replica_member_is_lost(replica, &members->members[i]) << i;
    }
    return lost;
}

/* Returns a mask in which bit i is set if this replica leads, and member i is catching up or
 * waiting for promotion. */
static uint32_t copying_member_mask(const struct replica *replica)
{
    const struct raft_configuration *members = replica->is_leader ? replica_members(replica) : NULL;
    uint32_t copying = 0;
    for (size_t i = 0; members != NULL && i < members->count; i++) {
        const struct raft_member *member = &members->members[i];
        bool is_complete =
            member->before == RAFT_VOTER || member->id == replica->replica_id ||
            (members->count == 2 && member->id == replica->reported.caught_up_learner);
        copying |= (uint32_t)!is_complete << i;
    }
    return copying;
}

/* Returns how many members have a known node ID. A new store can become a leader before it has
 * received the registry, and its report to gossip then omits the members whose nodes are
 * unknown. */
static size_t count_named_members(const struct replica *replica)
{
    const struct raft_configuration *members = replica_members(replica);
    size_t count = 0;
    for (size_t i = 0; members != NULL && i < members->count; i++) {
        count += peer_addresses_resolve_node(replica->host, members->members[i].store)[0] != '\0';
    }
    return count;
}
