package hook

import (
	"context"
	"encoding/json"
	"errors"
	"io/fs"
	"slices"
	"sync"
	"time"

	"understudy.example/pkg/status/diagnose"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/wire"
)

const (
	// checkInterval is short enough to notice a fault that lasts only seconds at a time.
	checkInterval = time.Second
	// startDelay lets a restarted monitor learn the latest alert from its peers before it acts on the one in its file.
	startDelay = 5 * time.Second
	// maxAlertRetryDelay caps the backoff between deliveries of one alert.
	maxAlertRetryDelay = time.Minute
)

// AlertOptions configures [Alerts]. All fields are required.
type AlertOptions struct {
	Monitor string // this monitor's name
	// File in Files holds the latest alert across restarts.
	Files disk.FS
	File  string
	// Leader returns the leader's name, or "" if this monitor has no leader.
	Leader func() string
	// Peers returns the latest reports of the reachable monitors.
	Peers func() []wire.MonitorReport
	// Status returns the cluster's status.
	Status func() wire.Cluster
}

// Alerts sends the events "unhealthy" and "healthy" to a [Hook]. It is safe for concurrent use.
//
// The monitors must remember what the operator was last told, or a restart or an election would repeat one event and
// lose the other. The registry cannot hold that, because the loss of a quorum is itself worth an alert. Each monitor
// therefore keeps a [wire.Alert] in a file, and adopts any later one from its peers' reports, much as Alertmanager
// gossips its notification log. Monitors that cannot reach each other each send their own events.
type Alerts struct {
	hook    *Hook
	opts    AlertOptions
	changed wake.Signal // broadcast after each check and each delivery

	mu        sync.Mutex // guards the fields below
	debouncer debouncer
	cluster   string // the ID in the latest check
}

// NewAlerts returns the alerts for h, and reads their file. Call [Alerts.Run] to start them.
func NewAlerts(h *Hook, o AlertOptions) *Alerts {
	a := &Alerts{hook: h, opts: o, debouncer: debouncer{hooks: h.kinds()}}
	if err := a.load(); err != nil && !errors.Is(err, fs.ErrNotExist) {
		h.opts.Log.Warn().Err(err).Msg("failed to read the latest alert, which may be redelivered")
	}
	return a
}

// Latest returns the alert for this monitor's report to its peers, or nil if it has no hook.
func (a *Alerts) Latest() *wire.Alert {
	a.mu.Lock()
	defer a.mu.Unlock()

	if len(a.debouncer.hooks) == 0 {
		return nil
	}
	return new(a.debouncer.alert)
}

// Run checks the cluster's health until ctx is done. It must be called exactly once, and always returns nil.
func (a *Alerts) Run(ctx context.Context) error {
	loaded := a.Latest()
	if loaded == nil || wake.Sleep(ctx, startDelay) != nil {
		return nil
	}

	// The disk and each hook have their own goroutine, because any of them may be what has failed.
	var wg sync.WaitGroup
	defer wg.Wait()
	wg.Go(func() { a.saveChanges(ctx, loaded.Version) })
	for _, kind := range a.hook.kinds() {
		wg.Go(func() { a.deliverChanges(ctx, kind) })
	}

	for wake.Sleep(ctx, wake.Until(checkInterval)) == nil {
		a.check(ctx)
		a.changed.Broadcast()
	}
	return nil
}

// check passes the peers' alerts and the current findings to the debouncer.
func (a *Alerts) check(ctx context.Context) {
	leader := a.opts.Leader()
	peers := a.opts.Peers()
	isSender := a.isSender(leader, peers)

	var status wire.Cluster
	var faults diagnose.Findings
	if isSender {
		status = a.opts.Status()
		faults = diagnose.Check(status, time.Now()).Faults()
	}
	findings := faults.Unannounced()

	a.mu.Lock()
	defer a.mu.Unlock()
	for _, peer := range peers {
		if peer.Alert != nil {
			a.debouncer.merge(*peer.Alert, isSender && leader != "")
		}
	}
	if !isSender || ctx.Err() != nil { // A stopping monitor has an empty status.
		a.debouncer.pause()
		return
	}

	// Maintenance raises no alert, but neither does it end one.
	if len(findings) == 0 && len(faults) > 0 && a.debouncer.alert.Unhealthy {
		a.debouncer.pause()
		return
	}

	a.cluster = status.Cluster
	a.debouncer.observe(time.Now(), findings, leader != "")
}

