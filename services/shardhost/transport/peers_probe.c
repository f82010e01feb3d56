/* Exchanges probes with every peer, to verify that the links can carry full-sized packets.
 *
 * A probe is padded to the MTU, unless the same stream has recently carried a frame of that size.
 * The stream delivers frames in order, so the arrival of the probe proves that the large frame has
 * arrived too. On an idle link, the probes of one host thus serve as evidence for the other. */

#include "services/shardhost/transport/peers_internal.h"

#define PROBE_INTERVAL_US      (2 * NK_US_PER_SEC)
#define PROBE_INTERVAL_MIN_US  (20 * NK_US_PER_MS)

/* How long a large frame replaces the padding of a probe. */
#define LARGE_FRAME_VALID_US   (PROBE_INTERVAL_US / 2)

/* A full probe is larger than a jumbo frame, so it does not depend on the MTU. It is sent at the
 * start of each stream and at this interval. */
#define FULL_PROBE_BYTES       ((size_t)(10 * NK_KIB))
#define FULL_PROBE_INTERVAL_US (60 * NK_US_PER_SEC)

/* How long the evidence from a probe remains valid. A single late probe does not mark the link as
 * down. */
#define PROBE_VALID_US         (3 * PROBE_INTERVAL_US)

static void send_probe_if_due(struct peers *peers, struct peer *peer, uint64_t interval_us,
                              bool urgent);

void peers_probe_links(struct peers *peers, uint64_t age_max_us)
{
    /* Repeat a probe before it reaches the limit, because the gateway overestimates its age. */
    uint64_t interval_us = nk_max_u64(age_max_us / 4 * 3, PROBE_INTERVAL_MIN_US);
    for (size_t i = 0; i < peers->count; i++) {
        struct peer *peer = peers->list[i];
        send_probe_if_due(peers, peer, peer->probe_urgent ? interval_us : 0, true);
    }
}

void peers_probe_with_heartbeat(struct peers *peers, struct peer *peer)
{
    uint64_t heartbeat_us = peers->config->raft.heartbeat_ms * (uint64_t)NK_US_PER_MS;
    if (!peer->probe_pending &&
        peer->probe_stream == liveness_stream(peers->liveness, peer->store)) {
        send_probe_if_due(peers, peer,
                          PROBE_INTERVAL_US - nk_min_u64(heartbeat_us, PROBE_INTERVAL_US / 2),
                          false);
    }
}

void peers_probe_if_due(struct peers *peers, struct peer *peer)
{
    send_probe_if_due(peers, peer, PROBE_INTERVAL_US, false);
}

/* Queues a probe, after adding either its padding or the age of the frame that replaces it. */
static void queue_probe(struct peers *peers, struct peer *peer,
                        Norikv__Internal__V1__PeerProbe *probe, bool full)
{
    static const uint8_t padding[FULL_PROBE_BYTES];
    uint64_t now_us = nk_mono_us(&peers->env->clock);
    size_t bytes = peers->env->packet_bytes_max != NULL ? peers->env->packet_bytes_max() : 0;
    peers->large_frame_bytes = bytes != 0 ? nk_min_size(bytes, FULL_PROBE_BYTES) : FULL_PROBE_BYTES;
    uint64_t age_us = now_us - peer->large_frame_us;
    if (!full && !probe->urgent && age_us < LARGE_FRAME_VALID_US &&
        peer->large_frame_stream == liveness_stream(peers->liveness, peer->store)) {
        probe->large_frame_age_us = nk_max_u64(probe->large_frame_age_us, age_us);
    } else {
        probe->padding = (ProtobufCBinaryData){full ? sizeof padding : peers->large_frame_bytes,
                                               (uint8_t *)padding};

        /* A request and a response often share a frame, and only the first needs padding. */
        peer->large_frame_us = now_us;
        peer->large_frame_stream = liveness_stream(peers->liveness, peer->store);
    }
    Norikv__Internal__V1__PeerMessage packed = NORIKV__INTERNAL__V1__PEER_MESSAGE__INIT;
    packed.body_case = NORIKV__INTERNAL__V1__PEER_MESSAGE__BODY_PROBE;
    packed.probe = probe;
    peers_queue_message(peers, peer, &packed);
}

