#pragma once

/* Connects a load generator to the network and the clock. tests/bench also uses this file. */

#include "services/ctl/client/client.h"

struct loadgen;
struct loadgen_codec;
struct loadgen_protocol;

/* The caller initializes and owns all fields. */
struct ctl_load_driver {
    struct loadgen *generator;
    struct client_pool *pool;
    const struct loadgen_protocol *protocol;
    struct loadgen_codec *codec;
};

/* Sends the calls that are due, and waits up to 100 ms for one response. Stops the generator if the
 * process has been interrupted. Returns false when the run has finished. */
bool ctl_load_driver_step(struct ctl_load_driver *driver);

/* Returns the CPU time that all threads of this process have used. */
uint64_t ctl_cpu_time_us(void);
