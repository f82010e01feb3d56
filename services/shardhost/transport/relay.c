#include "services/shardhost/transport/relay.h"

#include "common/base/alloc.h"
#include "common/base/limits.h"
#include "common/base/list.h"
#include "proto/frame.h"

/* Tunnels are closed after an idle timeout, because the transport does not report closed
 * connections. A client sends several frames per second until the destination responds, and one
 * every few seconds after that. */
#define CONNECTING_IDLE_US  (2 * NK_US_PER_SEC)
#define ESTABLISHED_IDLE_US (30 * NK_US_PER_SEC)

/* The bus adds this host's identity to every forwarded message. */
#define OVERHEAD_BYTES      (NK_FRAME_HEADER_BYTES + NK_FRAME_IDENTITY_BYTES_MAX)
#define MESSAGE_BYTES_MAX   (NK_FRAME_BYTES_MAX - OVERHEAD_BYTES)

typedef Norikv__Internal__V1__ShardRequests shard_requests;

struct tunnel {
    struct nk_list link;
    nk_peer client;
    nk_peer destination;

    /* When the client last sent a frame. */
    uint64_t used_us;

    /* Set once the destination has responded. */
    bool established;
};

struct relay {
    const struct nk_env *env;
    const struct nk_gossip_client *gossip_client;
    struct nk_list tunnels;
    size_t tunnel_count;
    struct nk_buf frame;
    struct nk_counter forwarded_bytes;
};

void relay_open(const struct nk_service_context *context,
                const struct nk_gossip_client *gossip_client, struct relay **out_relay)
{
    struct relay *relay = nk_alloc_zero(1, sizeof *relay);
    relay->env = context->env;
    relay->gossip_client = gossip_client;
    nk_list_init(&relay->tunnels);
    nk_registry_counter(context->metrics, "shardhost_relayed_bytes_total",
                        "Total number of bytes forwarded on behalf of processes that cannot reach "
                        "each other directly.",
                        &relay->forwarded_bytes);
    *out_relay = relay;
}

static void close_tunnel(struct relay *relay, struct tunnel *tunnel)
{
    relay->env->net.ops->close(relay->env->net.ctx, tunnel->destination);
    nk_list_remove(&tunnel->link);
    relay->tunnel_count--;
    nk_free(tunnel);
}

void relay_close(struct relay **relay)
{
    if (*relay == NULL) {
        return;
    }
    NK_LIST_FOR_EACH_SAFE (struct tunnel, tunnel, &(*relay)->tunnels, link) {
        close_tunnel(*relay, tunnel);
    }
    nk_buf_deinit(&(*relay)->frame);
    nk_free(*relay);
    *relay = NULL;
}

/* Returns the tunnel that has `peer` at either end, or NULL. */
static struct tunnel *find_tunnel(const struct relay *relay, nk_peer peer)
{
    NK_LIST_FOR_EACH (struct tunnel, tunnel, &relay->tunnels, link) {
        if (tunnel->client == peer || tunnel->destination == peer) {
            return tunnel;
        }
    }
    return NULL;
}

/* Only members of the cluster can be destinations, so a client cannot make this host connect to an
 * arbitrary address. Returns NULL on failure. */
static struct tunnel *open_tunnel(struct relay *relay, nk_peer client, const shard_requests *batch)
{
    const struct nk_cluster_member *member =
        nk_cluster_member(nk_gossip_client_cluster(relay->gossip_client), batch->destination_node,
                          batch->destination_role);

    /* Standby links may use only half of the tunnels, so that the other half remains available to
     * clients that need a relay now. */
    size_t limit = batch->probe != 0 ? RELAY_TUNNELS_MAX / 2 : RELAY_TUNNELS_MAX;
    nk_peer destination;
    if (member == NULL || relay->tunnel_count >= limit ||
        nk_net_connect(&relay->env->net, member->bus_address,
                       nk_process_name_of(member->role, member->node_id, 0),
                       &destination) != NK_OK) {
        return NULL;
    }
    struct tunnel *tunnel = nk_alloc(sizeof *tunnel);
    *tunnel = (struct tunnel){.client = client, .destination = destination};
    nk_list_init(&tunnel->link);
    nk_list_append(&relay->tunnels, &tunnel->link);
    relay->tunnel_count++;
    return tunnel;
}

static enum nk_err send_forwarded_frame(struct relay *relay, nk_peer to)
{
    const struct nk_net *net = &relay->env->net;
    enum nk_err err = net->ops->send(net->ctx, to, nk_buf_bytes(&relay->frame));
    nk_counter_add(&relay->forwarded_bytes, err == NK_OK ? relay->frame.size : 0);
    return err;
}

void relay_forward_requests(struct relay *relay, nk_peer client, const shard_requests *batch)
{
    struct tunnel *tunnel = find_tunnel(relay, client);
    if (tunnel == NULL) {
        tunnel = open_tunnel(relay, client, batch);
    }

    /* Clear the destination, so that a batch passes through at most one relay. */
    shard_requests forwarded = *batch;
    forwarded.destination_node = (char *)protobuf_c_empty_string;
    forwarded.destination_role = (char *)protobuf_c_empty_string;
    if (tunnel == NULL || tunnel->client != client ||
        protobuf_c_message_get_packed_size(&forwarded.base) > MESSAGE_BYTES_MAX) {
        return;
    }
    tunnel->used_us = nk_mono_us(&relay->env->clock);
    nk_buf_recycle(&relay->frame);
    nk_frame_pack(&relay->frame, NK_FRAME_SHARD_REQUESTS, &forwarded.base);
    if (send_forwarded_frame(relay, tunnel->destination) != NK_OK && tunnel->established) {
        /* The frame numbers restart on the next tunnel, so the client detects the loss. */
        close_tunnel(relay, tunnel);
    }
}

bool relay_forward_replies(struct relay *relay, nk_peer from, struct nk_bytes message)
{
    struct tunnel *tunnel = find_tunnel(relay, from);
    if (tunnel == NULL || tunnel->destination != from || message.size > MESSAGE_BYTES_MAX) {
        return false;
    }
    tunnel->established = true;
    nk_buf_recycle(&relay->frame);
    (void)nk_buf_extend(&relay->frame, NK_FRAME_HEADER_BYTES);
    nk_buf_append(&relay->frame, message);
    nk_frame_seal(&relay->frame, NK_FRAME_SHARD_REPLIES);
    if (send_forwarded_frame(relay, tunnel->client) == NK_UNAVAILABLE) {
        close_tunnel(relay, tunnel);
    }
    return true;
}

void relay_tick(struct relay *relay)
{
    NK_LIST_FOR_EACH_SAFE (struct tunnel, tunnel, &relay->tunnels, link) {
        uint64_t idle_us = tunnel->established ? ESTABLISHED_IDLE_US : CONNECTING_IDLE_US;
        if (nk_mono_us(&relay->env->clock) >= tunnel->used_us + idle_us) {
            close_tunnel(relay, tunnel);
        }
    }
}