/* Sends a probe if the last probe is older than `interval_us`, or belongs to an earlier stream. The
 * frames of that stream may have been lost while this machine was paused together with its clocks,
 * in which case the last reading of the peer's clock is outdated although it seems recent. */
static void send_probe_if_due(struct peers *peers, struct peer *peer, uint64_t interval_us,
                              bool urgent)
{
    uint64_t now_us = nk_mono_us(&peers->env->clock);
    uint64_t stream = liveness_stream(peers->liveness, peer->store);
    bool due = peer->probe_sent_us == 0 || stream != peer->probe_stream ||
               now_us - peer->probe_sent_us >= interval_us;
    if (!due || stream == 0 || peer->address[0] == '\0' ||
        !peers_is_reachable(peers, peer->store)) {
        return;
    }
    bool full = stream != peer->probe_stream || !peer_stream_carries_data(peer->stream) ||
                now_us >= peer->full_probe_due_us;
    if (full) {
        peer->full_probe_due_us = now_us + FULL_PROBE_INTERVAL_US;
    }
    Norikv__Internal__V1__PeerProbe probe = NORIKV__INTERNAL__V1__PEER_PROBE__INIT;
    probe.sent_us = now_us;
    probe.urgent = urgent;
    queue_probe(peers, peer, &probe, full);
    peer->probe_sent_us = now_us;
    peer->probe_stream = stream;
    peer->probe_pending = true;
    peer->probe_urgent = urgent;
}

void peers_receive_probe(struct peers *peers, uint64_t from,
                         const Norikv__Internal__V1__PeerProbe *probe)
{
    struct peer *peer = peers_find(peers, from);
    if (!probe->response) {
        Norikv__Internal__V1__PeerProbe response = NORIKV__INTERNAL__V1__PEER_PROBE__INIT;
        response.response = true;
        response.sent_us = probe->sent_us;
        response.urgent = probe->urgent;
        response.large_frame_age_us = probe->large_frame_age_us;
        response.wall_ms = nk_max_u64(nk_wall_ms(&peers->env->clock), 1);
        queue_probe(peers, peer, &response, false);
    } else if (probe->sent_us <= peer->probe_sent_us) {
        uint64_t age_us = nk_min_u64(probe->large_frame_age_us, probe->sent_us);
        peer->probed_us = nk_max_u64(peer->probed_us, probe->sent_us - age_us);
        peer->probe_pending &= probe->sent_us < peer->probe_sent_us;
        peer->clock_reading = (struct peers_clock_reading){probe->wall_ms, probe->sent_us,
                                                           nk_mono_us(&peers->env->clock)};
    }
}

bool peers_next_working_link(const struct peers *peers, size_t *position,
                             struct peers_link *out_link)
{
    uint64_t now_us = nk_mono_us(&peers->env->clock);
    while (*position < peers->count) {
        const struct peer *peer = peers->list[(*position)++];
        uint64_t silence_ms =
            now_us / NK_US_PER_MS - liveness_last_received_ms(peers->liveness, peer->store);
        uint64_t delay_us = peer_stream_delay_us(peer->stream, now_us);

        /* A probe waits behind this host's backlog, and its response behind the peer's backlog. */
        uint64_t valid_us =
            PROBE_VALID_US + delay_us + peer_stream_receive_delay_us(peer->stream, now_us);
        if (peer->probed_us != 0 && now_us - peer->probed_us < valid_us &&
            silence_ms < 2 * peers_link_timeout_ms(peers, peer)) {
            *out_link = (struct peers_link){peer->store, peer->probed_us, delay_us};
            return true;
        }
    }
    return false;
}

struct peers_clock_reading peers_clock_reading(const struct peers *peers, uint64_t store)
{
    const struct peer *peer = peers_find(peers, store);
    return peer != NULL ? peer->clock_reading : (struct peers_clock_reading){0};
}
