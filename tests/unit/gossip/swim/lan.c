#include "lan.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/hash.h"
#include "common/base/heap.h"
#include "common/base/prng.h"

#define PORT     7447

/* The number of datagrams that the socket of a paused process can buffer. */
#define WAIT_MAX 64

/* A packet in flight or a scheduled tick. */
struct event {
    /* Ordered by the due time in microseconds. */
    struct nk_heap_node due;
    size_t machine;
    size_t from;

    /* The packet is allocated together with the event. It is empty for a tick. */
    struct nk_bytes packet;
};

struct machine {
    /* NULL if no process is running. */
    struct swim *swim;
    char node_id[NK_NODE_ID_BYTES_MAX + 1];
    struct event tick;
    unsigned side;
    bool paused;
    struct event *waiting[WAIT_MAX];
    size_t waiting_count;
    uint64_t distance_us;

    /* When the handshake with each other machine completes, or 0 if it has not started. */
    uint64_t handshake_done_us[LAN_MACHINES_MAX];
};

struct lan {
    struct lan_options options;
    struct nk_prng prng;
    uint64_t now_us;
    uint64_t incarnation_last;
    uint64_t hash;
    uint64_t packet_count;
    uint64_t suspicion_count;
    uint64_t failure_count;
    struct nk_heap events;
    struct machine machines[LAN_MACHINES_MAX];
};

struct lan *lan_open(const struct lan_options *options)
{
    struct lan *lan = nk_alloc_zero(1, sizeof *lan);
    lan->options = *options;
    lan->incarnation_last = 1000000;
    nk_prng_init(&lan->prng, options->seed);
    nk_heap_init(&lan->events);
    for (size_t i = 0; i < LAN_MACHINES_MAX; i++) {
        lan->machines[i].tick.machine = i;
    }
    return lan;
}

void lan_close(struct lan **lan_p)
{
    struct lan *lan = *lan_p;
    for (size_t i = 0; i < LAN_MACHINES_MAX; i++) {
        lan_kill(lan, i);
    }
    struct nk_heap_node *node;
    while ((node = nk_heap_peek(&lan->events)) != NULL) {
        nk_heap_remove(&lan->events, node);
        nk_free(NK_CONTAINER_OF(node, struct event, due));
    }
    nk_heap_deinit(&lan->events);
    nk_free(lan);
    *lan_p = NULL;
}

uint64_t lan_now_ms(const struct lan *lan)
{
    return lan->now_us / NK_US_PER_MS;
}

void lan_stop_faults(struct lan *lan)
{
    lan->options.drop_per_million = 0;
    lan->options.duplicate_per_million = 0;
    lan->options.delay_ms_max = lan->options.delay_ms_min;
}

struct nk_endpoint lan_address(size_t machine)
{
    struct nk_endpoint address = {.ip = {[10] = 0xff, 0xff, 10, 0}, .port = PORT};
    address.ip[14] = (uint8_t)((machine + 1) >> 8);
    address.ip[15] = (uint8_t)(machine + 1);
    return address;
}

/* ---- Trace ---- */

static void trace_line(struct lan *lan, size_t machine, const char *message)
{
    char line[256];
    int size = snprintf(line, sizeof line, "%zu: %s", machine + 1, message);
    NK_ASSERT(size > 0);
    lan->hash = nk_xxh64(nk_bytes_of_string(line), lan->hash ^ lan->now_us);
    if (lan->options.trace != NULL) {
        lan->options.trace(lan->options.trace_ctx, lan_now_ms(lan), line);
    }
}

static void trace_event(struct lan *lan, size_t machine, const struct swim_member *member)
{
    static const char *const states[] = {
        [SWIM_STATE_ALIVE] = "alive",
        [SWIM_STATE_SUSPECT] = "suspect",
        [SWIM_STATE_FAILED] = "failed",
        [SWIM_STATE_REMOVED] = "forgotten",
    };
    char memory[200];
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    nk_text_printf(&text, "%s is %s", member->node_id, states[member->state]);
    if (member->state == SWIM_STATE_ALIVE && member->address.port != 0) {
        nk_text_add(&text, " at ");
        nk_endpoint_add(&text, &member->address);
    }
    if (member->refutations > 0) {
        nk_text_printf(&text, ", refutations %" PRIu32, member->refutations);
    }
    trace_line(lan, machine, memory);
}

static void trace_packet(struct lan *lan, size_t from, const struct swim_packet *packet)
{
    static const char *const types[] = {"", "ping", "ping-req", "ack", "sync", "sync-response"};
    uint8_t type = packet->bytes[3];
    if (!lan->options.trace_probes || type > 3) {
        return;
    }
    char memory[80];
    (void)snprintf(memory, sizeof memory, "%s to %u", types[type], packet->to.ip[15]);
    trace_line(lan, from, memory);
}

