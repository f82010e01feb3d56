#pragma once

/* The runtime of tiers 2 and 3. A world consists of an event queue and a set of nodes, whose
 * processes run the production roles on simulated clocks, networks, disks and workers. The seed
 * determines every event, and everything runs on one thread.
 *
 * The runtime provides the mechanisms of all faults. A tier decides when faults occur, generates
 * the load, and checks the processes through struct sim_hooks. */

#include <stdio.h>

#include "common/base/heap.h"
#include "common/base/list.h"
#include "common/base/map.h"
#include "common/base/prng.h"
#include "common/base/units.h"
#include "common/service/service.h"
#include "tests/sim/env/env.h"
#include "tests/sim/env/fs.h"
#include "tests/sim/env/links.h"
#include "tests/sim/result.h"

/* The maximum number of machines in a world. */
#define SIM_NODES_MAX         100

/* The size of the largest cluster that a run starts with. Only --swarm accepts a larger one, which
 * must leave room for the spare machines in a machine_set. */
#define SIM_INITIAL_NODES_MAX 5
#define SIM_SWARM_NODES_MAX   60

/* The number of machines that --operator and --swarm have in addition to the largest cluster. */
#define SIM_SPARE_NODES       4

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
    SIM_CHECK_BUDGET,
    SIM_CHECK_REPAIR,
    SIM_CHECK_DIVERGENCE,
    SIM_CHECK_DIGEST,

    /* These checks run only in tier 2. */
    SIM_CHECK_CONVERGENCE,
    SIM_CHECK_EVENT_LOOP,
    SIM_CHECK_DEGRADED,

    /* These checks run only with --operator. */
    SIM_CHECK_QUORUM,
    SIM_CHECK_HEALTH,
    SIM_CHECK_STATUS,
    SIM_CHECK_GROUP,
    SIM_CHECK_EVICTION,
    SIM_CHECK_ISOLATION,
    SIM_CHECK_CLONE,
    SIM_CHECK_ROLLBACK,

    /* These checks run only with --swarm. */
    SIM_CHECK_DURABILITY,
    SIM_CHECK_RECOVERY,
    SIM_CHECK_BAN,
    SIM_CHECK_BACKUP,
    SIM_CHECK_RETENTION,
    SIM_CHECK_ADVICE,
    SIM_CHECK_SPACE,
    SIM_CHECK_KEYSPACE,
    SIM_CHECK_REVISION,
    SIM_CHECK_LEASE,

    /* These checks run only with --slow-network, except that --swarm also checks failovers. */
    SIM_CHECK_ELECTION,
    SIM_CHECK_FAILOVER,
    SIM_CHECK_SNAPSHOT,

    /* These checks run only with --data-api, except that --swarm also uses some of them. */
    SIM_CHECK_TXN,
    SIM_CHECK_COUNTER,
    SIM_CHECK_BATCH,
    SIM_CHECK_SCAN,
    SIM_CHECK_WATCH,
    SIM_CHECK_EXPIRE,
    SIM_CHECK_STALL,
    SIM_CHECK_LOCK,
    SIM_CHECK_COUNT,
};

/* The size of the largest frame that can cross a link with a path MTU problem. */
#define SIM_SMALL_FRAME_BYTES ((size_t)1400)

#define SIM_WALL_START_MS     INT64_C(1800000000000)

struct sim_world;
struct sim_node;
struct sim_process;
struct backups_settings;

/* A scheduled event, which is embedded in the object that it affects. */
struct sim_event {
    /* The node in the event queue, which is ordered by time in microseconds. */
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

    /* Set if a failing put or remove still takes effect. */
    bool takes_effect;
};

/* The UDP socket and the name resolver of a process (see udp.c). */
struct sim_udp {
    /* The received datagrams that have not been read, oldest first. */
    struct nk_list inbox;

    /* For each host number, the time at which the lookup of its name completes, or 0 if no lookup
     * is pending. */
    uint64_t resolved_us[UINT8_MAX + 1];
};

struct sim_process {
    struct sim_world *world;
    struct sim_node *node;
    enum sim_role role_type;
    size_t number;
    char tcp_address[32];

    /* No socket listens on this address, but gossip uses the address to distinguish a restarted
     * node from a clone. */
    char http_address[24];
    char name[24];
    const struct nk_role_ops *ops;

    /* Set if the node does not run this role. The process is then never started. */
    bool disabled;

    /* The running role, or NULL while the process is down. */
    void *role;

