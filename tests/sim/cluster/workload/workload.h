#pragma once

/* The internal interface of the tier 3 workload.
 *
 *   workload.c      setup, the verification phase and the history check
 *   generator.c     the choice of each client's next task
 *   client.c        attempts, retries and response handling
 *   record.c        the records from which the history is built
 *   bulk_keys.c     uncontended keys that make the LSM trees grow
 *   request.c       request encoding and response decoding
 *   idempotency.c   the retention bounds of idempotency keys
 *   watcher.c       subscribers to the cluster view */

#include "common/base/hash.h"
#include "common/base/limits.h"
#include "services/gateway/gateway.h"
#include "tests/sim/check/linearizable.h"
#include "tests/sim/cluster/frontend.h"
#include "tests/sim/cluster/tier3.h"

#define CLIENTS_MAX          12
#define KEYS_MAX             48
#define WATCHERS_MAX         SIM_NODES_MAX
#define SAVED_WRITES_MAX     6
#define IDEMPOTENCY_KEY_SIZE 40

/* The staleness that a read allows. */
enum read_staleness {
    READ_LATEST,
    /* The bound is limits.max_staleness_ms. */
    READ_BOUNDED,
    READ_ANY,
};

/* Unusual protobuf encodings of a request. */
enum encoding {
    ENCODING_CANONICAL,
    /* Fields that a newer client might send. */
    ENCODING_UNKNOWN_FIELDS,
    /* The key field is repeated, and the last occurrence wins. */
    ENCODING_REPEATED_KEY,
    /* A length is encoded with redundant bytes. */
    ENCODING_LONG_LENGTH,
    /* A tag is longer than some parsers accept, so the request may be rejected. */
    ENCODING_LONG_TAG,
    ENCODING_COUNT,
};

struct request {
    enum history_kind kind;
    size_t key;

    /* The value consists of this number, repeated to fill value_bytes. */
    uint64_t value;
    size_t value_bytes;
    uint64_t ttl_ms;
    bool conditional;
    struct history_version expected;
    const char *consistency;
    enum read_staleness staleness;

    /* The idempotency key, or an empty string. */
    char idempotency_key[IDEMPOTENCY_KEY_SIZE];
    enum encoding encoding;
};

/* An operation and the data that the history check needs. */
struct record {
    struct history_op op;
    uint64_t invoked_us;

    /* The value of sim_fast_clock_ms at the invocation. */
    uint64_t invoked_fast_ms;
    uint64_t ttl_ms;
    enum read_staleness staleness;
};

struct key {
    uint8_t name[NK_KEY_BYTES_MAX];
    size_t name_size;
    uint32_t shard;

    /* The finished operations, in no particular order. */
    struct record *records;
    size_t count;
    size_t capacity;

    /* The number of records with an unknown outcome. */
    size_t unknown_count;
};

#define BULK_KEYS_MAX    700
#define BULK_UNKNOWN_MAX 4

/* A key that only one client writes. */
struct bulk_key {
    struct key key;

    /* The last value that was acknowledged or read, or 0 if the key is missing. */
    uint64_t value;

    /* The highest version index seen. */
    uint64_t index;

    /* The values of the indeterminate writes. A delete is stored as 0. */
    uint64_t unknown[BULK_UNKNOWN_MAX];
    size_t unknown_count;
};

/* A completed write with an idempotency key. */
struct saved_write {
    bool valid;
    struct request request;
    struct history_op op;

    /* The value of sim_fast_clock_ms when the write started. */
    uint64_t invoked_fast_ms;

    /* The value of sim_slow_clock_max_ms when the write completed. */
    uint64_t returned_slow_ms;
};

enum task {
    TASK_NONE,
    TASK_OPERATION,
    /* Replays a completed write with its idempotency key. */
    TASK_REPLAY,
    /* Sends a different write with a used idempotency key. */
    TASK_REUSE_KEY,
    /* Sends an invalid request, which must be rejected. */
    TASK_INVALID,
    /* Accesses a bulk key. */
    TASK_BULK,
};

struct client;

/* One attempt to execute a request through a gateway. The attempt outlives its task if the gateway
 * crashes. */
struct attempt {
    struct gateway_request request;

