#pragma once

/* The version of the cluster: the lowest release that all its shardhosts run (common/service/
 * version.h).  Loop thread.
 *
 * Code that writes what an earlier release cannot read, to the log or to a peer, first asks
 * versions_cluster.  The commands of a restore do (backups.c).
 *
 * It is a key of the system shard, "version", and only rises, since what was written meanwhile
 * stays.  So a program that is older than the cluster does not join it. */

#include <stdbool.h>
#include <stdint.h>

struct host;

/* Of this program. */
uint32_t versions_own(void);

/* As far as this host knows; 0: not known, so nothing new may be written. */
uint32_t versions_cluster(const struct host *host);

/* Returns whether the log may record that a replica has never been written. Until then, such a
 * replica has to be flushed like any other, so that the node can still be downgraded to 0.5.0. */
bool versions_allow_never_written(const struct host *host);

/* Once a second: the leader of the system shard raises it, and its replicas tell the others. */
void versions_tick(struct host *host);