    /* `incarnation` counts the starts of the process. `persisted_incarnation` models the file from
     * which the real programs derive the incarnation that the role sees. */
    uint64_t incarnation;
    uint64_t persisted_incarnation;
    uint64_t started_us;
    struct nk_env env;
    struct nk_service_context context;
    struct sim_event tick;
    struct sim_event restart;
    struct sim_event resume;

    /* The health reason at the last `status` check of a gateway, and the time of the next one. */
    const char *checked_reason;
    uint64_t status_due_us;

    /* The event loop is paused until this time. */
    uint64_t paused_until_us;

    /* The frames that arrived during a pause, oldest first. */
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

    /* The number of metadata calls so far. */
    uint64_t meta_calls;

    /* Set if a metadata call has failed since the last start. */
    bool meta_failed;

    /* Set by sim_process_kill_after_event. */
    bool kill_pending;

    /* The number of sends until the process is killed, or 0. */
    uint64_t sends_until_kill;

    /* Set while the process is being killed and can no longer send. */
    bool terminating;
};

/* The purpose of a machine. Without --operator, every machine is a member. */
enum sim_node_kind {
    SIM_NODE_MEMBER,
    SIM_NODE_SPARE,
    SIM_NODE_CLONE,

    /* The machine belongs to a second cluster. */
    SIM_NODE_FOREIGN,

    /* The operator considers the machine lost, but it may start again with its data. */
    SIM_NODE_LOST,
};

/* The state that the processes of a node share. */
struct sim_node {
    struct sim_world *world;
    size_t number;
    enum sim_node_kind kind;

    /* The last byte of the IP address. The name "nodeN" resolves to host N + 1. */
    uint8_t host;
    char data_dir[8];
    char node_id[16];
    char rpc_address[24];
    struct nk_config config;
    struct sim_fs *fs;
    struct sim_process processes[SIM_ROLE_COUNT];

    /* The rate of the monotonic clock, which is 1000 if the clock does not drift. */
    uint64_t clock_rate_permille;

    /* The latest pause of the machine, and the total duration of the earlier ones. The monotonic
     * clock does not advance during a pause. */
    uint64_t pause_start_us;
    uint64_t pause_end_us;
    uint64_t earlier_pauses_us;

    /* The wall clock reading at simulated time 0. */
    int64_t wall_start_ms;

    /* The clock error that will be corrected later. */
    int64_t clock_error_ms;
    uint64_t disk_slow_until_us;

    /* A fixed delay for the jobs of the log lane, or 0 for a random delay. */
    uint64_t log_sync_us;

    /* An additional delay for each step of a flush or a compaction. */
    uint64_t background_delay_us;

    /* The end of the latest slow-disk fault. */
    uint64_t last_slow_disk_end_us;

    /* The last time at which a shortage of file descriptors began or ended. */
    uint64_t descriptor_fault_us;

    /* Set if a crash is scheduled for one of the next disk operations. */
    bool crash_scheduled;

    /* Set if that crash is a power loss. Otherwise, only the shardhost is killed. */
    bool crash_is_power_loss;

    /* The fault counters of the disk when the shardhost last started. */
    uint64_t io_faults_at_start;
    uint64_t space_faults_at_start;

    /* Set after corruption has been injected. The node is then allowed to report corruption. */
    bool corrupted;

    /* Set when the store has been fenced because corruption destroyed acknowledged log records. */
    bool wipe_pending;

    /* Set once a repair has been completed with the space that is normally left for writes. */
    bool used_disk_margin;
};

struct sim_options {
    bool trace;

    /* The duration of the fault phase. */
    uint64_t run_ms;

    /* The time within which the cluster must recover after the faults. */
    uint64_t recovery_ms;

    /* The cluster size, or 0 for a random size. */
    uint64_t nodes;

    /* The settings of the backup scenario, or NULL in all other scenarios. */
    const struct backups_settings *backups;

    /* The backup target of all processes. */
    struct nk_target target;

    /* An offset for all wall clocks. */
    uint64_t wall_offset_ms;
    bool with_operator;
    bool slow_network;
    bool wrong_clock;
    bool data_api;

    /* Selects the swarm scenario, which builds on the operator scenario. Requires
     * `with_operator`. */
    bool swarm;
};

/* The parameters of one seed. Probabilities are in parts per million. */
struct sim_profile {
    /* The maximum delay of a normal frame. */
    uint64_t frame_delay_us_max;

    /* The probability and maximum extra delay of a slow frame. */
    uint32_t slow_frame_chance;
    uint64_t slow_frame_us_max;
    uint32_t frame_loss_chance;
    uint32_t publication_loss_chance;

