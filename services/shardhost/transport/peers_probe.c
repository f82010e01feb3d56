/* Exchanges large probes with every peer, to verify that the links can carry entries. */

#include "services/shardhost/transport/peers_internal.h"

/* A probe is larger than a jumbo frame, so it fills at least one packet of the path's MTU. */
#define PROBE_BYTES           ((size_t)(10 * NK_KIB))
#define PROBE_INTERVAL_US     (2 * NK_US_PER_SEC)
#define PROBE_INTERVAL_MIN_US (20 * NK_US_PER_MS)

/* How long a successful probe remains valid. A single late probe does not mark the link as down. */
#define PROBE_VALID_US        (3 * PROBE_INTERVAL_US)

static void send_probe_if_due(struct peers *peers, struct peer *peer, uint64_t interval_us);
static void queue_probe(struct peers *peers, struct peer *peer, uint64_t sent_us, bool response);

void peers_probe_links(struct peers *peers)
{
    for (size_t i = 0; i < peers->count; i++) {
        send_probe_if_due(peers, peers->list[i], PROBE_INTERVAL_MIN_US);
    }
}

void peers_probe_if_due(struct peers *peers, struct peer *peer)
{
    send_probe_if_due(peers, peer, PROBE_INTERVAL_US);
}

/* Sends a probe if the last probe is older than `interval_us`, or was lost when the stream was
 * reset. */
static void send_probe_if_due(struct peers *peers, struct peer *peer, uint64_t interval_us)
{
    uint64_t now_us = nk_mono_us(&peers->env->clock);
    uint64_t stream = liveness_stream(peers->liveness, peer->store);
    bool lost = stream != peer->probe_stream &&
                (peer->probed_us < peer->probe_sent_us || !peer_stream_carries_data(peer->stream));
    bool due = peer->probe_sent_us == 0 || lost || now_us - peer->probe_sent_us >= interval_us;
    if (due && stream != 0 && peer->address[0] != '\0' && peers_is_reachable(peers, peer->store)) {
        peer->probe_sent_us = now_us;
        peer->probe_stream = stream;
        queue_probe(peers, peer, now_us, false);
    }
}

static void queue_probe(struct peers *peers, struct peer *peer, uint64_t sent_us, bool response)
{
    static const uint8_t padding[PROBE_BYTES];
    Norikv__Internal__V1__PeerProbe probe = NORIKV__INTERNAL__V1__PEER_PROBE__INIT;
    probe.sent_us = sent_us;
    probe.response = response;
    probe.wall_ms = response ? nk_max_u64(nk_wall_ms(&peers->env->clock), 1) : 0;
    probe.padding = (ProtobufCBinaryData){sizeof padding, (uint8_t *)padding};
    Norikv__Internal__V1__PeerMessage packed = NORIKV__INTERNAL__V1__PEER_MESSAGE__INIT;
    packed.body_case = NORIKV__INTERNAL__V1__PEER_MESSAGE__BODY_PROBE;
    packed.probe = &probe;
    peers_queue_message(peers, peer, &packed);
}

void peers_receive_probe(struct peers *peers, uint64_t from,
                         const Norikv__Internal__V1__PeerProbe *probe)
{
    struct peer *peer = peers_find(peers, from);
    if (probe->padding.len < PROBE_BYTES) {
        return;
    }
    if (!probe->response) {
        queue_probe(peers, peer, probe->sent_us, true);
    } else if (probe->sent_us <= peer->probe_sent_us) {
        peer->probed_us = nk_max_u64(peer->probed_us, probe->sent_us);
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
