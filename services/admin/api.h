#pragma once

/* Requests of gateways (the methods of norikv.v1.Admin that are about backups and operations), and
 * of other admin processes.  Loop thread. */

#include "services/admin/state/context.h"

/* Takes a ShardRequests message.  False: it cannot be decoded. */
bool api_receive(struct admin *admin, nk_peer from, struct nk_bytes message);

/* Goes on with the requests that wait. */
void api_tick(struct admin *admin);

void api_close(struct admin *admin); /* no job is running */
