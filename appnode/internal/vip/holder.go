// Package vip keeps a virtual IP (VIP) on the machine running the default map's primary, so that clients need only one
// address.
//
// The VIP is assigned with a short kernel lifetime and renewed only after a successful read-index round, so a node that
// hangs, is killed or is partitioned loses it automatically. Data guarantees do not depend on this package: any node
// serves a request correctly or not at all.
//
// Start with decide.go, a pure state machine that decides when to acquire and release the VIP. A [Holder] gathers its
// inputs from a [Node] and applies its effects to a [Machine], which is implemented in kernel_linux.go.
// docs/deployment.md#virtual-ip describes the behavior seen by clients.
//
// The package may import pkg, but none of the node's other packages.
package vip

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/daemon/httpd"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
)

const (
	// pollInterval is how often the holder reevaluates and queries its peers while the VIP is moving.
	pollInterval = 10 * time.Millisecond
	// prepareInterval is the retry interval on a machine that cannot use the VIP.
	prepareInterval = time.Second
	// checkInterval is the interval between checks of the interface and its carrier.
	checkInterval = time.Second
	// recheckInterval replaces checkInterval after a failed check on the holder, because the monitor measures how long
	// the fault lasts.
	recheckInterval = 100 * time.Millisecond
	// reachabilityInterval is the interval between a standby's probes of the VIP.
	reachabilityInterval = time.Second
	// conflictDelay is how long another machine must respond for the VIP before a conflict is reported. Until then, it
	// may be a node that is not yet known here, or one whose lease is about to expire.
	conflictDelay = 4 * time.Second
)

// Node is the interface through which a [Holder] queries its node. Implementations must be safe for concurrent use.
type Node interface {
	// Epoch returns the epoch in which the node is the default map's primary, or 0. The channel is closed when the
	// result may have changed or the primary may have started serving.
	Epoch() (protocol.Epoch, <-chan struct{})
	// Confirm waits for a new read-index round on the default map, and returns nil if it succeeds.
	Confirm(ctx context.Context) error
	// QueryPeers queries the peers that might hold or await the VIP, and returns their highest claim.
	QueryPeers(ctx context.Context) Claim
	// PeerHasAddress reports whether a peer was recently seen claiming the VIP.
	PeerHasAddress() bool
	// HolderUnreachable probes the VIP over a new connection, provided that this node is an in-sync standby and the
	// primary holds the VIP without a fault. It reports whether a probe was sent and got no response.
	HolderUnreachable(ctx context.Context) bool
	// CheckedAddress returns the address stored by SetCheckedAddress, in this run or a previous one.
	CheckedAddress() string
	// SetCheckedAddress persists that no machine outside the cluster was found using address.
	SetCheckedAddress(address string)
}

// Machine performs the operating system calls for one VIP. Its methods are never called concurrently, and Listen is
// called first.
type Machine interface {
	// Listen opens a socket for connections to the VIP, even if the VIP is not currently assigned. The host in hostPort
	// is the VIP or a wildcard.
	Listen(ctx context.Context, hostPort string) (net.Listener, error)
	// Prepare checks that the VIP can be used on this machine, and removes it if a previous process left it behind. Its
	// error includes a remedy for the operator.
	Prepare() error
	// Check returns an error if the VIP would be unreachable on this machine because its interface is missing, down or
	// without carrier. It does not modify the machine.
	Check() error
	// Probe returns the MAC address of another machine that is using the VIP, or "".
	Probe(ctx context.Context) (string, error)
	// Admit sets whether new connections to the VIP are accepted. If not, they are dropped rather than refused, so that
	// the client's kernel retransmits and reaches the next holder.
	Admit(on bool) error
	// Set adds the VIP with the given lifetime, or renews it.
	Set(lifetime time.Duration) error
	// Announce updates the neighbors' caches to point to this machine. It is called only after a successful Set.
	Announce() error
	// Busy reports whether any connection to the VIP is opening, established, or has unsent data.
	Busy() bool
	// Remove removes the VIP if it is assigned.
	Remove() error
}

