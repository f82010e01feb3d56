#pragma once

/* Stores the details of a database's most recent error. Any thread may record an error, and the
 * event loop thread reads it. */

#include <stdatomic.h>

#include "services/shardhost/engine/lsm/lsm.h"

struct lsm_fault_box {
    /* The copy that was last returned to the event loop thread. */
    struct lsm_fault seen;

    /* An error record that is newer than `seen`, or NULL. This struct owns the record. */
    _Atomic(struct lsm_fault *) posted;
};

void lsm_fault_init(struct lsm_fault_box *box);
void lsm_fault_deinit(struct lsm_fault_box *box);

/* Records an error in `file` within `directory`, or in the directory itself if `file` is empty, and
 * returns `err`. `what` must be a string constant. Thread-safe. */
enum nk_err lsm_fault_set(struct lsm_fault_box *box, enum nk_err err, const char *directory,
                          const char *file, uint64_t offset, const char *what);

/* Handles the result of a file system call. NK_OK and resource shortages (see nk_err_is_shortage)
 * are returned unchanged. Any other error is recorded and returned as NK_IO. */
enum nk_err lsm_fault_check(struct lsm_fault_box *box, enum nk_err err, const char *directory,
                            const char *file, uint64_t offset, const char *what);

/* Returns the most recent error, or a zeroed record if no error has occurred. The result is valid
 * until the next call. Must be called on the event loop thread. */
const struct lsm_fault *lsm_fault_get(struct lsm_fault_box *box);
