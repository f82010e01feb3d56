#pragma once

/* The operations that use the backup target. */

#include "services/admin/jobs/runner.h"

extern const struct job_type backup_job_type;
extern const struct job_type verify_job_type;
extern const struct job_type delete_job_type;
extern const struct job_type restore_job_type;

/* Returns whether this process has read the manifest of the backup that a restore job uses. */
bool restore_has_manifest(const struct job *job);
