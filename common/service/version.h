#pragma once

/* Encodes releases as comparable integers. For example, 0.3.1 is 0x000301. */

#include "common/base/text.h"

#define NK_VERSION_UNKNOWN ((uint32_t)0)

/* The cluster version from which the commands, messages and files of 0.11.0 may be written. */
#define NK_VERSION_0_11    ((uint32_t)0x000b00)

/* Return the version of this program as a number and as a static string. */
uint32_t nk_version_current(void);
const char *nk_version_text(void);

/* Parses a version such as "0.3.1". Returns NK_VERSION_UNKNOWN if the text is malformed. */
uint32_t nk_version_parse(const char *text);
void nk_version_format(struct nk_text *out, uint32_t version);
