package proxywatch

import (
	"time"

	"understudy.example/pkg/sys/proxyunit"
	"understudy.example/pkg/transport/wire"
)

const (
	// maxFailures consecutive failures are a fault. They outlast a restart of the proxy, and its installation.
	maxFailures = 3
	// maxRestarts restarts are a fault, unless the proxy ran for stableTime in between.
	maxRestarts = 5
	stableTime  = time.Minute
)

// history turns the checks of one proxy into its state. It performs no I/O.
type history struct {
	isInstalled bool
	proxy       proxyunit.Proxy
	state       wire.ProxyState

	failures int // consecutive

	run      string // the process that responded last
	runSince time.Time
	restarts int
}

// countRestart records which process has responded. run is empty if none has.
func (h *history) countRestart(now time.Time, run string) {
	switch {
	case run == "":
	case run != h.run:
		if h.run != "" {
			h.restarts++
		}
		h.run = run
		h.runSince = now
	case now.Sub(h.runSince) >= stableTime:
		h.restarts = 0
	}
}

// pass records a successful check, in which the proxy has reported that it is serving, unused or rejecting. The proxy has
// already waited for those faults to last.
func (h *history) pass(reported wire.ProxyState) {
	h.failures = 0

	switch {
	case h.restarts >= maxRestarts:
		h.state = wire.ProxyRestarting
	case reported.IsFault():
		h.state = reported
	case !h.proxy.IsEnabled:
		h.state = wire.ProxyDisabled
	default:
		h.state = wire.ProxyServing
	}
}

// fail records a failed check, which shows the given fault.
func (h *history) fail(fault wire.ProxyState) {
	h.failures++
	if h.failures >= maxFailures {
		h.state = fault
	}
}

// excuse records a check that failed while the node could not read either. That neither raises a fault nor ends one.
func (h *history) excuse() {
	h.failures = 0
	if !h.state.IsFault() {
		h.state = wire.ProxyUnchecked
	}
}