// Holder acquires and releases a node's VIP. Status and Leave may be called from any goroutine.
//
// It uses four goroutines. The one calling [Holder.Run] owns the [state], makes the decisions, and is the only one to
// modify the machine and the status. Because it must release the VIP promptly, it never waits for peers: confirmLoop
// runs read-index rounds, and queryLoop collects the peers' claims. Both store their results in inputs under the mutex
// and wake the first goroutine. reachabilityLoop only feeds the status.
//
// Each result is timestamped when its request was sent, not when the response arrived, or a response delayed in a
// frozen process would look fresh. The rules that depend on these timestamps are in decide.go.
type Holder struct {
	address Address
	machine Machine
	conns   *httpd.VIPConns // open connections to the VIP
	log     zerolog.Logger
	status  atomic.Pointer[protocol.VIP] // written only by Run

	unreachable atomic.Bool // result of reachabilityLoop

	// These fields are owned by the Run goroutine. The errors are separate because a renewal succeeds even without
	// carrier.
	checkErr  error // result of the last check
	changeErr error // result of the last change to the machine
	nextCheck time.Time

	leaveCtx    context.Context // canceled by Leave
	cancelLeave context.CancelFunc
	stopped     chan struct{} // closed once Run has permanently released the VIP

	inputsChanged wake.Notifier // wakes decideLoop
	queryNeeded   wake.Notifier // wakes queryLoop

	mu     sync.Mutex // guards inputs
	inputs inputs
}

// New returns a Holder. The caller must open a listener through [Holder.Listen] and then call [Holder.Run].
func New(a Address, m Machine, log zerolog.Logger) *Holder {
	h := &Holder{
		address:       a,
		machine:       m,
		conns:         httpd.NewVIPConns(a.IP),
		log:           log.With().Stringer("vip", a.IP).Logger(),
		stopped:       make(chan struct{}),
		inputsChanged: wake.NewNotifier(),
		queryNeeded:   wake.NewNotifier(),
	}
	h.leaveCtx, h.cancelLeave = context.WithCancel(context.Background())
	h.status.Store(&protocol.VIP{Address: a.IP.String()})
	return h
}

// Status returns the VIP's state for the node's heartbeat. It never blocks, and returns the zero value if h is nil.
func (h *Holder) Status() protocol.VIP {
	if h == nil {
		return protocol.VIP{}
	}
	status := *h.status.Load()
	status.ProbeFailed = h.unreachable.Load()
	return status
}

// Leave permanently releases the VIP and waits until it is removed. In-flight requests are drained as in a switchover.
// Run must be running or about to start. Leave is a no-op if h is nil.
func (h *Holder) Leave() {
	if h != nil {
		h.cancelLeave()
		<-h.stopped
	}
}

// Run manages the VIP until ctx is done or Leave is called. The listener must be open. Run always returns nil: the node
// remains useful at its own address, so faults are reported only in the status and the log.
func (h *Holder) Run(ctx context.Context, n Node) error {
	var wg sync.WaitGroup
	defer wg.Wait()
	defer close(h.stopped) // runs before the wait, because a read-index round may block until the replica stops
	defer h.conns.Close()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	if h.prepare(ctx, n) {
		wg.Go(func() { h.confirmLoop(ctx, n) })
		wg.Go(func() { h.queryLoop(ctx, n) })
		wg.Go(func() { h.reachabilityLoop(ctx, n) })
		h.decideLoop(ctx, n)
	}
	return nil
}

// prepare waits until the VIP is usable on this machine. It returns false if the node stops first.
func (h *Holder) prepare(ctx context.Context, n Node) bool {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(h.leaveCtx, cancel)()
	start := time.Now()
	for {
		owner, err := h.checkMachine(ctx, n)
		switch {
		case ctx.Err() != nil:
			return false
		case err == nil && owner == "":
			h.publishFault(nil)
			return true
		case err != nil:
			h.publishFault(err)
		case time.Since(start) >= conflictDelay:
			h.publishFault(fmt.Errorf("address is in use by a machine outside this cluster (MAC address %s): "+
				"remove the address there, or choose another one", owner))
		}
		if wake.Sleep(ctx, prepareInterval) != nil {
			return false
		}
	}
}