    /* The probability that a datagram is lost, which is also the probability that it is
     * duplicated. */
    uint32_t datagram_loss_chance;

    /* The number of nodes in each seed list. */
    uint64_t seed_node_count;

    /* Seed names do not resolve before this time. */
    uint64_t dns_ready_us;

    /* The probability and maximum duration of queuing a frame for a dead process. */
    uint32_t requeue_chance;
    uint64_t requeue_us_max;

    /* Set if a partition holds the frames of outbound connections instead of losing them. Every
     * partition must then end with sim_net_release_frames. */
    bool delivers_late_frames;

    /* The limit on frames in flight between two processes. */
    size_t queue_frames_max;

    /* The maximum normal delay before a job runs, and before it completes. */
    uint64_t job_delay_us_max;
    uint32_t slow_job_chance;
    uint64_t slow_job_us_max;

    /* The probability that a worker rejects a job. */
    uint32_t job_rejection_chance;

    /* The remaining fields are used only in tier 3. */

    /* Focuses the seed on TTLs and clock jumps. */
    bool focus_clocks;

    /* Focuses the seed on concurrent writes and power cuts. */
    bool focus_torn_writes;

    /* Focuses the seed on deep LSM trees. */
    bool focus_deep_trees;

    /* The probability that a crash is scheduled when a shardhost starts. */
    uint32_t startup_crash_chance;

    /* Set if a bit on a disk is flipped at the end of the run. */
    bool flip_bit_at_end;

    /* Whether a second user fills the budgets of the gateways (cluster/frontend.h). */
    bool has_greedy_user;

    /* The only node whose wall clock is ever set incorrectly in the --wrong-clock scenario. */
    size_t wrong_clock_node;

    /* Set if the bootstrap finishes before the first fault. */
    bool fault_free_bootstrap;
};

/* The state from which cluster/wall_clock.c computes bounds on log time. */
struct sim_clock {
    /* The largest unlogged forward jump, which a restart may count as elapsed time. */
    int64_t jumps_max_ms;

    /* The largest unlogged backward jump, as a negative number. */
    int64_t jumps_min_ms;

    /* Faults may prevent the shardhost from logging a jump until this time. */
    uint64_t faulty_until_us;

    /* The time that restarts have added to the fast clock. */
    uint64_t gained_ms;

    /* The time that restarts have subtracted from the slow clock. */
    uint64_t lost_ms;

    /* The highest reading of the slow clock before it was set back. */
    uint64_t slow_max_ms;
};

/* The callbacks through which a tier observes the processes. `logged`, `accept_exit` and `close`
 * are required, and the others may be NULL. */
struct sim_hooks {
    /* Called before the role is initialized, after each tick, and before the role is closed. */
    void (*starting)(struct sim_process *process);
    void (*ticked)(struct sim_process *process);
    void (*exiting)(struct sim_process *process);

    /* Called around each event loop callback of a role. `callback` describes its cause. */
    void (*callback_begins)(struct sim_process *process);
    void (*callback_ends)(struct sim_process *process, const char *callback);

    /* Called for every log message, except when a store is fenced after injected corruption. */
    void (*logged)(struct sim_process *process, enum nk_log_level level, const char *message,
                   const struct nk_log_field *fields, size_t field_count);

    /* Called when a shardhost logs a digest mismatch. Returns whether an injected fault explains
     * it. Otherwise, the run fails. */
    bool (*accept_mismatch)(struct sim_process *process, uint64_t shard);

    /* Called when a role fails to start or reports a fatal error. Returns true and stores the delay
     * before the restart if an injected fault explains the error. Otherwise, the run fails. */
    bool (*accept_exit)(struct sim_process *process, bool starting, enum nk_err err,
                        uint64_t *out_restart_us);

    /* Called when a role sends a frame that may still be lost, and before it receives a frame. */
    void (*frame_sent)(struct sim_process *from, nk_peer peer, struct nk_bytes frame);
    void (*frame_delivered)(struct sim_process *to, nk_peer peer, struct nk_bytes frame);

    /* Called after every event. */
    void (*event_handled)(struct sim_world *world);

    /* Frees the state of the tier and cancels its events. All processes have exited. */
    void (*close)(struct sim_world *world);
};

struct sim_traffic {
    uint64_t messages;
    uint64_t bytes;
};

struct sim_world {
    uint64_t seed;
    const struct sim_hooks *hooks;
    struct sim_options options;
    struct sim_profile profile;

