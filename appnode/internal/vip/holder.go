// Package vip keeps a virtual IP address on the machine of the default map's primary, so that clients need only
// one address.
//
// The kernel gets the address with a short lifetime, which only an answered confirm round renews. So a node that
// hangs, is killed or is cut off loses the address by itself. The promises about data do not depend on this
// package: any node answers a request correctly, or not at all.
//
// Read decide.go first. It decides when the address is taken and released, without a clock or a network. A [Holder]
// collects the facts for that from its [Node], and carries the decisions out on a [Machine]. kernel_linux.go has
// the real Machine. docs/virtual-address.md describes what clients see.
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
	// pollInterval is how often the holder decides again, and asks the other nodes, while the address moves.
	pollInterval = 10 * time.Millisecond
	// prepareInterval is the time between two attempts on a machine that cannot use the address.
	prepareInterval = time.Second
	// checkInterval is the time between two checks of the interface and its carrier.
	checkInterval = time.Second
	// recheckInterval replaces it at a holder whose check has failed. The monitor measures how long that lasts.
	recheckInterval = 100 * time.Millisecond
	// reachabilityInterval is the time between two requests of a standby to the address.
	reachabilityInterval = time.Second
	// conflictDelay is how long another machine must answer for the address before that is reported as a conflict.
	// Until then it may be a node that is not known here yet, or one whose address is about to expire.
	conflictDelay = 4 * time.Second
)

// Node is what a [Holder] needs from its node. The methods may be called concurrently.
type Node interface {
	// Epoch returns the epoch in which the node is the primary of the default map, or 0. The channel is closed when
	// that may have changed, or when the primary may have begun to serve.
	Epoch() (protocol.Epoch, <-chan struct{})
	// Confirm waits for a new confirm round of the default map, and returns nil if it is answered.
	Confirm(ctx context.Context) error
	// QueryPeers asks the other nodes that could have the address or wait for it, and returns their highest claim.
	QueryPeers(ctx context.Context) Claim
	// PeerHasAddress reports whether another node of the cluster was just seen with a claim to the address.
	PeerHasAddress() bool
	// HolderUnreachable sends a request to the address on a new connection, if this node is a standby in sync and the
	// primary holds the address without trouble. It returns true if it has sent one, and got no answer.
	HolderUnreachable(ctx context.Context) bool
	// CheckedAddress returns the address that SetCheckedAddress has stored, at this start or an earlier one.
	CheckedAddress() string
	// SetCheckedAddress stores on disk that no machine outside the cluster was found with this address.
	SetCheckedAddress(address string)
}

// Machine does the work of the operating system for one virtual address. Its methods are called one at a time, and
// Listen is called first.
type Machine interface {
	// Listen opens the socket for connections to the address, even if the machine does not have the address now.
	// The host of hostPort is the address, or stands for all addresses.
	Listen(ctx context.Context, hostPort string) (net.Listener, error)
	// Prepare checks that the address can be used here, and removes it if an earlier process has left it. Its error
	// tells the operator what to do.
	Prepare() error
	// Check returns why other machines could not reach the address here now: its interface is missing, is down, or
	// has no carrier. It changes nothing on the machine.
	Check() error
	// Probe returns the hardware address of another machine that has the address, or "".
	Probe(ctx context.Context) (string, error)
	// Admit sets whether new connections to the address are accepted. If not, they are ignored and not refused, so
	// that the client's kernel tries again and reaches the next holder.
	Admit(on bool) error
	// Set adds the address with a lifetime, or begins its lifetime anew.
	Set(lifetime time.Duration) error
	// Announce makes the other machines of the network send to this one. It is called only after a successful Set.
	Announce() error
	// Busy reports whether a connection to the address is being opened, is open, or has data to send.
	Busy() bool
	// Remove removes the address, if the machine has it.
	Remove() error
}

// Holder takes and releases the virtual address of a node. Status and Leave may be called from any goroutine.
//
// It has four goroutines. The one that calls [Holder.Run] owns the [state], makes the decisions, and alone changes
// the machine and the status. It must release the address promptly, so it leaves the waits for other nodes to the
// others: confirmLoop runs confirm rounds, and queryLoop asks for the other nodes' claims. They store their
// results in facts, under the mutex, and wake the first goroutine. reachabilityLoop serves only the status.
//
// Each result carries the time at which its question was sent, not the time of the answer. Otherwise an answer that
// waited in a frozen process would look fresh. decide.go has the rules that depend on these times.
type Holder struct {
	address Address
	machine Machine
	conns   *httpd.VirtualConns // the open connections to the address
	log     zerolog.Logger
	status  atomic.Pointer[protocol.VIP] // only Run replaces it

	unreachable atomic.Bool // the result of reachabilityLoop

	// These belong to the goroutine of Run. The errors are kept apart, because a renewal succeeds without a carrier.
	checkErr  error // of the last check
	changeErr error // of the last change of the machine
	nextCheck time.Time

	leaving context.Context // ends when Leave is called
	leave   context.CancelFunc
	left    chan struct{} // is closed when Run has given up the address for good

	factsChanged wake.Notifier // wakes decideLoop
	queryNeeded  wake.Notifier // wakes queryLoop

	mu    sync.Mutex // guards facts
	facts facts
}

