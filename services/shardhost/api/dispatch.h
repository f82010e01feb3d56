#pragma once

/* Frames from gateways: batches of requests, each of which is answered exactly once, unless its
 * caller cancels it or its deadline passes first. */

#include "services/shardhost/replica/replica.h"

void dispatch_frame(struct host *host, nk_peer from, struct nk_bytes frame);

/* Goes on with requests that waited and are in host->ready. */
void dispatch_resume(struct host *host);
