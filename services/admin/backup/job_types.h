#pragma once

/* The kinds of operations. */

#include "services/admin/jobs/runner.h"

extern const struct job_type backup_job_type;      /* backup.c */
extern const struct job_type verify_job_type;      /* check.c */
extern const struct job_type delete_job_type;      /* tidy.c */
extern const struct job_type restore_job_type;     /* restore.c */
extern const struct job_type maintenance_job_type; /* trees.c: flush and compact */
