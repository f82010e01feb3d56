/* Observes the frames that shardhosts send and receive, and checks the guarantees of
 * proto/norikv/internal/v1/shard.proto.
 *
 * A batch that is addressed to another incarnation must be dropped entirely. Every reply must match
 * a request that the current incarnation received from the same peer. A request may have at most
 * one reply per delivery. It can be delivered more than once, because a gateway resends idempotent
 * requests when it returns to a shardhost that it had considered dead. */

#include "common/base/alloc.h"
#include "proto/frame.h"
#include "proto/norikv/internal/v1/gossip.pb-c.h"
#include "proto/norikv/internal/v1/shard.pb-c.h"
#include "tests/sim/cluster/tier3.h"

#define ARENA_BYTES_MAX ((size_t)(64 * NK_MIB))

struct sim_wire {
    /* Maps a peer and a request ID to the number of deliveries without a reply, separately for each
     * node. The number is stored as a pointer. */
    struct nk_map pending[SIM_NODES_MAX];

    /* The peers whose requests each node's shardhost relays. A relayed reply is checked when the
     * destination shardhost sends it, not when the relay forwards it. */
    struct nk_map relayed[SIM_NODES_MAX];

    /* Maps a node and a peer to the nk_buf that holds the fragments of the peer's last batch. */
    struct nk_map fragments;

    /* Maps a shard and a term to the leader's incarnation, which is stored as a pointer. */
    struct nk_map leaders;
    struct nk_arena arena;
};

void sim_wire_open(struct sim_world *world)
{
    struct sim_wire *wire = nk_alloc_zero(1, sizeof *wire);
    for (size_t i = 0; i < SIM_NODES_MAX; i++) {
        nk_map_init(&wire->pending[i]);
        nk_map_init(&wire->relayed[i]);
    }
    nk_map_init(&wire->fragments);
    nk_map_init(&wire->leaders);
    nk_arena_init(&wire->arena, 16 * NK_KIB, ARENA_BYTES_MAX);
    world->wire = wire;
}

void sim_wire_close(struct sim_world *world)
{
    for (size_t i = 0; i < SIM_NODES_MAX; i++) {
        nk_map_deinit(&world->wire->pending[i]);
        nk_map_deinit(&world->wire->relayed[i]);
    }
    size_t position = 0;
    struct nk_map_entry *entry;
    while ((entry = nk_map_next(&world->wire->fragments, &position)) != NULL) {
        nk_buf_deinit(entry->value);
        nk_free(entry->value);
    }
    nk_map_deinit(&world->wire->fragments);
    nk_map_deinit(&world->wire->leaders);
    nk_arena_deinit(&world->wire->arena);
    nk_free(world->wire);
    world->wire = NULL;
}

void sim_wire_reset_shardhost(struct sim_process *shardhost)
{
    struct nk_map *pending = &shardhost->world->wire->pending[shardhost->node->number];
    nk_map_deinit(pending);
    nk_map_init(pending);
    struct nk_map *relayed = &shardhost->world->wire->relayed[shardhost->node->number];
    nk_map_deinit(relayed);
    nk_map_init(relayed);
}

static const ProtobufCMessage *unpack_frame(struct sim_wire *wire, struct nk_bytes frame,
                                            enum nk_frame_type expected_type,
                                            const ProtobufCMessageDescriptor *descriptor)
{
    struct nk_frame decoded;
    nk_arena_reset(&wire->arena);
    if (nk_frame_decode(frame, &decoded) != NK_OK || decoded.type != expected_type) {
        return NULL;
    }
    return nk_unpack(descriptor, decoded.message, &wire->arena);
}

/* Returns the batch that the fragment in `frame` completes, or NULL. */
static const Norikv__Internal__V1__ShardRequests *
reassemble_batch(struct sim_process *to, nk_peer peer,
                 const Norikv__Internal__V1__ShardRequests *frame)
{
    struct sim_wire *wire = to->world->wire;
    uint64_t id[2] = {to->node->number, peer};
    struct nk_buf *packed = nk_map_get(&wire->fragments, nk_bytes_of(id, sizeof id));
    if (packed == NULL) {
        packed = nk_alloc_zero(1, sizeof *packed);
        (void)nk_map_put(&wire->fragments, nk_bytes_of(id, sizeof id), packed);
    }
    if (frame->fragment_offset != packed->size) {
        nk_buf_clear(packed);
    }
    if (frame->fragment_offset != packed->size) {
        return NULL;
    }
    nk_buf_append(packed, nk_bytes_of(frame->fragment.data, frame->fragment.len));
    if (frame->more_fragments) {
        return NULL;
    }
    return (const Norikv__Internal__V1__ShardRequests *)nk_unpack(
        &norikv__internal__v1__shard_requests__descriptor, nk_buf_bytes(packed), &wire->arena);
}

