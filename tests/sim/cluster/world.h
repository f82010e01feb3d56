#pragma once

/* Tier 3 runs entire nodes, with all four roles, on simulated clocks, networks, disks and workers.
 * The seed determines every event. ../README.md describes the faults and the checks. */

#include <stdio.h>

#include "common/base/heap.h"
#include "common/base/list.h"
#include "common/base/map.h"
#include "common/base/prng.h"
#include "common/base/units.h"
#include "common/service/service.h"
#include "tests/sim/cluster/backups.h"
#include "tests/sim/env/env.h"
#include "tests/sim/env/fs.h"
#include "tests/sim/env/links.h"

/* The number of machines in a world, and the size of the largest cluster that a run starts with. */
#define SIM_NODES_MAX         9
#define SIM_INITIAL_NODES_MAX 5

/* A delay that outlasts every run. */
#define SIM_NEVER_US          (UINT64_C(1) << 60)

enum sim_role {
    SIM_GOSSIP,
    SIM_SHARDHOST,
    SIM_GATEWAY,
    SIM_ADMIN,
    SIM_ROLE_COUNT,
};

#define SIM_PROCESSES_MAX (SIM_NODES_MAX * SIM_ROLE_COUNT)

/* The checks that can fail a run. ../README.md describes each of them. */
enum sim_check {
    SIM_CHECK_HISTORY,
    SIM_CHECK_VERSION,
    SIM_CHECK_IDEMPOTENCY,
    SIM_CHECK_RESPONSE,
    SIM_CHECK_WIRE,
    SIM_CHECK_TERM,
    SIM_CHECK_VIEW,
    SIM_CHECK_CLUSTER,
    SIM_CHECK_START,
    SIM_CHECK_EXIT,
    SIM_CHECK_QUARANTINE,
    SIM_CHECK_LOG,
    SIM_CHECK_AVAILABILITY,
    SIM_CHECK_QUIESCENCE,
    SIM_CHECK_ROUTING,
    SIM_CHECK_REPAIR,

    /* These checks run only with --operator. */
    SIM_CHECK_QUORUM,
    SIM_CHECK_HEALTH,
    SIM_CHECK_GROUP,
    SIM_CHECK_EVICTION,
    SIM_CHECK_ISOLATION,
    SIM_CHECK_CLONE,
    SIM_CHECK_ROLLBACK,

    /* These checks run only with --slow-network. */
    SIM_CHECK_ELECTION,
    SIM_CHECK_FAILOVER,
    SIM_CHECK_SNAPSHOT,
    SIM_CHECK_COUNT,
};

const char *sim_check_name(enum sim_check check);

/* The largest frame that passes a link with a path MTU problem. */
#define SIM_SMALL_FRAME_BYTES ((size_t)1400)

#define SIM_WALL_START_MS     INT64_C(1800000000000)

struct sim_world;
struct sim_node;

/* A scheduled event, which is embedded in the object that it affects. */
struct sim_event {
    /* Ordered by time in microseconds. */
    struct nk_heap_node due;
    const char *name;
    void (*fire)(struct sim_event *event);
};

/* A scheduled fault in the metadata store of one process. */
struct sim_meta_fault {
    /* The number of calls until the fault, or 0 if none is scheduled. */
    uint64_t countdown;

    /* The error to return, or NK_OK to kill the process during the call. */
    enum nk_err err;

    /* Whether a failing put or remove still takes effect. */
    bool happens;
};

/* See udp.c. */
struct sim_udp {
    /* Received messages that have not been processed, oldest first. */
    struct nk_list inbox;
    bool looking_up;

    /* When the name lookup completes. */
    uint64_t found_us;

    /* The host numbers that are being looked up. */
    uint8_t wanted[SIM_NODES_MAX];
    size_t wanted_count;
};

struct sim_process {
    struct sim_world *world;
    struct sim_node *node;
    enum sim_role which;
    size_t number;
    char tcp_address[32];

