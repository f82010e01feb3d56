#pragma once

/* A fake environment (common/env) for one role.  The clock stands until the test moves it or lets
 * it run.  Frames that the role sends are kept, and the test looks at them.  Jobs run when the test
 * says so.  Facts and files are in memory.  Each kind of call can be made to fail, the n-th from
 * now. */

#include "common/base/list.h"
#include "common/base/units.h"
#include "common/service/service.h"
#include "proto/frame.h"
#include "tests/sim/env/env.h"
#include "tests/sim/env/fs.h"

/* What a test may let fail. */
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

/* A frame that the role handed over; those that were refused are not here. */
struct fake_env_frame {
    nk_peer to; /* 0: published */
    enum nk_frame_type type;
    struct nk_buf bytes; /* the whole frame */
};

struct fake_env_fault {
    uint64_t countdown; /* 0: none armed; 1: the next call fails */
    bool lasting;       /* and all after it */
    enum nk_err err;
};

struct fake_env {
    struct nk_env env;
    struct nk_config config; /* the defaults, node_id "n1"; a test may change it before it starts */
    struct nk_service_context context; /* incarnation 1000 */
    uint64_t now_us;                   /* starts at one second */
    uint64_t us_per_look;              /* how far each look at the clock moves it; starts at 0 */
    uint64_t wall_ms;                  /* starts at 2020-09-13; moves with fake_env_advance */

    struct sim_fs *fs;
    struct sim_net net;
    struct sim_meta meta;
    struct fake_env_frame *frames;
    size_t frame_count;
    size_t frame_capacity;
    struct nk_list jobs; /* submitted, not yet run */
    bool in_job;         /* what runs now a worker would run; else it is the loop */
    uint64_t wakes;
    uint64_t calls[FAKE_ENV_CALL_COUNT];
    uint64_t loop_calls[FAKE_ENV_CALL_COUNT]; /* those that no job has made */
    struct fake_env_fault faults[FAKE_ENV_CALL_COUNT];
    uint64_t log_counts[NK_LOG_ERROR + 1];
    char log_message[160];    /* of the last event */
    struct nk_arena unpacked; /* what fake_env_message returned */
};

void fake_env_open(struct fake_env *fake);
void fake_env_close(struct fake_env *fake);

/* New metrics and health and a higher incarnation, as a process that starts again has them; the
 * links and jobs of the former are gone, facts and files stay. */
void fake_env_restart(struct fake_env *fake);

void fake_env_advance(struct fake_env *fake, uint64_t span_ms);

/* The `nth` call of that kind from now (from 1) returns `err` and does nothing; with `lasting` all
 * later ones too, until fake_env_mend. */
void fake_env_fail(struct fake_env *fake, enum fake_env_call call, uint64_t nth, enum nk_err err);
void fake_env_fail_from(struct fake_env *fake, enum fake_env_call call, uint64_t nth,
                        enum nk_err err);
void fake_env_mend(struct fake_env *fake, enum fake_env_call call);

/* ---- Links and frames ---- */

/* The role's open link to `address`; 0: there is none. */
nk_peer fake_env_link(const struct fake_env *fake, const char *address);

/* Where the role's link `peer` leads; "" if it has no such link. */
const char *fake_env_address(const struct fake_env *fake, nk_peer peer);
size_t fake_env_link_count(const struct fake_env *fake); /* open ones */

/* A partner that opened a link to the role. */
nk_peer fake_env_partner(struct fake_env *fake);

/* How many frames of that type are kept, and the last of them, decoded; NULL: none.  What is
 * returned lives until fake_env_close. */
size_t fake_env_sent_count(const struct fake_env *fake, enum nk_frame_type type);
const ProtobufCMessage *fake_env_sent(struct fake_env *fake, enum nk_frame_type type);
const ProtobufCMessage *fake_env_message(struct fake_env *fake, const struct fake_env_frame *frame);
void fake_env_forget_sent(struct fake_env *fake);

/* Packs `message` and hands it to `ops->receive` as a frame from `from`. The frame carries the
 * cluster ID of the role that sent a frame last, or no identity if that role had no cluster. */
void fake_env_deliver(const struct nk_role_ops *ops, void *role, nk_peer from,
                      enum nk_frame_type type, const ProtobufCMessage *message);

/* ---- Metrics and jobs ---- */

/* The value of a series as it is printed ("raft_term{shard_id=\"3\"}"), a whole number; asserts
 * that it is there. */
uint64_t fake_env_metric(struct fake_env *fake, const char *series);

/* Runs what has been submitted, and what that submits; returns how many. */
size_t fake_env_run_jobs(struct fake_env *fake);

/* Ticks and runs jobs until a tick submits none. */
void fake_env_settle(struct fake_env *fake, const struct nk_role_ops *ops, void *role);
