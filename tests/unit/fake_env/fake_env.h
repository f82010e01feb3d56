#pragma once

/* A fake implementation of common/env for testing one role. The test controls the clock, decides
 * when jobs run, and inspects the frames that the role has sent. Metadata and files are stored in
 * memory. Any kind of call can be made to fail. */

#include "common/base/list.h"
#include "common/base/units.h"
#include "common/service/service.h"
#include "proto/frame.h"
#include "proto/norikv/internal/v1/gossip.pb-c.h"
#include "tests/sim/env/env.h"
#include "tests/sim/env/fs.h"

/* The kinds of calls that can be made to fail. */
enum fake_env_call {
    FAKE_ENV_NET_OPEN,
    FAKE_ENV_NET_SEND,
    FAKE_ENV_META_GET,
    FAKE_ENV_META_PUT,
    FAKE_ENV_META_REMOVE,
    FAKE_ENV_META_LIST,
    FAKE_ENV_WORKER_SUBMIT,
    FAKE_ENV_CALL_COUNT,
};

/* A frame that the role has sent successfully. */
struct fake_env_frame {
    /* The receiver, or 0 if the frame was published. */
    nk_peer to;
    enum nk_frame_type type;
    struct nk_buf bytes;
};

struct fake_env_fault {
    /* The number of calls until the failure, where 1 means the next call and 0 means no failure. */
    uint64_t countdown;

    /* Whether all later calls fail too. */
    bool lasting;
    enum nk_err err;
};

struct fake_env {
    struct nk_env env;

    /* The default settings with the node ID "n1". A test may change them before it starts the
     * role. */
    struct nk_config config;
    struct nk_service_context context;
    uint64_t now_us;

    /* The amount by which each read of the monotonic clock advances it. The default is 0. */
    uint64_t us_per_clock_read;

    /* The wall clock, which starts on 2020-09-13 and advances with fake_env_advance. */
    uint64_t wall_ms;

    struct sim_fs *fs;
    struct sim_net net;
    struct sim_meta meta;
    struct fake_env_frame *frames;
    size_t frame_count;
    size_t frame_capacity;

    /* The jobs that have been submitted but have not run. */
    struct nk_list jobs;

    /* True while a job's run() executes, which in production happens on a worker thread. */
    bool in_job;
    uint64_t wakes;
    uint64_t calls[FAKE_ENV_CALL_COUNT];

    /* The calls that were made on the event loop rather than in a job. */
    uint64_t loop_calls[FAKE_ENV_CALL_COUNT];
    struct fake_env_fault faults[FAKE_ENV_CALL_COUNT];
    uint64_t log_counts[NK_LOG_ERROR + 1];

    /* The most recent log message, and the most recent one of level NK_LOG_ERROR. */
    char log_message[160];
    char error_message[160];

    /* Owns the messages that fake_env_message returns. */
    struct nk_arena unpacked;
};

void fake_env_open(struct fake_env *fake);
void fake_env_close(struct fake_env *fake);

/* Simulates a process restart. Metrics, health and links are reset and the incarnation increases,
 * while metadata and files are preserved. */
void fake_env_restart(struct fake_env *fake);

void fake_env_advance(struct fake_env *fake, uint64_t span_ms);

/* Makes the `nth` next call of a kind return `err` without any effect, counting from 1. With
 * fake_env_fail_from, all later calls fail too until the fault is cleared. */
void fake_env_fail(struct fake_env *fake, enum fake_env_call call, uint64_t nth, enum nk_err err);
void fake_env_fail_from(struct fake_env *fake, enum fake_env_call call, uint64_t nth,
                        enum nk_err err);
void fake_env_clear_fault(struct fake_env *fake, enum fake_env_call call);

/* ---- Links and frames ---- */

/* Returns the role's link to `address`, or 0 if there is no such link. */
nk_peer fake_env_link(const struct fake_env *fake, const char *address);

/* Returns the address of a link, or "" if there is no such link. */
const char *fake_env_address(const struct fake_env *fake, nk_peer peer);
size_t fake_env_link_count(const struct fake_env *fake);

/* Simulates an incoming connection and returns its peer ID. */
nk_peer fake_env_inbound_peer(struct fake_env *fake);

/* Return the number of recorded frames of a type, and the last such frame or NULL. Decoded messages
 * are valid until fake_env_close. */
size_t fake_env_sent_count(const struct fake_env *fake, enum nk_frame_type type);
const ProtobufCMessage *fake_env_sent(struct fake_env *fake, enum nk_frame_type type);
const ProtobufCMessage *fake_env_message(struct fake_env *fake, const struct fake_env_frame *frame);
void fake_env_clear_sent(struct fake_env *fake);

/* Packs `message` and passes it to `ops->receive` as a frame from `from`. The frame carries the
 * cluster ID of the role that sent a frame last. */
void fake_env_deliver(const struct nk_role_ops *ops, void *role, nk_peer from,
                      enum nk_frame_type type, const ProtobufCMessage *message);

/* ---- Metrics and jobs ---- */

/* Returns the integer value of a series, such as raft_term{shard_id="3"}. The series must exist. */
uint64_t fake_env_metric(struct fake_env *fake, const char *series);

/* Runs all pending jobs, including those that they submit, and returns how many ran. */
size_t fake_env_run_jobs(struct fake_env *fake);

/* Alternates between ticking the role and running its jobs until a tick submits no job. */
void fake_env_settle(struct fake_env *fake, const struct nk_role_ops *ops, void *role);

/* Returns the entry of the gossip process `publisher` in its own snapshot. A gateway or an admin
 * process joins the cluster that this entry names. Borrows `cluster_id`. */
Norikv__Internal__V1__Member fake_env_gossip_member(uint64_t publisher, uint8_t cluster_id[16]);
