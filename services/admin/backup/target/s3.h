#pragma once

/* Implements a backup target on an S3 bucket. */

#include "services/admin/backup/target/target.h"

struct s3;

/* Returns NK_INVALID if backup.target or the URL of an endpoint is malformed. Borrows `config` and
 * `system`. */
enum nk_err s3_open(const struct nk_config *config, const struct admin_target_system *system,
                    struct s3 **out_s3, struct nk_text *reason);
void s3_close(struct s3 **s3);
struct nk_target s3_target(struct s3 *s3);