void sim_wire_delivered(struct sim_process *to, nk_peer peer, struct nk_bytes frame)
{
    if (to->role_type != SIM_SHARDHOST) {
        return;
    }
    struct sim_wire *wire = to->world->wire;
    const Norikv__Internal__V1__ShardRequests *batch =
        (const Norikv__Internal__V1__ShardRequests *)unpack_frame(
            wire, frame, NK_FRAME_SHARD_REQUESTS,
            &norikv__internal__v1__shard_requests__descriptor);
    if (batch != NULL && batch->destination_node[0] != '\0') {
        (void)nk_map_put(&wire->relayed[to->node->number], nk_map_key_u64(&peer), to);
        return;
    }
    if (batch == NULL || batch->incarnation != to->context.incarnation) {
        return;
    }
    if (batch->fragment.len > 0) {
        batch = reassemble_batch(to, peer, batch);
    }
    struct nk_map *pending = &wire->pending[to->node->number];
    for (size_t i = 0; batch != NULL && i < batch->n_requests; i++) {
        uint64_t id[2] = {peer, batch->requests[i]->id};
        struct nk_bytes key = nk_bytes_of(id, sizeof id);
        uintptr_t count = (uintptr_t)nk_map_get(pending, key) + 1;
        (void)nk_map_put(pending, key, (void *)count);
        const ProtobufCBinaryData *request = &batch->requests[i]->request;
        sim_workload_delivered(to->world, nk_bytes_of(request->data, request->len));
    }
}

static void check_replies(struct sim_process *from, nk_peer peer,
                          const Norikv__Internal__V1__ShardReplies *batch)
{
    struct sim_world *world = from->world;
    const struct sim_process *to = sim_net_peer(&from->net, peer)->from;
    if (to != NULL &&
        (to->node->kind == SIM_NODE_FOREIGN) != (from->node->kind == SIM_NODE_FOREIGN)) {
        sim_fail(world, SIM_CHECK_ISOLATION, "%s serves %s, which belongs to another cluster",
                 from->name, to->name);
    }
    if (nk_map_get(&world->wire->relayed[from->node->number], nk_map_key_u64(&peer)) != NULL) {
        return;
    }
    if (batch->incarnation != from->context.incarnation) {
        sim_fail(world, SIM_CHECK_WIRE, "a reply does not carry its sender's incarnation");
    }
    struct nk_map *pending = &world->wire->pending[from->node->number];
    for (size_t i = 0; i < batch->n_replies; i++) {
        uint64_t id[2] = {peer, batch->replies[i]->id};
        struct nk_bytes key = nk_bytes_of(id, sizeof id);
        uintptr_t count = (uintptr_t)nk_map_remove(pending, key);
        if (count > 1) {
            (void)nk_map_put(pending, key, (void *)(count - 1));
        } else if (count == 0) {
            sim_fail(world, SIM_CHECK_WIRE,
                     "unexpected reply to request %llu.%llu, which this incarnation did not "
                     "receive or has already completed",
                     (unsigned long long)peer, (unsigned long long)id[1]);
        }
    }
}

static void check_report(struct sim_world *world, const Norikv__Internal__V1__ShardReport *report)
{
    for (size_t i = 0; i < report->n_shards; i++) {
        const Norikv__Internal__V1__ShardState *shard = report->shards[i];
        if (strcmp(shard->leader_node, report->node_id) != 0) {
            continue;
        }
        uint64_t id[2] = {shard->shard, shard->term};
        uintptr_t incarnation = (uintptr_t)report->incarnation;
        uintptr_t previous = (uintptr_t)nk_map_put(&world->wire->leaders,
                                                   nk_bytes_of(id, sizeof id), (void *)incarnation);
        if (previous != 0 && previous != incarnation) {
            sim_fail(world, SIM_CHECK_TERM,
                     "term %llu of shard %u was led by two incarnations, %llu and %llu",
                     (unsigned long long)shard->term, shard->shard, (unsigned long long)previous,
                     (unsigned long long)incarnation);
        }
    }
}

void sim_wire_sent(struct sim_process *from, nk_peer peer, struct nk_bytes frame)
{
    if (from->role_type != SIM_SHARDHOST) {
        return;
    }
    struct sim_wire *wire = from->world->wire;
    const ProtobufCMessage *replies = unpack_frame(
        wire, frame, NK_FRAME_SHARD_REPLIES, &norikv__internal__v1__shard_replies__descriptor);
    if (replies != NULL) {
        check_replies(from, peer, (const Norikv__Internal__V1__ShardReplies *)replies);
        return;
    }
    const ProtobufCMessage *report = unpack_frame(wire, frame, NK_FRAME_SHARD_REPORT,
                                                  &norikv__internal__v1__shard_report__descriptor);
    if (report != NULL && from->node->kind != SIM_NODE_FOREIGN) {
        check_report(from->world, (const Norikv__Internal__V1__ShardReport *)report);
    }
}
