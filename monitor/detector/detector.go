// Package detector decides when a node is dead, from heartbeats, their expiry and retries.
//
//	       no heartbeat for Expiry,          Retries probes
//	       or the connection closes          have failed
//	Alive ------------------------------> Suspect ----------------> Dead
//
// A node is declared dead in two steps. The values are the defaults. A remote node is one on a distant network, which
// in practice means an asynchronous standby; all other nodes are local.
//
//  1. It becomes suspect when nothing has been received from it for longer than Expiry (300 ms; heartbeats are sent
//     every 100 ms), or immediately when its heartbeat connection closes. A remote node expires after 10 s.
//  2. A suspect is sent Retries probes (3), RetryInterval apart (50 ms), or FastRetryInterval apart (5 ms) once a
//     connection was closed or refused. It is dead when all of them have failed: each was refused, timed out or reached
//     another process. The caller supplies the timeout, which is a third of Expiry, up to 5 s, but at least 100 ms for
//     a local node and 2 s for a remote one.
//
// A heartbeat or a probe response makes the node alive again, from either state. So a crashed process is dead after
// about 10 ms, and a frozen or partitioned one 500 ms after its last heartbeat: 300 + 2*50 + 100.
//
// Missing heartbeats alone do not prove a failure, because heartbeats share one connection, which can stall or be reset
// while the node is healthy. A longer expiry would make that rarer but would delay every real failover. Instead, probes
// use new connections, and their timeouts overlap. A false positive costs an unnecessary failover but never a write,
// because the next epoch fences the old primary.
//
// A node's expiry timer runs only while the monitor itself can receive heartbeats:
//
//   - All timers restart from zero when the monitor starts, and when heartbeats resume after a period in which none
//     arrived from any local node.
//   - A pause of the monitor's own process (over 200 ms) suspends the timers, which then continue where they were. If
//     they restarted, a monitor that stalls more often than once per Expiry would never detect a failure.
//
// Independently of the timers, each of these events starts a grace period of one Expiry, within which every running
// node sends a heartbeat. The grace period does not delay the transitions above. It only tells the caller, through
// [Detector.InGracePeriod], that the nodes' reports may be out of date. After a pause the caller defers its other
// decisions, but still replaces a dead primary.
//
// The detector knows nodes only by name. The caller verifies that a message comes from the process being watched,
// supplies the time, and sends the probes. [Detector.Check] makes both transitions. A Detector is not safe for
// concurrent use.
//
// The package is part of the pure core, and may import only the standard library.
package detector

import (
	"slices"
	"time"
)

// deadPollInterval is the time between probes of a dead node.
const deadPollInterval = time.Second

// Config holds the detector's timing.
type Config struct {
	HeartbeatInterval time.Duration // how often nodes send heartbeats
	Expiry            time.Duration // time without a heartbeat after which a node is suspected
	RemoteExpiry      time.Duration // lower bound of Expiry for remote nodes
	Retries           int           // failed probes after which a suspect is dead
	RetryInterval     time.Duration // time between probes of a suspect
	FastRetryInterval time.Duration // RetryInterval after a closed or refused connection
	PauseThreshold    time.Duration // gap between calls to DetectPause that counts as a pause of this process
	IdleInterval      time.Duration // time between calls to DetectPause without events; below PauseThreshold
}

// State is the detector's verdict on a node.
type State uint8

// Node states.
const (
	Alive State = iota
	Suspect
	Dead
)

// Status is a node's liveness state. All times are taken from the monitor's clock.
type Status struct {
	State         State
	LastContact   time.Time // last heartbeat or probe response; zero if there was none
	LastHeartbeat time.Time // last heartbeat
	FirstContact  time.Time // first LastContact, advanced by each pause of the monitor
	UpSince       time.Time // first contact with the process, or the first after it was declared dead
	IdleSince     time.Time // LastContact, advanced by time when the monitor could not receive
	SuspectedAt   time.Time // start of the current or most recent suspicion
	DeadAt        time.Time // when the node was last declared dead

	Disconnected bool // the heartbeat connection has closed, and no heartbeat has arrived since
	Exited       bool // it closed before the node was declared dead, and nothing has been received since
	PortClosed   bool // the node is suspect, and a connection to it was closed or refused
}

