#pragma once

/* One to five whole nodes in one process: all four roles of each on simulated clocks, networks,
 * disks and workers, driven from one seed.  The same seed gives the same events, in the same order,
 * to the bit.  What is simulated and checked: README.md.
 *
 *   world.c      the event queue, the clocks, the trace, the phases of a run
 *   clock.c      the wall clock, and bounds of log time
 *   profile.c    what kind of world this seed is: settings, speeds, chances
 *   process.c    one role with its environment: start, tick, pause, stop, kill, restart
 *   node.c       a node: its settings, its disk, the end of all its processes
 *   net.c        frames between processes: delayed, lost, kept across a restart
 *   links.c      link delay and bandwidth limits
 *   udp.c        datagrams to gossip processes, and their answers
 *   worker.c     jobs: when they run and when their end is heard
 *   meta.c       the few durable facts of a process
 *   env.c        a role's environment; also for unit tests and fuzz targets
 *   fs*.c        the disk; likewise
 *   workload.c, client.c, request.c, session.c, watcher.c    clients and what they saw
 *   nemesis.c    what goes wrong
 *   moves.c      an operator who moves replicas
 *   backups.c    backups and restores, instead of the clients
 *   operator/    an operator who stops, wipes, replaces and adds nodes, instead of nemesis.c
 *   slow_network.c   a slow network without other faults, instead of nemesis.c and the clients
 *   damage.c     files that are damaged or gone
 *   check/       is what was seen possible?
 *   run.c        seeds one after the other and side by side
 *   main.c       the command line */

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

/* Which check a failure belongs to; `norikv-sim --expect-failure NAME` asks for one by its name.
 * README.md says what each of them claims. */
enum sim_check {
    SIM_CHECK_HISTORY,     /* no order of the operations on a key explains what clients saw */
    SIM_CHECK_VERSION,     /* a version was given twice, or went back */
    SIM_CHECK_IDEMPOTENCY, /* an idempotency key had two effects, or none, or was never forgotten */
    SIM_CHECK_RESPONSE,    /* an answer that the contract does not have */
    SIM_CHECK_WIRE,        /* an answer to no request, or of the wrong incarnation */
    SIM_CHECK_TERM,        /* two incarnations led one term of a shard */
    SIM_CHECK_VIEW,        /* WatchCluster went back, or two views have one epoch */
    SIM_CHECK_CLUSTER,     /* the nodes did not become one cluster */
    SIM_CHECK_START,       /* a process did not start on what was left on the disk */
    SIM_CHECK_EXIT,        /* a process ended by itself without a fault of its disk */
    SIM_CHECK_QUARANTINE,  /* a shard was quarantined although no byte was damaged */
    SIM_CHECK_LOG,         /* a process said "error" without a fault */
    SIM_CHECK_AVAILABILITY, /* the faults stopped, and a client was still not served */
    SIM_CHECK_QUIESCENCE,   /* all is over, and something was left behind */
    SIM_CHECK_ROUTING,      /* A gateway did not work around a partial partition in time. */
    SIM_CHECK_REPAIR,       /* a group did not get whole again by itself */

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

/* Something that will happen.  Embedded in what it happens to. */
struct sim_event {
    struct nk_heap_node due; /* order: us */
    const char *name;        /* constant; goes into the trace */
    void (*fire)(struct sim_event *event);
};

/* What can be done to the meta store of one process: the `countdown`-th call from now. */
struct sim_meta_fault {
    uint64_t countdown; /* 0: none */
    enum nk_err err;    /* NK_OK: the process is killed there instead */
    bool happens;       /* a put or remove is done nevertheless */
};

/* See udp.c. */
struct sim_udp {
    struct nk_list inbox; /* datagrams that the process has not taken yet */
    bool looking_up;
    uint64_t found_us;             /* when the lookup is over */
    uint8_t wanted[SIM_NODES_MAX]; /* host numbers, as in struct sim_node */
    size_t wanted_count;
};

struct sim_process {
    struct sim_world *world;
    struct sim_node *node;
    enum sim_role which;
    size_t number;        /* of all processes of the world */
    char tcp_address[32]; /* at which other nodes reach it */

