package server

import (
	"cmp"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/wire"
)

const (
	// maxResponseAge is how long after its last response a monitor is preferred over unresponsive ones.
	maxResponseAge = 300 * time.Millisecond
	// electionTimeout is an upper bound on the duration of a monitor election.
	electionTimeout = time.Second
)

// monitorList tracks the monitors' addresses and their latest responses. It is safe for concurrent use.
//
// Addresses come from two sources. Those listed in the registry always receive heartbeats. Additional seed addresses
// from --monitors receive them only while no leader responds at a listed address, as on first start or when the
// monitors have moved while this node was down.
type monitorList struct {
	seeds []string
	// changed wakes [heartbeatSender.Run] when the registry's monitors, users or feature level change.
	changed wake.Notifier
	// routeChanged is signaled when the monitors start or stop rejecting this node.
	routeChanged *wake.Signal

	// responsive counts the monitors that responded to the last heartbeat.
	responsive atomic.Int32
	// rejection is the monitors' most recent heartbeat rejection. It is cleared when the leader accepts a heartbeat.
	rejection atomic.Pointer[problem.Error]

	mu        sync.Mutex                 // guards the fields below
	interval  time.Duration              // heartbeat interval
	listed    []string                   // addresses from the registry; copy-on-write
	responses map[string]monitorResponse // last response from each address
	notifiers map[string]wake.Notifier   // wake each address's heartbeat loop
}

// monitorResponse records when a monitor responded to a heartbeat, and whether it was the leader.
type monitorResponse struct {
	at       time.Time
	isLeader bool
}

// newMonitorList returns a list of the addresses from --monitors and those that the registry listed in the previous
// run.
func newMonitorList(seeds, listed []string, routeChanged *wake.Signal) *monitorList {
	return &monitorList{
		seeds:        seeds,
		listed:       listed,
		changed:      wake.NewNotifier(),
		routeChanged: routeChanged,
		responses:    map[string]monitorResponse{},
		notifiers:    map[string]wake.Notifier{},
	}
}

// setListed stores the registry's addresses and heartbeat interval. It ignores an empty address list, which occurs only
// in old registry states.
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

// all returns the registry's addresses followed by the remaining --monitors addresses, and separately the registry's
// alone. The caller must not modify listed.
func (m *monitorList) all() (all, listed []string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	all = slices.Clone(m.listed)
	for _, a := range m.seeds {
		if !slices.Contains(all, a) {
			all = append(all, a)
		}
	}
	return all, m.listed
}

// toProbe returns the addresses that this node would need after a restart. It returns none while a monitor responds at an
// address that the registry does not list, as through NAT, because the listed one then need not work.
func (m *monitorList) toProbe() []string {
	m.mu.Lock()
	defer m.mu.Unlock()

	for address, response := range m.responses {
		if !slices.Contains(m.listed, address) && time.Since(response.at) < electionTimeout+m.interval {
			return nil
		}
	}
	return m.listed
}

// isActive reports whether address should currently receive heartbeats.
func (m *monitorList) isActive(address string) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	isCurrentLeader := func(listed string) bool {
		response := m.responses[listed]
		return response.isLeader && time.Since(response.at) < electionTimeout+m.interval
	}
	return slices.Contains(m.listed, address) || !slices.ContainsFunc(m.listed, isCurrentLeader)
}

// countActive returns the number of addresses that currently receive heartbeats.
func (m *monitorList) countActive() int {
	all, _ := m.all()
	return len(slices.DeleteFunc(all, func(a string) bool { return !m.isActive(a) }))
}

// recordResponse records that a monitor has just responded to a heartbeat, and whether it is the leader.
func (m *monitorList) recordResponse(address string, isLeader bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.responses[address] = monitorResponse{time.Now(), isLeader}
}

// byPreference returns all addresses in the order that a request should try them: the leader, other responsive
// monitors, and then unresponsive ones.
func (m *monitorList) byPreference() []string {
	all, _ := m.all()
	m.mu.Lock()
	defer m.mu.Unlock()
	rank := func(address string) int {
		switch response := m.responses[address]; {
		case time.Since(response.at) > maxResponseAge:
			return 2
		case response.isLeader:
			return 0
		}
		return 1
	}
	slices.SortStableFunc(all, func(a, b string) int { return cmp.Compare(rank(a), rank(b)) })
	return all
}

// register returns the channel on which [monitorList.heartbeatNow] wakes the heartbeat loop for address.
func (m *monitorList) register(address string) <-chan struct{} {
	m.mu.Lock()
	defer m.mu.Unlock()
	notifier := wake.NewNotifier()
	m.notifiers[address] = notifier
	return notifier
}

// unregister discards the state of an address whose heartbeat loop has exited.
func (m *monitorList) unregister(address string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	delete(m.notifiers, address)
	delete(m.responses, address)
}

// heartbeatNow wakes all heartbeat loops. They may send the cached heartbeat, so use [reporter.reportNow] instead if the
// node's state has changed.
func (m *monitorList) heartbeatNow() {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, notifier := range m.notifiers {
		notifier.Notify()
	}
}

// setRejection records why a monitor rejected a heartbeat. Pass nil when the leader accepts one.
func (m *monitorList) setRejection(reason *problem.Error) {
	if old := m.rejection.Swap(reason); (old == nil) != (reason == nil) {
		m.routeChanged.Broadcast()
	}
}
