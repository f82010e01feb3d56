/* Writes one line of JSON or text per event:
 *
 *   {"timestamp":"2025-03-01T12:00:00.123Z","level":"INFO","target":"gateway","message":
 *    "listening","fields":{"address":"0.0.0.0:7447","attempt":1}}
 *   2025-03-01T12:00:00.123Z INFO  gateway: listening address="0.0.0.0:7447" attempt=1
 *
 * Several processes share one stderr, so each line is written with a single write(2) of at most
 * PIPE_BUF bytes, which the kernel performs atomically. Strings are truncated individually so that
 * the line remains valid JSON.
 *
 * Logging must not block for long. Setting O_NONBLOCK would affect every process that shares the
 * descriptor, so each write is preceded by poll(2) instead. A writable pipe has space for PIPE_BUF
 * bytes, so the write can block only if another process fills that space between the two calls. */

#include "env_posix.h"

#include <errno.h>
#include <limits.h>
#include <poll.h>
#include <stdio.h>
#include <time.h>
#include <unistd.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"
#include "common/base/utf8.h"
#include "common/service/mutex.h"

#define LINE_BYTES_MAX   ((size_t)PIPE_BUF)

/* The limit for the message and for each value, after escaping. */
#define TEXT_BYTES_MAX   ((size_t)1024)
#define NAME_BYTES_MAX   ((size_t)64)

/* The limit for one field, including punctuation. */
#define FIELD_BYTES_MAX  (NAME_BYTES_MAX + TEXT_BYTES_MAX + 16)

/* The space reserved for the "cut" and "dropped" fields and the closing braces. */
#define ENDING_BYTES_MAX ((size_t)64)

struct env_posix_log {
    struct nk_clock clock;
    int fd;
    bool json;
    enum nk_log_level level_min;

    /* Serializes writes and protects the fields below. */
    struct nk_mutex lock;

    /* Whether the previous event was dropped. */
    bool stalled;

    /* The number of events dropped since the last successful write. */
    uint64_t dropped;
};

static void begin_line(struct env_posix_log *log, struct nk_text *line, enum nk_log_level level,
                       const char *target, const char *message);
static void add_name(const struct env_posix_log *log, struct nk_text *line, bool first,
                     const char *name);
static void add_time(struct nk_text *line, uint64_t wall_ms);
static void add_plain(struct nk_text *line, const char *string, size_t size_max);
static void add_quoted(struct nk_text *line, const char *string, size_t size_max);
static void write_line(struct env_posix_log *log, const struct nk_text *line);

static const char *const level_names[] = {[NK_LOG_DEBUG] = "DEBUG",
                                          [NK_LOG_INFO] = "INFO",
                                          [NK_LOG_WARN] = "WARN",
                                          [NK_LOG_ERROR] = "ERROR"};

void env_posix_log_open(const struct env_posix_log_options *options, struct env_posix_log **out_log)
{
    struct env_posix_log *log = nk_alloc_zero(1, sizeof *log);
    log->clock = env_posix_clock();
    log->fd = options->fd;
    log->json = options->json;
    log->level_min = options->level_min;
    nk_mutex_init(&log->lock);
    *out_log = log;
}

void env_posix_log_close(struct env_posix_log **log)
{
    if (log == NULL || *log == NULL) {
        return;
    }
    nk_mutex_deinit(&(*log)->lock);
    nk_free(*log);
    *log = NULL;
}

static void write_event(void *ctx, enum nk_log_level level, const char *target, const char *message,
                        const struct nk_log_field *fields, size_t field_count)
{
    struct env_posix_log *log = ctx;

    /* The extra byte is for the terminating NUL. */
    char memory[LINE_BYTES_MAX + 1];
    struct nk_text line;
    nk_text_init(&line, memory, sizeof memory);

    nk_mutex_lock(&log->lock);
    begin_line(log, &line, level, target, message);
    size_t i = 0;
    for (; i < field_count; i++) {
        if (LINE_BYTES_MAX - line.size < FIELD_BYTES_MAX + ENDING_BYTES_MAX) {
            break;
        }
        add_name(log, &line, i == 0, fields[i].name);
        if (fields[i].text != NULL) {
            add_quoted(&line, fields[i].text, TEXT_BYTES_MAX);
        } else {
            nk_text_add_u64(&line, fields[i].number);
        }
    }
    if (i < field_count) {
        /* Report the number of fields that did not fit. */
        add_name(log, &line, i == 0, "cut");
        nk_text_add_u64(&line, field_count - i);
    }
    if (log->dropped > 0) {
        add_name(log, &line, field_count == 0, "dropped");
        nk_text_add_u64(&line, log->dropped);
    }
    nk_text_add(&line, log->json ? "}}\n" : "\n");
    NK_ASSERT(!line.truncated);
    write_line(log, &line);
    nk_mutex_unlock(&log->lock);
}

