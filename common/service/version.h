#pragma once

/* Encodes releases as comparable integers. For example, 0.3.1 is 0x000301. */

#include "common/base/text.h"

#define NK_VERSION_UNKNOWN ((uint32_t)0)

/* The cluster version from which the commands, messages and files of 0.13.0 may be written. */
#define NK_VERSION_0_13    ((uint32_t)0x000d00)

/* Return the version of this program as a number and as a static string. */
uint32_t nk_version_current(void);
const char *nk_version_text(void);

/* Return the oldest cluster version at which this program accepts writes and runs beside other
 * releases, which is the previous minor release, as a number and as a static string. */
uint32_t nk_version_oldest(void);
const char *nk_version_oldest_text(void);

/* Returns whether `cluster_version` is known and is below nk_version_oldest. This program cannot
 * write the formats of such a version, so the cluster is read-only until the version advances. */
bool nk_version_needs_migration(uint32_t cluster_version);

/* Parses a version such as "0.3.1". Returns NK_VERSION_UNKNOWN if the text is malformed. */
uint32_t nk_version_parse(const char *text);
void nk_version_format(struct nk_text *out, uint32_t version);
