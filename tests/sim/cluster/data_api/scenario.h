#pragma once

/* The state that the files of the data API scenario share. */

#include "common/base/arena.h"
#include "tests/sim/cluster/data_api/run.h"
#include "tests/sim/cluster/workload/workload.h"

enum data_api_phase {
    /* Clients start new tasks. */
    PHASE_LOAD,

    /* Clients finish the writes that they have started. */
    PHASE_DRAIN,

    /* No write is pending. Clients read all data once. */
    PHASE_VERIFY,

    /* Clients close their watches. */
    PHASE_DISCONNECT,

    /* No faults are injected. Subscribers pause and reconnect while unwatched.c overwrites the
     * history. */
    PHASE_UNWATCHED,
};

/* The events that every large batch of seeds must exercise, in addition to each kind of fault. */
enum data_api_event {
    EVENT_LEADER_CHANGED,
    EVENT_REPLICA_MOVED,
    EVENT_DIGESTS_COMPARED,
    EVENT_RESPONSE_REPLAYED,
    EVENT_TRANSFER_COMMITTED,
    EVENT_TRANSFER_REJECTED,
    EVENT_AUDIT_BY_TXN,
    EVENT_AUDIT_BY_SCAN,
    EVENT_AUDIT_BY_PAGES,
    EVENT_SNAPSHOT_LOST,
    EVENT_INCREMENT_KEYED,
    EVENT_INCREMENT_UNKEYED,
    EVENT_INCREMENT_UNKNOWN,
    EVENT_LATE_ATTEMPT_REJECTED,
    EVENT_LATE_RETRY_REPLAYED,
    EVENT_BATCH_OP_DEFINITE,
    EVENT_BATCH_OP_NO_EFFECT,
    EVENT_BATCH_OP_UNKNOWN,
    EVENT_SCAN_FORWARD,
    EVENT_SCAN_REVERSE,
    EVENT_SCAN_SEGMENT,
    EVENT_SCAN_CHANGED_GATEWAY,
    EVENT_WATCH_INITIAL_STATE,
    EVENT_WATCH_RESUMED,
    EVENT_WATCH_PUT,
    EVENT_WATCH_DELETE,
    EVENT_WATCH_EXPIRE,
    EVENT_WATCH_TXN,
    EVENT_WATCH_WINDOW_FULL,
    EVENT_WATCH_OUT_OF_RANGE,
    EVENT_WATCH_INTERRUPTED,
    EVENT_WATCH_FINAL_TOKEN,
    EVENT_WATCH_OUTLASTED_HISTORY,
    EVENT_WATCH_BESIDE_RESTORE,
    EVENT_GATEWAY_ISOLATED,
    EVENT_TOUCH_FOUND,
    EVENT_TOUCH_EXPIRED,
    EVENT_LOCK_ACQUIRED,
    EVENT_LOCK_RENEWED,
    EVENT_LOCK_ABANDONED,
    EVENT_LOCK_LOST,
    EVENT_COUNT,
};

struct data_api {
    struct sim_world *world;
    struct nk_prng *prng;
    struct sim_coverage *coverage;
    enum data_api_phase phase;

    /* Holds the messages that are built or decoded during one event. */
    struct nk_arena arena;

    /* Holds the state that the clients of a workload share. */
    struct nk_arena shared;

    /* All clients, linked through actor.link. */
    struct nk_list actors;

    /* Requests the next leader transfer or replica move. */
    struct sim_event move_event;
    struct items *items;
    struct replicas *replicas;

    /* The space that the writes of PHASE_UNWATCHED have needed in a history, at most. */
    uint64_t history_bytes_written;
};

static inline void data_api_count(struct data_api *api, enum data_api_event event)
{
    api->coverage->counts[event]++;
}

/* Returns true in `percent` of the calls. */
static inline bool data_api_chance(struct data_api *api, uint32_t percent)
{
    return nk_prng_chance(api->prng, percent * 10000);
}

/* Returns zeroed memory that is valid until the end of the run. */
void *data_api_alloc(struct data_api *api, size_t size);

/* Draws the longest pause between two requests for a workload with `client_count` clients. Each
 * seed thereby emphasizes different workloads, at a similar total cost. */
uint64_t data_api_draw_think_us(struct data_api *api, uint64_t client_count);

/* Each of these functions adds the clients of one workload to api->actors. */
void bank_open(struct data_api *api);
void counters_open(struct data_api *api);
void batchers_open(struct data_api *api);
void writers_open(struct data_api *api);
void scanners_open(struct data_api *api);
void subscribers_open(struct data_api *api);
void locks_open(struct data_api *api);
void unwatched_open(struct data_api *api);

/* Returns an upper bound on the part of any history that has been overwritten since
 * api->history_bytes_written had the given value. */
uint64_t unwatched_bytes_since(const struct data_api *api, uint64_t earlier_bytes_written);

/* Discards the tokens of all subscribers, and makes half of them slow and the others reconnect
 * often. Their streams must be
 * closed. */
void subscribers_prepare_for_unwatched(struct data_api *api);

/* Checks that a gateway cannot repeat an increment after a long pause. All processes must be
 * running. */
void late_attempts_check_frozen_gateway(struct data_api *api);

/* Checks that an increment counts once if it is sent before `phase` and retried afterward. */
void late_attempts_check_retry_after(struct data_api *api, void (*phase)(struct data_api *api));

/* Returns the number of subscribers whose watch is open at `gateway` and has been synced. */
size_t subscribers_synced_at(struct data_api *api, const struct sim_process *gateway);

/* These functions create and free api->replicas. */
void replicas_open(struct data_api *api);
void replicas_close(struct data_api *api);
