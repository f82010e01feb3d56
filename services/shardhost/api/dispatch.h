#pragma once

/* Decodes request batches from gateways and routes each request to its handler. Every request
 * receives exactly one response, unless it is canceled or its deadline expires first. */

#include "services/shardhost/replica/replica.h"

void dispatch_frame(struct host *host, nk_peer from, struct nk_bytes frame);

/* Resumes the requests that have finished waiting (work_queues.h). */
void dispatch_resume(struct host *host);
