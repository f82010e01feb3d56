#pragma once

/* Asks the user to confirm a destructive action. A command that has received --yes does not call
 * these functions. */

#define CTL_YES_HELP                                                                               \
    "  --yes             do not ask for confirmation; required without a terminal\n"

/* Returns whether standard input is a terminal. Otherwise, prints an error that states the
 * `consequence` of the action, which is a sentence, and asks for --yes. */
bool ctl_can_confirm(const char *command, const char *consequence);

/* Prints `question` and reads a line from the terminal. Prints an error and returns false unless
 * the line is "y" or "yes". */
bool ctl_confirm(const char *command, const char *question);
