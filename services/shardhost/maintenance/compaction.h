#pragma once

/* Background work of the trees: flushes, compactions, removal of files, in slices on the background
 * workers. */

#include "services/shardhost/replica/replica.h"

/* Begins what is due and for which a worker is free. */
void compaction_begin(struct host *host);

/* Once a second: lets trees that found no room on the disk try again. */
void compaction_retry(struct host *host);

/* Stops counting a replica that no longer serves as a reason for the disk to be full. */
void compaction_clear_disk_full(struct replica *replica);