    /* Nothing listens here, but gossip uses the address to tell a restart from a clone. */
    char http_address[24];
    char name[24];
    const struct nk_role_ops *ops;

    /* NULL while the process is down. */
    void *role;

    /* Incremented at every start. */
    uint64_t incarnation;
    uint64_t incarnation_last;
    uint64_t started_us;
    struct nk_env env;
    struct nk_service_context context;
    struct sim_event tick;
    struct sim_event restart;
    struct sim_event resume;

    /* The event loop is paused until this time. */
    uint64_t paused_until_us;

    /* Received messages that have not been processed, oldest first. */
    struct nk_list inbox;
    struct sim_udp udp;

    /* Set during a graceful shutdown. */
    bool stopping;
    uint64_t stop_deadline_us;

    /* The delay between the shutdown and the restart. */
    uint64_t stop_restart_us;
    struct sim_net net;

    /* The jobs whose completion has not been delivered. */
    struct nk_list jobs;

    /* The metadata survives restarts. */
    struct sim_meta meta;
    struct sim_meta_fault meta_fault;

    /* Whether a metadata call has failed since the last start. */
    bool meta_failed;

    /* Set to kill the process after the current event. */
    bool kill_due;

    /* The number of sends until the process is killed, or 0. */
    uint64_t sends_left;

    /* Set while the process is being killed and can no longer send. */
    bool dying;
};

/* The purpose of a machine. Without --operator, every machine is a member. */
enum sim_node_use {
    SIM_NODE_MEMBER,
    SIM_NODE_SPARE,
    SIM_NODE_CLONE,

    /* The machine belongs to a second cluster. */
    SIM_NODE_FOREIGN,
};

/* The state that the processes of a node share. */
struct sim_node {
    struct sim_world *world;
    size_t number;
    enum sim_node_use use;

    /* The last byte of the IP address. The name "nodeN" resolves to host N + 1. */
    uint8_t host;
    char data_dir[8];
    char node_id[16];
    char rpc_address[24];
    struct nk_config config;
    struct sim_fs *fs;
    struct sim_process processes[SIM_ROLE_COUNT];

    /* The wall clock reading at simulated time 0. */
    int64_t wall_start_ms;

    /* The clock error that will be corrected later. */
    int64_t clock_error_ms;
    uint64_t disk_slow_until_us;

    /* The end of the latest slow-disk fault. */
    uint64_t disk_slow_latest_us;

    /* When a shortage of file descriptors last began or ended. */
    uint64_t files_short_us;

    /* Set if the disk will stop at one of its next operations. */
    bool cut_armed;

    /* Whether the node then loses power. Otherwise, only the shardhost is killed. */
    bool cut_is_power;

    /* The fault counters of the disk when the shardhost last started. */
    uint64_t io_faults_seen;
    uint64_t space_faults_seen;

    /* Set after injected corruption, which the node may then report. */
    bool corrupted;

    /* Set when corruption has cost the store acknowledged log records, so that it was fenced. */
    bool wipe_due;
};

struct sim_options {
    bool trace;

    /* The duration of the fault phase. */
    uint64_t run_ms;

    /* The time within which the cluster must recover after the faults. */
    uint64_t settle_ms;

    /* The cluster size, or 0 for a random size. */
    uint64_t nodes;

    /* NULL unless the backup scenario replaces the workload. */
    const struct backups_setting *backups;
    bool with_operator;
    bool slow_network;
    bool wrong_clock;
};

/* The parameters of one seed. Probabilities are in parts per million. */
struct sim_profile {
    /* The maximum delay of a normal frame. */
    uint64_t frame_us_max;

    /* The probability and maximum extra delay of a slow frame. */
    uint32_t frame_slow;
    uint64_t frame_slow_us;
    uint32_t frame_lost;
    uint32_t publication_lost;

