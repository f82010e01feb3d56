#pragma once

/* A test fixture that runs three shardhosts in one process, each in its own fake environment. Their
 * clocks are synchronized, and tests can partition the network. In each simulated millisecond, all
 * hosts tick and complete their jobs. Frames arrive in the next millisecond. */

#include "common/service/cluster_registry.h"

#include "hosting.h"

#define TRIO_HOSTS 3

struct trio {
    struct hosting hosts[TRIO_HOSTS];
    bool runs[TRIO_HOSTS];

    /* If set, a starting host receives no state from gossip. */
    bool gossip_is_down;

    /* If set, the host's jobs do not run. */
    bool disk_hangs[TRIO_HOSTS];

    /* If cut[a][b] is set, frames from a to b are dropped. */
    bool cut[TRIO_HOSTS][TRIO_HOSTS];

    /* inbound[a][b] is host a's handle for the link from host b. */
    nk_peer inbound[TRIO_HOSTS][TRIO_HOSTS];

    /* The number of each host's frames that have been delivered. */
    size_t seen[TRIO_HOSTS];

    /* The total number of frames sent between the hosts. */
    size_t frame_count;
};

/* Starts three hosts with a replica of HOSTING_SHARD on each, led by host 0. Lagging replicas catch
 * up from memory or from snapshots. trio_open_retaining also retains `retained_log_bytes` of log
 * for them. */
void trio_open(struct trio *trio);
void trio_open_retaining(struct trio *trio, uint64_t retained_log_bytes);

/* Starts three hosts that are bootstrapping a cluster. trio_open_bootstrapped also runs them until
 * every group has formed. */
void trio_found(struct trio *trio);
void trio_open_bootstrapped(struct trio *trio);

/* Makes gossip report the present state to the running hosts: their stores, which hosts are down,
 * and the groups that they lead. */
void trio_gossip(struct trio *trio);

/* Makes gossip report the state of host `about` to host `to` only. */
void trio_gossip_about(struct trio *trio, size_t about, size_t to);

void trio_close(struct trio *trio);

void trio_run(struct trio *trio, uint64_t span_ms);

/* Kills a host as a power failure would. */
void trio_kill(struct trio *trio, size_t at);
void trio_start(struct trio *trio, size_t at);

/* Disconnects a host from both peers, or reconnects it. */
void trio_cut_off(struct trio *trio, size_t at, bool cut);

/* Limits the host's free space to `percent` of its reserve, which is an eighth of the disk. */
void trio_limit_disk(struct trio *trio, size_t at, uint64_t percent);
#define TRIO_NO_LIMIT UINT64_MAX

/* Makes gossip report only the first `count` hosts. `system_leader` is the node that leads the
 * system shard, or "". */
void trio_tell(struct hosting *hosting, size_t count, const char *system_leader);

/* Gives every running host a newer registry, which `change` derives from the present one. */
void trio_change_registry(struct trio *trio, void (*change)(struct nk_cluster_registry *registry));

/* Waits up to `span_ms` for the current shard to have a leader, and returns its host. Fails the
 * test on timeout. */
size_t trio_leader(struct trio *trio, uint64_t span_ms);

/* Sends a put to a host and returns the result. Fails the test if no response arrives within a
 * second. */
enum nk_err trio_put(struct trio *trio, size_t at, const char *key, const char *value);

/* Sends a get to a host and returns the value, or "" if the key is missing or the get fails. */
const char *trio_get(struct trio *trio, size_t at, const char *key, const char *consistency);