    /* Nothing listens here, but gossip uses the address to tell a restart from a clone. */
    char http_address[24];
    char name[24]; /* "node0/gossip" */
    const struct nk_role_ops *ops;
    void *role;           /* NULL: not running */
    uint64_t incarnation; /* grows at each start */
    uint64_t incarnation_last;
    uint64_t started_us;
    struct nk_env env;
    struct nk_service_context context;
    struct sim_event tick;
    struct sim_event restart;
    struct sim_event resume;
    uint64_t paused_until_us; /* its loop stands still; 0: it does not */
    struct nk_list inbox;     /* frames that came meanwhile, in order */
    struct sim_udp udp;
    bool stopping; /* an ordered stop is under way */
    uint64_t stop_deadline_us;
    uint64_t stop_restart_us; /* the pause after it */
    struct sim_net net;
    struct nk_list jobs;  /* submitted, not yet heard of */
    struct sim_meta meta; /* survives the process */
    struct sim_meta_fault meta_fault;
    bool meta_failed;    /* since the start */
    bool kill_due;       /* at the end of this event */
    uint64_t sends_left; /* it is killed in the middle of the burst; 0: not armed */
    bool dying;          /* being killed: it sends nothing any more */
};

/* What a machine is used for. Without --operator, every machine is a member. */
enum sim_node_use {
    SIM_NODE_MEMBER,
    SIM_NODE_SPARE,
    SIM_NODE_CLONE,

    /* The machine belongs to a second cluster. */
    SIM_NODE_FOREIGN,
};

/* All that the processes of a node share. */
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
    int64_t wall_start_ms;  /* its wall clock when the simulated time was 0 */
    int64_t clock_error_ms; /* to be corrected soon */
    uint64_t disk_slow_until_us;
    uint64_t disk_slow_latest_us; /* the latest that any job had to wait for, but for a moment */
    uint64_t files_short_us;      /* when file descriptors ran out, or were there again */
    bool cut_armed;               /* the disk stops at some operation soon */
    bool cut_is_power;            /* with all processes; else the shardhost is killed there */
    uint64_t io_faults_seen;      /* of the fs, when the shardhost last started */
    uint64_t space_faults_seen;
    bool corrupted; /* its data was: it may say so */

    /* Set when corruption has cost the store acknowledged log records, so that it was fenced. */
    bool wipe_due;
};

struct sim_options {
    bool trace;                            /* print every event */
    uint64_t run_ms;                       /* with faults */
    uint64_t settle_ms;                    /* without: all clients must have been served by then */
    uint64_t nodes;                        /* 0: as the seed draws */
    const struct backups_setting *backups; /* NULL: the clients of workload.c */
    bool with_operator;                    /* runs the scenario of operator/ */
    bool slow_network;                     /* runs the scenario of slow_network.c */
    bool wrong_clock;                      /* see draw_for_wrong_clock in profile.c */
};

/* The kind of world that a seed is.  Chances are per million. */
struct sim_profile {
    uint64_t frame_us_max; /* usual delay of a frame */
    uint32_t frame_slow;   /* chance of a slow one, and how slow */
    uint64_t frame_slow_us;
    uint32_t frame_lost; /* of a frame of a conversation */
    uint32_t publication_lost;
    uint32_t datagram_lost;  /* or doubled */
    uint64_t seeds;          /* nodes that each names as seeds: the first ones */
    uint64_t names_known_us; /* until then no seed has an address */
    uint32_t frame_waits;    /* that one for a dead process waits for its next incarnation */
    uint64_t frame_waits_us; /* how long at most */
    size_t queue_frames_max; /* under way in one conversation: then NK_BUSY */
    uint64_t job_us_max;     /* usual time until a job runs, and until its end is heard */
    uint32_t job_slow;
    uint64_t job_slow_us;
    uint32_t lane_full;        /* that a job is not taken */
    bool clocks;               /* much expires and is read, and the wall clock is seldom right */
    bool torn;                 /* much is written at once, and the power is seldom there */
    bool large;                /* much is kept, in small tables */
    uint32_t cut_at_start;     /* that the disk fails while a shardhost starts */
    bool flips_bit;            /* at the end a bit on the disk flips */
    size_t wrong_clock_node;   /* with --wrong-clock, the only node whose clock is ever wrong */
    bool fault_free_bootstrap; /* several nodes become a cluster before the first fault */
};

/* See clock.c. */
struct sim_clock {
    int64_t jumps_max_ms;        /* what a restart may take for time that has passed; >= 0 */
    int64_t jumps_min_ms;        /* the same of jumps backwards; <= 0 */
    uint64_t disturbed_until_us; /* until then the shardhost may have had no chance to log a jump */
    uint64_t gained_ms;          /* of the fast clock, by restarts */
    uint64_t lost_ms;            /* of the slow clock */
    uint64_t slow_max_ms;        /* the highest that the slow clock showed before it fell */
};

