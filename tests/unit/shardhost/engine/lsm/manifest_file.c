#include "tests/unit/shardhost/engine/lsm/manifest_file.h"

#include "common/base/codec.h"
#include "common/base/crc32c.h"
#include "services/shardhost/engine/lsm/manifest.h"

void manifest_file_add(struct nk_buf *payload, uint32_t level, uint64_t number,
                       const char *smallest, const char *largest)
{
    const struct lsm_table_meta meta = {
        .number = number,
        .size_bytes = 100,
        .record_count = 2,
        .index_min = 10 * number,
        .index_max = 10 * number + 1,
        .smallest = nk_bytes_of_string(smallest),
        .largest = nk_bytes_of_string(largest),
    };
    lsm_manifest_state_put_add(payload, level, &meta);
}

void manifest_file_put(struct sim_fs *sim, const char *path, struct nk_bytes payload,
                       uint64_t committed)
{
    struct nk_buf file = {0};
    uint8_t number[8];
    memset(nk_buf_extend(&file, LSM_RECORDS_AT), 0, LSM_RECORDS_AT);
    (void)nk_buf_extend(&file, LSM_RECORD_HEAD_BYTES);
    nk_buf_append(&file, payload);
    uint8_t *record = file.data + LSM_RECORDS_AT;
    nk_put_u32(record + 4, (uint32_t)payload.size);
    nk_put_u64(number, LSM_RECORDS_AT);
    nk_put_u32(record, nk_crc32c_extend(nk_crc32c(nk_bytes_of(record + 4, 4 + payload.size)),
                                        nk_bytes_of(number, sizeof number)));
    for (size_t i = 0; i < LSM_SLOT_COUNT; i++) {
        uint8_t *slot = file.data + LSM_SLOT_STRIDE * i;
        memcpy(slot, "mnifest1", 8);
        nk_put_u32(slot + 8, 2);
        nk_put_u64(slot + 16, 1);
        nk_put_u64(slot + 24, committed != 0 ? committed : file.size);
        nk_put_u32(slot + 12,
                   nk_crc32c_extend(nk_crc32c(nk_bytes_of(slot, 12)), nk_bytes_of(slot + 16, 16)));
    }
    sim_fs_put(sim, path, nk_buf_bytes(&file));
    nk_buf_deinit(&file);
}
