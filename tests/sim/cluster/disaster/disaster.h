#pragma once

/* The state and the functions that the files of this directory share. */

#include "proto/norikv/v1/admin.pb-c.h"
#include "services/shardhost/engine/raft/raft.h"
#include "tests/sim/cluster/disaster/run.h"
#include "tests/sim/cluster/operator/calls.h"
#include "tests/sim/cluster/operator/oracle.h"

enum disaster_phase {
    /* No recovery is in progress. */
    DISASTER_NORMAL,

    /* The operator calls Recover while survivors crash and lost nodes return. */
    DISASTER_FAULTY_RECOVERY,

    /* The faults have stopped, so the recovery must finish. */
    DISASTER_FINAL_RECOVERY,

    /* The clients read their keys instead of writing. */
    DISASTER_VERIFICATION,
};

/* The last observed state of a replica. All fields are zero if the machine has no replica. */
struct observed_replica {
    raft_id id;
    raft_index last;

    /* The highest index that the replica has ever applied and that its log still reaches. */
    raft_index applied;
    bool lease_valid;
    struct raft_configuration configuration;
};

/* The effect of the current disaster on a shard. */
struct shard_restart {
    /* The term in which the shard was restarted, or 0 if it was not restarted. */
    raft_term term;

    /* The highest applied index and the highest last index of any survivor at that time. */
    raft_index applied;
    raft_index last;
};

struct disaster_shard {
    struct observed_replica replicas[SIM_NODES_MAX];
    struct shard_restart restart;

    /* Set while the shard awaits the operator's decision, according to Recover. */
    bool closed;
};

struct disaster {
    struct scenario scenario;
    struct sim_coverage *coverage;
    enum disaster_phase phase;

    /* The number of data shards. `shards` has one more element for the system shard. */
    uint32_t total_shards;
    struct disaster_shard *shards;
    struct shard_writer *writers;

    /* The registry's recovery term before the current disaster. */
    raft_term previous_term;

    /* The members before the current disaster, whose stores every survivor knows. */
    machine_set established;
    machine_set survivors;

    /* The machines whose stores belonged to the cluster when they were last observed. */
    machine_set joined;

    /* The lost machines that the operator names by node ID and by store ID. */
    machine_set named_nodes;
    machine_set named_stores;

    /* Set while the lost nodes run behind a partition, which heals soon after the ban. */
    bool partitioned;

    /* The probabilities per step that a survivor crashes and that a lost node starts. */
    uint32_t crash_chance;
    uint32_t return_chance;
};

/* ---- run.c ---- */

void disaster_count(struct disaster *disaster, enum disaster_event event);

/* ---- restarts.c ---- */

/* Returns whether every shard has a leader with a lease on a member. */
bool restarts_all_shards_available(const struct disaster *disaster);

/* Checks that the final response of a recovery lists exactly the shards without survivors. */
void restarts_check_response(struct disaster *disaster,
                             const Norikv__V1__RecoverResponse *response);

/* ---- writers.c ---- */

/* Creates one client per data shard. shard_writers_close must be called before the world is
 * closed. */
void shard_writers_open(struct disaster *disaster);
void shard_writers_close(struct disaster *disaster);

/* Handles the completed requests and sends new requests. */
void shard_writers_step(struct disaster *disaster);

/* Reads every acknowledged write from a healthy cluster. Fails the run if a write is missing that
 * the recovery had to preserve. */
void shard_writers_verify(struct disaster *disaster);
