#pragma once

/* Runs the key watches and the dispatcher of a gateway against three model shardhosts. The model
 * implements watch.proto over one committed log per shard, and lets a test control what each
 * replica has applied and retained. */

#include "services/gateway/watch/key_watches.h"
#include "tests/unit/fake_env/fake_env.h"

#define RIG_SHARDS          4
#define RIG_HOSTS           3
#define RIG_POLLS           256

/* The default budget, and the limit of one queue. */
#define RIG_BYTES_MAX       (64 * NK_MIB)
#define RIG_QUEUE_BYTES_MAX (8 * NK_MIB)

/* A log entry that writes the same value to one or more keys. */
struct rig_entry {
    char keys[3][16];
    size_t key_count;
    size_t value_size;
};

struct rig_poll {
    const Norikv__Internal__V1__ShardRequest *request;
    uint64_t received_us;
    bool woken;

    /* The indexes up to which the held poll is known to have no matching entry. */
    size_t quiet_indexes[RIG_SHARDS];
};

struct rig_host {
    nk_peer peer;
    uint64_t frame_number;

    /* A silent host neither receives nor sends frames. A host without a lease is never the
     * confirmed leader. */
    bool silent;
    bool without_lease;
    uint32_t lease_age_ms;
    uint64_t history_position;

    /* A deposed host still holds its lease, because its clock was stopped. It has no quorum, and
     * does not know of the entries that it has not applied. */
    bool is_deposed;

    /* For each shard, the number of committed entries that the replica has not applied, and the
     * lowest cursor that its history can serve. */
    uint64_t unapplied[RIG_SHARDS];
    uint64_t history_start[RIG_SHARDS];
    struct rig_poll polls[RIG_POLLS];
    size_t poll_count;
    size_t peak_poll_count;
};

struct rig {
    struct fake_env fake;
    struct nk_budget *budget;
    struct nk_reclaim_queue reclaimed_connections;
    struct nk_reclaim_queue reclaimed_watches;
    struct gateway_dispatcher *dispatcher;
    struct gateway_authorizer *authorizer;
    struct key_watches *watches;
    uint8_t cluster_id[NK_CLUSTER_ID_BYTES];
    uint64_t recovery;

    /* The host that leads all shards. */
    size_t leader;
    uint64_t term;
    struct rig_host hosts[RIG_HOSTS];

    /* The entry with index i is at position i - 1. */
    struct rig_entry *logs[RIG_SHARDS];
    size_t log_sizes[RIG_SHARDS];
    size_t log_capacities[RIG_SHARDS];

    /* If not NULL, this key is written just before the next poll of the history is served. Polls of
     * the live feed then get no response until the test clears `delays_live_polls`. */
    const char *racing_key;
    bool delays_live_polls;

    /* Set to limit a response only by its size, as a shardhost does. */
    bool has_long_responses;

    /* The scan that the test must complete, or NULL. */
    struct gateway_request *scan;

    /* If `holds_scans` is set, scans are only counted, and complete when they are canceled. */
    bool holds_scans;
    size_t held_scan_count;
    struct nk_arena arena;
};

/* A watch on a connection of its own, and everything that it has received. */
struct client {
    struct nk_charge connection;
    struct gateway_watch watch;
    struct rig *rig;
    struct nk_buf request;
    bool resumes;

    /* The output as text, for example "a@1 b@2 | synced |". Each response that has events or
     * `synced` ends with "|". */
    struct nk_buf trace;

    /* The indexes of the events, for each shard, as uint64_t. */
    struct nk_buf indexes[RIG_SHARDS];
    size_t value_bytes;
    size_t synced_count;
    struct nk_buf token;
    size_t token_count;

    /* While `stalled` is set, responses remain in `backlog`, an array of struct watch_response. */
    bool stalled;
    struct nk_buf backlog;
    size_t backlog_bytes;

    /* NK_OK while the watch is open. */
    enum nk_err err;
};

struct client_options {
    /* Exactly one of these is set. */
    const char *key;
    const char *prefix;
    bool send_initial_state;
    bool keys_only;
    struct nk_bytes token;
    uint32_t window_bytes;
    struct nk_endpoint address;

    /* The client is anonymous if this is 0. */
    nk_user_id user;
};

/* `bytes_max` is the size of the budget. Closing checks that all of it has been released. */
void rig_open(struct rig *rig, size_t bytes_max);
void rig_close(struct rig *rig);

/* Advances the clock, sends heartbeats, and runs a single tick. */
void rig_tick(struct rig *rig, uint64_t delay_ms);

/* Exchanges messages until no poll can complete, without advancing the clock. */
void rig_settle(struct rig *rig);

/* Advances the clock in steps of at most 50 ms, sending heartbeats and settling after each step. */
void rig_run(struct rig *rig, uint64_t duration_ms);
void rig_elect(struct rig *rig, size_t host);

/* Commits an entry for space-separated keys, in the shard of the first key. Returns its index. */
uint64_t rig_write(struct rig *rig, const char *keys, size_t value_size);
uint32_t rig_shard_of(const char *key);

/* Discards the history of a host, as a restart does. */
void rig_discard_history(struct rig *rig, size_t host);

/* Completes the pending scan with one key, which may be NULL, and the index of its version. */
void rig_complete_scan(struct rig *rig, const char *key, uint64_t index, bool is_last_page);

/* Adds a watch without running a tick. */
void client_open(struct client *client, struct rig *rig, struct client_options options);
void client_close(struct client *client);

/* Consumes the backlog. */
void client_consume(struct client *client);

/* Checks the trace and clears it. */
void client_expect(struct client *client, const char *trace);
