/* A node holds the configuration, disk, wall clock and power supply that its processes share. */

#include "services/shardhost/shardhost.h"
#include "tests/sim/env/corruption.h"
#include "tests/sim/env/world.h"

static const char *const seeds[SIM_INITIAL_NODES_MAX] = {
    "node0:7447", "node1:7447", "node2:7447", "node3:7447", "node4:7447",
};

static void open_node(struct sim_world *world, size_t number)
{
    struct sim_node *node = &world->nodes[number];
    node->world = world;
    node->number = number;
    node->clock_rate_permille = 1000;
    node->wall_start_ms = SIM_WALL_START_MS + (int64_t)world->options.wall_offset_ms;
    node->fs = sim_fs_new(world->disk_seed + number);
    (void)snprintf(node->node_id, sizeof node->node_id, "node%u", (uint8_t)number);
    (void)snprintf(node->data_dir, sizeof node->data_dir, "node%u", (uint8_t)number);
    node->config = world->config;
    node->config.node_id = node->node_id;
    node->config.data_dir = node->data_dir;
    node->config.cluster.seed_nodes =
        (struct nk_config_list){seeds, world->profile.seed_node_count};
    for (enum sim_role role_type = 0; role_type < SIM_ROLE_COUNT; role_type++) {
        sim_process_open(node, role_type);
    }
    sim_node_set_host(node, (uint8_t)(number + 1));
}

void sim_nodes_open(struct sim_world *world)
{
    for (size_t i = 0; i < world->node_count; i++) {
        open_node(world, i);
    }
}

void sim_nodes_share_gossip(struct sim_world *world)
{
    world->shared_gossip = true;
    for (size_t i = 0; i < sim_process_count(world); i++) {
        struct sim_process *process = sim_process_at(world, i);
        process->env.udp = (struct nk_udp){0};
        process->net.bus_port = 0;

        /* The roles assume that a peer with an IPC address runs on the same machine. */
        if (process->role_type != SIM_GOSSIP) {
            (void)snprintf(process->net.bus_address, sizeof process->net.bus_address, "sim://%s",
                           process->name);
        }
    }
}

uint64_t sim_mono_us(const struct sim_node *node)
{
    uint64_t now_us = node->world->now_us;
    uint64_t paused_us =
        node->earlier_pauses_us + nk_min_u64(now_us, node->pause_end_us) - node->pause_start_us;
    return (now_us - paused_us) * node->clock_rate_permille / 1000;
}

uint64_t sim_time_of_mono(const struct sim_node *node, uint64_t mono_us)
{
    uint64_t rate = node->clock_rate_permille;
    uint64_t paused_us = node->earlier_pauses_us + node->pause_end_us - node->pause_start_us;
    return mono_us / rate * 1000 + (mono_us % rate * 1000 + rate - 1) / rate + paused_us;
}

void sim_node_pause(struct sim_node *node, uint64_t pause_us)
{
    NK_ASSERT(node->pause_end_us <= node->world->now_us);
    node->earlier_pauses_us += node->pause_end_us - node->pause_start_us;
    node->pause_start_us = node->world->now_us;
    node->pause_end_us = node->world->now_us + pause_us;
    for (enum sim_role role_type = 0; role_type < SIM_ROLE_COUNT; role_type++) {
        sim_process_pause(&node->processes[role_type], pause_us);
    }
}

struct sim_node *sim_draw_node(struct sim_world *world, struct nk_prng *prng)
{
    return &world->nodes[world->node_count > 1 ? nk_prng_below(prng, world->node_count) : 0];
}

uint64_t sim_wall_ms(const struct sim_node *node)
{
    return (uint64_t)node->wall_start_ms + node->world->now_us / NK_US_PER_MS;
}

void sim_node_set_host(struct sim_node *node, uint8_t host)
{
    node->host = host;
    (void)snprintf(node->rpc_address, sizeof node->rpc_address, "10.0.0.%u:7447", host);
    for (enum sim_role role_type = 0; role_type < SIM_ROLE_COUNT; role_type++) {
        struct sim_process *process = &node->processes[role_type];
        (void)snprintf(process->tcp_address, sizeof process->tcp_address, "tcp://10.0.0.%u:%u",
                       host, process->net.bus_port);
        (void)snprintf(process->http_address, sizeof process->http_address, "10.0.0.%u:%u", host,
                       8080 + 100 * (unsigned)role_type);
    }
}

void sim_node_close(struct sim_node *node)
{
    sim_fs_cut_power_after(node->fs, 0);
    for (enum sim_role role_type = 0; role_type < SIM_ROLE_COUNT; role_type++) {
        sim_process_close(&node->processes[role_type]);
    }
    sim_fs_kill(node->fs);
    sim_fs_free(&node->fs);
}

void sim_node_kill(struct sim_node *node, uint64_t restart_us)
{
    for (enum sim_role role_type = 0; role_type < SIM_ROLE_COUNT; role_type++) {
        sim_process_kill(&node->processes[role_type], restart_us);
    }
}

void sim_node_power_loss(struct sim_node *node, uint64_t restart_us)
{
    struct sim_world *world = node->world;
    sim_trace(world, "power-loss", node->node_id, restart_us);
    sim_fs_cut_power_after(node->fs, 0);
    for (enum sim_role role_type = 0; role_type < SIM_ROLE_COUNT; role_type++) {
        sim_process_terminate(&node->processes[role_type]);
    }
    sim_fs_crash(node->fs, &world->prng_faults);
    node->crash_scheduled = false;
    for (enum sim_role role_type = 0; role_type < SIM_ROLE_COUNT; role_type++) {
        struct sim_process *process = &node->processes[role_type];
        if (process->disabled) {
            continue;
        }
        for (size_t other = 0; other < sim_process_count(world); other++) {
            /* Frames in flight are lost as well. */
            sim_net_disconnect(process, sim_process_at(world, other), 0);
        }
        if (nk_prng_chance(&world->prng, 500000)) {
            /* Simulate the loss of an incarnation file that had not been synced. */
            process->persisted_incarnation = 0;
        }
        uint64_t extra_us = nk_prng_below(&world->prng, 50 * NK_US_PER_MS);
        sim_schedule(world, world->now_us + restart_us + extra_us, &process->restart);
    }
}

const char *sim_node_corrupt(struct sim_node *node, uint64_t restart_us)
{
    struct sim_world *world = node->world;

    /* A store may reset itself only if it is marked as replaceable. The shardhost updates the
     * marker once per second, so the marker can still be missing when the last shard has just been
     * replicated. */
    struct nk_fs fs = sim_fs_handle(node->fs);
    if (!shardhost_is_replaceable(&fs)) {
        sim_world_advance(world, 2 * NK_US_PER_SEC);
    }
    sim_node_power_loss(node, restart_us);
    struct sim_corruption corruption =
        sim_corrupt_store(node->fs, &node->processes[SIM_SHARDHOST].meta,
                          world->config.cluster.total_shards + 1, &world->prng_faults);
    if (corruption.description != NULL) {
        sim_trace(world, corruption.description, corruption.file, corruption.offset);
        node->corrupted = true;
    }
    return corruption.description;
}
