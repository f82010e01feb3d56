#pragma once

/* A bucket of an S3 server as a target. */

#include "services/admin/backup/target/target.h"

struct s3;

/* NK_INVALID: backup.target or backup.s3.endpoint makes no sense. */
NK_MUST_CHECK enum nk_err s3_open(const struct nk_config *config,
                                  const struct admin_target_system *system, struct s3 **out_s3,
                                  struct nk_text *reason);
void s3_close(struct s3 **s3);
struct nk_target s3_target(struct s3 *s3);
