package server

import (
	"cmp"
	"slices"
	"sync"
	"time"

	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/wire"
)

const (
	// freshAnswer is the maximum age of a monitor's last answer for proposals to prefer it.
	freshAnswer = 300 * time.Millisecond
	// electionTime is longer than an election of the monitors takes.
	electionTime = time.Second
)

// monitors holds the addresses for heartbeats, and how each monitor answered. The registry
// lists all monitors. The addresses of the flag -monitors are used at the first start, and
// while no leader answers at the registry's addresses.
type monitors struct {
	first   []string  // of -monitors
	changed wake.Bell // the registry has other monitors or users

	mu     sync.Mutex    // guards the fields below
	every  time.Duration // heartbeat interval
	listed []string      // the registry's list; replaced, never modified
	heard  map[string]heardMonitor
	bells  map[string]wake.Bell // send a heartbeat at once
}

type heardMonitor struct {
	at    time.Time
	leads bool
}

// newMonitors returns the addresses of -monitors, and those stored at the last run.
func newMonitors(first, listed []string) *monitors {
	return &monitors{
		first: first, listed: listed, changed: wake.NewBell(),
		heard: map[string]heardMonitor{}, bells: map[string]wake.Bell{},
	}
}

// list sets the registry's list. It ignores an empty one, which only an old record can have.
// every is the heartbeat interval.
func (m *monitors) list(addresses []string, every time.Duration) {
	next := slices.Compact(slices.Sorted(slices.Values(addresses)))
	next = next[:min(len(next), wire.MaxMonitors)]
	m.mu.Lock()
	defer m.mu.Unlock()
	m.every = every
	if len(next) == 0 || slices.Equal(next, m.listed) {
		return
	}
	m.listed = next
	m.changed.Ring()
}

// all returns the registry's addresses, followed by others of -monitors.
func (m *monitors) all() (all, listed []string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	all = slices.Clone(m.listed)
	for _, a := range m.first {
		if !slices.Contains(all, a) {
			all = append(all, a)
		}
	}
	return all, m.listed
}

// used returns true if heartbeats should go to an address now.
func (m *monitors) used(address string) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return slices.Contains(m.listed, address) || !slices.ContainsFunc(m.listed, func(a string) bool {
		h := m.heard[a]
		return h.leads && time.Since(h.at) < electionTime+m.every
	})
}

// inUse returns the number of addresses that get heartbeats now.
func (m *monitors) inUse() int {
	all, _ := m.all()
	return len(slices.DeleteFunc(all, func(a string) bool { return !m.used(a) }))
}

// answered records an answer, and whether the monitor leads.
func (m *monitors) answered(address string, leads bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.heard[address] = heardMonitor{time.Now(), leads}
}

// inOrder returns the monitors in the order for proposals: the leader first, silent ones last.
func (m *monitors) inOrder() []string {
	all, _ := m.all()
	m.mu.Lock()
	defer m.mu.Unlock()
	rank := func(address string) int {
		switch h := m.heard[address]; {
		case time.Since(h.at) > freshAnswer:
			return 2
		case h.leads:
			return 0
		}
		return 1
	}
	slices.SortStableFunc(all, func(a, b string) int { return cmp.Compare(rank(a), rank(b)) })
	return all
}

// begin returns a channel that asks for a heartbeat to an address at once.
func (m *monitors) begin(address string) <-chan struct{} {
	m.mu.Lock()
	defer m.mu.Unlock()
	bell := wake.NewBell()
	m.bells[address] = bell
	return bell
}

// forget drops the state of an unused address.
func (m *monitors) forget(address string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	delete(m.bells, address)
	delete(m.heard, address)
}

// heartbeatNow asks for a heartbeat to every monitor at once.
func (m *monitors) heartbeatNow() {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, c := range m.bells {
		c.Ring()
	}
}
