#pragma once

/* Three to five whole shardhosts, each with a disk of its own, on a simulated network.  A gossip
 * process tells them of each other and has no faults; clients talk to the shardhosts directly, as
 * gateways do.  One seed drives everything.
 *
 *   hosts.c       time, starts and ends of processes, faults
 *   net.c         frames
 *   worker.c      jobs
 *   state.c       what must hold among the replicas
 *   clients.c     requests, answers and histories
 *   illness.c     one disk falls ill while all else is well
 *   moves.c       replicas that move
 *   run.c         the run of a seed */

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
#define HOSTS_PROCESSES (HOSTS_MAX + 4) /* gossip, shardhosts; for backups a gateway, two admins */
#define HOSTS_SHARDS    ((uint32_t)3)   /* and the system shard */
#define HOSTS_RATE_MIN  ((uint64_t)960) /* of their clocks, per 1000 */
#define HOSTS_RATE_MAX  ((uint64_t)1040)

/* Something that will happen.  Embedded in what it happens to. */
struct hosts_event {
    struct nk_heap_node due; /* order: us */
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
    void *role; /* NULL: down */
    uint64_t incarnation;
    uint64_t started_us;
    uint64_t rate_permille; /* of its clock */
    struct nk_list jobs;
    struct hosts_event tick;
    struct hosts_event restart;
    struct hosts_event death; /* it was drawn when the process had news */
    uint64_t paused_until_us;
    uint64_t slow_until_us; /* the disk */
    uint64_t sync_us;       /* what each job for the log takes; 0: as drawn */
    bool stays_full;        /* illness.c */
    bool damaged;           /* its data was: it may say so, and end to become a new store */

    /* Set when corruption has cost the store acknowledged log records, so that it was fenced. */
    bool wipe_due;
    uint64_t meta_calls;
    uint64_t disk_calls; /* when the loop began to run */
    bool joins;          /* in this turn of the loop: it writes its identity there */
    uint64_t client_arrival_us;
    bool dying; /* sends nothing more */
};

/* Chances are per million. */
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
    uint32_t expiring; /* of the puts */
    uint32_t death;    /* of a process that has just logged something: then much is half done */
};

struct hosts {
    bool trace;
    struct nk_prng prng;
    struct hosts_profile profile;
    uint64_t now_us;
    struct nk_heap events;
    uint64_t event_count;
    uint64_t trace_hash;
    size_t count;                          /* shardhosts */
    size_t last;                           /* the number of the last process */
    const struct backups_setting *backups; /* NULL: the clients of clients.c */
    uint64_t strike_us;                    /* with backups: the next fault; 0: there are none */
    struct hosts_process processes[HOSTS_PROCESSES];
    bool cut[HOSTS_PROCESSES][HOSTS_PROCESSES]; /* frames from the first to the second are lost */
    struct hosts_leaders *leaders;              /* state.c */
    struct clients *clients;

    /* NULL unless the seed has a slow network. The event fires when a bottleneck has room. */
    struct links *links;
    struct hosts_event links_event;
    bool ending; /* events only release what they hold */
    struct sim_result result;
};

/* ---- hosts.c ---- */

void hosts_open(struct hosts *hosts, uint64_t seed, bool trace,
                const struct backups_setting *backups);
void hosts_close(struct hosts *hosts);
void hosts_at(struct hosts *hosts, uint64_t due_us, struct hosts_event *event);
void hosts_cancel(struct hosts *hosts, struct hosts_event *event);

/* Until something fails, or `done` says so; NULL: until the time has come. */
void hosts_run(struct hosts *hosts, uint64_t until_us, bool (*done)(struct hosts *hosts));
void hosts_trace(struct hosts *hosts, size_t process, const char *what, uint64_t number);

/* The first failure counts. */
void hosts_fail(struct hosts *hosts, const char *check, const char *format, ...)
    __attribute__((format(printf, 3, 4)));

/* What the faults are.  A process that ends starts again after `down_us`. */
void hosts_kill(struct hosts_process *process, bool power_loss, uint64_t down_us);
void hosts_pause(struct hosts_process *process, uint64_t span_us);
void hosts_isolate(struct hosts *hosts, size_t number, bool sends, bool receives);
void hosts_damage(struct hosts_process *process, uint64_t down_us); /* damage.h */
void hosts_heal(struct hosts *hosts);
void hosts_soon(struct hosts_process *process); /* a tick: the end of a burst */

/* From now on free space is that part of the reserve, which is an eighth of the disk; 0: there is
 * none at all. */
void hosts_fill(struct hosts_process *process, uint64_t percent);
void hosts_make_room(struct hosts_process *process);

/* Around all that runs on the loop of a process: it must not wait for the disk. */
void hosts_loop_begins(struct hosts_process *process);
void hosts_loop_ends(struct hosts_process *process, const char *with);

/* ---- moves.c ---- */

void hosts_move(struct hosts *hosts); /* a replica or a leadership, if that can be done now */

/* ---- net.c, worker.c ---- */

void hosts_net_attach(struct hosts_process *process); /* once */

/* Sets the delay and the bandwidth of the links between shardhosts. */
void hosts_net_set_shape(struct hosts *hosts, struct links_shape shape);

void hosts_worker_attach(struct hosts_process *process);
void hosts_worker_drain(struct hosts_process *process); /* before deinit: no job stays */

/* A request of a client; its answer comes with clients_receive. */
void hosts_ask(struct hosts_process *process, struct Norikv__Internal__V1__ShardRequest *request);

/* ---- state.c ---- */

/* After each tick of a shardhost: a term of a shard has one leader. */
void hosts_check_leaders(struct hosts_process *process);

/* Every shard has a leader, and all its replicas have applied all of its log, with the same result.
 * `reason`: what is missing. */
bool hosts_converged(struct hosts *hosts, struct nk_text *reason);

/* Also: all hosts are ready, and all groups have their voters. */
bool hosts_whole(struct hosts *hosts, struct nk_text *reason);
void hosts_leaders_free(struct hosts *hosts);

/* How many changes of leaders there were, and whether the process leads any of the first `count`
 * shards; the last is the system shard. */
size_t hosts_leader_changes(const struct hosts *hosts);
bool hosts_leads(const struct hosts_process *process, uint32_t count);

/* ---- illness.c ---- */

/* When all is well: the disk of a leader's host gets full or slow, or so do several.  Leaderships
 * leave it, and clients are served. */
void hosts_fall_ill(struct hosts *hosts);

/* ---- clients.c ---- */

void clients_open(struct hosts *hosts);
void clients_close(struct hosts *hosts);
void clients_receive(struct hosts *hosts, const struct hosts_process *from, struct nk_bytes frame);

/* They finish what they have begun, and then read every key. */
void clients_settle(struct hosts *hosts);
void clients_go_on(struct hosts *hosts); /* after that: as before */

/* Puts that were done, deletes that were, and writes that were refused for want of room, until now;
 * the first two only count if they began after that time. */
struct clients_counts {
    uint64_t since_us;
    size_t puts;
    size_t deletes;
    size_t no_space;
};
struct clients_counts *clients_counts(struct hosts *hosts);

bool clients_settled(struct hosts *hosts);
void clients_check(struct hosts *hosts); /* the histories */

/* ---- run.c ---- */

void hosts_run_seed(uint64_t seed, bool trace, struct sim_result *out_result);
