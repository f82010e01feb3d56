#include "services/ctl/lines.h"

#include <errno.h>
#include <poll.h>
#include <unistd.h>

#include "common/base/units.h"

#define READ_BYTES ((size_t)(256 * NK_KIB))
#define IDLE_MS    100

void ctl_lines_init(struct ctl_lines *lines, int fd, size_t line_bytes_max)
{
    *lines = (struct ctl_lines){.fd = fd, .line_bytes_max = line_bytes_max};
    nk_buf_reserve(&lines->buffer, READ_BYTES);
}

void ctl_lines_deinit(struct ctl_lines *lines)
{
    nk_buf_deinit(&lines->buffer);
}

/* Calls `on_idle` unless input arrives soon. Returns false and sets errno after an interruption. */
static bool report_idle_input(const struct ctl_lines *lines)
{
    int ready = poll(&(struct pollfd){.fd = lines->fd, .events = POLLIN}, 1, IDLE_MS);
    if (ready == 0 && !lines->on_idle(lines->ctx)) {
        errno = EINTR;
        return false;
    }
    return ready >= 0;
}

/* Discards the lines that have been returned, and reads more input. */
static bool refill_buffer(struct ctl_lines *lines)
{
    struct nk_buf *buffer = &lines->buffer;
    if (lines->position > 0) {
        buffer->size -= lines->position;
        memmove(buffer->data, buffer->data + lines->position, buffer->size);
        lines->position = 0;
    }
    nk_buf_reserve(buffer, READ_BYTES);
    if (lines->on_idle != NULL && !report_idle_input(lines)) {
        return false;
    }
    ssize_t size = read(lines->fd, buffer->data + buffer->size, READ_BYTES);
    if (size < 0) {
        return false;
    }
    buffer->size += (size_t)size;
    lines->at_end = size == 0;
    return true;
}

struct nk_bytes ctl_lines_buffered(const struct ctl_lines *lines)
{
    return nk_bytes_of(lines->buffer.data + lines->position, lines->buffer.size - lines->position);
}

enum ctl_line_result ctl_lines_read_more(struct ctl_lines *lines)
{
    if (ctl_lines_buffered(lines).size > lines->line_bytes_max) {
        return CTL_LINE_TOO_LONG;
    }
    if (!lines->at_end && !refill_buffer(lines)) {
        return CTL_LINE_ERROR;
    }
    return lines->at_end ? CTL_LINE_END : CTL_LINE_OK;
}

void ctl_lines_consume(struct ctl_lines *lines, size_t size)
{
    lines->position += size;
    lines->consumed_bytes += size;
}

enum ctl_line_result ctl_lines_next(struct ctl_lines *lines, struct nk_bytes *out_line)
{
    for (size_t searched = 0;;) {
        const uint8_t *start = lines->buffer.data + lines->position;
        size_t available = lines->buffer.size - lines->position;
        const uint8_t *newline = memchr(start + searched, '\n', available - searched);
        size_t size = newline != NULL ? (size_t)(newline - start) : available;
        if (size > lines->line_bytes_max) {
            return CTL_LINE_TOO_LONG;
        }
        if (newline != NULL || (lines->at_end && size > 0)) {
            *out_line = nk_bytes_of(start, size);
            ctl_lines_consume(lines, size + (newline != NULL));
            lines->number++;
            return CTL_LINE_OK;
        }
        if (lines->at_end) {
            return CTL_LINE_END;
        }
        if (!refill_buffer(lines)) {
            return CTL_LINE_ERROR;
        }
        searched = available;
    }
}
