#pragma once

/* Flushes or compacts all replicas of one shard, or compacts several shards concurrently. */

#include "services/admin/jobs/runner.h"

extern const struct job_type maintenance_job_type;
