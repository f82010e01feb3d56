#pragma once

/* The protocols that only the benchmarks need. They differ from loadgen_norikv_protocol in the
 * system that they address or in the meaning of a scan. */

#include "services/ctl/loadgen/loadgen.h"

/* Sends batches as transactions without conditions, and gets and scans as linearizable ranges. */
extern const struct loadgen_protocol etcd_protocol;

/* A scan lists the keys that differ from its start key only in the last `list_digits` digits.
 * `list_offset` is first added to the number of that key. */
extern uint32_t list_digits;
extern uint32_t list_offset;
extern const struct loadgen_protocol norikv_list_protocol;
extern const struct loadgen_protocol etcd_list_protocol;

/* A scan reads the next page of all keys, and starts again after the last page. The position is
 * global, so the protocol is meant for one caller. */
extern const struct loadgen_protocol norikv_full_scan_protocol;
