#pragma once

/* Reports the shardhost's usage to the disk's account (store/disk.h), and makes background work
 * release the obsolete files that it pins when the account needs their space. README.md, "Disk
 * space", describes the rule. All functions must be called on the event loop thread. */

#include <stdint.h>

struct host;

/* Reports the current usage. */
void disk_space_update(struct host *host);

/* Reports the usage, and makes one kind of background work yield if necessary. Returns the deadline
 * for the next call. */
uint64_t disk_space_tick(struct host *host);