    /* The random number generator for the network, the workers and the scheduling. */
    struct nk_prng prng;
    struct nk_prng prng_clients;
    struct nk_prng prng_faults;
    uint64_t disk_seed;
    uint64_t now_us;
    struct sim_clock clock;
    struct nk_heap events;
    uint64_t event_count;
    uint64_t trace_hash;

    /* The configuration that all nodes share. */
    struct nk_config config;
    struct sim_node nodes[SIM_NODES_MAX];
    size_t node_count;

    /* Set by sim_nodes_share_gossip. */
    bool shared_gossip;

    /* The node that bootstrapped the cluster, or NULL. */
    const char *bootstrap_node;

    /* Element [i][j] is set if frames from node i to node j are dropped. */
    bool partitioned[SIM_NODES_MAX][SIM_NODES_MAX];

    /* The number of times that each connection has broken. The matrix is symmetric. */
    uint64_t disconnect_count[SIM_PROCESSES_MAX][SIM_PROCESSES_MAX];
    uint64_t disconnected_until_us[SIM_PROCESSES_MAX][SIM_PROCESSES_MAX];

    /* The number of frames in flight, by sender and receiver. */
    size_t in_flight[SIM_PROCESSES_MAX][SIM_PROCESSES_MAX];

    /* Element [i][j] is set if frames from process i to process j are silently dropped. */
    bool drops_all[SIM_PROCESSES_MAX][SIM_PROCESSES_MAX];

    /* Element [i][j] is set if frames from node i to node j are dropped when they exceed
     * SIM_SMALL_FRAME_BYTES. */
    bool drops_large[SIM_NODES_MAX][SIM_NODES_MAX];

    /* The frames that partitions are holding, oldest first. */
    struct nk_list held_frames;

    /* The frames and datagrams that were sent between nodes, by the role of the receiver. */
    struct sim_traffic traffic[SIM_ROLE_COUNT];

    /* The slow links, or NULL unless the seed has a slow network. The event fires when a bottleneck
     * queue can accept another packet. */
    struct links *links;
    struct sim_event links_event;

    /* The state of tier 2, or NULL. */
    struct tier2 *tier2;

    /* The state of --slow-network, or NULL. */
    struct slow_network *slow_network;

    /* The state of --operator, or NULL. */
    struct scenario *scenario;

    /* The state of --data-api, or NULL. */
    struct data_api *data_api;
    struct sim_workload *workload;
    struct sim_greedy_user *greedy_user;
    struct sim_nemesis *nemesis;
    struct sim_wire *wire;

    /* Set if any node may have `crash_scheduled` set. */
    bool crash_scheduled;

    /* Set if any process has `kill_pending` set. */
    bool kill_pending;

    /* Set during teardown, when events only release their resources. */
    bool closing;
    bool failed;
    enum sim_check failed_check;
    char failure[1280];
};

/* ---- world.c ---- */

/* Returns a world without nodes. The caller sets the profile, the configuration and the node count,
 * and then calls sim_nodes_open. */
struct sim_world *sim_world_open(uint64_t seed, const struct sim_options *options,
                                 const struct sim_hooks *hooks);

/* Stores the result of the run, frees the world and sets *world to NULL. */
void sim_world_close(struct sim_world **world, struct sim_result *out_result);

/* Handles events until `end_us`, until a check fails, or until `done` returns true. `done` may be
 * NULL. */
void sim_world_run_until(struct sim_world *world, uint64_t end_us,
                         bool (*done)(const struct sim_world *world));

/* Returns whether a condition holds. If not, appends the cause to `reason`. */
typedef bool sim_condition(struct sim_world *world, struct nk_text *reason);

/* Runs until the condition holds or a check fails. Returns false if `end_us` is reached first. */
bool sim_world_wait(struct sim_world *world, uint64_t end_us, sim_condition *condition);

/* Like sim_world_wait, but fails `check` on a timeout. `after` names the preceding event for the
 * failure message. */
void sim_world_require(struct sim_world *world, uint64_t end_us, sim_condition *condition,
                       enum sim_check check, const char *after);

/* Handles the events of the next `duration_us` microseconds, or until a check fails. */
void sim_world_advance(struct sim_world *world, uint64_t duration_us);

/* Adds the Raft state of every replica to the trace. */
void sim_world_trace_replicas(struct sim_world *world);

/* Schedules or reschedules an event. A time in the past is replaced with the current time. */
void sim_schedule(struct sim_world *world, uint64_t due_us, struct sim_event *event);

/* Removes an event from the queue. Does nothing if the event is not scheduled. */
void sim_cancel(struct sim_world *world, struct sim_event *event);

/* Adds an event to the trace hash, and prints it if tracing is enabled. */
void sim_trace(struct sim_world *world, const char *label, const char *detail, uint64_t number);

