#pragma once

/* The short form of a cluster ID, with which a client names the cluster that it intends to reach.
 * It has eight bytes, because a salvage replaces the first four with a counter. */

#include <inttypes.h>
#include <stdio.h>

#include "common/base/codec.h"
#include "common/base/limits.h"

/* The gRPC metadata that carries the short ID. A gateway rejects a request for another cluster. */
#define NK_CLUSTER_METADATA_KEY "norikv-cluster"

/* The option of norikvctl that sets this metadata. */
#define NK_CLUSTER_OPTION       "--cluster"

/* The size of the short ID in hexadecimal, including the NUL. */
#define NK_SHORT_ID_SIZE        ((size_t)17)

/* Returns the short ID, which is 0 if the cluster is unknown. */
static inline uint64_t nk_short_id_of(const uint8_t cluster_id[static NK_CLUSTER_ID_BYTES])
{
    return __builtin_bswap64(nk_get_u64(cluster_id));
}

#define NK_CLUSTER_OPTION_SIZE (sizeof " " NK_CLUSTER_OPTION " " - 1 + NK_SHORT_ID_SIZE)

/* Formats the text that binds a recommended command to its cluster, including the leading space,
 * and returns `out`. */
static inline const char *nk_cluster_option(const uint8_t cluster_id[static NK_CLUSTER_ID_BYTES],
                                            char out[static NK_CLUSTER_OPTION_SIZE])
{
    (void)snprintf(out, NK_CLUSTER_OPTION_SIZE, " " NK_CLUSTER_OPTION " %016" PRIx64,
                   nk_short_id_of(cluster_id));
    return out;
}

/* Formats a short ID, and returns `out`. */
static inline char *nk_short_id_format(uint64_t short_id, char out[static NK_SHORT_ID_SIZE])
{
    (void)snprintf(out, NK_SHORT_ID_SIZE, "%016" PRIx64, short_id);
    return out;
}
