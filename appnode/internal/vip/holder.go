// Package vip keeps an IP address on the machine of the default map's primary.
//
// The kernel gets the address with a short lifetime, which only an answered confirm round renews. So a
// node that hangs, is killed or is cut off loses the address by itself. The promises about data do
// not depend on this package: any node answers a request correctly, or not at all.
//
// decide.go decides, without a clock or a network. [Holder] carries that out on a [Machine].
package vip

import (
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
	"understudy.example/pkg/transport/wire"
)

// pollEvery is how often a moving address is looked after.
const pollEvery = 10 * time.Millisecond

const (
	// prepareEvery is how often a machine that cannot use the address is tried again.
	prepareEvery = time.Second
	// strangerAfter is how long another machine must answer for the address to count as a stranger.
	// It may be a node that is not known here yet, or whose address is about to expire.
	strangerAfter = 4 * time.Second
)

// Node is what a holder needs of its node. The methods may be called concurrently.
type Node interface {
	// Epoch returns the epoch of the default map of which the node is the primary, or 0. The channel
	// is closed when that may have changed, or the primary may have begun to serve.
	Epoch() (protocol.Epoch, <-chan struct{})
	// Confirm returns nil when a new confirm round of the default map is answered.
	Confirm(ctx context.Context) error
	// Others asks the nodes that could have the address, or could wait for it.
	Others(ctx context.Context) Others
	// IsUsed returns true if another node of the cluster was seen with the address just now.
	IsUsed() bool
	// Checked returns the address that SetChecked has stored, at this start or an earlier one.
	Checked() string
	SetChecked(address string)
}

// Machine is the kernel's part of one virtual address. Its methods are called one at a time.
type Machine interface {
	// Listen opens the socket for connections to the address, which need not be here. The host of
	// hostPort is the address, or stands for all addresses.
	Listen(ctx context.Context, hostPort string) (net.Listener, error)
	// Prepare removes the address if an earlier process has left it. Its error says why the address
	// cannot be used here, and what to do.
	Prepare() error
	// Probe returns the hardware address of another machine that has the address, or "".
	Probe(ctx context.Context) (string, error)
	// Admit sets whether new connections to the address are accepted. If not, they are ignored and not
	// refused, so that the client's kernel tries again.
	Admit(on bool) error
	// Set adds the address, or begins its lifetime anew.
	Set(lifetime time.Duration) error
	// Announce tells the other machines of the network that the address is here. It follows a Set.
	Announce() error
	// Busy returns true if a connection to the address is being opened, is open, or has data to send.
	Busy() bool
	// Remove removes the address, if it is here.
	Remove() error
}

// Holder takes and releases the virtual address of a node.
type Holder struct {
	address Address
	machine Machine
	conns   *httpd.VirtualConns
	log     zerolog.Logger
	status  atomic.Pointer[wire.VirtualAddress] // only Run replaces it

	leaving context.Context // ends with Leave
	leave   context.CancelFunc
	left    chan struct{} // closed when the address is gone for good
	news    wake.Bell     // facts has changed
	ask     wake.Bell     // the others are to be asked

	mu    sync.Mutex // guards facts
	facts facts
}

// New returns a holder that does nothing before [Holder.Run].
func New(a Address, m Machine, log zerolog.Logger) *Holder {
	h := &Holder{
		address: a, machine: m, conns: httpd.NewVirtualConns(a.IP), log: log.With().Stringer("virtual_address", a.IP).Logger(),
		left: make(chan struct{}), news: wake.NewBell(), ask: wake.NewBell(),
	}
	h.leaving, h.leave = context.WithCancel(context.Background())
	h.status.Store(&wire.VirtualAddress{Address: a.IP.String()})
	return h
}

// Status returns what the node says about the address. It never blocks. A nil holder has none.
func (h *Holder) Status() wire.VirtualAddress {
	if h == nil {
		return wire.VirtualAddress{}
	}
	return *h.status.Load()
}

// Leave releases the address for good, as in a planned move, and waits for that. A nil holder has none.
func (h *Holder) Leave() {
	if h != nil {
		h.leave()
		<-h.left
	}
}

// Run looks after the address until ctx ends or Leave is called. Trouble with the address does not
// end it: the node is still of use at its own. The listener must be open.
func (h *Holder) Run(ctx context.Context, n Node) error {
	var asking sync.WaitGroup
	defer asking.Wait()
	defer close(h.left) // before the wait: a confirm round may last until the replica ends
	defer h.conns.Close()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	if h.prepare(ctx, n) {
		asking.Go(func() { h.confirm(ctx, n) })
		asking.Go(func() { h.askOthers(ctx, n) })
		h.follow(ctx, n)
	}
	return nil
}

// prepare waits until the address can be used here. It returns false if the node stops first.
func (h *Holder) prepare(ctx context.Context, n Node) bool {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(h.leaving, cancel)()
	for began := time.Now(); ; {
		user, err := h.check(ctx, n)
		switch {
		case ctx.Err() != nil:
			return false
		case err == nil && user == "":
			h.showTrouble(nil)
			return true
		case err != nil:
			h.showTrouble(err)
		case time.Since(began) >= strangerAfter:
			h.showTrouble(fmt.Errorf("the machine with the hardware address %s has it, and is no node of this cluster: remove the address there, or choose another one", user))
		}
		if wake.Sleep(ctx, prepareEvery) != nil {
			return false
		}
	}
}