// checkMachine prepares the machine, and returns the MAC address of a machine outside the cluster that is using the
// VIP, or "".
//
// The conflict check runs only on the first start with this VIP. On later starts, a failed primary's machine may still
// respond, which must not delay failover.
func (h *Holder) checkMachine(ctx context.Context, n Node) (string, error) {
	if err := h.machine.Prepare(); err != nil {
		return "", err
	}
	if err := h.machine.Admit(false); err != nil {
		return "", err
	}
	if err := h.machine.Check(); err != nil {
		return "", err // Without carrier, the probe would miss a conflict.
	}
	if n.CheckedAddress() == h.address.IP.String() {
		return "", nil
	}
	owner, err := h.machine.Probe(ctx)
	if err != nil || (owner != "" && !n.PeerHasAddress()) {
		return owner, err
	}
	n.SetCheckedAddress(h.address.IP.String())
	return "", nil
}

// decideLoop steps the state machine whenever the inputs may have changed, and applies the effects. After Leave, it
// acts as if the node were not the primary and returns once the VIP is released. When ctx is done, it removes the VIP
// without draining.
func (h *Holder) decideLoop(ctx context.Context, n Node) {
	var s state
	leaveC := h.leaveCtx.Done() // nil once the loop has observed Leave
	for leaveC != nil || s.phase != protocol.VIPAbsent {
		// Each call to Drain also closes connections that have become idle.
		drained := s.phase == protocol.VIPReleasing && h.conns.Drain() && !h.machine.Busy()
		epoch, changed := n.Epoch()
		if leaveC == nil {
			epoch = 0
		}
		in := h.updateInputs(func(in *inputs) { in.epoch, in.drained = epoch, drained })
		previous := s.phase
		h.apply(&s, s.step(in, time.Now()))
		if !time.Now().Before(h.nextCheck) {
			h.check(s.phase)
		}

		wait := time.Until(h.nextCheck)
		switch {
		case s.phase != previous:
			continue // the same inputs may allow another transition
		case s.inTransition():
			h.queryNeeded.Notify()
			wait = pollInterval
		case s.isLive(time.Now()):
			wait = min(wait, lifetime-time.Since(s.setAt)) // wake up to report the expiry
		}
		select {
		case <-ctx.Done():
			h.apply(new(state), effects{remove: true})
			return
		case <-leaveC:
			leaveC = nil
		case <-changed:
		case <-h.inputsChanged:
		case <-time.After(wait):
		}
	}
}

// check publishes whether the machine could currently hold the VIP, and schedules the next check. Standbys check too,
// so that the monitor knows which nodes could take over the VIP.
func (h *Holder) check(phase protocol.VIPState) {
	if h.changeErr != nil && phase == protocol.VIPAbsent {
		h.changeErr = h.machine.Prepare() // No renewal will follow to clear the error.
	}
	h.checkErr = h.machine.Check()
	h.publishFault(cmp.Or(h.checkErr, h.changeErr))
	h.nextCheck = time.Now().Add(checkInterval)
	if h.checkErr != nil && phase == protocol.VIPHeld {
		h.nextCheck = time.Now().Add(recheckInterval)
	}
}

// apply applies the effects and then publishes the state, so that peers see the VIP as released only after it has been
// removed from this machine.
func (h *Holder) apply(s *state, e effects) {
	var err error
	if e.admit {
		h.conns.Resume()
	}
	if e.admit || e.reject {
		err = h.machine.Admit(e.admit)
	}
	if e.set {
		if setErr := h.machine.Set(lifetime); setErr != nil {
			// Treat the VIP as expired, so that the next read-index round retries.
			s.setAt = time.Time{}
			e.announce = false
			err = setErr
		}
	}
	if e.announce {
		if announceErr := h.machine.Announce(); announceErr != nil {
			// Make the next renewal announce again, or its success would clear the error.
			s.announcedAt = time.Time{}
			err = errors.Join(err, announceErr)
		}
	}
	if e.remove {
		h.conns.Close()
		err = h.machine.Remove()
	}
	if err != nil || e.set { // A successful release does not prove that the VIP could be set again.
		h.changeErr = err
		h.publishFault(cmp.Or(h.checkErr, h.changeErr))
	}
	h.publishState(s.reportedPhase(time.Now()))
}

