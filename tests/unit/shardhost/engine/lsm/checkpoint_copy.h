#pragma once

#include "common/base/units.h"
#include "services/shardhost/engine/lsm/lsm.h"

/* Copies a checkpoint to a new directory in the same way as a snapshot transfer. The complete copy
 * can be ingested or opened as a database. Blocks on disk I/O, and may be called on any thread. */
static inline enum nk_err checkpoint_copy(struct lsm_engine *engine,
                                          const struct lsm_checkpoint *checkpoint,
                                          const char *directory)
{
    struct lsm_copy *copy;
    lsm_copy_new(engine, directory, NULL, &copy);
    struct nk_buf chunk = {0};
    enum nk_err err = NK_OK;
    while (err == NK_OK) {
        if (lsm_copy_links(copy)) {
            err = lsm_copy_link(copy);
            continue;
        }
        uint64_t offset;
        const char *file = lsm_copy_file(copy, &offset);
        if (file == NULL) {
            break;
        }
        uint64_t file_size;
        nk_buf_clear(&chunk);
        err = lsm_checkpoint_read(checkpoint, file, offset, NK_MIB, &chunk, &file_size);
        if (err == NK_OK) {
            err = lsm_copy_add(copy, file_size, nk_buf_bytes(&chunk));
        }
    }
    nk_buf_deinit(&chunk);
    lsm_copy_free(&copy);
    return err;
}
