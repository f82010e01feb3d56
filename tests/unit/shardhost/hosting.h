#pragma once

/* A test fixture that runs one shardhost in a fake environment and sends it requests as a gateway
 * would. */

#include "proto/norikv/internal/v1/shard.pb-c.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "tests/unit/fake_env/fake_env.h"

struct hosting;

/* The default shard for requests. */
#define HOSTING_SHARD ((uint32_t)3)

/* Returns a 3,999-byte value. Two of them fill a memtable of hosting_open. */
const char *hosting_long_value(void);

/* Returns a value of NK_VALUE_BYTES_MAX - 1 bytes. */
const char *hosting_large_value(void);

/* Counts table reads and injects faults into them. Requires hosting_open_tables. */
struct hosting_tables {
    /* The number of calls made on the event loop thread. */
    size_t by_loop;
    size_t by_workers;

    /* NK_IO makes reads fail, and NK_CORRUPT makes them return corrupt data. */
    enum nk_err failure;

    /* An optional callback that runs during each call. */
    void (*meanwhile)(struct hosting *hosting);
    const struct nk_fs_ops *inner;
    struct nk_fs_ops ops;
};

struct hosting {
    struct fake_env fake;
    struct hosting_tables tables;
    void *role;
    nk_peer gateway;

    /* The shard to which requests are sent. */
    uint32_t shard;

    /* The incarnation to which requests are addressed. */
    uint64_t incarnation;
    uint64_t id_next;
};

/* Starts a single-node cluster. hosting_open also runs it until all of its groups have formed. */
void hosting_open_unformed(struct hosting *hosting);
void hosting_open(struct hosting *hosting);

/* Opens a host on which every shard has a leader and the key "first" with the value "1". */
void hosting_open_leading(struct hosting *hosting);
void hosting_open_tables(struct hosting *hosting);
void hosting_close(struct hosting *hosting);

/* Opens a host with long values under "k0" to "k7", most of which are only on disk. */
void hosting_open_cold(struct hosting *hosting);

/* Kills the process and restarts it on the same files, without running a tick. */
void hosting_restart(struct hosting *hosting);

/* Restarts the process and waits until HOSTING_SHARD has applied its log. No table is cached
 * afterward. */
void hosting_restart_cold(struct hosting *hosting);

/* Kills the process. Restart it with hosting_try_start, which may be repeated after a failure, and
 * then call hosting_meet. */
void hosting_kill(struct hosting *hosting);
enum nk_err hosting_try_start(struct hosting *hosting, const char **out_reason);

/* Returns the role's fatal error, if any, and its description. */
enum nk_err hosting_fault(struct hosting *hosting, const char **out_reason);

/* Connects the fake gateway after hosting_try_start. */
void hosting_meet(struct hosting *hosting);

/* Makes gossip accept the role's registration, so that it starts sending reports. */
void hosting_register(struct hosting *hosting);

/* Sends a request and returns its ID. */
uint64_t hosting_send(struct hosting *hosting, Norikv__Internal__V1__ShardOp op,
                      struct nk_bytes request);
uint64_t hosting_send_message(struct hosting *hosting, Norikv__Internal__V1__ShardOp op,
                              const ProtobufCMessage *message);
uint64_t hosting_send_put(struct hosting *hosting, const char *key, const char *value);
uint64_t hosting_send_put_for(struct hosting *hosting, const char *key, uint64_t ttl_ms);
uint64_t hosting_send_delete(struct hosting *hosting, const char *key);
uint64_t hosting_send_get(struct hosting *hosting, const char *key, const char *consistency);

/* Cancels the requests with the given IDs. */
void hosting_cancel(struct hosting *hosting, uint64_t *ids, size_t count);

/* Runs one tick, but none of the jobs that it submits. */
void hosting_tick(struct hosting *hosting);

/* Runs the queued jobs on a disk that stays completely full, and returns their number. */
size_t hosting_run_jobs_without_room(struct hosting *hosting);

/* Runs ticks and jobs until the host is idle. */
void hosting_settle(struct hosting *hosting);

/* Returns the response to a request, or NULL if it has not arrived. */
const Norikv__Internal__V1__ShardReply *hosting_reply(struct hosting *hosting, uint64_t id);

/* Returns the error code of a response. Asserts that the response has arrived. */
enum nk_err hosting_err(struct hosting *hosting, uint64_t id);

/* Writes long values to "k0", "k1" and so on, which causes flushes. Stops at the first failure and
 * returns the number of successful puts. */
size_t hosting_put_many(struct hosting *hosting, size_t count);

/* Returns the response to a get. It is valid until hosting_close. */
const Norikv__V1__GetResponse *hosting_get_response(struct hosting *hosting, uint64_t id);

/* Returns the value from a get's response, or "" for a missing key. It is valid until
 * hosting_close. */
const char *hosting_value(struct hosting *hosting, uint64_t id);
