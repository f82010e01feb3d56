#pragma once

#include <stdint.h>

/* Returns the time on the monotonic clock, by which norikvctl measures timeouts and deadlines. */
uint64_t ctl_now_us(void);

/* Returns the time until `deadline_us`, rounded up to at least one millisecond. */
uint64_t ctl_remaining_ms(uint64_t deadline_us);
