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
	// maxResponseAge is how long after its last answer a monitor is preferred to silent ones.
	maxResponseAge = 300 * time.Millisecond
	// electionTimeout is longer than an election of the monitors takes.
	electionTimeout = time.Second
)

// monitorList holds the monitors' addresses, and how each monitor has answered. Its methods may be called
// concurrently.
//
// There are two sources of addresses. Those that the registry lists always get heartbeats. Other addresses of the
// flag --monitors get heartbeats only while no leader answers at a listed one. That is so at the first start, and
// when the monitors have moved while this node was away.
type monitorList struct {
	fromFlag []string
	// changed wakes [node.sendHeartbeats], because the registry has other monitors, users or level.
	changed wake.Notifier

	mu        sync.Mutex                 // guards the fields below
	interval  time.Duration              // between two heartbeats
	listed    []string                   // the registry's addresses; replaced, never modified
	responses map[string]monitorResponse // the last answer from each address
	notifiers map[string]wake.Notifier   // wake the heartbeat loop of each address
}

// monitorResponse says when a monitor answered a heartbeat, and whether it was the leader.
type monitorResponse struct {
	at    time.Time
	leads bool
}

// newMonitorList returns a list with the addresses of the flag --monitors, and those that the registry listed at the
// last run.
func newMonitorList(fromFlag, listed []string) *monitorList {
	return &monitorList{
		fromFlag:  fromFlag,
		listed:    listed,
		changed:   wake.NewNotifier(),
		responses: map[string]monitorResponse{},
		notifiers: map[string]wake.Notifier{},
	}
}

// setListed stores the registry's addresses and its heartbeat interval. It ignores an empty list, which only an old
// state of the registry can have.
func (m *monitorList) setListed(addresses []string, interval time.Duration) {
	next := slices.Compact(slices.Sorted(slices.Values(addresses)))
	next = next[:min(len(next), wire.MaxMonitors)]
	m.mu.Lock()
	defer m.mu.Unlock()
	m.interval = interval
	if len(next) == 0 || slices.Equal(next, m.listed) {
		return
	}
	m.listed = next
	m.changed.Notify()
}

// all returns the registry's addresses followed by the other ones of --monitors, and also the registry's alone. The
// caller may modify only the first slice.
func (m *monitorList) all() (all, listed []string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	all = slices.Clone(m.listed)
	for _, a := range m.fromFlag {
		if !slices.Contains(all, a) {
			all = append(all, a)
		}
	}
	return all, m.listed
}

// isUsed reports whether an address should get heartbeats now.
func (m *monitorList) isUsed(address string) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	leadsNow := func(listed string) bool {
		response := m.responses[listed]
		return response.leads && time.Since(response.at) < electionTimeout+m.interval
	}
	return slices.Contains(m.listed, address) || !slices.ContainsFunc(m.listed, leadsNow)
}

// countUsed returns the number of addresses that get heartbeats now.
func (m *monitorList) countUsed() int {
	all, _ := m.all()
	return len(slices.DeleteFunc(all, func(a string) bool { return !m.isUsed(a) }))
}

// recordResponse notes that a monitor has just answered a heartbeat, and whether it leads.
func (m *monitorList) recordResponse(address string, leads bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.responses[address] = monitorResponse{time.Now(), leads}
}

// byPreference returns all addresses in the order in which a request should try them: the leader, then the other
// monitors that answer, then the silent ones.
func (m *monitorList) byPreference() []string {
	all, _ := m.all()
	m.mu.Lock()
	defer m.mu.Unlock()
	rank := func(address string) int {
		switch response := m.responses[address]; {
		case time.Since(response.at) > maxResponseAge:
			return 2
		case response.leads:
			return 0
		}
		return 1
	}
	slices.SortStableFunc(all, func(a, b string) int { return cmp.Compare(rank(a), rank(b)) })
	return all
}

// register returns the channel on which [monitorList.heartbeatNow] wakes the heartbeat loop of an address.
func (m *monitorList) register(address string) <-chan struct{} {
	m.mu.Lock()
	defer m.mu.Unlock()
	notifier := wake.NewNotifier()
	m.notifiers[address] = notifier
	return notifier
}

// unregister drops the state of an address whose heartbeat loop has ended.
func (m *monitorList) unregister(address string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	delete(m.notifiers, address)
	delete(m.responses, address)
}

// heartbeatNow wakes all heartbeat loops. They may send the cached heartbeat, so call [node.heartbeatNow] instead
// after a change of the node's state.
func (m *monitorList) heartbeatNow() {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, notifier := range m.notifiers {
		notifier.Notify()
	}
}
