package consensus

import (
	"cmp"
	"context"
	"net/http"
	"slices"
	"sync"
	"time"

	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

const (
	// roundEvery is the interval between two rounds, and birthEvery the interval before the
	// registry exists.
	roundEvery = 2 * time.Second
	birthEvery = 50 * time.Millisecond
	// searchEvery is the interval while there is no leader: the other monitors may have new
	// addresses.
	searchEvery = 200 * time.Millisecond
	// askTimeout bounds a request to another monitor.
	askTimeout = 300 * time.Millisecond
	// joinEvery is the interval between two requests to join, and joinTimeout bounds each of
	// them.
	joinEvery   = 500 * time.Millisecond
	joinTimeout = 5 * time.Second
)

// Membership connects a monitor with the others. Its methods may be called concurrently.
type Membership struct {
	Options
	Store  *Store
	client *http.Client
	// changing is a lock: only one change of the voters may run at a time.
	changing chan struct{}

	mu          sync.Mutex // guards the fields below
	heard       map[string]answer
	logged      string // the last message of logOnce
	waiting     string // the last message of logWaiting
	wentBackErr error  // set once, before wentBack is closed; see [ErrWentBack]

	wentBack chan struct{}
}

// NewMembership returns the membership of the monitor that has opened r. [Membership.Run] starts it.
func NewMembership(r *Store) *Membership {
	return &Membership{
		Options: r.opt, Store: r, changing: make(chan struct{}, 1), heard: map[string]answer{}, wentBack: make(chan struct{}),
		client: &http.Client{Transport: access.Transport(&http.Transport{
			DialContext: r.opt.Dial, DisableCompression: true, MaxIdleConnsPerHost: 4, IdleConnTimeout: time.Minute,
			ResponseHeaderTimeout: web.ForwardTimeout,
		})},
	}
}

// Run keeps this monitor in the registry until ctx ends, or fails with [ErrWentBack]. The
// monitor votes only after it has asked the others how far its log had come.
func (p *Membership) Run(ctx context.Context) error {
	defer p.client.CloseIdleConnections()
	joined := time.Time{}
	for {
		p.round(ctx)
		p.takePart()
		p.raiseLevel(ctx)
		switch {
		case !p.Store.born() && p.begin():
		case p.member() || time.Since(joined) < joinEvery:
		default:
			p.join(ctx)
			joined = time.Now()
		}
		wait := wake.Until(roundEvery)
		switch {
		case !p.Store.born():
			wait = birthEvery
		case p.Store.LeaderName() == "":
			wait = searchEvery
			if lost := p.lost(); lost != "" {
				p.logOnce(p.Log.Error(), lost, "no leader can be elected")
			}
		case !p.member():
			wait = joinEvery
		}
		select {
		case <-ctx.Done():
			return nil
		case <-p.wentBack:
			return p.wentBackErr
		case <-time.After(wait):
		}
	}
}

// Self describes this monitor.
func (p *Membership) Self() wire.MonitorSelf {
	self := p.introduction()
	self.Hears = p.Hears()
	return self
}

// introduction is [Membership.Self] without the ages of heartbeats.
func (p *Membership) introduction() wire.MonitorSelf {
	return wire.MonitorSelf{
		V: wire.Format, Name: p.Name, ID: p.Store.id(), Address: p.Address, Program: p.Program,
		Born: p.Store.born(), Peers: p.names(), Cluster: p.Store.State().Cluster,
		Leader: p.Store.LeaderName(), Held: p.Store.held(), Known: p.Store.knownLogs(), Encryption: p.Encryption(),
	}
}

// names returns the names of the monitors that create the registry together.
func (p *Membership) names() []string {
	var out []string
	for _, o := range p.Peers {
		out = append(out, o.Name)
	}
	slices.Sort(out)
	return out
}

// Addresses returns the host:port of each monitor in the registry, including this one.
func (p *Membership) Addresses() []string {
	var out []string
	for _, m := range p.Store.members() {
		out = append(out, m.Address)
	}
	return out
}

// Waits returns what the other monitors have counted, by name.
func (p *Membership) Waits() map[string]wire.Waits {
	out := map[string]wire.Waits{}
	for name, a := range p.answers() {
		if a.err == nil && a.self.Name == name {
			out[name] = a.self.Waits
		}
	}
	return out
}

// Views describes all monitors for the status.
func (p *Membership) Views(leader string) []wire.MonitorView {
	out := []wire.MonitorView{{Name: p.Name, Address: p.Address, Leader: leader == p.Name, Reachable: true, Program: p.Program, Encryption: p.Encryption()}}
	heard := p.answers()
	for _, o := range p.others() {
		v := wire.MonitorView{Name: o.name, Address: p.addressOf(o), Leader: leader == o.name}
		if a := heard[o.name]; a.from(o.id) {
			v.Reachable, v.Program, v.Encryption = true, a.self.Program.Bounded(), a.self.Encryption
		}
		out = append(out, v)
	}
	slices.SortFunc(out, func(a, b wire.MonitorView) int { return cmp.Compare(a.Name, b.Name) })
	return out
}
