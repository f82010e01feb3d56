#pragma once

/* The log messages that the simulator's checks recognize. They are shared so that rewording a
 * message cannot disable a check. */

#define SHARDHOST_LOG_BOOTSTRAPPED "bootstrapped a new cluster because data_dir was empty"
#define SHARDHOST_LOG_JOINED       "joined a cluster because data_dir was empty"
#define SHARDHOST_LOG_FENCED       "store fenced"
#define SHARDHOST_LOG_QUARANTINED                                                                  \
    "the shard is quarantined because its data is corrupt or unreadable"
#define SHARDHOST_LOG_DISK_STALLED       "disk stalled: an I/O call has not returned"
#define SHARDHOST_LOG_DIVERGED           "replicas differ"
#define SHARDHOST_LOG_REBUILDING         "replica has diverged and will be rebuilt"
#define SHARDHOST_LOG_REPAIR_USES_MARGIN "completing a repair leaves little disk space for writes"
