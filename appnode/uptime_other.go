//go:build !linux

package main

import "time"

// uptime is nil, which selects Go's monotonic clock.
var uptime func() time.Duration
