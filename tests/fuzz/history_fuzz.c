/* Fuzzes the persistent values of the lineage module. The input is given a valid checksum, so that
 * it reaches the decoders. A history that decodes must encode to the same bytes. */

#include "common/base/assert.h"
#include "services/shardhost/engine/lineage/envelope.h"
#include "services/shardhost/engine/lineage/lineage.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    struct nk_buf value = {0};
    struct nk_buf output = {0};
    size_t start = envelope_begin(&value);
    nk_buf_append(&value, nk_bytes_of(data, size));
    envelope_end(&value, start);

    struct history history = {0};
    if (history_decode(nk_buf_bytes(&value), &history) == NK_OK) {
        history_encode(&history, &output);
        NK_ASSERT(nk_bytes_equal(nk_buf_bytes(&value), nk_buf_bytes(&output)));
    }
    history_start_run(&history, 1, 1, 0);
    struct lineage *lineage;
    lineage_open(&history, nk_buf_bytes(&value), 1, &lineage);
    lineage_save_records(lineage, &output);
    lineage_close(&lineage);
    nk_buf_deinit(&output);
    nk_buf_deinit(&value);
    return 0;
}