struct sim_world {
    uint64_t seed;
    struct sim_options options;
    struct sim_profile profile;
    struct nk_prng prng;         /* network, workers, schedule */
    struct nk_prng prng_clients; /* what clients do */
    struct nk_prng prng_faults;  /* what goes wrong */
    uint64_t now_us;
    struct sim_clock clock;
    struct nk_heap events;
    uint64_t event_count;
    uint64_t trace_hash;
    struct nk_config config; /* of all nodes; each adds its own */
    struct sim_node nodes[SIM_NODES_MAX];
    size_t node_count;
    const char *bootstrap_node; /* the node that has founded the cluster; NULL: none has yet */
    bool cut[SIM_NODES_MAX][SIM_NODES_MAX]; /* what the first sends to the second is lost */
    uint64_t breaks[SIM_PROCESSES_MAX][SIM_PROCESSES_MAX];          /* of a connection; symmetric */
    uint64_t broken_until_us[SIM_PROCESSES_MAX][SIM_PROCESSES_MAX]; /* symmetric */
    size_t in_flight[SIM_PROCESSES_MAX][SIM_PROCESSES_MAX];         /* frames, from, to */

    /* Frames that the first process sends to the second are silently lost. */
    bool drops_all[SIM_PROCESSES_MAX][SIM_PROCESSES_MAX];

    /* Frames that the first node sends to the second are lost if they exceed
     * SIM_SMALL_FRAME_BYTES. */
    bool drops_large[SIM_NODES_MAX][SIM_NODES_MAX];

    /* NULL unless the seed has a slow network. The event fires when a bottleneck has room. */
    struct links *links;
    struct sim_event links_event;

    /* NULL without --slow-network. */
    struct slow_network *slow_network;

    /* NULL without --operator. */
    struct scenario *scenario;
    struct sim_workload *workload;
    struct sim_nemesis *nemesis;
    struct sim_wire *wire;
    bool ending; /* events only release what they hold */
    bool failed;
    enum sim_check failed_check;
    char failure[1280];
};

/* ---- world.c ---- */

void sim_world_open(uint64_t seed, const struct sim_options *options, struct sim_world **out_world);
void sim_world_close(struct sim_world **world);

/* Runs workload and faults, then the quiet end and the checks.  True: all is well. */
bool sim_world_run(struct sim_world *world);
void sim_world_result(const struct sim_world *world, struct sim_result *out_result);

/* Handles the events of the next `span_us` microseconds, or until a check fails. */
void sim_world_advance(struct sim_world *world, uint64_t span_us);

/* Adds the Raft state of every replica to the trace. */
void sim_world_trace_replicas(struct sim_world *world);

void sim_at(struct sim_world *world, uint64_t due_us, struct sim_event *event);
void sim_cancel(struct sim_world *world, struct sim_event *event);

/* Adds to the trace: the hash always, the line if asked for. */
void sim_trace(struct sim_world *world, const char *what, const char *detail, uint64_t number);

/* The first failure counts; the run ends. */
void sim_fail(struct sim_world *world, enum sim_check check, const char *format, ...)
    __attribute__((format(printf, 3, 4)));

/* ---- clock.c ---- */

uint64_t sim_wall_ms(const struct sim_node *node);

/* Sets the wall clock, but never to before 1970.  Returns by how much. */
int64_t sim_wall_jump(struct sim_node *node, int64_t by_ms);

/* Returns a large error for a wall clock, which is usually a little more than a day. */
int64_t sim_draw_clock_error_ms(struct nk_prng *prng);

/* Log time advances at most like the fast clock and at least like the slow one.  A restart of the
 * shardhost may put the slow clock back; sim_slow_max_ms is the highest that it has ever shown. */
uint64_t sim_fast_ms(const struct sim_world *world);
uint64_t sim_slow_ms(const struct sim_world *world);
uint64_t sim_slow_max_ms(const struct sim_world *world);

void sim_clock_restarted(struct sim_world *world); /* the shardhost starts */

/* Something keeps the shardhost from writing to its log, until then at the latest. */
void sim_clock_disturb(struct sim_world *world, uint64_t until_us);

/* ---- profile.c ---- */

void sim_profile_draw(struct sim_world *world);

/* ---- node.c ---- */

void sim_node_open(struct sim_world *world, size_t number, uint64_t disk_seed);
void sim_node_close(struct sim_node *node);

/* Gives a node whose processes are not running the IP address 10.0.0.`host`. */
void sim_node_set_host(struct sim_node *node, uint8_t host);

/* Power loss: all processes, and the disk keeps what it must and some of the rest. */
void sim_node_power_loss(struct sim_node *node, uint64_t restart_us);

/* kill -9 of all its processes. */
void sim_node_kill(struct sim_node *node, uint64_t restart_us);

/* ---- process.c ---- */

