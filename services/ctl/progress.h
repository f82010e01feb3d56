#pragma once

/* Shows the progress of a long command on one line of standard error, if that is a terminal. */

#include <stdint.h>

struct ctl_progress {
    /* The word before the number of keys, such as "Exported". */
    const char *verb;
    bool enabled;
    bool visible;
    uint64_t started_us;
    uint64_t next_draw_us;
};

/* Set `prints_keys` if the command writes to standard output while it runs. The progress is then
 * not shown if standard output is a terminal, because the two would be interleaved. */
void ctl_progress_init(struct ctl_progress *progress, const char *verb, bool prints_keys);

/* Redraws the line, at most five times per second. `percent` is negative if it is unknown. */
void ctl_progress_update(struct ctl_progress *progress, uint64_t keys, int percent);

/* Returns whether the line should be redrawn now. A command that formats its own line then calls
 * ctl_progress_draw, and needs no `verb`. */
bool ctl_progress_is_due(const struct ctl_progress *progress);
void ctl_progress_draw(struct ctl_progress *progress, const char *line);

/* Erases the line. Call this function before printing a message and before exiting. */
void ctl_progress_clear(struct ctl_progress *progress);
