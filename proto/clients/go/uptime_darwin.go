package norikv

import "golang.org/x/sys/unix"

// Unlike its Linux namesake, this clock advances while the machine is asleep.
const uptimeClock = unix.CLOCK_MONOTONIC_RAW
