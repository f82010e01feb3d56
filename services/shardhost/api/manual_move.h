#pragma once

/* Validates the replica move that an operator requests with Admin.TransferShard
 * (leader_transfer.h), and passes it to control/replica_move.h. */

#include "services/shardhost/replica/replica.h"

struct manual_move {
    /* The live store that should have a voting replica. */
    uint64_t to;

    /* The node whose replica is replaced, or "" for any node. */
    const char *from_node;

    /* Whether the store `to` is to become the leader afterward. */
    bool becomes_leader;
};

/* Advances the move of a replica in a group that this host leads. Returns NK_OK and sets *out_voter
 * to the replica on `move->to` if the move is complete or unnecessary. Returns NK_BUSY if the
 * caller must repeat the request. Returns NK_CONFLICT and sets *out_message if the request does not
 * match the group. Must be called on the event loop thread. */
enum nk_err manual_move_advance(struct replica *replica, const struct manual_move *move,
                                const struct raft_member **out_voter, const char **out_message);
