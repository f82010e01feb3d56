#pragma once

/* Tier 2 runs three or five shardhosts, each with its own disk, on a simulated network. A single
 * fault-free gossip process provides discovery. Clients send requests directly to the shardhosts,
 * as gateways do.
 *
 *   hosts.c           the event queue, the process lifecycle and faults
 *   net.c             frame delivery
 *   worker.c          worker jobs
 *   invariants.c      checks across replicas
 *   clients.c         requests, responses and histories
 *   disk_faults.c     a single degraded node in an otherwise healthy cluster
 *   replica_moves.c   replica moves and leader transfers
 *   run.c             the phases of a run */

#include "common/base/heap.h"
#include "common/base/list.h"
#include "common/base/prng.h"
#include "common/base/units.h"
#include "tests/sim/cluster/backups.h"
#include "tests/sim/env/env.h"
#include "tests/sim/env/fs.h"
#include "tests/sim/env/links.h"
#include "tests/sim/result.h"

struct Norikv__Internal__V1__ShardRequest;

#define HOSTS_MAX       ((size_t)5)

/* The gossip process and the shardhosts. The backup scenario adds a gateway and two admin
 * processes. */
#define HOSTS_PROCESSES (HOSTS_MAX + 4)

/* The number of data shards. */
#define HOSTS_SHARDS    ((uint32_t)3)

/* The range of clock rates in permille. */
#define HOSTS_RATE_MIN  ((uint64_t)960)
#define HOSTS_RATE_MAX  ((uint64_t)1040)

/* A scheduled event, which is embedded in the object that it affects. */
struct hosts_event {
    /* Ordered by time in microseconds. */
    struct nk_heap_node due;
    void (*fire)(struct hosts_event *event);
};

struct hosts_process {
    struct hosts *hosts;
    size_t number;
    const struct nk_role_ops *ops;
    char node_id[8];
    struct nk_config config;
    struct sim_fs *fs;
    struct sim_meta meta;
    struct sim_net net;
    struct nk_env env;
    struct nk_service_context context;

    /* NULL while the process is down. */
    void *role;
    uint64_t incarnation;
    uint64_t started_us;

    /* The rate of the monotonic clock. */
    uint64_t rate_permille;
    struct nk_list jobs;
    struct hosts_event tick;
    struct hosts_event restart;

    /* A kill that is scheduled shortly after the process has logged a message. */
    struct hosts_event death;
    uint64_t paused_until_us;

    /* The disk is slow until this time. */
    uint64_t slow_until_us;

    /* A fixed duration for log jobs, or 0 for a random one. */
    uint64_t sync_us;

    /* Set while disk_faults.c keeps the disk full. */
    bool stays_full;

    /* Set after injected corruption, which allows the process to quarantine shards or fail to
     * start. */
    bool corrupted;

    /* Set when corruption has cost the store acknowledged log records, so that it was fenced. */
    bool wipe_due;
    uint64_t meta_calls;

    /* The number of disk calls when the current event loop callback began. */
    uint64_t disk_calls;

    /* Set if the process joined a cluster in this callback, which writes its identity
     * synchronously. */
    bool joins;
    uint64_t client_arrival_us;

    /* Set while the process is being killed and can no longer send. */
    bool dying;
};

/* Probabilities are in parts per million. */
struct hosts_profile {
    uint64_t frame_us_max;
    uint32_t frame_slow;
    uint64_t frame_slow_us;
    uint32_t frame_lost;
    uint64_t job_us_max;
    uint32_t job_slow;
    uint64_t job_slow_us;
    uint64_t ttl_ms_max;
    uint64_t value_bytes_max;

    /* The probability that a put has a TTL. */
    uint32_t expiring;

    /* The probability of a kill after a log message, when work is often half finished. */
    uint32_t death;
};

struct hosts {
    bool trace;
    struct nk_prng prng;
    struct hosts_profile profile;
    uint64_t now_us;
    struct nk_heap events;
    uint64_t event_count;
    uint64_t trace_hash;

    /* The number of shardhosts. */
    size_t count;

    /* The number of the last process. */
    size_t last;

    /* NULL unless the backup scenario replaces the clients. */
    const struct backups_setting *backups;

    /* The time of the backup scenario's next fault, or 0 if faults have stopped. */
    uint64_t next_fault_us;
    struct hosts_process processes[HOSTS_PROCESSES];

    /* Frames from the first process to the second are dropped. */
    bool cut[HOSTS_PROCESSES][HOSTS_PROCESSES];
    struct hosts_leaders *leaders;
    struct clients *clients;

    /* NULL unless the seed has a slow network. The event fires when a bottleneck has room. */
    struct links *links;
    struct hosts_event links_event;

