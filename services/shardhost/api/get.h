#pragma once

/* Gets, and probes of whether a shard answers. */

#include "services/shardhost/replica/replica.h"

/* Carries out a get or a probe on a shard that leads, and answers it now or later. */
void get_serve(const struct request *get);
