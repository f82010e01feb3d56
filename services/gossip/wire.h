#pragma once

/* Encodes and decodes gossip frames. The decoders validate all names, addresses and numbers, so
 * their output is safe to store and to forward. */

#include "common/base/arena.h"
#include "common/view/cluster.h"

struct gossip_wire_register {
    /* The state is always alive, and the role is never gossip. */
    struct nk_cluster_member member;
    uint64_t epoch_seen;
};

struct gossip_wire_heartbeat {
    /* The pointers in this struct and the next one point into the arena. */
    const char *node_id;
    const char *role;
    uint64_t incarnation;
    uint64_t epoch_seen;
    uint64_t publisher;
    uint64_t reports;
};

struct gossip_wire_report {
    const char *node_id;
    uint64_t incarnation;
    struct nk_cluster_shard *shards;
    size_t shard_count;
    uint64_t sequence;
    bool starts_full_report;
};

/* These functions decode a message. They return NK_INVALID if it is malformed or has invalid
 * fields. */
enum nk_err gossip_wire_read_register(struct nk_bytes message, struct nk_arena *arena,
                                      struct gossip_wire_register *out_register);
enum nk_err gossip_wire_read_heartbeat(struct nk_bytes message, struct nk_arena *arena,
                                       struct gossip_wire_heartbeat *out_heartbeat);
enum nk_err gossip_wire_read_report(struct nk_bytes message, struct nk_arena *arena,
                                    struct gossip_wire_report *out_report);

/* The response to a registration or a heartbeat. */
struct gossip_wire_registered {
    uint64_t incarnation;
    const char *publish_address;
    uint64_t publisher;
    uint64_t sequence;
    enum nk_err err;

    /* The revision of the sender's registration that gossip has stored. */
    uint32_t revision;
    bool report_missing;
};

/* Appends a complete NK_FRAME_REGISTERED frame. */
void gossip_wire_write_registered(const struct gossip_wire_registered *registered,
                                  struct nk_buf *out);

/* These functions encode and decode a persisted registration, which is a packed Member message. */
void gossip_wire_write_member(const struct nk_cluster_member *member, struct nk_buf *out);
enum nk_err gossip_wire_read_member(struct nk_bytes bytes, struct nk_arena *arena,
                                    struct nk_cluster_member *out_member);