/* ---- The network ---- */

static void send_packet(struct lan *lan, size_t from, size_t to, struct nk_bytes packet)
{
    struct event *event = nk_alloc_zero(1, sizeof *event + packet.size);
    event->machine = to;
    event->from = from;
    event->packet = nk_bytes_of(event + 1, packet.size);
    memcpy(event + 1, packet.data, packet.size);
    uint64_t delay_us = nk_prng_between(&lan->prng, lan->options.delay_ms_min * NK_US_PER_MS,
                                        lan->options.delay_ms_max * NK_US_PER_MS);
    if (from != to) {
        delay_us += nk_max_u64(lan->machines[from].distance_us, lan->machines[to].distance_us);
    }
    uint64_t *handshake_done_us = &lan->machines[from].handshake_done_us[to];
    if (*handshake_done_us == 0) {
        *handshake_done_us = lan->now_us + 2 * delay_us * lan->options.handshake_round_trips;
    }
    event->due.order = nk_max_u64(lan->now_us, *handshake_done_us) + delay_us;
    nk_heap_push(&lan->events, &event->due);
}

static void apply_output(struct lan *lan, size_t machine, const struct swim_output *output)
{
    for (size_t i = 0; i < output->event_count; i++) {
        trace_event(lan, machine, &output->events[i]);
        lan->suspicion_count += output->events[i].state == SWIM_STATE_SUSPECT;
        lan->failure_count += output->events[i].state == SWIM_STATE_FAILED;
    }
    lan->packet_count += output->packet_count;
    for (size_t i = 0; i < output->packet_count; i++) {
        const struct swim_packet *packet = &output->packets[i];
        size_t to = ((size_t)packet->to.ip[14] << 8 | packet->to.ip[15]) - 1;
        trace_packet(lan, machine, packet);
        if (to >= LAN_MACHINES_MAX || packet->to.ip[12] != 10 ||
            nk_prng_chance(&lan->prng, lan->options.drop_per_million)) {
            continue;
        }
        struct nk_bytes bytes = nk_bytes_of(packet->bytes, packet->size);
        send_packet(lan, machine, to, bytes);
        if (nk_prng_chance(&lan->prng, lan->options.duplicate_per_million)) {
            send_packet(lan, machine, to, bytes);
        }
    }
    struct event *tick = &lan->machines[machine].tick;
    nk_heap_remove(&lan->events, &tick->due);
    tick->due.order = nk_max_u64(output->next_tick_us, lan->now_us + 1);
    nk_heap_push(&lan->events, &tick->due);
}

static void receive(struct lan *lan, const struct event *event)
{
    struct nk_endpoint from = lan_address(event->from);
    struct swim_output output;
    swim_receive(lan->machines[event->machine].swim, &from, &from, event->packet, lan->now_us,
                 &output);
    apply_output(lan, event->machine, &output);
}

static void tick(struct lan *lan, size_t machine)
{
    struct swim_output output;
    swim_tick(lan->machines[machine].swim, lan->now_us, &output);
    apply_output(lan, machine, &output);
}

static void arrive(struct lan *lan, struct event *event)
{
    struct machine *machine = &lan->machines[event->machine];
    bool passes = machine->swim != NULL && machine->side == lan->machines[event->from].side;
    if (passes && machine->paused && machine->waiting_count < WAIT_MAX) {
        machine->waiting[machine->waiting_count++] = event;
        return;
    }
    if (passes && !machine->paused) {
        receive(lan, event);
    }
    nk_free(event);
}

void lan_advance(struct lan *lan, uint64_t span_ms)
{
    uint64_t end_us = lan->now_us + span_ms * NK_US_PER_MS;
    struct nk_heap_node *node;
    while ((node = nk_heap_peek(&lan->events)) != NULL && node->order <= end_us) {
        struct event *event = NK_CONTAINER_OF(node, struct event, due);
        lan->now_us = nk_max_u64(lan->now_us, node->order);
        nk_heap_remove(&lan->events, node);
        if (event->packet.size > 0) {
            arrive(lan, event);
        } else {
            tick(lan, event->machine);
        }
    }
    lan->now_us = end_us;
}

void lan_inject(struct lan *lan, size_t from, size_t to, struct nk_bytes packet)
{
    send_packet(lan, from, to, packet);
}

void lan_set_side(struct lan *lan, size_t machine, unsigned side)
{
    lan->machines[machine].side = side;
}

