#pragma once

/* A test fixture that runs three shardhosts in one process, each in its own fake environment. Their
 * clocks are synchronized, and tests can partition the network. In each simulated millisecond, all
 * hosts tick and complete their jobs. Frames arrive in the next millisecond. */

#include "common/registry/cluster_registry.h"

#include "test_host.h"

#define TEST_CLUSTER_HOSTS 3

struct test_cluster {
    struct test_host hosts[TEST_CLUSTER_HOSTS];
    bool running[TEST_CLUSTER_HOSTS];

    /* If set, a starting host receives no state from gossip. */
    bool gossip_is_down;

    /* If set, the host's jobs do not run. */
    bool disk_stalled[TEST_CLUSTER_HOSTS];

    /* If set, the host's clocks are stopped, as in a paused virtual machine. */
    bool paused[TEST_CLUSTER_HOSTS];

    /* If cut[a][b] is set, frames from a to b are dropped. */
    bool cut[TEST_CLUSTER_HOSTS][TEST_CLUSTER_HOSTS];

    /* The rate at which each host sends to all of its peers together, or 0 for no limit, and the
     * number of bytes that the host has sent ahead of that rate. */
    size_t bytes_per_ms[TEST_CLUSTER_HOSTS];
    size_t excess_bytes[TEST_CLUSTER_HOSTS];

    /* If set, all snapshot chunks are dropped. */
    bool drops_snapshots;

    /* inbound[a][b] is host a's handle for the link from host b. */
    nk_peer inbound[TEST_CLUSTER_HOSTS][TEST_CLUSTER_HOSTS];

    /* The number of each host's frames that have been delivered. */
    size_t delivered[TEST_CLUSTER_HOSTS];

    /* The total number of frames sent between the hosts. */
    size_t frame_count;
};

/* Starts three hosts with a replica of TEST_HOST_SHARD on each, led by host 0. Lagging replicas
 * catch up from memory or from snapshots. test_cluster_open_retaining also retains
 * `retained_log_bytes` of log for them. */
void test_cluster_open(struct test_cluster *cluster);
void test_cluster_open_retaining(struct test_cluster *cluster, uint64_t retained_log_bytes);

/* Starts three hosts that are bootstrapping a cluster. test_cluster_open_bootstrapped also runs
 * them until every group has been created. */
void test_cluster_start_bootstrap(struct test_cluster *cluster);
void test_cluster_open_bootstrapped(struct test_cluster *cluster);

/* Makes gossip report the current cluster state to the running hosts. The state includes the
 * stores, the hosts that are down, and the groups that each host leads. */
void test_cluster_gossip(struct test_cluster *cluster);

/* Makes gossip report the state of host `subject` to host `to` only. */
void test_cluster_gossip_about(struct test_cluster *cluster, size_t subject, size_t to);

void test_cluster_close(struct test_cluster *cluster);

void test_cluster_run(struct test_cluster *cluster, uint64_t span_ms);

/* Kills a host as a power failure would. */
void test_cluster_kill(struct test_cluster *cluster, size_t at);
void test_cluster_start(struct test_cluster *cluster, size_t at);

/* Disconnects a host from both peers, or reconnects it. */
void test_cluster_isolate(struct test_cluster *cluster, size_t at, bool cut);

/* Limits the host's free space to `percent` of its reserve, which is an eighth of the disk. */
void test_cluster_limit_disk(struct test_cluster *cluster, size_t at, uint64_t percent);
#define TEST_CLUSTER_NO_LIMIT UINT64_MAX

/* Makes gossip report only the first `count` hosts. `system_leader` is the node that leads the
 * system shard, or "". */
void test_cluster_gossip_subset(struct test_host *node, size_t count, const char *system_leader);

/* Gives every running host a newer registry, which `change` derives from the current registry. */
void test_cluster_change_registry(struct test_cluster *cluster,
                                  void (*change)(struct nk_cluster_registry *registry));

/* Waits up to `span_ms` for the current shard to have a leader, and returns its host. Fails the
 * test on timeout. */
size_t test_cluster_leader(struct test_cluster *cluster, uint64_t span_ms);

/* Sends a put to a host and returns the result. Fails the test if no response arrives within a
 * second. */
enum nk_err test_cluster_put(struct test_cluster *cluster, size_t at, const char *key,
                             const char *value);

/* Sends a get to a host and returns the value, or "" if the key is missing. If the get fails,
 * returns the name of the error, such as "not_leader". */
const char *test_cluster_get(struct test_cluster *cluster, size_t at, const char *key,
                             const char *consistency);