    /* The client, or NULL if the client has stopped waiting. */
    struct client *client;
    struct nk_buf message;
    bool canceled;
};

struct client {
    struct sim_world *world;
    size_t number;

    /* Runs the client's next step. */
    struct sim_event event;

    /* Cancels the current attempt. */
    struct sim_event cancel;

    /* The attempt in progress, or NULL. */
    struct attempt *attempt;

    /* The gateway of the last attempt. In the verification phase, this is the gateway for the next
     * attempt. */
    struct sim_process *gateway;
    enum task task;
    struct request request;

    /* The current operation, which is added to the history when the task ends. */
    struct record record;

    /* The number of attempts that may have taken effect. */
    size_t uncertain_attempts;

    /* The number of times that the request with this idempotency key was delivered to a
     * shardhost. */
    size_t deliveries;

    /* The completed write whose idempotency key the current task reuses, or NULL. */
    struct saved_write *saved;
    struct saved_write saved_writes[SAVED_WRITES_MAX];

    /* The last version of each key that the client has seen, for use in conditional writes. */
    struct history_version last_versions[KEYS_MAX];

    /* The remaining fields track the verification phase. Each cursor is finished when it equals the
     * number of items that it iterates over. `final_write_pending` is set until the final write has
     * been chosen. */
    bool final_write_pending;
    size_t next_read;
    size_t next_replay;
    size_t next_bulk_key;
    size_t next_node;
};

struct watcher {
    struct sim_world *world;
    struct sim_event event;
    struct frontend_connection connection;
    struct gateway_watch watch;

    /* The gateway on which the watch is open. */
    struct sim_process *gateway;
    bool open;
    uint64_t last_epoch;

    /* The hash of the last view. */
    uintptr_t hash;

    /* Set if the last view listed every node as healthy. */
    bool complete;

    /* The number of shards with a leader in the last view. */
    size_t shards_with_leader;
};

struct sim_workload {
    struct sim_world *world;
    struct client clients[CLIENTS_MAX];
    size_t client_count;
    struct key keys[KEYS_MAX];
    size_t key_count;

    /* Half of the operations use only the first hot_count keys. */
    size_t hot_count;
    struct bulk_key *bulk_keys;

    /* The number of bulk keys, which is 0 in most seeds. */
    size_t bulk_key_count;
    struct watcher watchers[WATCHERS_MAX];
    size_t watcher_count;

    /* Maps a node and an epoch to the hash of the view. */
    struct nk_map views;

    /* The simulated time of each logical timestamp, as an array of uint64_t. */
    struct nk_buf timestamps_us;
    uint64_t last_value;
    uint64_t last_idempotency_key;
    uint64_t operations_remaining;
    uint64_t think_us_max;

    /* The weights of get, put, compare-and-set, create, delete and conditional delete. */
    uint32_t weights[6];

    /* All probabilities are in parts per million. */
    uint32_t ttl_chance;
    uint32_t idempotency_key_chance;
    uint32_t stale_chance;
    uint32_t encoding_chance;

    /* The probability of a replay, a reused idempotency key or an invalid request. */
    uint32_t unusual_task_chance;
    uint32_t cancel_chance;
    uint64_t ttl_ms_max;
    size_t value_bytes_max;
    bool verifying;

    /* The number of requests in progress that use the gateway's default timeout. */
    size_t requests_without_deadline;

    /* Set after unrepairable corruption, when reads are allowed to fail. */
    bool corrupted;

    /* The set of versions that clients have received, keyed by shard, term and index. */
    struct nk_map versions;
};

/* ---- workload.c ---- */

/* Returns the next logical timestamp. */
uint64_t workload_next_timestamp(struct sim_workload *workload);

/* Returns the key of the client's current request. */
struct key *workload_key(const struct client *client);

/* Returns the gateway of a random member node. */
struct sim_process *workload_gateway(struct sim_workload *workload);

/* Submits a request to a running gateway. The caller must call workload_end_request once, when the
 * request completes or is abandoned. */
void workload_submit(struct sim_workload *workload, struct sim_process *gateway,
                     struct gateway_request *request);
void workload_end_request(struct sim_workload *workload, const struct gateway_request *request);

