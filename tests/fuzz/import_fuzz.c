/* Reads the input as the file of "norikvctl import", first as lines and then in the detected
 * format. The lines must cover the input exactly. Each line or entry must be rejected with a
 * one-line message, or yield a key and a value. A document must be read to its end to be
 * accepted. */

#include <sys/mman.h>
#include <unistd.h>

#include "common/base/assert.h"
#include "common/base/limits.h"
#include "services/ctl/import_input.h"

/* This limit is low enough for the fuzzer to reach it. */
#define LINE_BYTES_MAX ((size_t)2000)

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

static void check_entries(int fd, size_t size)
{
    struct ctl_import_input input;
    ctl_import_input_init(&input, fd, LINE_BYTES_MAX);
    struct nk_arena arena;
    nk_arena_init(&arena, 4096, 0);
    enum ctl_import_result result;
    do {
        char memory[1024];
        struct nk_text reason;
        nk_text_init(&reason, memory, sizeof memory);
        uint64_t offset = input.lines.consumed_bytes;
        struct ctl_import_entry entry;
        result = ctl_import_input_next(&input, &arena, &entry, &reason);
        NK_ASSERT((result == CTL_IMPORT_INVALID || result == CTL_IMPORT_FAILED) ==
                  (reason.size > 0));
        for (size_t i = 0; i < reason.size; i++) {
            NK_ASSERT((uint8_t)memory[i] >= 0x20);
        }
        if (result == CTL_IMPORT_ENTRY) {
            NK_ASSERT(entry.key.size > 0 && entry.value.data != NULL);
            NK_ASSERT(entry.key.size + entry.value.size < input.lines.consumed_bytes - offset);
            NK_ASSERT(input.format != CTL_IMPORT_LINES || entry.key.size <= NK_KEY_BYTES_MAX);
        }
        nk_arena_reset(&arena);
    } while (result == CTL_IMPORT_ENTRY || result == CTL_IMPORT_INVALID);
    NK_ASSERT(result == CTL_IMPORT_FAILED || input.lines.consumed_bytes == size);
    nk_arena_deinit(&arena);
    ctl_import_input_deinit(&input);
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
    }
    if (result == CTL_LINE_END) {
        NK_ASSERT(offset == size);
    } else {
        NK_ASSERT(result == CTL_LINE_TOO_LONG && size - offset > LINE_BYTES_MAX);
        NK_ASSERT(memchr(data + offset, '\n', LINE_BYTES_MAX + 1) == NULL);
    }
    ctl_lines_deinit(&lines);
    off_t position = lseek(fd, 0, SEEK_SET);
    NK_ASSERT(position == 0);
    check_entries(fd, size);
    (void)close(fd);
    return 0;
}
