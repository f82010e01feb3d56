#pragma once

/* Opens the directory or S3 target that backup.target specifies. */

#include "common/config/config.h"
#include "common/env/clock.h"
#include "common/env/fs.h"
#include "common/env/target.h"

/* The operating system services that a target needs. The target borrows them until it is closed. */
struct admin_target_system {
    /* The file system, rooted at "/". */
    struct nk_fs root;
    enum nk_err (*read_file)(const char *path, size_t bytes_max, struct nk_buf *out,
                             struct nk_text *reason);
    uint64_t random_seed;
    struct nk_clock clock;
    enum nk_err (*free_bytes)(const char *path, uint64_t *out_bytes, struct nk_text *reason);
};

struct admin_target;

/* Creates the target without accessing the server or the directory, which may become available only
 * later. Must be called before other threads use libcurl. Returns NK_INVALID if the settings are
 * malformed. */
enum nk_err admin_target_open(const struct nk_config *config,
                              const struct admin_target_system *system,
                              struct admin_target **out_target, struct nk_text *reason);

/* Frees the target and sets *target to NULL. No call may be in progress. */
void admin_target_close(struct admin_target **target);

struct nk_target admin_target(struct admin_target *target);
