package daemon

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strconv"
	"time"
)

// freezeDelay is the delay between a freeze request and the suspension, which lets the response be sent first.
const freezeDelay = 20 * time.Millisecond

// freeze suspends this process for d, after freezeDelay. A stopped process cannot resume itself, so a shell sends both
// SIGSTOP and SIGCONT.
func freeze(d time.Duration) error {
	if os.Getpid() == 1 { // The kernel would discard the signal.
		return errors.New("process 1 cannot be frozen: pause its container instead")
	}

	const script = "sleep $2; kill -STOP $1; sleep $3; kill -CONT $1"
	seconds := func(d time.Duration) string { return strconv.FormatFloat(d.Seconds(), 'f', 3, 64) }
	args := []string{"-c", script, "sh", strconv.Itoa(os.Getpid()), seconds(freezeDelay), seconds(d)}
	cmd := exec.Command("sh", args...) //nolint:noctx // it must outlive the request
	if err := cmd.Start(); err != nil {
		return fmt.Errorf("freeze this process: %w", err)
	}
	go func() { _ = cmd.Wait() }() // Reap the shell after the freeze.
	return nil
}
