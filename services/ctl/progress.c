#include "services/ctl/progress.h"

#include <stdio.h>
#include <unistd.h>

#include "common/base/text.h"
#include "common/base/units.h"
#include "services/ctl/client/clock.h"

#define DRAW_INTERVAL_US (200 * NK_US_PER_MS)
#define ERASE_LINE       "\r\033[K"

void ctl_progress_init(struct ctl_progress *progress, const char *verb, bool prints_keys)
{
    *progress = (struct ctl_progress){
        .verb = verb,
        .enabled = isatty(STDERR_FILENO) && !(prints_keys && isatty(STDOUT_FILENO)),
        .started_us = ctl_now_us(),
    };
}

bool ctl_progress_is_due(const struct ctl_progress *progress)
{
    return progress->enabled && ctl_now_us() >= progress->next_draw_us;
}

void ctl_progress_draw(struct ctl_progress *progress, const char *line)
{
    progress->next_draw_us = ctl_now_us() + DRAW_INTERVAL_US;
    progress->visible = true;
    (void)fprintf(stderr, ERASE_LINE "%s", line);
}

void ctl_progress_update(struct ctl_progress *progress, uint64_t keys, int percent)
{
    if (!ctl_progress_is_due(progress)) {
        return;
    }
    char memory[128];
    struct nk_text line;
    nk_text_init(&line, memory, sizeof memory);
    nk_text_printf(&line, "%s %" PRIu64 " key%s", progress->verb, keys, keys == 1 ? "" : "s");
    if (percent >= 0) {
        nk_text_printf(&line, " (%d%%)", percent);
    }
    uint64_t elapsed_ms = (ctl_now_us() - progress->started_us) / NK_US_PER_MS;
    if (elapsed_ms >= NK_MS_PER_SEC) {
        nk_text_printf(&line, ", %" PRIu64 " keys/s", keys * NK_MS_PER_SEC / elapsed_ms);
    }
    ctl_progress_draw(progress, memory);
}

void ctl_progress_clear(struct ctl_progress *progress)
{
    if (progress->visible) {
        (void)fputs(ERASE_LINE, stderr);
        progress->visible = false;
    }
}