/* ---- record.c ---- */

/* Returns the record of an operation that is invoked now. */
struct record record_begin(struct sim_workload *workload, const struct request *request);

/* Completes the record of an operation that has just received a definite response, and adds it to
 * the history of the key with the number `key`. */
void record_add(struct sim_workload *workload, size_t key, struct record *record);

/* Adds `count` indeterminate copies of an operation to the history of a key. */
void record_add_unknown(struct sim_workload *workload, size_t key, const struct record *record,
                        size_t count);

/* ---- generator.c ---- */

/* Chooses an operation on the key with the number `key`. A conditional write expects the version
 * `last_version`. */
void choose_key_operation(struct sim_workload *workload, size_t key,
                          struct history_version last_version, struct request *out_request);

/* Chooses the client's next task and request. */
void choose_task(struct client *client);

/* Chooses the next task of the verification phase. Returns false if no task is left. */
bool choose_final_task(struct client *client);

/* ---- bulk_keys.c ---- */

void bulk_open(struct sim_world *world);
void bulk_close(struct sim_world *world);

/* Chooses a read or a write of one of the client's bulk keys. */
void bulk_choose(struct client *client);

/* Chooses the client's next read in the verification phase. Returns false if all its bulk keys have
 * been read. */
bool bulk_choose_final_read(struct client *client);

/* Checks and records the definite response to the client's current request. */
void bulk_record_response(struct client *client);

/* Records that the client has abandoned its current request. */
void bulk_record_failure(struct client *client);

/* ---- client.c ---- */

void client_open(struct sim_world *world, size_t number);
void client_close(struct client *client);
void client_begin_verification(struct client *client);
bool client_is_verified(const struct client *client);

/* Counts a delivery to a shardhost if `message` contains the client's current idempotency key. */
void client_delivered(struct client *client, struct nk_bytes message);

/* Aborts the current attempt because the gateway is about to exit. */
void client_gateway_exiting(struct client *client);

/* ---- request.c ---- */

void request_pack(const struct request *request, const struct key *key, struct nk_buf *out);

/* Encodes an invalid request and stores its operation in *out_op. */
void request_pack_invalid(struct sim_workload *workload, struct nk_prng *prng,
                          enum gateway_op *out_op, struct nk_buf *out);
enum gateway_op request_operation(const struct request *request);

/* A request to move a replica or a leader. */
struct move_request {
    uint32_t shard;

    /* The ID of the node that receives a replica, unless it already has one. */
    char *to;
    bool transfers_leader;

    /* The ID of the node whose replica is removed, or NULL. */
    char *from;
};

void request_pack_move(const struct move_request *move, struct nk_buf *out);

/* Returns whether the error guarantees that the attempt had no effect. */
bool request_had_no_effect(enum nk_err err);

/* Returns the number that the value encodes, or 0 if no client could have written the value. */
uint64_t request_value_number(struct nk_bytes value);

/* Decodes a definite response into `op`. Returns false if the API does not allow the response. */
bool request_decode_response(const struct request *request, const struct gateway_request *response,
                             struct history_op *op);

/* ---- idempotency.c ---- */

/* The longest timeout that a client specifies for an attempt. */
#define CLIENT_TIMEOUT_MS_MAX ((uint64_t)2000)

/* Returns whether the idempotency key may have expired between the attempts of the current task, so
 * that more than one attempt may have taken effect. */
bool idempotency_key_may_have_expired(const struct client *client);

/* The first function returns whether the idempotency key of `saved` is certainly still recorded,
 * and the second returns whether the key has certainly expired. Both return false if the client
 * cannot determine the state. */
bool idempotency_key_must_exist(const struct client *client, const struct saved_write *saved);
bool idempotency_key_must_have_expired(const struct client *client,
                                       const struct saved_write *saved);

/* Saves the completed write, so that the client can reuse its idempotency key later. */
void idempotency_save_write(struct client *client);

/* ---- watcher.c ---- */

void watcher_open(struct sim_world *world, size_t number);
void watcher_close(struct watcher *watcher);

/* Returns whether all subscribers have the same view, in which every node is healthy. */
bool sim_watchers_converged(struct sim_world *world, struct nk_text *reason);