// New returns a holder. The caller opens a listener through [Holder.Listen], and then calls [Holder.Run].
func New(a Address, m Machine, log zerolog.Logger) *Holder {
	h := &Holder{
		address:      a,
		machine:      m,
		conns:        httpd.NewVirtualConns(a.IP),
		log:          log.With().Stringer("virtual_address", a.IP).Logger(),
		left:         make(chan struct{}),
		factsChanged: wake.NewNotifier(),
		queryNeeded:  wake.NewNotifier(),
	}
	h.leaving, h.leave = context.WithCancel(context.Background())
	h.status.Store(&protocol.VIP{Address: a.IP.String()})
	return h
}

// Status returns the state of the address for the node's heartbeat. It never blocks. A nil holder returns the zero
// value.
func (h *Holder) Status() protocol.VIP {
	if h == nil {
		return protocol.VIP{}
	}
	status := *h.status.Load()
	status.Unanswered = h.unreachable.Load()
	return status
}

// Leave releases the address for good, and waits until it is gone. Open requests get time to finish, as in a planned
// move. Run must have been started, or be about to start. A nil holder does nothing.
func (h *Holder) Leave() {
	if h != nil {
		h.leave()
		<-h.left
	}
}

// Run takes and releases the address until ctx ends or Leave is called. The listener must be open. Run always
// returns nil: the node is still of use at its own address, so trouble only goes to the status and the log.
func (h *Holder) Run(ctx context.Context, n Node) error {
	var loops sync.WaitGroup
	defer loops.Wait()
	defer close(h.left) // runs before the wait, because a confirm round may last until the replica ends
	defer h.conns.Close()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	if h.prepare(ctx, n) {
		loops.Go(func() { h.confirmLoop(ctx, n) })
		loops.Go(func() { h.queryLoop(ctx, n) })
		loops.Go(func() { h.reachabilityLoop(ctx, n) })
		h.decideLoop(ctx, n)
	}
	return nil
}

