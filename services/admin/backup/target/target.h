#pragma once

/* The target that backup.target names. */

#include "common/config/config.h"
#include "common/env/fs.h"
#include "common/env/target.h"

/* What a target needs of the system; all is borrowed until the close. */
struct admin_target_system {
    struct nk_fs root; /* "/" */
    enum nk_err (*read_file)(const char *path, size_t bytes_max, struct nk_buf *out,
                             struct nk_text *reason);
    uint64_t random_seed;
};

struct admin_target;

/* Asks no server and looks at no directory: both may be there only later.  Before other threads
 * use libcurl.  NK_INVALID: the settings make no sense. */
NK_MUST_CHECK enum nk_err admin_target_open(const struct nk_config *config,
                                            const struct admin_target_system *system,
                                            struct admin_target **out_target,
                                            struct nk_text *reason);
void admin_target_close(struct admin_target **target); /* no call is under way */

struct nk_target admin_target(struct admin_target *target);
