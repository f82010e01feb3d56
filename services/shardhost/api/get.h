#pragma once

/* Serves gets, and the probes that check whether a shard is available. */

#include "services/shardhost/replica/replica.h"

/* Executes a get or a probe. The response may be sent after the function returns. */
void get_serve(const struct request *get);
