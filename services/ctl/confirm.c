#include "services/ctl/confirm.h"

#include <stdio.h>
#include <strings.h>
#include <unistd.h>

#include "services/ctl/ctl.h"

bool ctl_can_confirm(const char *command, const char *consequence)
{
    bool is_terminal = isatty(STDIN_FILENO);
    if (!is_terminal) {
        (void)fprintf(stderr,
                      CTL_PROGRAM " %s: nothing was changed, because standard input is not a "
                                  "terminal; add --yes to confirm. %s\n",
                      command, consequence);
    }
    return is_terminal;
}

bool ctl_confirm(const char *command, const char *question)
{
    (void)fprintf(stderr, "%s [y/N] ", question);
    char answer[16];
    bool agreed = fgets(answer, sizeof answer, stdin) != NULL &&
                  (strcasecmp(answer, "y\n") == 0 || strcasecmp(answer, "yes\n") == 0);
    if (!agreed) {
        (void)ctl_fail(command, "canceled; nothing was changed");
    }
    return agreed;
}
