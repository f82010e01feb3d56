/* Splits the input at a NUL into the metrics pages of two processes and checks both exposition
 * formats. Valid pages must merge into a valid page, and merging must be idempotent. */

#include "common/base/assert.h"
#include "common/observe/observe.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

static void check(const struct nk_bytes *pages, size_t count, enum nk_metrics_format format)
{
    struct nk_buf merged = {0};
    struct nk_buf again = {0};
    size_t size = 0;
    for (size_t i = 0; i < count; i++) {
        if (!nk_metrics_page_valid(pages[i], format)) {
            return;
        }
        size += pages[i].size;
    }
    nk_metrics_merge(pages, count, format, &merged);
    struct nk_bytes page = nk_buf_bytes(&merged);
    NK_ASSERT(page.size <= size);
    NK_ASSERT(nk_metrics_page_valid(page, format));
    nk_metrics_merge(&page, 1, format, &again);
    NK_ASSERT(nk_bytes_equal(page, nk_buf_bytes(&again)));
    nk_buf_deinit(&merged);
    nk_buf_deinit(&again);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    const uint8_t *end = size > 0 ? memchr(data, 0, size) : NULL;
    size_t first = end != NULL ? (size_t)(end - data) : size;
    size_t second = end != NULL ? first + 1 : size;
    const struct nk_bytes pages[] = {nk_bytes_of(data, first),
                                     nk_bytes_of(data + second, size - second)};
    for (size_t count = 1; count <= 2; count++) {
        check(pages, count, NK_METRICS_TEXT);
        check(pages, count, NK_METRICS_OPENMETRICS);
    }
    return 0;
}
