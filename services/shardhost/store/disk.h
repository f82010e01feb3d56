#pragma once

/* The state of the disk: whether it has room, and whether it hangs.
 *
 * The disk is full for one of three reasons, see `full`.  After a write has found no room, only one
 * of the same kind shows that there is room again: a smaller one may succeed before.  Loop
 * thread. */

#include "services/shardhost/store/disk_stall.h"
#include "services/shardhost/metrics/metrics.h"
#include "services/shardhost/store/condition.h"

/* How much room a disk has for what its groups want to write (admission.h), from good to bad.
 * Peers are told with each heartbeat: the numbers are those of the wire. */
enum disk_room {
    DISK_ROOM = 0,   /* for everything */
    DISK_FULL = 1,   /* `full`: for deletes, and for puts that the group takes without it */
    DISK_SCARCE = 2, /* half of the reserve is used: only for what a group cannot do without it */
    DISK_NONE = 3,   /* the last group commit found none */
    DISK_HANGS = 4,  /* the running one has taken a second already: only disk_room_told says so */
};

struct disk {
    const struct nk_service_context *context;
    struct metrics *metrics;
    struct disk_stall *stall; /* the files of the trees */
    size_t *jobs_running;     /* counts space_job; an ordered stop waits for it */
    struct nk_job space_job;  /* looks at the free space */
    bool space_job_runs;
    enum nk_err space_err; /* the job's, like the next two */
    uint64_t space_free_bytes;
    uint64_t space_total_bytes;
    uint64_t free_bytes;   /* when last looked at */
    uint64_t total_bytes;  /* likewise */
    uint64_t unseen_bytes; /* that group commits have written since */

    /* disk.reserve_bytes, but a quarter of the disk if the setting is more than half of it, and at
     * least 64 MiB, or an eighth of a small disk. */
    uint64_t reserve_bytes;

    /* Set by the host: what flushes are going to write, and by how much free space grows when they
     * and the compactions under way have ended. */
    uint64_t flush_bytes;
    uint64_t returned_bytes;

    bool full;          /* puts are refused, for one of these reasons: */
    bool below_reserve; /*   less than the reserve will be free, or flushes need what is free */
    bool log_full;      /*   the last group commit found no room */
    size_t trees_full;  /*   shards whose last flush or compaction found none */
    bool nearly_full;   /* full, or near to the reserve: space is given back sooner */

    char full_message[128]; /* of disk_full_message */

    uint64_t commit_mean_us;  /* of the last ones */
    uint64_t commit_since_us; /* when the running group commit began to be written; 0: none is */

    struct condition slow_log;
    struct condition hanging_log; /* disk_log_is_slow or `log_full`: it takes nothing */
    struct condition fullness;    /* `full`, now or a while ago */

    /* When the call began that hangs; 0: none does. */
    uint64_t log_stalled_us;
    uint64_t trees_stalled_us;

    uint64_t shortage_logged_us; /* 0: never */
};

static inline bool disk_stalled(const struct disk *disk)
{
    return disk->log_stalled_us != 0 || disk->trees_stalled_us != 0;
}

enum disk_room disk_room(const struct disk *disk);
enum disk_room disk_room_told(const struct disk *disk, uint64_t now_us); /* what peers are told */

void disk_open(struct disk *disk, const struct nk_service_context *context, struct metrics *metrics,
               size_t *jobs_running);
void disk_close(struct disk *disk); /* no call for the tables is under way */

/* A group commit has taken so long. */
void disk_note_commit(struct disk *disk, uint64_t now_us, uint64_t took_us);

/* How long a group commit takes, on average; one that runs counts when it takes longer. */
uint64_t disk_commit_us(const struct disk *disk, uint64_t now_us);

/* The running group commit has taken a second already (P7). */
bool disk_log_is_slow(const struct disk *disk, uint64_t now_us);

/* Whether the last group commit found room. */
void disk_set_log_full(struct disk *disk, bool full);

/* Whether the last flush or compaction of a shard found room: *tree_full is what it was told
 * before, and is changed. */
void disk_set_tree_full(struct disk *disk, bool *tree_full, bool full);

/* What a request is told that the full disk refuses: DISK_FULL, the free bytes and the reserve.  It
 * is valid until the next call. */
const char *disk_full_message(struct disk *disk);

#define HOST_SHORTAGE_TEXT "OVERLOADED: the shardhost has no free file descriptor or memory"

/* Something was put off because there is no free file descriptor or kernel memory: logs it, at most
 * once in ten seconds. */
void disk_note_shortage(struct disk *disk, const char *put_off);

/* Looks at the free space: before the loop starts. */
void disk_look(struct disk *disk);

/* Lets a worker look: once a second, and by itself whenever the log has grown by a few MiB, so that
 * fast writers do not use up the reserve. */
void disk_check_space(struct disk *disk);
void disk_log_written(struct disk *disk, uint64_t bytes);

/* Checks for how long the group commit and the calls for tables have been running, and whether
 * there is room.  Every tick. */
void disk_check_calls(struct disk *disk, uint64_t now_us);
