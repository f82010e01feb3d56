#pragma once

/* Reads lines, or other pieces of bounded length, from a file descriptor. */

#include "common/base/buf.h"

struct ctl_lines {
    int fd;
    size_t line_bytes_max;

    /* The number of the line that was returned last, counting from 1. */
    uint64_t number;

    /* The number of bytes in the lines that have been returned, including their newlines. */
    uint64_t consumed_bytes;

    /* If set, this function is called before a read that would wait for slow input. If it returns
     * false, the read fails with EINTR. */
    bool (*on_idle)(void *ctx);
    void *ctx;

    /* The input that has been read. The next line starts at `position`. */
    struct nk_buf buffer;
    size_t position;
    bool at_end;
};

enum ctl_line_result {
    CTL_LINE_OK,
    CTL_LINE_END,
    /* Line `number + 1` exceeds the limit. */
    CTL_LINE_TOO_LONG,
    /* The read failed or was interrupted by a signal, and errno is set. It may be repeated. */
    CTL_LINE_ERROR,
};

void ctl_lines_init(struct ctl_lines *lines, int fd, size_t line_bytes_max);
void ctl_lines_deinit(struct ctl_lines *lines);

/* Sets *out_line to the next line without its newline. The line is valid until the next call. The
 * last line need not end with a newline. */
enum ctl_line_result ctl_lines_next(struct ctl_lines *lines, struct nk_bytes *out_line);

/* Returns the input that has been read but not consumed. It is valid until the next read. */
struct nk_bytes ctl_lines_buffered(const struct ctl_lines *lines);

/* Extends the buffered input. Returns CTL_LINE_TOO_LONG if it already exceeds the limit for a
 * line. */
enum ctl_line_result ctl_lines_read_more(struct ctl_lines *lines);

/* Consumes `size` bytes of the buffered input, without counting lines. */
void ctl_lines_consume(struct ctl_lines *lines, size_t size);
