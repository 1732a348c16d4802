//go:build !linux

package program

import "time"

// Start always fails, because only Linux has subreapers.
func (Command) Start(time.Time, ...string) (Run, error) { return nil, errUnsupported }

// KeeperMain always fails, because only Linux has subreapers.
func KeeperMain([]string) int { return ExitCannotRun }