// check returns the hardware address of a stranger that uses the address, or "". It looks for one
// only at the first start with this address. Later the machine of a failed primary may still answer,
// and that must not delay a takeover.
func (h *Holder) check(ctx context.Context, n Node) (string, error) {
	if err := h.machine.Prepare(); err != nil {
		return "", err
	}
	if err := h.machine.Admit(false); err != nil || n.Checked() == h.address.IP.String() {
		return "", err
	}
	if user, err := h.machine.Probe(ctx); err != nil || user != "" && !n.IsUsed() {
		return user, err
	}
	n.SetChecked(h.address.IP.String())
	return "", nil
}

// follow decides whenever something has changed, and carries that out.
func (h *Holder) follow(ctx context.Context, n Node) {
	var s state
	for leaving := h.leaving.Done(); leaving != nil || s.phase != wire.AddressAbsent; {
		drained := s.phase == wire.AddressReleasing && h.conns.Drain() && !h.machine.Busy()
		epoch, changed := n.Epoch()
		if leaving == nil {
			epoch = 0
		}
		f := h.note(func(f *facts) { f.epoch, f.drained = epoch, drained })
		was := s.phase
		h.do(&s, s.step(f, time.Now()))
		var due <-chan time.Time
		switch {
		case s.phase != was:
			continue
		case s.isMoving():
			h.ask.Ring()
			due = time.After(pollEvery)
		case s.has(time.Now()):
			due = time.After(lifetime - time.Since(s.set)) // for the status
		}
		select {
		case <-ctx.Done():
			h.do(new(state), effects{remove: true})
			return
		case <-leaving:
			leaving = nil
		case <-changed:
		case <-h.news:
		case <-due:
		}
	}
}

// do carries out a decision, and then shows its state.
func (h *Holder) do(s *state, e effects) {
	var err error
	if e.admit {
		h.conns.Resume()
	}
	if e.admit || e.refuse {
		err = h.machine.Admit(e.admit)
	}
	if e.set {
		if failed := h.machine.Set(lifetime); failed != nil {
			s.set, e.announce, err = time.Time{}, false, failed
		}
	}
	if e.announce {
		err = errors.Join(err, h.machine.Announce())
	}
	if e.remove {
		h.conns.Close()
		err = h.machine.Remove()
	}
	if e != (effects{}) {
		h.showTrouble(err)
	}
	h.showState(s.shown(time.Now()))
}

func (h *Holder) showState(next wire.AddressState) {
	status := h.Status()
	switch was := status.State; {
	case next == was:
		return
	case next == wire.AddressHeld:
		h.log.Info().Msg("took the virtual address")
	case was == wire.AddressHeld && next == wire.AddressAwaited:
		h.log.Warn().Msg("lost the virtual address: it could not be renewed")
	case was == wire.AddressReleasing:
		h.log.Info().Msg("released the virtual address")
	}
	status.State = next
	h.status.Store(&status)
}

// showTrouble shows why the address cannot be used; nil: it can. Repeated errors are logged once.
func (h *Holder) showTrouble(err error) {
	status, text := h.Status(), ""
	if err != nil {
		text = problem.Head(err.Error(), protocol.MaxTrouble)
	}
	if text != status.Trouble && err != nil {
		h.log.Error().Err(err).Msg("cannot use the virtual address, and trying again")
	}
	status.Trouble = text
	h.status.Store(&status)
}

// note changes the facts, and returns them.
func (h *Holder) note(change func(*facts)) facts {
	h.mu.Lock()
	defer h.mu.Unlock()
	change(&h.facts)
	return h.facts
}

// confirm begins a confirm round in each interval while the node is the primary, also if no client
// needs one. A round may take long, so it runs apart from the decisions.
func (h *Holder) confirm(ctx context.Context, n Node) {
	var last protocol.Epoch
	var began time.Time
	for ctx.Err() == nil {
		epoch, changed := n.Epoch()
		if epoch != 0 && (epoch != last || time.Since(began) >= renewEvery) {
			last, began = 0, time.Now()
			if n.Confirm(ctx) == nil {
				last = epoch
				h.note(func(f *facts) { f.confirmedIn, f.confirmed = epoch, began })
				h.news.Ring()
			}
		}
		var due <-chan time.Time
		if epoch != 0 {
			due = time.After(renewEvery - time.Since(began))
		}
		select {
		case <-ctx.Done():
		case <-changed:
		case <-due:
		}
	}
}

// askOthers asks the other nodes when the decisions need that, at most once in each pollEvery.
func (h *Holder) askOthers(ctx context.Context, n Node) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-h.ask:
		}
		asked := time.Now()
		others := n.Others(ctx)
		h.note(func(f *facts) { f.others, f.asked = others, asked })
		h.news.Ring()
		_ = wake.Sleep(ctx, pollEvery) // the select above sees the end
	}
}
