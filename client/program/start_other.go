//go:build !linux

package program

import "time"

// Start fails: there is no subreaper here.
func (Command) Start(time.Time, ...string) (Run, error) { return nil, errUnsupported }

// Keep fails: there is no subreaper here.
func Keep([]string) int { return ExitCannotRun }
