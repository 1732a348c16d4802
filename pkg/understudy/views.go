package understudy

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"sync"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/reroute"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

// views are what the monitors have said of each map's primary.
type views struct {
	monitors []string
	log      zerolog.Logger
	changed  wake.Signal // there may be a newer view of a map

	mu      sync.Mutex // guards the fields below
	cluster string     // "" until a monitor has named a primary
	known   map[protocol.MapID]wire.PrimaryEvent
	source  string                  // the monitor whose events arrive; "": none
	missing error                   // the last monitor asked, and why it does not answer; nil: one does
	shown   map[protocol.MapID]bool // maps that any monitor has named: a user may not see all
}

func newViews(monitors []string, log zerolog.Logger) *views {
	return &views{monitors: monitors, log: log, known: map[protocol.MapID]wire.PrimaryEvent{}, shown: map[protocol.MapID]bool{}}
}

// of returns what is known of a map, and a channel that is closed when there may be more to know.
func (v *views) of(id protocol.MapID) (reroute.View, <-chan struct{}) {
	changed := v.changed.Next() // before the state is read, so that no change is missed
	v.mu.Lock()
	defer v.mu.Unlock()
	now := reroute.View{Primary: v.known[id], Monitors: v.monitors}
	if now.Primary.Dropped {
		now.Refused = "the map " + now.Primary.MapName + " was dropped"
	} else if err := v.refuses(id); err != nil {
		now.Refused = err.Error()
	}
	return now, changed
}

// refusal returns why this client has no access to a map, or nil.
func (v *views) refusal(id protocol.MapID) error {
	v.mu.Lock()
	defer v.mu.Unlock()
	return v.refuses(id)
}

// refuses is refusal with mu held. Monitors name the default map first, unless the user may not
// see it. For the others, [Client.Map] has asked.
func (v *views) refuses(id protocol.MapID) error {
	switch {
	case problem.CodeOf(v.missing) == problem.Unauthenticated:
		return problem.Errorf(problem.Unauthenticated, "%s", v.missing)
	case id == protocol.DefaultMap && len(v.shown) > 0 && !v.shown[id]:
		return problem.Errorf(problem.Forbidden, "this user has no right for the map %s: use another one with Map", protocol.DefaultMapName)
	}
	return nil
}

// trouble returns why no monitor answers, or nil.
func (v *views) trouble() error {
	v.mu.Lock()
	defer v.mu.Unlock()
	return v.missing
}

// followed returns the monitor whose events arrive, or "".
func (v *views) followed() string {
	v.mu.Lock()
	defer v.mu.Unlock()
	return v.source
}

// adrift is how long the primary may not be found with what one monitor says until another one is asked.
const adrift = 500 * time.Millisecond

var errAdrift = errors.New("what it says does not lead to the primary")

// follow has a monitor tell of all changes until ctx ends. found returns false while the primary of the
// default map is looked for.
func (v *views) follow(ctx context.Context, client *http.Client, found func() bool) {
	var foundAt time.Time // with what this monitor says; zero: it was not asked yet
	f := web.EventStream{HTTP: client, Monitors: v.monitors}
	f.Take = func(monitor string, e web.Event) error {
		if e.Name == wire.EventPrimary {
			if err := v.hear(monitor, e.Data); err != nil {
				return err
			}
		}
		switch now := time.Now(); {
		case foundAt.IsZero() || found():
			foundAt = now
		case len(v.monitors) > 1 && now.Sub(foundAt) >= adrift:
			return errAdrift
		}
		return nil
	}
	f.Lost = func(monitor string, why error) error {
		foundAt = time.Time{}
		v.lost(fmt.Errorf("%s: %w", monitor, why))
		v.log.Info().Str("monitor", monitor).Err(why).Msg("monitor lost")
		return nil
	}
	_ = f.Run(ctx) // it ends with ctx
}

// hear takes an event about a primary.
func (v *views) hear(monitor string, data []byte) error {
	var e wire.PrimaryEvent
	if err := json.Unmarshal(data, &e); err != nil {
		return fmt.Errorf("read an event: %w", err)
	}
	news, err := v.take(monitor, e)
	if news {
		v.log.Info().Str("map", e.MapName).Str("primary", e.Name).Str("address", e.Address).Uint64("epoch", uint64(e.Epoch)).
			Str("monitor", monitor).Msg("primary learnt")
	}
	return err
}

// take notes what a monitor says of a primary, and reports whether it is news. One that lags
// behind what is known already says nothing new. Another cluster than the first that had a
// primary is refused: the revisions of this client mean nothing there. Monitors that have
// lost their registry are of a new cluster, without a primary, until they are given the old
// one back.
func (v *views) take(monitor string, e wire.PrimaryEvent) (news bool, err error) {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.shown[e.Map], v.source = true, monitor
	if e.Cluster == "" || e.Name == "" && e.Epoch == 0 && !e.Dropped {
		v.note(nil) // a registry that is empty says nothing of the cluster
		return false, nil
	}
	if v.cluster != "" && e.Cluster != v.cluster {
		return false, fmt.Errorf("the monitor at %s is of cluster %q, and this client of cluster %q", monitor, e.Cluster, v.cluster)
	}
	v.cluster = e.Cluster
	v.note(nil)
	if old := v.known[e.Map]; e == old || old.Dropped || !e.Dropped && (e.Epoch < old.Epoch || e.Version < old.Version) {
		return false, nil
	}
	v.known[e.Map] = e
	v.changed.Send()
	return true, nil
}

// lost notes that a monitor's events have ended, or were not to be had.
func (v *views) lost(why error) {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.source = ""
	v.note(why)
}

// note sets why no monitor answers. No request waits if the reason is a wrong password. mu is held.
func (v *views) note(missing error) {
	before := problem.CodeOf(v.missing)
	if v.missing = missing; problem.CodeOf(missing) != before {
		v.changed.Send()
	}
}
