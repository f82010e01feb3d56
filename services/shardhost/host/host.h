#pragma once

/* What the shards of this process share.  Loop thread. */

#include "common/base/heap.h"
#include "common/base/latency.h"
#include "common/base/prng.h"
#include "common/service/member.h"
#include "services/shardhost/cluster/bootstrap/initial_replicas.h"
#include "services/shardhost/cluster/bootstrap/bootstrap.h"
#include "services/shardhost/store/group_commit.h"
#include "services/shardhost/cluster/replica_repair.h"
#include "services/shardhost/store/identity.h"
#include "services/shardhost/store/kept_value.h"
#include "services/shardhost/maintenance/log_gc.h"
#include "services/shardhost/transport/peers.h"
#include "services/shardhost/transport/pending.h"
#include "services/shardhost/lifecycle/readiness.h"
#include "services/shardhost/maintenance/scrub.h"
#include "services/shardhost/catchup/snapshot_budget.h"
#include "services/shardhost/store/replica_ids.h"

struct host {
    const struct nk_service_context *context;
    const struct nk_env *env;
    const struct nk_config *config;
    struct metrics metrics;
    struct nk_member *member;
    struct replies *replies;
    struct relay *relay;
    struct pending_table pending;
    struct disk disk;
    struct lsm_engine *engine;
    struct raftlog *log;
    struct group_commit *commit;
    struct log_gc log_gc;

    struct identity identity;
    uint32_t support_ms_last;        /* identity.support_ms before this start; 0: there was none */
    struct kept_value kept_identity; /* once it belongs to a cluster */
    struct fencing *fencing;
    struct clock_anchors *clock_anchors;
    struct clock_offsets *clock_offsets;
    struct replica_ids replica_ids;
    struct nk_list unkept;    /* new replicas that wait until their id is written (lifecycle.c) */
    uint64_t unkept_retry_us; /* when to try that again; 0: it has not failed */
    enum nk_err unkept_fault; /* it failed for good: the process must end */
    struct nk_job unkept_job; /* writes the ids */
    bool unkept_job_runs;
    enum nk_err unkept_err; /* of that job */
    struct bootstrap bootstrap;
    struct membership *membership;
    struct joins *joins;
    struct registry_leader *registry_leader;
    struct initial_replicas initial_replicas;
    struct replica_repair replica_repair;
    uint32_t total_shards;
    uint32_t shard_count;     /* total_shards and the system shard, which is the last */
    struct replica **by_id;   /* shard_count pointers; NULL: no replica here */
    struct nk_list shards;    /* the replicas here, in the order in which they were opened */
    size_t leader_count;      /* data shards that this host leads */
    size_t replica_count;     /* of `shards` */
    struct nk_list removals;  /* replicas that are being deleted (destroy.c) */
    size_t removals_unlogged; /* deletions that began after the last summary in the log */
    bool shards_changed;      /* some of them, since housekeeping looked at them */
    struct nk_heap timers;    /* replica->timer */
    struct nk_prng prng;

    /* Lists of shards for which something is to be done. */
    struct peers *peers;
    struct kept_value peer_addresses;
    uint64_t connected_generation; /* of the cluster's state: its members are peers */
    struct nk_list applying;       /* entries are committed and not applied (apply.c) */
    uint64_t apply_retry_us;       /* when paused ones go on; UINT64_MAX: there are none */
    struct nk_list sending;        /* appends have to leave in this turn (peer_messages.c) */
    struct nk_list telling;        /* appends have to leave before the next heartbeat */
    struct nk_list unconfirmed;    /* leaders that wait for heartbeats to be answered */
    struct nk_list snapshots;      /* a checkpoint is made, served or pulled */
    struct nk_list lacking; /* followers lack entries that are only in the log (log_sender.c) */
    struct nk_list feeds;
    struct nk_list held;                      /* checkpoints for backups (backup_ops.c) */
    uint64_t feeds_due_us;                    /* when to look for new ones */
    struct snapshot_budget checkpoint_budget; /* snapshot_source.c */
    struct snapshot_budget pull_budget;       /* snapshot_receiver.c */
    struct snapshot_links *snapshot_links;

    struct condition late_loop;
    uint32_t penalty;         /* leader_balance.h */
    uint64_t unwanted_us;     /* since then an operator wants other hosts to lead; 0: none does */
    size_t unwanted_leads;    /* how many shards it led then */
    uint64_t penalty_changes; /* of peers, that replica_repair.c knows of */
    uint64_t worse_since_us;  /* than another host; 0: it is not */
    uint64_t leaderships_due_us;
    struct leader_events *leader_events;
    struct readiness readiness;
    struct scrub scrub;
    bool marked;            /* store_reset.c: the file `replicated` exists */
    bool marking;           /* likewise; a worker creates or removes it */
    bool lost_data_present; /* likewise; the directory `lost` has yet to be deleted */
    size_t entry_bytes;     /* proposed and not applied, also if the caller has gone */
    size_t retained_bytes;  /* of applied entries that are kept for other replicas */
    size_t quarantined_count;
    size_t jobs_running; /* all but the group commit */
    bool stopping;       /* new requests are refused */
    bool left;           /* the cluster, for ever: the process ends (remove_node.h) */

    /* The latencies by which backups are paced (backup_ops.c). */
    struct nk_latencies client_latencies;

    struct nk_list ready; /* requests that can go on (dispatch.c) */

    /* Of write.c. */
    struct nk_list deferring; /* shards with deferred writes, in the order of their turns */
    bool writes_queue;        /* some wait for log or memory, so new writes must, too */
    uint64_t trees_take_us;   /* when the trees can take the next one; UINT64_MAX: unknown */

    struct nk_arena decode;   /* one request */
    struct nk_arena commands; /* of the state machines */
    struct nk_buf scratch;    /* one command */
    struct nk_buf value;      /* one value, or the names of the blocks that a write needs */
};

#define HOST_STOPPING_TEXT "the shardhost is stopping"

static inline uint64_t host_now_us(const struct host *host)
{
    return nk_mono_us(&host->env->clock);
}

/* What NK_SHARDHOST_BYTES_MAX bounds: requests that wait, entries that are not applied, and their
 * copies on the way to the log. */
static inline size_t host_bytes(const struct host *host)
{
    size_t logged = host->commit != NULL ? group_commit_bytes(host->commit) : 0; /* NULL: start */
    return host->pending.bytes + host->entry_bytes + logged;
}
