package coordinator

import (
	"cmp"
	"context"
	"sync"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/wire"
)

// fakeStore is a store that has won an election but has not applied its log yet.
type fakeStore struct {
	mu          sync.Mutex // guards the fields below
	otherLeader string     // the leader, if it is another monitor
	state       registry.Registry
	isLeader    bool
}

func (f *fakeStore) State() registry.Registry {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.state
}

func (f *fakeStore) IsLeader() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.isLeader
}

func (f *fakeStore) LeaderName() string {
	f.mu.Lock()
	defer f.mu.Unlock()
	return cmp.Or(f.otherLeader, "m1")
}

func (f *fakeStore) setLeader(other string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.otherLeader = other
}

func (f *fakeStore) catchUp(epoch protocol.Epoch) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.state, f.isLeader = registryAt(epoch), true
}

func (f *fakeStore) Apply(context.Context, registry.Command) (registry.Registry, error) {
	return f.State(), nil
}

func (f *fakeStore) TransferLeadership(context.Context, string) error { return nil }

func (f *fakeStore) CaughtUpWithLeader() bool { return false }

func (f *fakeStore) Term() uint64 { return 2 }

// fakeMembership is the membership of a single monitor.
type fakeMembership struct{}

func (fakeMembership) Statuses(leader string) []wire.MonitorStatus {
	return []wire.MonitorStatus{{Name: "m1", Leader: leader == "m1", Reachable: true}}
}

func (fakeMembership) Addresses() []string { return nil }

func (fakeMembership) UnreachableFrom(string) map[string]protocol.Incarnation { return nil }

func (fakeMembership) ReportsOfSettled(time.Duration) []wire.MonitorReport { return nil }

func (fakeMembership) IsVoter() bool { return true }

func (fakeMembership) CheckListedByWitness() error { return nil }

func (fakeMembership) WitnessStatus() (wire.MonitorStatus, bool) { return wire.MonitorStatus{}, false }

func (fakeMembership) CheckJoined() error { return nil }

func (fakeMembership) CheckCanCommit(string) error { return nil }

func (fakeMembership) QueryHeartbeatAges(context.Context, func(string, map[string]time.Duration)) {}

func registryAt(epoch protocol.Epoch) registry.Registry {
	return registry.Registry{
		Cluster: "c", Settings: protocol.DefaultSettings(),
		Maps: map[protocol.MapID]protocol.MapConfig{0: {Epoch: epoch, Version: protocol.Version(epoch)}},
	}
}
