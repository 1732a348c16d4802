//go:build !linux

package daemon

import "time"

// SetTimerSlack is a no-op, because timer slack is specific to Linux.
func SetTimerSlack(time.Duration) {}
