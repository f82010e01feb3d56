#include "tests/unit/shardhost/engine/lsm/table_rig.h"

#include "common/base/assert.h"

void table_rig_init(struct table_rig *rig, const char *directory, size_t cache_bytes)
{
    memset(rig, 0, sizeof *rig);
    rig->sim = sim_fs_new(1);
    rig->fs = sim_fs_handle(rig->sim);
    rig->io = (struct lsm_io){.fs = &rig->fs, .files = &rig->files, .stats = &rig->stats};
    lsm_files_init(&rig->files, &rig->fs, 2);
    lsm_cache_open(cache_bytes, 0, &rig->stats, &rig->io.cache);
    lsm_fault_init(&rig->faults);
    enum nk_err err = nk_fs_mkdir(&rig->fs, directory);
    NK_ASSERT(err == NK_OK);
}

void table_rig_deinit(struct table_rig *rig)
{
    lsm_cache_close(&rig->io.cache);
    lsm_files_deinit(&rig->files);
    lsm_fault_deinit(&rig->faults);
    sim_fs_free(&rig->sim);
}
