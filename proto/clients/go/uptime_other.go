//go:build !linux && !darwin

package norikv

import "time"

var processStart = time.Now()

// uptime reads Go's monotonic clock. On Windows, it advances while the machine is suspended.
func uptime() time.Duration { return time.Since(processStart) }