    /* The probability that a datagram is lost, and that it is duplicated. */
    uint32_t datagram_lost;

    /* The number of nodes in each seed list. */
    uint64_t seeds;

    /* Seed names do not resolve before this time. */
    uint64_t names_known_us;

    /* The probability and maximum duration of queuing a frame for a dead process. */
    uint32_t frame_waits;
    uint64_t frame_waits_us;

    /* The limit on frames in flight between two processes. */
    size_t queue_frames_max;

    /* The maximum normal delay before a job runs, and before it completes. */
    uint64_t job_us_max;
    uint32_t job_slow;
    uint64_t job_slow_us;

    /* The probability that a worker rejects a job. */
    uint32_t lane_full;

    /* Focuses the seed on TTLs and clock jumps. */
    bool clocks;

    /* Focuses the seed on concurrent writes and power cuts. */
    bool torn;

    /* Focuses the seed on deep LSM trees. */
    bool large;

    /* The probability that the disk stops while a shardhost starts. */
    uint32_t cut_at_start;

    /* Whether a bit on a disk is flipped at the end of the run. */
    bool flips_bit;

    /* With --wrong-clock, the only node whose clock is ever wrong. */
    size_t wrong_clock_node;

    /* Whether the bootstrap finishes before the first fault. */
    bool fault_free_bootstrap;
};

/* Bounds on log time. See wall_clock.c. */
struct sim_clock {
    /* The largest unlogged forward jump, which a restart may count as elapsed time. */
    int64_t jumps_max_ms;

    /* The largest unlogged backward jump, as a negative number. */
    int64_t jumps_min_ms;

    /* Faults may prevent the shardhost from logging a jump until this time. */
    uint64_t disturbed_until_us;

    /* The time that restarts have added to the fast clock. */
    uint64_t gained_ms;

    /* The time that restarts have subtracted from the slow clock. */
    uint64_t lost_ms;

    /* The highest reading of the slow clock before it was set back. */
    uint64_t slow_max_ms;
};

struct sim_world {
    uint64_t seed;
    struct sim_options options;
    struct sim_profile profile;

    /* Drives the network, the workers and the scheduling. */
    struct nk_prng prng;
    struct nk_prng prng_clients;
    struct nk_prng prng_faults;
    uint64_t now_us;
    struct sim_clock clock;
    struct nk_heap events;
    uint64_t event_count;
    uint64_t trace_hash;

    /* The configuration that all nodes share. */
    struct nk_config config;
    struct sim_node nodes[SIM_NODES_MAX];
    size_t node_count;

    /* The node that bootstrapped the cluster, or NULL. */
    const char *bootstrap_node;

    /* Frames from the first node to the second are dropped. */
    bool cut[SIM_NODES_MAX][SIM_NODES_MAX];

    /* How often each connection has broken. The matrix is symmetric. */
    uint64_t breaks[SIM_PROCESSES_MAX][SIM_PROCESSES_MAX];
    uint64_t broken_until_us[SIM_PROCESSES_MAX][SIM_PROCESSES_MAX];

    /* The number of frames in flight, by sender and receiver. */
    size_t in_flight[SIM_PROCESSES_MAX][SIM_PROCESSES_MAX];

    /* Frames that the first process sends to the second are silently lost. */
    bool drops_all[SIM_PROCESSES_MAX][SIM_PROCESSES_MAX];

    /* Frames that the first node sends to the second are lost if they exceed
     * SIM_SMALL_FRAME_BYTES. */
    bool drops_large[SIM_NODES_MAX][SIM_NODES_MAX];

    /* NULL unless the seed has a slow network. The event fires when a bottleneck has space. */
    struct links *links;
    struct sim_event links_event;

    /* NULL without --slow-network. */
    struct slow_network *slow_network;

    /* NULL without --operator. */
    struct scenario *scenario;
    struct sim_workload *workload;
    struct sim_nemesis *nemesis;
    struct sim_wire *wire;