/* Fails the run. Only the first failure is recorded. */
void sim_fail(struct sim_world *world, enum sim_check check, const char *format, ...)
    __attribute__((format(printf, 3, 4)));

/* ---- node.c ---- */

/* Creates world->node_count nodes from the profile and the configuration of the world. */
void sim_nodes_open(struct sim_world *world);

/* Makes every process register with the gossip process of node 0, so that no membership protocol
 * runs. All local addresses become reachable from every node, and the links of node 0 are never
 * slow. Must be called before any process starts. */
void sim_nodes_share_gossip(struct sim_world *world);

void sim_node_close(struct sim_node *node);
struct sim_node *sim_draw_node(struct sim_world *world, struct nk_prng *prng);
uint64_t sim_wall_ms(const struct sim_node *node);
uint64_t sim_mono_us(const struct sim_node *node);

/* Returns the simulated time at which the node's monotonic clock reaches `mono_us`. */
uint64_t sim_time_of_mono(const struct sim_node *node, uint64_t mono_us);

/* Pauses all processes of the node together with its monotonic clock, as a hypervisor does. The
 * wall clock is corrected when the node resumes. The node must not be paused already. */
void sim_node_pause(struct sim_node *node, uint64_t pause_us);

/* Assigns the IP address 10.0.0.`host` to a node. The node's processes must not be running. */
void sim_node_set_host(struct sim_node *node, uint8_t host);

/* Cuts the power of the node. The disk retains all synced data and a random part of the rest. */
void sim_node_power_loss(struct sim_node *node, uint64_t restart_us);

/* Cuts the power of the node and corrupts or deletes a part of its store. Returns a static
 * description of the corruption, or NULL if the disk was not changed. Simulated time may advance
 * first, so the function must not be called from an event. */
const char *sim_node_corrupt(struct sim_node *node, uint64_t restart_us);

/* Kills all processes of the node. */
void sim_node_kill(struct sim_node *node, uint64_t restart_us);

/* ---- process.c ---- */

/* Returns a process by its global number. Processes are numbered node by node. */
struct sim_process *sim_process_at(struct sim_world *world, size_t number);
size_t sim_process_count(const struct sim_world *world);

void sim_process_open(struct sim_node *node, enum sim_role role_type);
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
void sim_process_terminate(struct sim_process *process);

/* These functions are called around each event loop callback and invoke the corresponding hooks. */
void sim_process_begin_callback(struct sim_process *process);
void sim_process_end_callback(struct sim_process *process, const char *callback);

/* Schedules a tick within a few microseconds. */
void sim_process_request_tick(struct sim_process *process);

/* Kills the process after the current event, because a role cannot be closed during one of its own
 * calls. Until then, the process cannot send frames or change its metadata. */
void sim_process_kill_after_event(struct sim_process *process);

/* Performs the kills that sim_process_kill_after_event has scheduled. */
void sim_run_pending_kills(struct sim_world *world);

/* ---- net.c, udp.c, worker.c, meta.c ---- */

void sim_net_attach(struct sim_process *process);
void sim_net_detach(struct sim_process *process);

/* Delivers the frames that arrived during a pause. */
void sim_net_resume(struct sim_process *process);

/* Breaks the connections between two processes for `down_us`. Frames in flight are lost. */
void sim_net_disconnect(struct sim_process *a, struct sim_process *b, uint64_t down_us);

/* Ends all partitions between nodes. */
void sim_net_heal(struct sim_world *world);

/* Releases the frames that a partition from one node to another has held. Those of the connections
 * that their senders have closed arrive up to a few seconds later, and the others are lost. */
void sim_net_release_frames(struct sim_world *world, size_t from_node, size_t to_node);

/* Frees the held frames of a world that is being closed. */
void sim_net_close(struct sim_world *world);

/* Adds a frame or a datagram to the traffic of the world, unless it stays within a node. */
void sim_net_count(const struct sim_process *from, const struct sim_process *to, size_t size);

/* Returns a random delay for a frame or a datagram. */
uint64_t sim_net_delay_us(struct sim_world *world);

/* Sets the delay and the bandwidth of the links between nodes. */
void sim_net_set_shape(struct sim_world *world, struct links_shape shape);

void sim_udp_attach(struct sim_process *process);
void sim_udp_detach(struct sim_process *process);

void sim_worker_attach(struct sim_process *process);

/* Completes all jobs. Must be called before the role is closed. */
void sim_worker_drain(struct sim_process *process);
void sim_meta_attach(struct sim_process *process);