/* `number`: of all processes of the world, node by node. */
struct sim_process *sim_process_at(struct sim_world *world, size_t number);
size_t sim_process_count(const struct sim_world *world);

void sim_process_open(struct sim_node *node, enum sim_role which);
void sim_process_close(struct sim_process *process);
void sim_process_start(struct sim_process *process);

/* kill -9: nothing is said or finished.  It starts again after `restart_us`. */
void sim_process_kill(struct sim_process *process, uint64_t restart_us);

/* SIGTERM: it finishes what it has, and starts again `restart_us` after its end. */
void sim_process_stop(struct sim_process *process, uint64_t restart_us);

/* Its loop stands still for a while; its worker threads go on. */
void sim_process_pause(struct sim_process *process, uint64_t pause_us);
bool sim_process_paused(const struct sim_process *process);

/* It ends at once, and nothing starts it again. */
void sim_process_end(struct sim_process *process);

/* Makes the process look at its queues: the end of a burst. */
void sim_process_request_tick(struct sim_process *process);

/* Kills that an event asked for, done when it is over. */
void sim_process_kill_due(struct sim_world *world);

/* ---- net.c, udp.c, worker.c, meta.c: what env.h leaves to its owner ---- */

void sim_net_attach(struct sim_process *process); /* once */
void sim_net_detach(struct sim_process *process); /* its links are gone */
void sim_net_resume(struct sim_process *process); /* hands over what came during a pause */

/* The connections between two processes break: what is under way is lost, and for `down_us` nothing
 * gets through. */
void sim_net_break(struct sim_process *a, struct sim_process *b, uint64_t down_us);
uint64_t sim_net_delay_us(struct sim_world *world); /* of a frame */

/* Sets the delay and the bandwidth of the links between nodes. */
void sim_net_set_shape(struct sim_world *world, struct links_shape shape);

void sim_udp_attach(struct sim_process *process); /* once */
void sim_udp_detach(struct sim_process *process); /* what it has not taken is gone */

void sim_worker_attach(struct sim_process *process);
void sim_worker_drain(struct sim_process *process); /* before the role's deinit: no job stays */
void sim_meta_attach(struct sim_process *process);  /* once */

/* ---- workload.c ---- */

void sim_workload_open(struct sim_world *world);
void sim_workload_close(struct sim_world *world);
void sim_workload_delivered(struct sim_world *world, struct nk_bytes message); /* a shardhost */
void sim_workload_gateway_exiting(struct sim_process *gateway); /* before its role's deinit */
void sim_workload_shardhost_starts(struct sim_world *world);    /* after sim_clock_restarted */

/* Clients finish, send some old writes once more, and read all keys. */
void sim_workload_settle(struct sim_world *world);
void sim_workload_resume(struct sim_world *world); /* after that: as before */
bool sim_workload_settled(const struct sim_world *world);
void sim_workload_read_after_corruption(
    struct sim_world *world); /* reads all keys, answers or not */
void sim_workload_check(struct sim_world *world);

/* ---- nemesis.c ---- */

void sim_nemesis_open(struct sim_world *world);
void sim_nemesis_close(struct sim_world *world);
void sim_nemesis_shardhost_starts(struct sim_node *node);
void sim_nemesis_stop(struct sim_world *world);        /* and mends what is broken */
uint64_t sim_nemesis_down_us(struct sim_world *world); /* how long something stays away */
struct sim_node *sim_draw_node(struct sim_world *world, struct nk_prng *prng);
bool sim_nemesis_stopped(const struct sim_world *world);

/* After `operations` more the disk stops: power loss, or only the shardhost is killed. */
void sim_nemesis_cut(struct sim_node *node, uint64_t operations, bool power);

/* ---- partial_partition.c ---- */

/* Makes the network reliable, and then runs the check `routing`. The cluster must be whole and have
 * at least three nodes. */
void sim_partial_partition_run(struct sim_world *world);

/* ---- moves.c ---- */

void sim_move(struct sim_node *through); /* its gateway, if that runs: another node is to lead */

/* ---- check/ ---- */

void sim_wire_open(struct sim_world *world);
void sim_wire_close(struct sim_world *world);
void sim_wire_forget(struct sim_process *shardhost); /* it is gone */
void sim_wire_delivered(struct sim_process *to, nk_peer peer, struct nk_bytes frame);
void sim_wire_sent(struct sim_process *from, nk_peer peer, struct nk_bytes frame);

/* Whether nodes without requests are as they should be; `reason`: what is not. */
bool sim_is_quiescent(struct sim_world *world, struct nk_text *reason);

/* Returns the value of a metric without labels, or -1 if the process does not have it. */
double sim_metric(struct sim_process *process, const char *name);
