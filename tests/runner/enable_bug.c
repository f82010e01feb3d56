/* Enables the injected bug that the environment variable NK_BUG names, before main runs. This file
 * is linked into the unit tests and the script runner, so that tests/sim/check_bugs.py can verify
 * that a test case fails with the bug. */

#include <stdio.h>
#include <stdlib.h>

#include "common/base/injected_bug.h"

#ifdef NK_INJECT_BUGS
__attribute__((constructor)) static void enable_bug_from_environment(void)
{
    const char *name = getenv("NK_BUG");
    if (name != NULL && !nk_inject_bug(name)) {
        (void)fprintf(stderr, "NK_BUG: unknown injected bug %s\n", name);
        exit(2);
    }
}
#endif
