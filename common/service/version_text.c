/* This is the only file that depends on the version number. The rolling upgrade test replaces it
 * in order to link a second set of programs. */

#include "common/service/version.h"

const char *nk_version_text(void)
{
    return NK_BUILD_VERSION;
}

const char *nk_version_oldest_text(void)
{
    return NK_OLDEST_VERSION;
}