    /* Set during teardown, when events only release their resources. */
    bool ending;
    struct sim_result result;
};

/* ---- hosts.c ---- */

void hosts_open(struct hosts *hosts, uint64_t seed, bool trace,
                const struct backups_setting *backups);
void hosts_close(struct hosts *hosts);
void hosts_at(struct hosts *hosts, uint64_t due_us, struct hosts_event *event);
void hosts_cancel(struct hosts *hosts, struct hosts_event *event);

/* Handles events until `until_us`, until a check fails, or until `done` returns true. `done` may be
 * NULL. */
void hosts_run(struct hosts *hosts, uint64_t until_us, bool (*done)(struct hosts *hosts));
void hosts_trace(struct hosts *hosts, size_t process, const char *what, uint64_t number);

/* Fails the run. Only the first failure is recorded. */
void hosts_fail(struct hosts *hosts, const char *check, const char *format, ...)
    __attribute__((format(printf, 3, 4)));

/* Kills the process and restarts it after `down_us`. */
void hosts_kill(struct hosts_process *process, bool power_loss, uint64_t down_us);
void hosts_pause(struct hosts_process *process, uint64_t span_us);
void hosts_isolate(struct hosts *hosts, size_t number, bool sends, bool receives);

/* Cuts the power and corrupts the disk. */
void hosts_corrupt(struct hosts_process *process, uint64_t down_us);
void hosts_heal(struct hosts *hosts);

/* Schedules a tick within a few microseconds. */
void hosts_request_tick(struct hosts_process *process);

/* Limits the free space to `percent` of the reserve, which is an eighth of the disk. */
void hosts_fill(struct hosts_process *process, uint64_t percent);
void hosts_free_disk_space(struct hosts_process *process);

/* These calls surround every event loop callback and check that it does not access the disk. */
void hosts_loop_begins(struct hosts_process *process);
void hosts_loop_ends(struct hosts_process *process, const char *with);

/* ---- replica_moves.c ---- */

/* Requests a random replica move or leader transfer. */
void hosts_move(struct hosts *hosts);

/* ---- net.c, worker.c ---- */

/* Must be called once for each process. */
void hosts_net_attach(struct hosts_process *process);

/* Sets the delay and the bandwidth of the links between shardhosts. */
void hosts_net_set_shape(struct hosts *hosts, struct links_shape shape);

void hosts_worker_attach(struct hosts_process *process);

/* Completes all jobs. Must be called before the role is closed. */
void hosts_worker_drain(struct hosts_process *process);

/* Sends a client request. The reply is passed to clients_receive. */
void hosts_send_request(struct hosts_process *process,
                        struct Norikv__Internal__V1__ShardRequest *request);

/* ---- invariants.c ---- */

/* Checks that each term of a shard has one leader. Must be called after every shardhost tick. */
void hosts_check_leaders(struct hosts_process *process);

/* Returns whether every shard has a leader and all its replicas have applied the entire log with
 * the same result. Otherwise, stores the cause in `reason`. */
bool hosts_converged(struct hosts *hosts, struct nk_text *reason);

/* Like hosts_converged, but also requires ready hosts and fully replicated groups. */
bool hosts_fully_replicated(struct hosts *hosts, struct nk_text *reason);
void hosts_leaders_free(struct hosts *hosts);

/* Return the number of leader changes, and whether the process leads any of the first `count`
 * shards, respectively. The system shard has the highest number. */
size_t hosts_leader_changes(const struct hosts *hosts);
bool hosts_leads(const struct hosts_process *process, uint32_t count);

/* ---- disk_faults.c ---- */

/* Degrades a healthy cluster by filling disks, slowing a disk or pausing a leader. Checks that
 * leaders move away from a degraded node and that clients receive the expected responses. */
void hosts_run_disk_fault(struct hosts *hosts);

/* ---- clients.c ---- */

void clients_open(struct hosts *hosts);
void clients_close(struct hosts *hosts);
void clients_receive(struct hosts *hosts, const struct hosts_process *from, struct nk_bytes frame);

/* Makes the clients finish their operations and then read every key. */
void clients_settle(struct hosts *hosts);

/* Resumes the normal workload after clients_settle. */
void clients_resume(struct hosts *hosts);

/* Counts successful puts and deletes that were sent after `since_us`, and writes that were rejected
 * because the disks were full. */
struct clients_counts {
    uint64_t since_us;
    size_t puts;
    size_t deletes;
    size_t no_space;
};
struct clients_counts *clients_counts(struct hosts *hosts);

bool clients_settled(struct hosts *hosts);

/* Checks that every key's history is linearizable. */
void clients_check(struct hosts *hosts);

/* ---- run.c ---- */

void hosts_run_seed(uint64_t seed, bool trace, struct sim_result *out_result);