struct nk_log env_posix_log(struct env_posix_log *log)
{
    static const struct nk_log_ops ops = {write_event};
    return (struct nk_log){&ops, log, log->level_min};
}

static void begin_line(struct env_posix_log *log, struct nk_text *line, enum nk_log_level level,
                       const char *target, const char *message)
{
    uint64_t now_ms = nk_wall_ms(&log->clock);
    if (log->json) {
        nk_text_add(line, "{\"timestamp\":\"");
        add_time(line, now_ms);
        nk_text_printf(line, "\",\"level\":\"%s\",\"target\":", level_names[level]);
        add_quoted(line, target, NAME_BYTES_MAX);
        nk_text_add(line, ",\"message\":");
        add_quoted(line, message, TEXT_BYTES_MAX);
        nk_text_add(line, ",\"fields\":{");
    } else {
        add_time(line, now_ms);
        nk_text_printf(line, " %s%s", level_names[level],
                       strlen(level_names[level]) == 4 ? "  " : " ");
        add_plain(line, target, NAME_BYTES_MAX);
        nk_text_add(line, ": ");
        add_plain(line, message, TEXT_BYTES_MAX);
    }
}

static void add_name(const struct env_posix_log *log, struct nk_text *line, bool first,
                     const char *name)
{
    if (log->json) {
        nk_text_add(line, first ? "" : ",");
        add_quoted(line, name, NAME_BYTES_MAX);
        nk_text_add(line, ":");
    } else {
        nk_text_add(line, " ");
        add_plain(line, name, NAME_BYTES_MAX);
        nk_text_add(line, "=");
    }
}

/* Appends an RFC 3339 timestamp in UTC with millisecond precision. */
static void add_time(struct nk_text *line, uint64_t wall_ms)
{
    time_t seconds = (time_t)(wall_ms / NK_MS_PER_SEC);
    struct tm date;
    char text[40];
    const struct tm *known = gmtime_r(&seconds, &date);
    NK_ASSERT(known != NULL);
    size_t size = strftime(text, sizeof text, "%Y-%m-%dT%H:%M:%S", &date);
    NK_ASSERT(size > 0);
    (void)snprintf(text + size, sizeof text - size, ".%03uZ", (unsigned)(wall_ms % NK_MS_PER_SEC));
    nk_text_add(line, text);
}

/* Appends at most `size_max` bytes of a constant string, without escaping. */
static void add_plain(struct nk_text *line, const char *string, size_t size_max)
{
    nk_text_add_bytes(line, nk_bytes_of(string, strnlen(string, size_max)));
}

/* Appends a JSON string of at most `size_max` bytes, including the quotes. A truncated string ends
 * with "...". Each byte that is not valid UTF-8 is replaced with U+FFFD. */
static void add_quoted(struct nk_text *line, const char *string, size_t size_max)
{
    static const char digits[] = "0123456789abcdef";
    size_t limit = line->size + size_max - strlen("...\"");
    nk_text_add(line, "\"");
    const uint8_t *at = (const uint8_t *)string;
    const uint8_t *end = at + strlen(string);
    while (at < end) {
        char escaped[8] = {'\\', 'u', '0', '0', digits[*at >> 4], digits[*at & 15], '\0'};
        struct nk_bytes sequence = nk_bytes_of(escaped, 6);
        uint32_t code_point;
        size_t size = nk_utf8_decode(nk_bytes_of(at, (size_t)(end - at)), &code_point);
        if (size == 0) {
            sequence = nk_bytes_of("\\ufffd", 6);
            size = 1;
        } else if (*at == '"' || *at == '\\') {
            escaped[1] = (char)*at;
            sequence.size = 2;
        } else if (code_point >= 0x20 && code_point != 0x7f) {
            sequence = nk_bytes_of(at, size);
        }
        if (sequence.size > limit - line->size) {
            nk_text_add(line, "...");
            break;
        }
        nk_text_add_bytes(line, sequence);
        at += size;
    }
    nk_text_add(line, "\"");
}

static void write_line(struct env_posix_log *log, const struct nk_text *line)
{
    struct pollfd wait = {.fd = log->fd, .events = POLLOUT};
    int ready;
    do {
        ready = poll(&wait, 1, log->stalled ? 0 : ENV_POSIX_LOG_WAIT_MS);
    } while (ready < 0 && errno == EINTR);
    log->stalled = ready <= 0 || (wait.revents & POLLOUT) == 0 ||
                   write(log->fd, line->data, line->size) != (ssize_t)line->size;
    log->dropped = log->stalled ? log->dropped + 1 : 0;
}
