/* Simulates UDP with the guarantees of common/env/udp.h. Datagrams may be delayed, duplicated,
 * reordered or lost. Node names resolve after a random delay. */

#include "tests/sim/env/world.h"

#include <stdlib.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"

/* The UDP port of the gossip process. The other roles use the next port numbers. */
#define GOSSIP_PORT 7447

struct datagram {
    struct sim_event event;

    /* Links the datagram into the receiver's inbox. */
    struct nk_list link;
    const struct sim_process *from;
    struct nk_endpoint from_address;
    struct sim_process *to;
    size_t size;
    uint8_t data[];
};

static struct nk_endpoint endpoint_at(uint8_t host, enum sim_role role_type)
{
    return (struct nk_endpoint){
        .ip = {[10] = 0xff, 0xff, 10, 0, 0, host},
        .port = (uint16_t)(GOSSIP_PORT + role_type),
    };
}

static struct nk_endpoint address_of(const struct sim_process *process)
{
    return endpoint_at(process->node->host, process->role_type);
}

static void deliver_datagram(struct sim_event *event)
{
    struct datagram *datagram = NK_CONTAINER_OF(event, struct datagram, event);
    struct sim_process *to = datagram->to;
    struct sim_world *world = to->world;
    if (world->closing || to->role == NULL ||
        world->partitioned[datagram->from->node->number][to->node->number]) {
        nk_free(datagram);
        return;
    }
    nk_list_append(&to->udp.inbox, &datagram->link);
    sim_process_request_tick(to);
}

static void send_copy(struct sim_process *from, struct sim_process *to, struct nk_bytes bytes)
{
    struct sim_world *world = from->world;
    struct datagram *datagram = nk_alloc_zero(1, sizeof *datagram + bytes.size);
    datagram->event.name = "datagram";
    datagram->event.fire = deliver_datagram;
    datagram->from = from;
    datagram->from_address = address_of(from);
    datagram->to = to;
    datagram->size = bytes.size;
    memcpy(datagram->data, bytes.data, bytes.size);
    sim_net_count(from, to, bytes.size);
    uint64_t arrival_us = world->now_us;
    if (world->links != NULL && from->node != to->node) {
        arrival_us = links_send_datagram(world->links, from->node->number, to->node->number,
                                         bytes.size, world->now_us);
    }
    sim_schedule(world, arrival_us + sim_net_delay_us(world), &datagram->event);
}

static void udp_send(void *ctx, const struct nk_endpoint *address, struct nk_bytes bytes)
{
    struct sim_process *from = ctx;
    struct sim_world *world = from->world;
    for (size_t i = 0; i < sim_process_count(world) && !from->terminating; i++) {
        struct sim_process *to = sim_process_at(world, i);
        struct nk_endpoint endpoint = address_of(to);
        if (nk_endpoint_equal(&endpoint, address)) {
            size_t copies = !nk_prng_chance(&world->prng, world->profile.datagram_loss_chance);
            copies += nk_prng_chance(&world->prng, world->profile.datagram_loss_chance);
            while (copies-- > 0) {
                send_copy(from, to, bytes);
            }
        }
    }
}

static bool udp_receive(void *ctx, struct nk_endpoint *out_from, uint8_t *out_data, size_t capacity,
                        size_t *out_size)
{
    struct sim_process *process = ctx;
    if (nk_list_empty(&process->udp.inbox)) {
        return false;
    }
    struct datagram *datagram = NK_CONTAINER_OF(process->udp.inbox.next, struct datagram, link);
    nk_list_remove(&datagram->link);
    *out_from = datagram->from_address;
    *out_size = nk_min_size(datagram->size, capacity);
    memcpy(out_data, datagram->data, *out_size);
    nk_free(datagram);
    return true;
}

/* Returns the host number of a name such as "node2:7447". */
static uint8_t host_of_name(const char *name)
{
    unsigned long number = strtoul(name + strlen("node"), NULL, 10);
    NK_ASSERT(number < UINT8_MAX);
    return (uint8_t)(number + 1);
}

static void udp_start_lookup(void *ctx, const char *name)
{
    struct sim_process *process = ctx;
    struct sim_world *world = process->world;
    uint64_t *resolved_us = &process->udp.resolved_us[host_of_name(name)];
    if (*resolved_us == 0) {
        *resolved_us =
            world->now_us + 1 + nk_prng_below(&world->prng, world->profile.slow_frame_us_max);
    }
}

static bool udp_poll_lookup(void *ctx, const char *name, struct nk_endpoint *out_endpoints,
                            size_t capacity, size_t *out_count)
{
    struct sim_process *process = ctx;
    const struct sim_world *world = process->world;
    uint64_t *resolved_us = &process->udp.resolved_us[host_of_name(name)];
    if (*resolved_us == 0 || world->now_us < *resolved_us) {
        return false;
    }
    NK_ASSERT(capacity > 0);
    *resolved_us = 0;
    *out_count = world->now_us >= world->profile.dns_ready_us;
    out_endpoints[0] = endpoint_at(host_of_name(name), SIM_GOSSIP);
    return true;
}

static uint16_t udp_port(void *ctx)
{
    return address_of(ctx).port;
}

void sim_udp_attach(struct sim_process *process)
{
    static const struct nk_udp_ops ops = {udp_send, udp_receive, udp_start_lookup, udp_poll_lookup,
                                          udp_port};
    nk_list_init(&process->udp.inbox);
    process->env.udp = (struct nk_udp){&ops, process};
}

void sim_udp_detach(struct sim_process *process)
{
    while (!nk_list_empty(&process->udp.inbox)) {
        struct datagram *datagram = NK_CONTAINER_OF(process->udp.inbox.next, struct datagram, link);
        nk_list_remove(&datagram->link);
        nk_free(datagram);
    }
    memset(process->udp.resolved_us, 0, sizeof process->udp.resolved_us);
}
