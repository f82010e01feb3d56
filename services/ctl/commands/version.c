/* Implements "norikvctl version". */

#include <stdio.h>

#include "common/base/units.h"

#include "common/service/version.h"
#include "services/ctl/admin_call.h"

static const char help[] =
    "Usage: norikvctl version [--json]\n"
    "\n"
    "Print the version of norikvctl without contacting a node. This command is equivalent to\n"
    "the --version option. To see the version of the cluster, use the status command.\n"
    "\n" CTL_JSON_HELP "\n"
    "Examples:\n"
    "  norikvctl version\n";

enum ctl_exit ctl_print_version(int argc, char **argv)
{
    struct ctl_admin command = {.name = "version"};
    const struct ctl_option options[] = {CTL_COMMON_OPTIONS(&command.common)};
    if (ctl_admin_begin(&command, help, options, NK_COUNT_OF(options), argc, argv, 0, 0)) {
        (void)printf(command.common.json ? "{\"version\":\"%s\"}\n" : CTL_PROGRAM " %s\n",
                     nk_version_text());
    }
    return ctl_admin_end(&command);
}
