#pragma once

#include <stdint.h>

/* Returns the time on the monotonic clock, by which norikvctl measures timeouts and deadlines. */
uint64_t ctl_now_us(void);
