#pragma once

/* Connects backups to the job queue. The hooks assign backup IDs, track whether an operation is
 * waiting for the target, record backup locations and retry failed scheduled backups. */

#include "services/admin/jobs/queue.h"

extern const struct job_queue_hooks backup_queue_hooks;
