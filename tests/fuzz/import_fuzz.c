/* Reads the input as the file of "norikvctl import". The lines must cover the input exactly. Each
 * line must be rejected with a one-line message, or yield a key and a value within the limits. */

#include <sys/mman.h>
#include <unistd.h>

#include "common/base/assert.h"
#include "common/base/limits.h"
#include "services/ctl/json/json.h"
#include "services/ctl/lines.h"

/* This limit is low enough for the fuzzer to reach it. */
#define LINE_BYTES_MAX ((size_t)2000)

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

static void check_line(struct nk_bytes line)
{
    struct nk_arena arena;
    nk_arena_init(&arena, 4096, 0);
    char memory[1024];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    const Norikv__V1__KeyValue *item = ctl_import_line_parse(line, &arena, &reason);
    NK_ASSERT((item == NULL) == (reason.size > 0));
    for (size_t i = 0; i < reason.size; i++) {
        NK_ASSERT((uint8_t)memory[i] >= 0x20);
    }
    if (item != NULL) {
        NK_ASSERT(item->key.len > 0 && item->key.len <= NK_KEY_BYTES_MAX);
        NK_ASSERT(item->value.data != NULL && item->key.len + item->value.len < line.size);
    }
    nk_arena_deinit(&arena);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    int fd = memfd_create("input", 0);
    NK_ASSERT(fd >= 0);
    ssize_t written = size > 0 ? pwrite(fd, data, size, 0) : 0;
    NK_ASSERT(written == (ssize_t)size);

    struct ctl_lines lines;
    ctl_lines_init(&lines, fd, LINE_BYTES_MAX);
    size_t offset = 0;
    struct nk_bytes line;
    enum ctl_line_result result;
    while ((result = ctl_lines_next(&lines, &line)) == CTL_LINE_OK) {
        NK_ASSERT(nk_bytes_starts_with(nk_bytes_of(data + offset, size - offset), line));
        NK_ASSERT(offset + line.size == size || data[offset + line.size] == '\n');
        offset = lines.consumed_bytes;
        check_line(line);
    }
    if (result == CTL_LINE_END) {
        NK_ASSERT(offset == size);
    } else {
        NK_ASSERT(result == CTL_LINE_TOO_LONG && size - offset > LINE_BYTES_MAX);
        NK_ASSERT(memchr(data + offset, '\n', LINE_BYTES_MAX + 1) == NULL);
    }
    ctl_lines_deinit(&lines);
    (void)close(fd);
    return 0;
}