// Action is what the caller must do after [Detector.Check].
type Action struct {
	Probe        uint64 // if nonzero, send a probe with this ID
	Attempt      int    // from 1 to Retries for the probe of a suspect; 0 for a poll
	DeclaredDead bool   // the node has just been declared dead
}

// Detector tracks the liveness of a set of nodes.
type Detector struct {
	cfg            Config
	nodes          map[string]*node
	startedAt      time.Time
	timersStart    time.Time // startedAt or the end of the last total heartbeat outage, advanced by each pause
	graceStart     time.Time
	lastPauseCheck time.Time
	lastProbe      uint64
}

type node struct {
	Status
	remote    bool
	retry     retry // valid while State is Suspect
	polledAt  time.Time
	staleUpTo uint64 // responses to probes up to this ID predate the closing of the connection
}

// retry tracks the probes sent to a suspect.
type retry struct {
	interval     time.Duration
	next         time.Time
	inFlight     []pendingProbe
	sent, failed int
}

type pendingProbe struct {
	id       uint64
	deadline time.Time
}

// New returns a detector that watches no nodes and is in its grace period.
func New(cfg Config, now time.Time) *Detector {
	return &Detector{
		cfg: cfg, nodes: map[string]*node{}, startedAt: now, timersStart: now, graceStart: now, lastPauseCheck: now,
	}
}

// Configure changes the timing.
func (d *Detector) Configure(cfg Config) { d.cfg = cfg }

// Watch starts watching a new process under name. lastContact is its last heartbeat, or zero if there was none.
func (d *Detector) Watch(name string, lastContact time.Time) {
	d.nodes[name] = &node{
		LastContact: lastContact, LastHeartbeat: lastContact, FirstContact: lastContact, UpSince: lastContact,
		IdleSince: maxTime(lastContact, d.startedAt),
	}
}

// Forget stops watching a node.
func (d *Detector) Forget(name string) { delete(d.nodes, name) }

// SetRemote marks a watched node as being on a distant network. A remote node expires after RemoteExpiry, and its
// heartbeats do not show that the local network works.
func (d *Detector) SetRemote(name string, remote bool) { d.nodes[name].remote = remote }

// Status returns the status of a node, or the zero Status if it is not watched.
func (d *Detector) Status(name string) Status {
	if n := d.nodes[name]; n != nil {
		return n.Status
	}
	return Status{}
}

// Check advances the state of a watched node. It must be called at [Detector.NextCheck], and whenever ConnClosed or
// ProbeFailed returns true. timeout is the caller's timeout for probes of a suspect.
func (d *Detector) Check(name string, timeout time.Duration, now time.Time) (a Action) {
	n := d.nodes[name]

	// An expired heartbeat only raises suspicion, because a lost packet looks the same as a crash.
	if n.State == Alive && now.Sub(d.expiryStart(n)) > d.Expiry(n.remote) {
		n.markSuspect(d.cfg.RetryInterval, now)
	}

	// Without heartbeats, probes stand in for them: see nextPoll.
	if n.State != Suspect {
		if !now.Before(d.nextPoll(n)) {
			n.polledAt = now
			a.Probe = d.NextProbeID()
		}
		return a
	}

	// A suspect is probed at intervals, and declared dead once every retry has failed.
	r := &n.retry
	if r.sent < d.cfg.Retries && !now.Before(r.next) {
		r.sent++
		a.Probe, a.Attempt = d.NextProbeID(), r.sent
		r.next = now.Add(r.interval)
		r.inFlight = append(r.inFlight, pendingProbe{a.Probe, now.Add(timeout)})
	}

	if r.failed >= d.cfg.Retries {
		n.State = Dead
		n.DeadAt = now
		n.PortClosed = false
		a.DeclaredDead = true
	}
	return a
}

// Heartbeat records a heartbeat from a watched node. If it ends a period in which no local node sent any, a grace
// period starts and Heartbeat reports true.
func (d *Detector) Heartbeat(name string, now time.Time) (outageEnded bool) {
	n := d.nodes[name]
	n.LastHeartbeat = now
	n.Disconnected = false
	return d.ProbeSucceeded(name, now)
}

