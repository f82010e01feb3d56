#pragma once

/* A test fixture that runs one shardhost in a fake environment and sends it requests as a gateway
 * would. */

#include "proto/norikv/internal/v1/shard.pb-c.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "tests/unit/fake_env/fake_env.h"

struct test_host;

/* The default shard for requests. */
#define TEST_HOST_SHARD         ((uint32_t)3)

/* Separates the name from the suffix in a key of test_host_key. */
#define TEST_HOST_KEY_SEPARATOR '#'

/* Returns a 3,999-byte value. Two of them fill a memtable of test_host_open. */
const char *test_host_long_value(void);

/* Returns a value of NK_VALUE_BYTES_MAX - 1 bytes. */
const char *test_host_large_value(void);

/* Counts table reads and injects faults into them. Requires test_host_open_tables. */
struct test_host_tables {
    /* The number of calls made on the event loop thread. */
    size_t loop_calls;
    size_t worker_calls;

    /* NK_IO makes reads fail, and NK_CORRUPT makes them return corrupt data. */
    enum nk_err failure;

    /* An optional callback that runs during each call. */
    void (*on_read)(struct test_host *node);
    const struct nk_fs_ops *inner;
    struct nk_fs_ops ops;
};

struct test_host {
    struct fake_env fake;
    struct test_host_tables tables;
    void *role;
    nk_peer gateway;

    /* The shard to which requests are sent. */
    uint32_t shard;

    /* The timeout of the requests, or 0 for one second. */
    uint32_t timeout_ms;

    /* Makes test_host_key return names unchanged, even if they belong to another shard. */
    bool sends_exact_keys;

    /* The incarnation to which requests are addressed. */
    uint64_t incarnation;
    uint64_t id_next;
};

/* Starts a single-node cluster. test_host_open also runs it until all of its groups have been
 * created. */
void test_host_open_without_groups(struct test_host *node);
void test_host_open(struct test_host *node);

/* Opens a host on which every shard has a leader and the key "first" with the value "1". */
void test_host_open_leading(struct test_host *node);
void test_host_open_tables(struct test_host *node);
void test_host_close(struct test_host *node);

/* Opens a host with long values under "k0" to "k7", most of which are only on disk. */
void test_host_open_cold(struct test_host *node);

/* Kills the process and restarts it on the same files, without running a tick. */
void test_host_restart(struct test_host *node);

/* Restarts the process and waits until TEST_HOST_SHARD has applied its log. No table is cached
 * afterward. */
void test_host_restart_cold(struct test_host *node);

/* Kills the process. Restart it with test_host_try_start, which may be repeated after a failure,
 * and then call test_host_connect_gateway. */
void test_host_kill(struct test_host *node);
enum nk_err test_host_try_start(struct test_host *node, const char **out_reason);

/* Returns the role's fatal error, if any, and its description. */
enum nk_err test_host_fault(struct test_host *node, const char **out_reason);

/* Connects the fake gateway after test_host_try_start. */
void test_host_connect_gateway(struct test_host *node);

/* Makes gossip accept the role's registration, so that it starts sending reports. Only
 * test_host_register then runs the host until it is idle. */
void test_host_deliver_registration(struct test_host *node);
void test_host_register(struct test_host *node);

/* Returns the shard that owns `key` according to the host's configuration. */
uint32_t test_host_owner_of(const struct test_host *node, struct nk_bytes key);

/* Returns the key that stands for `name` in node->shard. A data shard rejects the keys of other
 * shards, so the key is the name followed by a suffix, such as "#12", that makes it hash to the
 * shard. The key is valid until test_host_close. */
ProtobufCBinaryData test_host_key(struct test_host *node, const char *name);

/* Sends a request and returns its ID. The functions that take a `key` apply test_host_key to it. */
uint64_t test_host_send(struct test_host *node, Norikv__Internal__V1__ShardOp op,
                        struct nk_bytes request);
uint64_t test_host_send_message(struct test_host *node, Norikv__Internal__V1__ShardOp op,
                                const ProtobufCMessage *message);
uint64_t test_host_send_put(struct test_host *node, const char *key, const char *value);
uint64_t test_host_send_put_with_ttl(struct test_host *node, const char *key, uint64_t ttl_ms);
uint64_t test_host_send_delete(struct test_host *node, const char *key);
uint64_t test_host_send_get(struct test_host *node, const char *key, const char *consistency);

/* Cancels the requests with the given IDs. */
void test_host_cancel(struct test_host *node, uint64_t *ids, size_t count);

/* Runs one tick, but none of the jobs that it submits. */
void test_host_tick(struct test_host *node);

/* Runs the queued jobs on a disk that stays completely full, and returns their number. */
size_t test_host_run_jobs_on_full_disk(struct test_host *node);

/* Runs ticks and jobs until the host is idle. */
void test_host_settle(struct test_host *node);

/* Gives every replica the largest window, as if its shard had been busy and fast. */
void test_host_open_windows(struct test_host *node);

/* Returns the number of entries that the host's replicas have ever appended to their logs. */
uint64_t test_host_count_entries(const struct test_host *node);

/* Returns the response to a request, or NULL if it has not arrived. */
const Norikv__Internal__V1__ShardReply *test_host_reply(struct test_host *node, uint64_t id);

/* Returns the error code of a response. Asserts that the response has arrived. */
enum nk_err test_host_err(struct test_host *node, uint64_t id);

/* Writes long values to "k0", "k1" and so on, which causes flushes. Stops at the first failure and
 * returns the number of successful puts. */
size_t test_host_put_many(struct test_host *node, size_t count);

/* Returns the response to a get. It is valid until test_host_close. */
const Norikv__V1__GetResponse *test_host_get_response(struct test_host *node, uint64_t id);

/* Returns the value from a get's response, or "" for a missing key. It is valid until
 * test_host_close. */
const char *test_host_value(struct test_host *node, uint64_t id);