// publishState updates the state in the status, and logs the transitions that matter to operators.
func (h *Holder) publishState(next protocol.VIPState) {
	status := h.Status()
	switch prev := status.State; {
	case next == prev:
		return
	case next == protocol.VIPHeld:
		h.log.Info().Msg("acquired virtual IP")
	case prev == protocol.VIPHeld && next == protocol.VIPPending:
		h.log.Warn().Msg("lost virtual IP: failed to renew it")
	case prev == protocol.VIPReleasing:
		h.log.Info().Msg("released virtual IP")
	}
	status.State = next
	h.status.Store(&status)
}

// publishFault records in the status why the VIP is unusable, or clears the fault if err is nil. A repeated error is
// logged only once.
func (h *Holder) publishFault(err error) {
	status, text := h.Status(), ""
	if err != nil {
		text = problem.Truncate(err.Error(), protocol.MaxFaultLength)
	}
	if text != status.Fault && err != nil {
		h.log.Error().Err(err).Msg("virtual IP is unusable, retrying")
	}
	if status.Fault != "" && err == nil {
		h.log.Info().Msg("virtual IP is usable again")
	}
	status.Usable, status.Fault = err == nil, text
	h.status.Store(&status)
}

// updateInputs calls change under the mutex and returns a copy of the updated inputs.
func (h *Holder) updateInputs(change func(*inputs)) inputs {
	h.mu.Lock()
	defer h.mu.Unlock()
	change(&h.inputs)
	return h.inputs
}

// confirmLoop starts a read-index round every renewInterval while the node is the primary, even if no client needs one.
// In a new epoch or after a failed round, a change in the node's state triggers a round immediately.
func (h *Holder) confirmLoop(ctx context.Context, n Node) {
	var confirmedEpoch protocol.Epoch // epoch of the last round; 0 if it failed
	var start time.Time
	for ctx.Err() == nil {
		epoch, changed := n.Epoch()
		if epoch != 0 && (epoch != confirmedEpoch || time.Since(start) >= renewInterval) {
			confirmedEpoch, start = 0, time.Now()
			if n.Confirm(ctx) == nil {
				confirmedEpoch = epoch
				h.updateInputs(func(in *inputs) { in.confirmedEpoch, in.confirmedAt = epoch, start })
				h.inputsChanged.Notify()
			}
		}
		var timer <-chan time.Time
		if epoch != 0 {
			timer = time.After(renewInterval - time.Since(start))
		}
		select {
		case <-ctx.Done():
		case <-changed:
		case <-timer:
		}
	}
}

// queryLoop queries the peers' claims on demand from decideLoop, at most once per pollInterval.
func (h *Holder) queryLoop(ctx context.Context, n Node) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-h.queryNeeded:
		}
		sentAt := time.Now()
		claim := n.QueryPeers(ctx)
		h.updateInputs(func(in *inputs) { in.claim, in.queriedAt = claim, sentAt })
		h.inputsChanged.Notify()
		_ = wake.Sleep(ctx, pollInterval) // the select above handles cancellation
	}
}

// reachabilityLoop probes whether the VIP is reachable from this node while a peer holds it, because the holder's local
// checks cannot detect a firewall in front of it. A node that cannot use the VIP itself does not probe.
func (h *Holder) reachabilityLoop(ctx context.Context, n Node) {
	misses := 0
	for wake.Sleep(ctx, wake.Until(reachabilityInterval)) == nil {
		if h.Status().Usable && n.HolderUnreachable(ctx) {
			misses++
		} else {
			misses = 0
		}
		h.unreachable.Store(misses >= protocol.UnreachableAfter)
	}
}