void lan_set_distance(struct lan *lan, size_t machine, uint32_t delay_ms)
{
    lan->machines[machine].distance_us = delay_ms * NK_US_PER_MS;
}

uint64_t lan_suspicion_count(const struct lan *lan)
{
    return lan->suspicion_count;
}

uint64_t lan_failure_count(const struct lan *lan)
{
    return lan->failure_count;
}

/* ---- Processes ---- */

void lan_start(struct lan *lan, size_t machine, const char *node_id, const size_t *seeds,
               size_t seed_count)
{
    struct machine *target = &lan->machines[machine];
    NK_ASSERT(target->swim == NULL);
    lan->incarnation_last += 1000;
    struct swim_options options = {
        .node_id = node_id,
        .incarnation = lan->incarnation_last,
        .seed = nk_prng_next(&lan->prng),
        .bus_port = 9000,
        .has_seeds = seed_count > 0,
        .first_response_us = lan->options.first_response_ms * NK_US_PER_MS,
    };
    swim_open(&options, &target->swim);
    (void)snprintf(target->node_id, sizeof target->node_id, "%s", node_id);
    struct nk_endpoint addresses[SWIM_SEEDS_MAX];
    for (size_t i = 0; i < seed_count; i++) {
        addresses[i] = lan_address(seeds[i]);
    }
    swim_set_seeds(target->swim, addresses, seed_count);
    tick(lan, machine);
}

void lan_kill(struct lan *lan, size_t machine)
{
    struct machine *target = &lan->machines[machine];
    swim_close(&target->swim);
    nk_heap_remove(&lan->events, &target->tick.due);
    target->paused = false;
    while (target->waiting_count > 0) {
        nk_free(target->waiting[--target->waiting_count]);
    }
}

bool lan_is_running(const struct lan *lan, size_t machine)
{
    return lan->machines[machine].swim != NULL;
}

void lan_rewind_clock(struct lan *lan)
{
    lan->incarnation_last = 1000;
}

void lan_pause(struct lan *lan, size_t machine)
{
    lan->machines[machine].paused = true;
    nk_heap_remove(&lan->events, &lan->machines[machine].tick.due);
}

void lan_resume(struct lan *lan, size_t machine)
{
    struct machine *target = &lan->machines[machine];
    target->paused = false;
    for (size_t i = 0; i < target->waiting_count; i++) {
        receive(lan, target->waiting[i]);
        nk_free(target->waiting[i]);
    }
    target->waiting_count = 0;
    tick(lan, machine);
}

void lan_set_cluster(struct lan *lan, size_t machine, uint64_t cluster)
{
    swim_set_cluster(lan->machines[machine].swim, cluster);
}

const struct swim *lan_swim(const struct lan *lan, size_t machine)
{
    return lan->machines[machine].swim;
}

/* ---- Agreement ---- */

static const struct swim_member *member_of(const struct swim *swim, const char *node_id)
{
    for (size_t i = 0; i < swim_member_count(swim); i++) {
        if (strcmp(swim_member_at(swim, i)->node_id, node_id) == 0) {
            return swim_member_at(swim, i);
        }
    }
    return NULL;
}

static bool has_current_view(const struct lan *lan, const struct machine *machine)
{
    size_t running = 0;
    size_t alive = 0;
    for (size_t i = 0; i < LAN_MACHINES_MAX; i++) {
        const struct machine *other = &lan->machines[i];
        if (other->swim == NULL) {
            continue;
        }
        running++;
        struct nk_endpoint address = lan_address(i);
        const struct swim_member *member = member_of(machine->swim, other->node_id);
        const struct swim_member *itself = member_of(other->swim, other->node_id);
        if (member == NULL || itself == NULL || member->incarnation != itself->incarnation ||
            member->refutations != itself->refutations ||
            (other != machine && !nk_endpoint_equal(&member->address, &address))) {
            return false;
        }
    }
    for (size_t i = 0; i < swim_member_count(machine->swim); i++) {
        alive += swim_member_at(machine->swim, i)->state == SWIM_STATE_ALIVE;
    }
    return alive == running;
}

bool lan_has_converged(const struct lan *lan)
{
    for (size_t i = 0; i < LAN_MACHINES_MAX; i++) {
        if (lan->machines[i].swim != NULL && !has_current_view(lan, &lan->machines[i])) {
            return false;
        }
    }
    return true;
}

uint64_t lan_packet_count(const struct lan *lan)
{
    return lan->packet_count;
}

uint64_t lan_trace_hash(const struct lan *lan)
{
    return lan->hash;
}
