#pragma once

/* A shardhost role in a fake environment, and short ways to ask it.  The asking gateway is one
 * partner. */

#include "proto/norikv/internal/v1/shard.pb-c.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "tests/unit/fake_env/fake_env.h"

struct hosting;

#define HOSTING_SHARD ((uint32_t)3) /* whom requests ask unless a test says otherwise */

/* Of 3999 bytes: two of them fill a memtable of hosting_open. */
const char *hosting_long_value(void);

/* Of NK_VALUE_BYTES_MAX - 1 bytes. */
const char *hosting_large_value(void);

/* Calls that read tables, of a hosting that was opened with hosting_open_tables. */
struct hosting_tables {
    size_t by_loop; /* how many the loop has made */
    size_t by_workers;
    enum nk_err failure;                        /* NK_IO: they fail; NK_CORRUPT: wrong bytes */
    void (*meanwhile)(struct hosting *hosting); /* happens in the middle of each; may be NULL */
    const struct nk_fs_ops *inner;
    struct nk_fs_ops ops;
};

struct hosting {
    struct fake_env fake;
    struct hosting_tables tables;
    void *role;
    nk_peer gateway;
    uint32_t shard;       /* whom requests ask */
    uint64_t incarnation; /* the incarnation that requests are meant for */
    uint64_t id_next;
};

/* Starts a single-node cluster. hosting_open also runs it until all of its groups have formed. */
void hosting_open_unformed(struct hosting *hosting);
void hosting_open(struct hosting *hosting);
void hosting_open_leading(struct hosting *hosting); /* every shard has a leader and "first" = "1" */
void hosting_open_tables(struct hosting *hosting);
void hosting_close(struct hosting *hosting);

/* "k0" to "k7" are long values, most of them in tables and not in memory. */
void hosting_open_cold(struct hosting *hosting);

/* kill -9 and a new start on the same files; nothing has run yet. */
void hosting_restart(struct hosting *hosting);

/* The same; then HOSTING_SHARD leads and has applied its log, and no table is in memory. */
void hosting_restart_cold(struct hosting *hosting);

/* kill -9, and a start that may fail, and can be tried again then; else hosting_meet follows. */
void hosting_kill(struct hosting *hosting);
enum nk_err hosting_try_start(struct hosting *hosting, const char **out_reason);

/* Whether the role has failed, and why. */
enum nk_err hosting_fault(struct hosting *hosting, const char **out_reason);

/* After a start of the test's own: the gateway opens its link. */
void hosting_meet(struct hosting *hosting);

/* Gossip accepts the role, so that its reports are sent. */
void hosting_register(struct hosting *hosting);

/* Sends one request; returns its id. */
uint64_t hosting_send(struct hosting *hosting, Norikv__Internal__V1__ShardOp op,
                      struct nk_bytes request);
uint64_t hosting_send_message(struct hosting *hosting, Norikv__Internal__V1__ShardOp op,
                              const ProtobufCMessage *message);
uint64_t hosting_send_put(struct hosting *hosting, const char *key, const char *value);
uint64_t hosting_send_put_for(struct hosting *hosting, const char *key, uint64_t ttl_ms);
uint64_t hosting_send_delete(struct hosting *hosting, const char *key);
uint64_t hosting_send_get(struct hosting *hosting, const char *key, const char *consistency);

/* Says that the callers of `ids` have gone. */
void hosting_cancel(struct hosting *hosting, uint64_t *ids, size_t count);

/* One tick: what it began, and answers, but no job. */
void hosting_tick(struct hosting *hosting);

/* Runs the jobs while no file can grow, and no space that the log gives up comes back; returns how
 * many. */
size_t hosting_run_jobs_without_room(struct hosting *hosting);

/* Until nothing is under way. */
void hosting_settle(struct hosting *hosting);

/* The answer to a request; NULL: none yet. */
const Norikv__Internal__V1__ShardReply *hosting_reply(struct hosting *hosting, uint64_t id);

/* The answer's `err`; asserts that there is one. */
enum nk_err hosting_err(struct hosting *hosting, uint64_t id);

/* Puts long values under "k0", "k1", ... one after the other, until one is not answered with NK_OK;
 * memtables are flushed on the way.  Returns how many were. */
size_t hosting_put_many(struct hosting *hosting, size_t count);

/* What a get was answered with.  Lives until hosting_close. */
const Norikv__V1__GetResponse *hosting_get_response(struct hosting *hosting, uint64_t id);

/* The value that a get was answered with: "" for a missing key.  Lives until hosting_close. */
const char *hosting_value(struct hosting *hosting, uint64_t id);
