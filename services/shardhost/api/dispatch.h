#pragma once

/* Decodes request batches from gateways and routes each request to its handler. Every request
 * receives exactly one response, unless it is canceled or its deadline expires first. */

#include "services/shardhost/replica/replica.h"

void dispatch_frame(struct host *host, nk_peer from, struct nk_bytes frame);

/* Resumes the requests that have finished waiting (work_queues.h). */
void dispatch_resume(struct host *host);

/* Serves the requests that wait in the queues of their tenants (scheduler.h), and proposes the
 * steps of deletions. Returns whether there were any, in which case there may be new records for
 * the next group commit. */
bool dispatch_resume_tenants(struct host *host);

/* Returns 0 if dispatch_resume_tenants must be called again at once, and otherwise UINT64_MAX. */
uint64_t dispatch_next_us(const struct host *host);
