//go:build linux || darwin

package norikv

import (
	"time"

	"golang.org/x/sys/unix"
)

// uptime reads a monotonic clock that advances while the machine is suspended, which the clock of
// package time does not.
func uptime() time.Duration {
	var now unix.Timespec
	if err := unix.ClockGettime(uptimeClock, &now); err != nil {
		panic(err)
	}
	return time.Duration(now.Nano())
}
