//go:build !linux

package program

import "time"

// Start always fails, because only Linux has subreapers.
func (Command) Start(time.Time, ...string) (Run, error) { return nil, errUnsupported }

// ShimMain always fails, because only Linux has subreapers.
func ShimMain([]string) int { return ExitCannotRun }
