#pragma once

/* Three shardhosts of one cluster in one process, each in a fake environment of its own.  Their
 * clocks go together, and the test can cut the network.  A turn is a millisecond: all hosts tick,
 * disks finish their jobs, and frames arrive in the next turn. */

#include "common/service/cluster_registry.h"

#include "hosting.h"

#define TRIO_HOSTS 3

struct trio {
    struct hosting hosts[TRIO_HOSTS];
    bool runs[TRIO_HOSTS];
    bool gossip_is_down;                     /* a host that starts is told nothing */
    bool disk_hangs[TRIO_HOSTS];             /* no job ends */
    bool cut[TRIO_HOSTS][TRIO_HOSTS];        /* frames from the first to the second are lost */
    nk_peer inbound[TRIO_HOSTS][TRIO_HOSTS]; /* the link from the second, as the first names it */
    size_t seen[TRIO_HOSTS];                 /* frames of the host that have been delivered */
    size_t frame_count;                      /* between the hosts */
};

/* They know each other, and HOSTING_SHARD has a replica on each; the one of host 0 leads.  Replicas
 * that were away get entries from memory, then checkpoints; or also from the log, which then keeps
 * `retained_log_bytes` for them. */
void trio_open(struct trio *trio);
void trio_open_retaining(struct trio *trio, uint64_t retained_log_bytes);

/* Starts three hosts that are founding a cluster. trio_open_bootstrapped also runs them until every
 * group has formed. */
void trio_found(struct trio *trio);
void trio_open_bootstrapped(struct trio *trio);

/* Makes gossip report the present state to the running hosts: their stores, which hosts are down,
 * and the groups that they lead. */
void trio_gossip(struct trio *trio);

/* Makes gossip report the state of host `about` to host `to` only. */
void trio_gossip_about(struct trio *trio, size_t about, size_t to);

void trio_close(struct trio *trio);

void trio_run(struct trio *trio, uint64_t span_ms);

void trio_kill(struct trio *trio, size_t at); /* kill -9 and loss of power */
void trio_start(struct trio *trio, size_t at);
void trio_cut_off(struct trio *trio, size_t at, bool cut); /* from both others */

/* From now on the host's disk has free what is `percent` of its reserve, an eighth of the disk. */
void trio_limit_disk(struct trio *trio, size_t at, uint64_t percent);
#define TRIO_NO_LIMIT UINT64_MAX

/* Gossip says that the first `count` of the three are all that it knows, and which node leads the
 * system shard; "": none. */
void trio_tell(struct hosting *hosting, size_t count, const char *system_leader);

/* Gives every running host a newer registry, which `change` derives from the present one. */
void trio_change_registry(struct trio *trio, void (*change)(struct nk_cluster_registry *registry));

/* The host that leads the shard that requests ask, after at most `span_ms`; asserts that there is
 * one. */
size_t trio_leader(struct trio *trio, uint64_t span_ms);

/* Puts at that host and returns what it answers within a second; asserts that it answers. */
enum nk_err trio_put(struct trio *trio, size_t at, const char *key, const char *value);

/* What a get with that consistency finds there; "": nothing, or an error. */
const char *trio_get(struct trio *trio, size_t at, const char *key, const char *consistency);
