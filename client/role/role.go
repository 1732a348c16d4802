// Package role runs a command whenever the role of a node changes: client -on-role.
//
// It asks the node, not the monitors. A node confirms each answer with the other copies of the map. So the
// role is right while no monitor runs, and a primary that is cut off loses it without any message.
package role

import (
	"context"
	"fmt"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"understudy.example/client/program"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
)

const (
	// DefaultLimit is the usual [Options].Limit.
	DefaultLimit = time.Minute
	// outdatedLimit is how long a run may go on after the role has changed again.
	outdatedLimit = 5 * time.Second
	// The pause after a failed run doubles from firstPause up to maxPause.
	firstPause = time.Second
	maxPause   = 30 * time.Second
)

// Options describe a node and its command.
type Options struct {
	Node     string
	Address  string // of the node; empty: the monitors tell it
	Map      string // its name
	Monitors []string
	Limit    time.Duration // of a run: then it gets SIGTERM

	HTTP  *http.Client
	Start program.Start
	Say   func(notice string) // may be called concurrently
}

// state is a role, and how it came about. It is not modified.
type state struct {
	role   protocol.Role
	event  string // start or role-change
	detail string
}

// newest passes the role from the goroutine that asks the node to the one that runs the command.
type newest struct {
	atomic.Pointer[state]
	changed wake.Bell
}

// Run runs the command for the present role and after each change, until ctx ends. It returns an error only
// before the first run: if the cluster has no such node or map, or refuses this user.
func Run(ctx context.Context, o Options) error {
	w := &watcher{Options: o, address: o.Address, now: &newest{changed: wake.NewBell()}}
	if err := w.begin(ctx); err != nil {
		return err
	}
	var watching sync.WaitGroup
	defer watching.Wait()
	watching.Go(func() { w.watch(ctx) })
	var applied protocol.Role // by the last run; empty: it has failed, or there was none
	var retry <-chan time.Time
	for pause := firstPause; ; {
		select {
		case <-w.now.changed:
			pause = firstPause
		case <-retry:
		case <-ctx.Done():
		}
		if ctx.Err() != nil {
			return nil
		}
		s := w.now.Load()
		if s.role == applied {
			continue
		}
		err := o.run(ctx, s, w.now)
		applied, retry = s.role, nil
		switch {
		case err == nil:
			o.Say(fmt.Sprintf("the command for the role %s has succeeded", s.role))
		case ctx.Err() != nil || w.now.Load() != s:
			applied = ""
			o.Say(fmt.Sprintf("the command for the role %s has failed: %v", s.role, err))
		default:
			o.Say(fmt.Sprintf("the command for the role %s has failed: %v; it runs again in %s", s.role, err, pause))
			applied, retry, pause = "", time.After(pause), min(2*pause, maxPause)
		}
		if w.now.Load() != s { // the run has taken the ring
			w.now.changed.Ring()
		}
	}
}

// run runs the command once. It does not end a run at once for a newer role: that could leave a
// service half started.
func (o Options) run(ctx context.Context, s *state, now *newest) error {
	end, why := time.Now().Add(o.Limit), fmt.Sprintf("it took more than %s (-timeout)", o.Limit)
	run, err := o.Start(end.Add(program.Grace), "UNDERSTUDY_ROLE="+string(s.role),
		"UNDERSTUDY_EVENT="+s.event, "UNDERSTUDY_MAP="+o.Map, "UNDERSTUDY_NODE="+o.Node, "UNDERSTUDY_DETAIL="+s.detail)
	if err != nil {
		return err
	}
	for time.Now().Before(end) {
		select {
		case code := <-run.Done():
			if code != 0 {
				return fmt.Errorf("exit code %d", code)
			}
			return nil
		case <-time.After(time.Until(end)):
		case <-ctx.Done():
			end, why = time.Now(), "this process ends"
		case <-now.changed:
			if sooner := time.Now().Add(outdatedLimit); now.Load() != s && sooner.Before(end) {
				end, why = sooner, fmt.Sprintf("the role changed %s ago", outdatedLimit)
			}
		}
	}
	run.Terminate()
	run.KillAt(time.Now().Add(program.Grace))
	<-run.Done()
	return fmt.Errorf("it was ended, because %s", why)
}