    /* Set during teardown, when events only release their resources. */
    bool ending;
    bool failed;
    enum sim_check failed_check;
    char failure[1280];
};

/* ---- world.c ---- */

void sim_world_open(uint64_t seed, const struct sim_options *options, struct sim_world **out_world);
void sim_world_close(struct sim_world **world);

/* Runs the workload, the faults, the recovery and the checks. Returns true if all checks pass. */
bool sim_world_run(struct sim_world *world);
void sim_world_result(const struct sim_world *world, struct sim_result *out_result);

/* Handles the events of the next `span_us` microseconds, or until a check fails. */
void sim_world_advance(struct sim_world *world, uint64_t span_us);

/* Adds the Raft state of every replica to the trace. */
void sim_world_trace_replicas(struct sim_world *world);

void sim_at(struct sim_world *world, uint64_t due_us, struct sim_event *event);
void sim_cancel(struct sim_world *world, struct sim_event *event);

/* Adds an event to the trace hash, and prints it if tracing is enabled. */
void sim_trace(struct sim_world *world, const char *what, const char *detail, uint64_t number);

/* Fails the run. Only the first failure is recorded. */
void sim_fail(struct sim_world *world, enum sim_check check, const char *format, ...)
    __attribute__((format(printf, 3, 4)));

/* ---- wall_clock.c ---- */

uint64_t sim_wall_ms(const struct sim_node *node);

/* Moves the wall clock, but not before 1970. Returns the actual change. */
int64_t sim_wall_jump(struct sim_node *node, int64_t by_ms);

/* Returns a large error for a wall clock, which is usually a little more than a day. */
int64_t sim_draw_clock_error_ms(struct nk_prng *prng);

/* Log time advances at most as fast as the fast clock and at least as fast as the slow clock. A
 * shardhost restart may set the slow clock back, and sim_slow_max_ms returns its highest reading.
 * */
uint64_t sim_fast_ms(const struct sim_world *world);
uint64_t sim_slow_ms(const struct sim_world *world);
uint64_t sim_slow_max_ms(const struct sim_world *world);

/* Updates the bounds when a shardhost starts. */
void sim_clock_restarted(struct sim_world *world);

/* Records that a fault may prevent the shardhost from writing to its log until `until_us`. */
void sim_clock_disturb(struct sim_world *world, uint64_t until_us);

/* ---- profile.c ---- */

void sim_profile_draw(struct sim_world *world);

/* ---- node.c ---- */

void sim_node_open(struct sim_world *world, size_t number, uint64_t disk_seed);
void sim_node_close(struct sim_node *node);

/* Gives a node whose processes are not running the IP address 10.0.0.`host`. */
void sim_node_set_host(struct sim_node *node, uint8_t host);

/* Cuts the power of the node. The disk retains all synced data and a random part of the rest. */
void sim_node_power_loss(struct sim_node *node, uint64_t restart_us);

/* Kills all processes of the node. */
void sim_node_kill(struct sim_node *node, uint64_t restart_us);

/* ---- process.c ---- */

/* Returns a process by its global number. Processes are numbered node by node. */
struct sim_process *sim_process_at(struct sim_world *world, size_t number);
size_t sim_process_count(const struct sim_world *world);

void sim_process_open(struct sim_node *node, enum sim_role which);
void sim_process_close(struct sim_process *process);
void sim_process_start(struct sim_process *process);

/* Kills the process as SIGKILL would, and restarts it after `restart_us`. */
void sim_process_kill(struct sim_process *process, uint64_t restart_us);

/* Shuts the process down gracefully, and restarts it `restart_us` after it has exited. */
void sim_process_stop(struct sim_process *process, uint64_t restart_us);

/* Pauses the event loop. Worker jobs keep running. */
void sim_process_pause(struct sim_process *process, uint64_t pause_us);
bool sim_process_paused(const struct sim_process *process);