// prepare waits until the address can be used on this machine. It returns false if the node stops first.
func (h *Holder) prepare(ctx context.Context, n Node) bool {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(h.leaving, cancel)()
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

// checkMachine prepares the machine, and returns the hardware address of a machine outside the cluster that has the
// virtual address, or "".
//
// It looks for such a machine only at the first start with this address. At later starts the machine of a failed
// primary may still answer, and that must not delay a takeover.
func (h *Holder) checkMachine(ctx context.Context, n Node) (string, error) {
	if err := h.machine.Prepare(); err != nil {
		return "", err
	}
	if err := h.machine.Admit(false); err != nil {
		return "", err
	}
	if err := h.machine.Check(); err != nil {
		return "", err // Without a carrier, the probe would find no machine.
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

// decideLoop decides whenever the facts may have changed, and applies the effects. After Leave it acts as if the node
// were no primary, and returns when the address is released. When ctx ends it removes the address without a drain.
func (h *Holder) decideLoop(ctx context.Context, n Node) {
	var s state
	leaving := h.leaving.Done() // nil once the loop has seen that Leave was called
	for leaving != nil || s.phase != protocol.AddressAbsent {
		// Each call of Drain also closes the connections that have become idle.
		drained := s.phase == protocol.AddressReleasing && h.conns.Drain() && !h.machine.Busy()
		epoch, changed := n.Epoch()
		if leaving == nil {
			epoch = 0
		}
		f := h.updateFacts(func(f *facts) { f.epoch, f.drained = epoch, drained })
		previous := s.phase
		h.apply(&s, s.step(f, time.Now()))
		if !time.Now().Before(h.nextCheck) {
			h.check(s.phase)
		}

		wait := time.Until(h.nextCheck)
		switch {
		case s.phase != previous:
			continue // the same facts may allow a step in the new phase
		case s.isMoving():
			h.queryNeeded.Notify()
			wait = pollInterval
		case s.isLive(time.Now()):
			wait = min(wait, lifetime-time.Since(s.setAt)) // so that the status shows when the address expires
		}
		select {
		case <-ctx.Done():
			h.apply(new(state), effects{remove: true})
			return
		case <-leaving:
			leaving = nil
		case <-changed:
		case <-h.factsChanged:
		case <-time.After(wait):
		}
	}
}

// check publishes whether the machine could hold the address now, and sets the time of the next check. A standby
// checks too, so that the monitor knows which node could take the address over.
func (h *Holder) check(phase protocol.AddressState) {
	if h.changeErr != nil && phase == protocol.AddressAbsent {
		h.changeErr = h.machine.Prepare() // No renewal follows that could clear the error.
	}
	h.checkErr = h.machine.Check()
	h.publishFault(cmp.Or(h.checkErr, h.changeErr))
	h.nextCheck = time.Now().Add(checkInterval)
	if h.checkErr != nil && phase == protocol.AddressHeld {
		h.nextCheck = time.Now().Add(recheckInterval)
	}
}

// apply carries out the effects of a decision, and then publishes the state. In that order, another node sees the
// address as released only when it is gone from this machine.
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
			// The address counts as expired, and the next confirm round tries again.
			s.setAt = time.Time{}
			e.announce = false
			err = setErr
		}
	}
	if e.announce {
		if announceErr := h.machine.Announce(); announceErr != nil {
			// The next renewal announces again. Otherwise its success would clear the error.
			s.announcedAt = time.Time{}
			err = errors.Join(err, announceErr)
		}
	}
	if e.remove {
		h.conns.Close()
		err = h.machine.Remove()
	}
	if err != nil || e.set { // A release does not show that the address could be set again.
		h.changeErr = err
		h.publishFault(cmp.Or(h.checkErr, h.changeErr))
	}
	h.publishState(s.reportedPhase(time.Now()))
}

// publishState stores the state in the status, and logs the changes that matter to an operator.
func (h *Holder) publishState(next protocol.AddressState) {
	status := h.Status()
	switch was := status.State; {
	case next == was:
		return
	case next == protocol.AddressHeld:
		h.log.Info().Msg("acquired virtual IP")
	case was == protocol.AddressHeld && next == protocol.AddressAwaited:
		h.log.Warn().Msg("lost virtual IP: failed to renew it")
	case was == protocol.AddressReleasing:
		h.log.Info().Msg("released virtual IP")
	}
	status.State = next
	h.status.Store(&status)
}

// publishFault stores in the status why the address cannot be used. nil means that it can. An error that
// repeats is logged once.
func (h *Holder) publishFault(err error) {
	status, text := h.Status(), ""
	if err != nil {
		text = problem.Head(err.Error(), protocol.MaxFaultLength)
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

// updateFacts changes the facts under the mutex, and returns a copy of them.
func (h *Holder) updateFacts(change func(*facts)) facts {
	h.mu.Lock()
	defer h.mu.Unlock()
	change(&h.facts)
	return h.facts
}

// confirmLoop begins a confirm round in each interval while the node is the primary, even if no client needs one. In
// a new epoch, and after a failed round, it does not wait for the interval if the node's state changes.
func (h *Holder) confirmLoop(ctx context.Context, n Node) {
	var confirmedEpoch protocol.Epoch // of the last round; 0 if that failed
	var start time.Time
	for ctx.Err() == nil {
		epoch, changed := n.Epoch()
		if epoch != 0 && (epoch != confirmedEpoch || time.Since(start) >= renewInterval) {
			confirmedEpoch, start = 0, time.Now()
			if n.Confirm(ctx) == nil {
				confirmedEpoch = epoch
				h.updateFacts(func(f *facts) { f.confirmedEpoch, f.confirmedAt = epoch, start })
				h.factsChanged.Notify()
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

// queryLoop asks the other nodes for their claims when decideLoop needs them, at most once in each pollInterval.
func (h *Holder) queryLoop(ctx context.Context, n Node) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-h.queryNeeded:
		}
		sentAt := time.Now()
		claim := n.QueryPeers(ctx)
		h.updateFacts(func(f *facts) { f.claim, f.queriedAt = claim, sentAt })
		h.factsChanged.Notify()
		_ = wake.Sleep(ctx, pollInterval) // the select above handles the end of ctx
	}
}

// reachabilityLoop finds out whether the address answers this node while another node holds it. A firewall in front of the
// address shows in no check of the holder's machine. A node that cannot use the address itself does not ask.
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