// ProbeSucceeded is like [Detector.Heartbeat], but for a probe response. The caller must check [Detector.IsStale] first.
func (d *Detector) ProbeSucceeded(name string, now time.Time) (outageEnded bool) {
	n := d.nodes[name]
	if outage := d.totalOutage(now); outage > 0 && !n.remote {
		d.startGrace(outage, now)
		d.timersStart = now
		outageEnded = true
	}

	if n.LastContact.IsZero() {
		n.FirstContact = now
	}
	if n.LastContact.IsZero() || n.State == Dead {
		n.UpSince = now
	}

	n.State = Alive
	n.LastContact, n.IdleSince = now, now
	n.Exited = false
	n.PortClosed = false
	n.staleUpTo = 0
	return outageEnded
}

// ConnClosed records that a watched node's heartbeat connection closed, and reports whether the node is now suspect.
func (d *Detector) ConnClosed(name string, now time.Time) bool {
	n := d.nodes[name]
	n.staleUpTo = d.lastProbe
	n.Disconnected = true
	if n.LastContact.IsZero() || n.State == Dead {
		return false
	}

	if n.State == Alive {
		n.markSuspect(d.cfg.FastRetryInterval, now)
	}
	n.Exited = true
	n.accelerateRetries(d.cfg.FastRetryInterval, now)
	return true
}

// NextProbeID returns a new probe ID. Requests that the caller initiates also need an ID, for [Detector.IsStale].
func (d *Detector) NextProbeID() uint64 {
	d.lastProbe++
	return d.lastProbe
}

// IsStale reports whether a probe was sent before the node's connection closed. Its response proves nothing: a process
// can respond, exit, and have the response arrive last.
func (d *Detector) IsStale(name string, probe uint64) bool {
	n := d.nodes[name]
	return n != nil && probe <= n.staleUpTo
}

// Failure classifies a failed probe.
type Failure uint8

// Probe failures.
const (
	NoResponse Failure = iota // it timed out, or another process responded
	Refused                   // nothing listens at the address
	Stale                     // see [Detector.IsStale]; the probe is retried and does not count
)

// ProbeFailed records a failed probe, and reports whether it belongs to a current suspicion.
func (d *Detector) ProbeFailed(name string, probe uint64, failure Failure, now time.Time) bool {
	n := d.nodes[name]
	isThisProbe := func(p pendingProbe) bool { return p.id == probe }
	if n == nil || n.State != Suspect || !slices.ContainsFunc(n.retry.inFlight, isThisProbe) {
		return false
	}
	n.retry.inFlight = slices.DeleteFunc(n.retry.inFlight, isThisProbe)

	switch failure {
	case Stale:
		// A stale probe proves nothing either way, so it does not use up a retry.
		n.retry.sent--
	case Refused:
		n.accelerateRetries(d.cfg.FastRetryInterval, now)
		n.retry.failed++
	case NoResponse:
		n.retry.failed++
	}
	return true
}

// NextCheck returns the first time after last at which a node expires, a probe is due or the grace period ends. It
// returns zero if there is none.
func (d *Detector) NextCheck(last time.Time) (next time.Time) {
	add := func(t time.Time) {
		if t.After(last) && (next.IsZero() || t.Before(next)) {
			next = t
		}
	}

	add(d.graceStart.Add(d.cfg.Expiry))
	add(d.timersStart.Add(d.cfg.Expiry))

	for _, n := range d.nodes {
		add(n.LastContact.Add(d.Expiry(n.remote) + 1)) // The expiry must be exceeded.
		add(d.expiryStart(n).Add(d.Expiry(n.remote) + 1))
		if n.State != Suspect {
			add(d.nextPoll(n))
		} else if n.retry.sent < d.cfg.Retries {
			add(n.retry.next)
		}
	}
	return next
}

// DetectPause records that this process is running and returns the time since the previous call. It must be called
// before every event. A gap above PauseThreshold is a pause, which does not count toward node expiry; the caller must
// then call [Detector.Resend] for each node.
func (d *Detector) DetectPause(now time.Time) (gap time.Duration, paused bool) {
	gap = now.Sub(d.lastPauseCheck)
	d.lastPauseCheck = now
	if gap <= d.cfg.PauseThreshold {
		return gap, false
	}

	// Shift the timers forward so that the pause does not count against any node.
	d.startGrace(gap, now)
	d.timersStart = d.timersStart.Add(gap)
	for _, n := range d.nodes {
		if !n.FirstContact.IsZero() {
			n.FirstContact = n.FirstContact.Add(gap)
		}
	}
	return gap, true
}

