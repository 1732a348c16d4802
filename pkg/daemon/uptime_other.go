//go:build !linux

package daemon

import "time"

// Uptime is nil, because no clock is known to include time spent suspended.
var Uptime func() time.Duration
