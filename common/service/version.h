#pragma once

/* A release as a number that can be compared: 0.3.1 is 0x000301. */

#include "common/base/text.h"

#define NK_VERSION_UNKNOWN ((uint32_t)0)

/* Returns the version of this program. */
uint32_t nk_version_own(void);

/* Of "0.3.1"; NK_VERSION_UNKNOWN: it is no such text. */
uint32_t nk_version_parse(const char *text);
void nk_version_add(struct nk_text *out, uint32_t version);
