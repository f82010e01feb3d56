/* Maintains the table of peers. */

#include "services/shardhost/transport/peers_internal.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"

/* The memory limit for decoding one frame. */
#define FRAME_MEMORY_MAX (4 * NK_FRAME_BYTES_MAX)

void peers_open(const struct nk_service_context *context, const struct identity *identity,
                uint32_t support_ms_last, struct peers **out_peers)
{
    struct peers *peers = nk_alloc_zero(1, sizeof *peers);
    peers->env = context->env;
    peers->config = context->config;
    peers->bus = context->bus;
    peers->store = identity->store;
    nk_list_init(&peers->unflushed);
    nk_arena_init(&peers->arena, 64 * NK_KIB, FRAME_MEMORY_MAX);
    struct liveness_options options = {
        .store = identity->store,
        .incarnation = identity->incarnation,
        .heartbeat_ms = context->config->raft.heartbeat_ms,
        .support_ms = context->config->raft.election_timeout_min_ms,
        .support_ms_last = support_ms_last,
        .lease_ms = context->config->raft.lease_ms,
    };
    peers->ticked_ms = peers_now_ms(peers);
    liveness_open(&options, peers->ticked_ms, &peers->liveness);
    *out_peers = peers;
}

void peers_close(struct peers **peers_p)
{
    struct peers *peers = *peers_p;
    if (peers == NULL) {
        return;
    }
    for (size_t i = 0; i < peers->count; i++) {
        struct peer *peer = peers->list[i];
        peer_link_close(&peer->link, &peers->env->net);
        peer_link_close(&peer->express.link, &peers->env->net);
        peer_stream_free(&peer->stream);
        nk_buf_deinit(&peer->blocked_frame);
        nk_buf_deinit(&peer->sent_state);
        nk_free(peer);
    }
    liveness_close(&peers->liveness);
    nk_arena_deinit(&peers->arena);
    raft_codec_deinit(&peers->codec);
    nk_buf_deinit(&peers->outgoing);
    nk_buf_deinit(&peers->packed_state);
    nk_free(peers->list);
    nk_free(peers);
    *peers_p = NULL;
}

struct liveness *peers_liveness(const struct peers *peers)
{
    return peers->liveness;
}

struct peer *peers_find(const struct peers *peers, uint64_t store)
{
    size_t low = 0;
    size_t high = peers->count;
    while (low < high) {
        size_t middle = low + (high - low) / 2;
        if (peers->list[middle]->store < store) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    return low < peers->count && peers->list[low]->store == store ? peers->list[low] : NULL;
}

void peers_schedule_flush(struct peers *peers, struct peer *peer)
{
    if (!nk_list_linked(&peer->unflushed)) {
        nk_list_append(&peers->unflushed, &peer->unflushed);
    }
}

size_t peers_count(const struct peers *peers)
{
    return peers->count;
}

uint64_t peers_store_at(const struct peers *peers, size_t position)
{
    NK_ASSERT(position < peers->count);
    return peers->list[position]->store;
}

/* ---- Liveness ---- */

bool peers_is_reachable(const struct peers *peers, uint64_t store)
{
    return liveness_is_receiving(peers->liveness, store, peers_now_ms(peers));
}

uint64_t peers_silence_ms(const struct peers *peers, uint64_t store)
{
    if (peers_find(peers, store) == NULL) {
        return store == peers->store ? 0 : UINT64_MAX;
    }
    return peers_now_ms(peers) - liveness_last_received_ms(peers->liveness, store);
}

bool peers_process_is_alive(const struct peers *peers, const struct peer *peer)
{
    return peers->lineage != NULL &&
           lineage_is_alive(peers->lineage, peer->store, peers_now_ms(peers));
}

uint64_t peers_allowance_ms(const struct peers *peers, const struct peer *peer)
{
    return liveness_allowance_ms(peers->liveness, peer->store);
}

uint64_t peers_link_timeout_ms(const struct peers *peers, const struct peer *peer)
{
    return peers->config->raft.election_timeout_max_ms + peers_allowance_ms(peers, peer) +
           liveness_backoff_ms(peers->liveness);
}

void peers_request_heartbeat(struct peers *peers, uint64_t store)
{
    struct peer *peer = peers_find(peers, store);
    if (peer != NULL) {
        peer->heartbeat_requested = true;
        peers->heartbeat_requested = true;
    }
}

void peers_request_all_heartbeats(struct peers *peers)
{
    for (size_t i = 0; i < peers->count; i++) {
        peers_request_heartbeat(peers, peers->list[i]->store);
    }
}