// isSender reports whether this monitor is the one that sends the alerts, of those that it can reach and that have a
// hook. The leader has the most accurate status, so it comes first. Its followers come next, and names break ties.
func (a *Alerts) isSender(leader string, peers []wire.MonitorReport) bool {
	if leader == a.opts.Monitor {
		return true
	}

	hasLeader := leader != ""
	isLeaderWithoutHook := func(p wire.MonitorReport) bool { return p.Name == leader && p.Alert == nil }
	if hasLeader && !slices.ContainsFunc(peers, isLeaderWithoutHook) {
		return false
	}

	return !slices.ContainsFunc(peers, func(p wire.MonitorReport) bool {
		switch peerHasLeader := p.Leader != ""; {
		case p.Alert == nil:
			return false
		case peerHasLeader != hasLeader:
			return peerHasLeader
		}
		return p.Name < a.opts.Monitor
	})
}

// awaitChange waits for the next check or delivery, and reports false if ctx is done first.
func (a *Alerts) awaitChange(ctx context.Context) bool {
	select {
	case <-ctx.Done():
		return false
	case <-a.changed.Next():
		return true
	}
}

// deliverChanges delivers each alert to one kind of hook, retrying until it succeeds or a later alert replaces it.
func (a *Alerts) deliverChanges(ctx context.Context, kind string) {
	var failedID uint64
	var delay time.Duration
	var retryAt time.Time

	for a.awaitChange(ctx) {
		e, isDue := a.dueEvent(kind)
		switch {
		case !isDue:
			continue
		case e.ID != failedID:
			delay = firstRetryDelay
		case time.Now().Before(retryAt):
			continue
		default:
			delay = min(2*delay, maxAlertRetryDelay)
			a.hook.opts.Metrics.countRetry(kind)
		}

		log := a.hook.logger(kind, e)
		if err := a.deliver(ctx, kind, e); err == nil {
			log.Info().Msg("hook delivered")
		} else if ctx.Err() == nil {
			log.Warn().Err(err).Msg("hook failed, retrying")
			failedID = e.ID
			retryAt = time.Now().Add(delay)
		}
	}
}

func (a *Alerts) dueEvent(kind string) (Event, bool) {
	a.mu.Lock()
	defer a.mu.Unlock()

	if !a.debouncer.isDue(kind) {
		return Event{}, false
	}
	return newAlertEvent(a.debouncer.alert, a.cluster, a.debouncer.causes()), true
}

// deliver makes one attempt, and records its success.
func (a *Alerts) deliver(ctx context.Context, kind string, e Event) error {
	ctx, cancel := context.WithTimeout(ctx, attemptTimeout)
	defer cancel()
	if err := a.hook.send(ctx, kind, e); err != nil {
		return err
	}
	a.hook.opts.Metrics.countDelivered(kind)

	a.mu.Lock()
	defer a.mu.Unlock()
	a.debouncer.markDelivered(time.Now(), e.ID, kind)
	a.changed.Broadcast()
	return nil
}

// saveChanges writes each version of the alert after saved to the file, including one that precedes the shutdown.
func (a *Alerts) saveChanges(ctx context.Context, saved uint64) {
	var failed uint64
	for isRunning := true; isRunning; {
		isRunning = a.awaitChange(ctx)
		alert := a.Latest()
		if alert.Version == saved {
			continue
		}

		if err := a.save(alert); err == nil {
			saved = alert.Version
		} else if failed != alert.Version {
			failed = alert.Version
			a.hook.opts.Log.Warn().Err(err).Msg("failed to save the latest alert, which a restart may redeliver")
		}
	}
}

func (a *Alerts) save(alert *wire.Alert) error {
	data, err := json.Marshal(alert)
	if err != nil {
		return err
	}
	return disk.WriteFile(a.opts.Files, "alert", a.opts.File, data)
}

func (a *Alerts) load() error {
	data, err := disk.ReadFile(a.opts.Files, "alert", a.opts.File)
	if err != nil {
		return err
	}
	return json.Unmarshal(data, &a.debouncer.alert)
}
