//go:build !linux

package daemon

import "time"

// SetTimerSlack does nothing: only Linux has a timer slack.
func SetTimerSlack(time.Duration) {}
