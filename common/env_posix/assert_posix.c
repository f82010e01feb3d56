/* Handles a failed assertion by writing a JSON log line to stderr and aborting. It does not use the
 * logger or the allocator, because their state may be corrupt. */

#include "common/base/assert.h"

#include <stdio.h>
#include <stdlib.h>
#include <time.h>

/* Escapes quotes and backslashes, which occur in conditions that contain string literals. */
static void escape_json(const char *text, char *out, size_t size)
{
    size_t used = 0;
    for (; *text != '\0' && used + 3 < size; text++) {
        if (*text == '"' || *text == '\\') {
            out[used++] = '\\';
        }
        out[used++] = *text;
    }
    out[used] = '\0';
}

_Noreturn void nk_assert_fail(const char *condition, const char *file, int line, const char *func)
{
    char escaped[512];
    escape_json(condition, escaped, sizeof escaped);
    struct timespec now = {0};
    struct tm date = {0};
    char seconds[32] = "";
    (void)clock_gettime(CLOCK_REALTIME, &now);
    (void)gmtime_r(&now.tv_sec, &date);
    (void)strftime(seconds, sizeof seconds, "%Y-%m-%dT%H:%M:%S", &date);
    (void)fprintf(stderr,
                  "{\"timestamp\":\"%s.%03ldZ\",\"level\":\"ERROR\",\"target\":\"assert\","
                  "\"message\":\"assertion failed\",\"fields\":{\"condition\":\"%s\","
                  "\"file\":\"%s\",\"line\":%d,\"function\":\"%s\"}}\n",
                  seconds, now.tv_nsec / 1000000, escaped, file, line, func);
    abort();
}