// Resend calls send to replace each in-flight probe of a suspect, since a pause may have caused it to time out. The new
// probes inherit only the remaining timeout. With a full timeout, they would never fail on a monitor that stalls more
// often than that.
func (d *Detector) Resend(name string, pause time.Duration, now time.Time, send func(id uint64, timeout time.Duration)) {
	n := d.nodes[name]
	if n == nil || n.State != Suspect {
		return
	}

	for i, p := range n.retry.inFlight {
		p = pendingProbe{d.NextProbeID(), maxTime(p.deadline.Add(pause), now.Add(d.cfg.FastRetryInterval))}
		n.retry.inFlight[i] = p
		send(p.id, p.deadline.Sub(now))
	}
}

// NextPauseCheck returns when an idle caller must call [Detector.DetectPause] so that it does not appear paused.
func (d *Detector) NextPauseCheck() time.Time {
	return d.lastPauseCheck.Add(d.cfg.IdleInterval)
}

// IsWarmedUp reports whether the monitor has been running and able to receive heartbeats for a full Expiry.
func (d *Detector) IsWarmedUp(now time.Time) bool { return now.Sub(d.timersStart) >= d.cfg.Expiry }

// InGracePeriod reports whether the grace period is running, during which a healthy node may appear unresponsive.
func (d *Detector) InGracePeriod(now time.Time) bool { return now.Sub(d.graceStart) < d.cfg.Expiry }

// TimersStart returns the earliest time from which expiry timers are measured.
func (d *Detector) TimersStart() time.Time { return d.timersStart }

// GraceStart returns the start of the most recent grace period.
func (d *Detector) GraceStart() time.Time { return d.graceStart }

func (d *Detector) startGrace(outage time.Duration, now time.Time) {
	d.graceStart = now
	for _, n := range d.nodes {
		n.IdleSince = n.IdleSince.Add(outage)
		if n.IdleSince.After(now) { // A remote node can send heartbeats while all local nodes are unresponsive.
			n.IdleSince = now
		}
	}
}

// totalOutage returns how long all local nodes have been unresponsive, if that suggests a fault in the monitor's own
// network. Otherwise it returns 0.
func (d *Detector) totalOutage(now time.Time) time.Duration {
	last, local := d.startedAt, 0
	for _, n := range d.nodes {
		if !n.remote {
			last = maxTime(last, n.IdleSince)
			local++
		}
	}

	if local < 2 || !d.IsWarmedUp(now) || now.Sub(last) < d.cfg.Expiry {
		return 0
	}
	return now.Sub(last)
}

// Expiry returns how long a local or remote node may be unresponsive before it becomes suspect.
func (d *Detector) Expiry(remote bool) time.Duration {
	if remote {
		return max(d.cfg.Expiry, d.cfg.RemoteExpiry)
	}
	return d.cfg.Expiry
}

// expiryStart returns the start of the node's expiry timer, which excludes time when the monitor could not receive
// heartbeats.
func (d *Detector) expiryStart(n *node) time.Time { return maxTime(n.IdleSince, d.timersStart) }

// nextPoll returns when to probe a node that is not suspect but is sending no heartbeats, perhaps because it does not
// know this monitor's address yet. A live node is polled at the heartbeat rate, so that its failure is detected just as
// quickly.
func (d *Detector) nextPoll(n *node) time.Time {
	if n.State == Dead {
		return maxTime(n.polledAt, n.DeadAt).Add(deadPollInterval)
	}
	since := maxTime(n.LastHeartbeat, d.startedAt)

	// A node that only responds to probes is polled during the grace period too. Otherwise a monitor that receives no
	// heartbeats at all would go from one grace period to the next.
	if n.LastContact.Sub(since) <= d.Expiry(n.remote) {
		since = maxTime(since, d.graceStart)
	}
	return maxTime(since.Add(d.Expiry(n.remote)+1), maxTime(n.polledAt, n.LastContact).Add(d.cfg.HeartbeatInterval))
}

func (n *node) markSuspect(interval time.Duration, now time.Time) {
	n.State = Suspect
	n.SuspectedAt = now
	n.retry = retry{interval: interval, next: now}
}

// accelerateRetries shortens the time between probes after a connection was closed or refused.
func (n *node) accelerateRetries(interval time.Duration, now time.Time) {
	r := &n.retry
	n.PortClosed = true
	r.interval = min(r.interval, interval)
	if next := now.Add(r.interval); next.Before(r.next) {
		r.next = next
	}
}

func maxTime(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}