/* Terminates the process immediately without scheduling a restart. */
void sim_process_end(struct sim_process *process);

/* Schedules a tick within a few microseconds. */
void sim_process_request_tick(struct sim_process *process);

/* Kills the processes that the last event marked with `kill_due`. */
void sim_process_kill_due(struct sim_world *world);

/* ---- net.c, udp.c, worker.c, meta.c ---- */

void sim_net_attach(struct sim_process *process);
void sim_net_detach(struct sim_process *process);

/* Delivers the frames that arrived during a pause. */
void sim_net_resume(struct sim_process *process);

/* Breaks the connections between two processes for `down_us`. Frames in flight are lost. */
void sim_net_break(struct sim_process *a, struct sim_process *b, uint64_t down_us);
uint64_t sim_net_delay_us(struct sim_world *world);

/* Sets the delay and the bandwidth of the links between nodes. */
void sim_net_set_shape(struct sim_world *world, struct links_shape shape);

void sim_udp_attach(struct sim_process *process);
void sim_udp_detach(struct sim_process *process);

void sim_worker_attach(struct sim_process *process);

/* Completes all jobs. Must be called before the role is closed. */
void sim_worker_drain(struct sim_process *process);
void sim_meta_attach(struct sim_process *process);

/* ---- workload.c ---- */

void sim_workload_open(struct sim_world *world);
void sim_workload_close(struct sim_world *world);
void sim_workload_delivered(struct sim_world *world, struct nk_bytes message);

/* Must be called before the role is closed. */
void sim_workload_gateway_exiting(struct sim_process *gateway);

/* Must be called after sim_clock_restarted. */
void sim_workload_shardhost_starts(struct sim_world *world);

/* Makes the clients finish their tasks, replay some old writes and read every key. */
void sim_workload_settle(struct sim_world *world);

/* Resumes the normal workload after sim_workload_settle. */
void sim_workload_resume(struct sim_world *world);
bool sim_workload_settled(const struct sim_world *world);
void sim_workload_read_after_corruption(struct sim_world *world);
void sim_workload_check(struct sim_world *world);

/* ---- nemesis.c ---- */

void sim_nemesis_open(struct sim_world *world);
void sim_nemesis_close(struct sim_world *world);
void sim_nemesis_shardhost_starts(struct sim_node *node);

/* Stops injecting faults and repairs the existing ones. */
void sim_nemesis_stop(struct sim_world *world);

/* Returns a random outage duration. */
uint64_t sim_nemesis_down_us(struct sim_world *world);
struct sim_node *sim_draw_node(struct sim_world *world, struct nk_prng *prng);
bool sim_nemesis_stopped(const struct sim_world *world);

/* Stops the disk after `operations` more operations, by cutting the power or by killing the
 * shardhost. */
void sim_nemesis_cut(struct sim_node *node, uint64_t operations, bool power);

/* ---- partial_partition.c ---- */

/* Makes the network reliable and runs the `routing` check. The cluster must be healthy and have at
 * least three nodes. */
void sim_partial_partition_run(struct sim_world *world);

/* ---- replica_moves.c ---- */

/* Requests a random leader transfer through the gateway of the node, if it is running. */
void sim_move(struct sim_node *through);

/* ---- check/ ---- */

void sim_wire_open(struct sim_world *world);
void sim_wire_close(struct sim_world *world);
void sim_wire_forget(struct sim_process *shardhost);
void sim_wire_delivered(struct sim_process *to, nk_peer peer, struct nk_bytes frame);
void sim_wire_sent(struct sim_process *from, nk_peer peer, struct nk_bytes frame);

/* Returns whether the idle cluster is in a clean state. Otherwise, appends the cause to `reason`.
 * */
bool sim_is_quiescent(struct sim_world *world, struct nk_text *reason);

/* Returns the value of a metric without labels, or -1 if the process does not have it. */
double sim_metric(struct sim_process *process, const char *name);
