package orders

import (
	"context"
	"net/http"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/failover"
	"understudy.example/pkg/protocol/registry"
)

const (
	// followTimeout bounds the wait for the nodes to follow.
	followTimeout = 3 * time.Second
	// awaitPause is the time between two looks at what nodes report.
	awaitPause = 20 * time.Millisecond
)

// order is an order on its way to its answer.
type order struct {
	Options
	w      http.ResponseWriter
	r      *http.Request
	name   string // in the path: of a node, map, monitor or user
	by     string // the operator
	detail string // for the log
}

// flag returns true if the query has name=true.
func (o *order) flag(name string) bool { return o.r.URL.Query().Get(name) == "true" }

// propose lets the rules decide about a change of the registry, and applies it.
func (o *order) propose(ctx context.Context, decide func(m *failover.Monitor, now time.Time) (registry.Command, error)) (registry.Registry, error) {
	var cmd registry.Command
	var refusal error
	if err := o.Coordinator.Event(func(m *failover.Monitor, now time.Time) { cmd, refusal = decide(m, now) }); err != nil {
		return registry.Registry{}, err
	}
	if refusal != nil {
		return registry.Registry{}, refusal
	}
	return o.apply(ctx, cmd)
}

// apply changes the registry, and returns the new one.
func (o *order) apply(ctx context.Context, cmd registry.Command) (registry.Registry, error) {
	reg, err := o.Registry.Apply(ctx, cmd)
	if err == nil || problem.CodeOf(err) != "" {
		return reg, err
	}
	return reg, problem.Errorf(problem.Overloaded, "the registry did not apply the change: %v", err)
}

// await waits until done returns true. It runs done as an event of the rules, after each change of the
// registry or of a primary, and after each awaitPause. It returns false after limit, or when the
// monitor stops.
func (o *order) await(ctx context.Context, limit time.Duration, done func(m *failover.Monitor, now time.Time) bool) (is bool) {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	for {
		_, _, changed := o.Coordinator.Latest()
		err := o.Coordinator.Event(func(m *failover.Monitor, now time.Time) { is = done(m, now) })
		if is || err != nil {
			return is
		}
		select {
		case <-changed:
		case <-time.After(awaitPause):
		case <-ctx.Done():
			return false
		}
	}
}

// serves returns true if a map has a primary that serves in an epoch, or in a later one.
func (o *order) serves(id protocol.MapID, epoch protocol.Epoch) bool {
	primaries, _, _ := o.Coordinator.Latest()
	for _, p := range primaries {
		if p.Map == id {
			return p.Serving && p.Epoch >= epoch
		}
	}
	return false
}

func noNode(name string) error {
	return problem.Errorf(problem.NotFound, "no node is named %q", name)
}
