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

// lagging is a registry that has won an election and has not applied its log
// yet.
type lagging struct {
	mu    sync.Mutex // guards the fields below
	other string     // monitor that leads, if it is not this one
	state registry.Registry
	leads bool
}

func (l *lagging) State() registry.Registry {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.state
}

func (l *lagging) Leader() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.leads
}

func (l *lagging) LeaderName() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return cmp.Or(l.other, "m1")
}

func (l *lagging) ledBy(other string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.other = other
}

func (l *lagging) catchUp(epoch protocol.Epoch) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.state, l.leads = at(epoch), true
}

func (l *lagging) Apply(context.Context, registry.Command) (registry.Registry, error) {
	return l.State(), nil
}

func (l *lagging) HandOver(context.Context, string) error { return nil }

func (l *lagging) Informed() bool { return false }

func (l *lagging) Term() uint64 { return 2 }

// alone is the membership of a single monitor.
type alone struct{}

func (alone) Views(leader string) []wire.MonitorView {
	return []wire.MonitorView{{Name: "m1", Leader: leader == "m1", Reachable: true}}
}

func (alone) Addresses() []string { return nil }

func (alone) Voter() bool { return true }

func (alone) Waiting() string { return "" }

func (alone) AskHears(context.Context, func(string, map[string]time.Duration)) {}

func at(epoch protocol.Epoch) registry.Registry {
	return registry.Registry{
		Cluster: "c", Settings: protocol.DefaultSettings(),
		Maps: map[protocol.MapID]protocol.MapConfig{0: {Epoch: epoch, Version: protocol.Version(epoch)}},
	}
}
