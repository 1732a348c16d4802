package consensus

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/raft"
	"github.com/rs/zerolog"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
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

// ErrWentBack is returned by [Membership.Run] if another monitor has seen this one's log
// further ahead: this monitor runs on an older copy of its data directory. It may have
// forgotten votes and acknowledged entries, so it must not vote. Only a new monitor can replace
// it.
var ErrWentBack = errors.New("this monitor's registry log is older than before")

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

// other is another monitor with its possible addresses.
type other struct {
	name string
	id   string // of its log; empty: any
	// addresses has the address in the registry first, then that of the command line if it
	// differs.
	addresses []string
}

// others returns all other known monitors, by name.
func (p *Membership) others() []other {
	var out []other
	for _, m := range p.Store.members() {
		if m.Name != p.Name {
			out = append(out, other{m.Name, m.ID, []string{m.Address}})
		}
	}
	begun := len(out) > 0 || p.Store.born()
	for _, o := range p.Peers {
		i := slices.IndexFunc(out, func(k other) bool { return k.name == o.Name })
		switch {
		case o.Name == p.Name:
		case i >= 0 && out[i].addresses[0] != o.Address:
			out[i].addresses = append(out[i].addresses, o.Address)
		case !begun: // it has not joined a registry yet
			out = append(out, other{name: o.Name, addresses: []string{o.Address}})
		}
	}
	slices.SortStableFunc(out, func(a, b other) int { return cmp.Compare(a.name, b.name) })
	return slices.CompactFunc(out, func(a, b other) bool { return a.name == b.name })
}

// answer is the result of asking another monitor.
type answer struct {
	self    wire.MonitorSelf
	address string // where it was asked
	err     error
}

// from returns true if the monitor with this id has answered; "" stands for any. Another one at its
// address, such as itself with a new disk, does not have its vote.
func (a answer) from(id string) bool {
	return a.err == nil && a.self.ID != "" && (id == "" || a.self.ID == id)
}

// round asks every other monitor for its state and address.
func (p *Membership) round(ctx context.Context) {
	others := p.others()
	heard := make(map[string]answer, len(others))
	places := map[raft.ServerID]string{}
	var mu sync.Mutex // guards heard and places
	var asking sync.WaitGroup
	for _, o := range others {
		asking.Go(func() {
			a := p.find(ctx, o)
			mu.Lock()
			defer mu.Unlock()
			heard[o.name] = a
			if a.err == nil && a.self.ID == o.id && a.address != o.addresses[0] {
				places[raft.ServerID(o.id)] = a.address
			}
		})
	}
	asking.Wait()
	p.Store.link.setPlaces(places)
	p.mu.Lock()
	p.heard = heard
	p.mu.Unlock()
	p.remember(heard)
}

// find asks a monitor at all its possible addresses at the same time. It prefers the answer of
// the right log, then of the right name.
func (p *Membership) find(ctx context.Context, o other) answer {
	answers := make([]answer, len(o.addresses))
	var asking sync.WaitGroup
	for i, address := range o.addresses {
		asking.Go(func() {
			self, err := p.meet(ctx, address)
			answers[i] = answer{self, address, err}
		})
	}
	asking.Wait()
	misfit := func(a answer) int {
		switch {
		case a.err != nil:
			return 3
		case a.self.ID == o.id:
			return 0
		case a.self.Name == o.name:
			return 1
		}
		return 2
	}
	return slices.MinFunc(answers, func(a, b answer) int { return cmp.Compare(misfit(a), misfit(b)) })
}

// meet exchanges descriptions with the monitor at an address.
func (p *Membership) meet(ctx context.Context, address string) (wire.MonitorSelf, error) {
	ctx, cancel := context.WithTimeout(ctx, askTimeout)
	defer cancel()
	var self wire.MonitorSelf
	err := p.call(ctx, http.MethodPost, address, wire.PathMeet, p.introduction(), &self)
	if err == nil {
		err = wire.CheckFormat(self.V)
	}
	if err == nil {
		p.checkLog(self)
	}
	return self, err
}

// call sends a message, or none if it is nil, to another monitor, and decodes the answer into
// out.
func (p *Membership) call(ctx context.Context, method, address, path string, message, out any) error {
	err := web.Call(ctx, p.client, method, address, path, message, out)
	if err != nil && problem.CodeOf(err) == "" {
		return problem.Errorf(problem.NoLeader, "%s does not answer: %v", address, err)
	}
	return err
}

// answers returns the results of the last round.
func (p *Membership) answers() map[string]answer {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.heard
}

// Meet processes the description of another monitor, and returns this one's.
func (p *Membership) Meet(who wire.MonitorSelf) wire.MonitorSelf {
	p.checkLog(who)
	return p.Self()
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

// checkLog compares this monitor's log with what another monitor has seen of it.
func (p *Membership) checkLog(who wire.MonitorSelf) {
	h, known := who.Known[p.Store.id()]
	if !known || p.Store.holds(h) {
		return
	}
	mine := p.Store.held()
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.wentBackErr == nil {
		p.wentBackErr = fmt.Errorf("%w: %s has seen it at entry %d in term %d, and it is in term %d now", ErrWentBack, who.Name, h.Entry, h.Term, mine.Term)
		p.Store.link.takePart(false)
		close(p.wentBack)
	}
}

// takePart lets this monitor vote, unless its log went back.
func (p *Membership) takePart() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.wentBackErr == nil {
		p.Store.link.takePart(true)
	}
}

// remember stores how far the others' logs have come, to detect one that goes back.
func (p *Membership) remember(heard map[string]answer) {
	held := map[string]wire.Held{}
	for _, a := range heard {
		if a.err == nil {
			held[a.self.ID] = a.self.Held
		}
	}
	if err := p.Store.keepLogs(held); err != nil {
		p.Log.Warn().Err(err).Msg("cannot store how far the other monitors' logs have come")
	}
}

// lost returns a message if a majority of the voters lost their logs: no leader can ever be
// elected then. Otherwise it returns "".
func (p *Membership) lost() string {
	var without []string
	voters, heard := 1, p.answers()
	for _, o := range p.others() {
		voters++
		if a := heard[o.name]; o.id != "" && a.err == nil && a.self.Name == o.name && a.self.ID != o.id {
			without = append(without, o.name)
		}
	}
	if 2*len(without) < voters {
		return ""
	}
	return fmt.Sprintf("%v have lost their logs, and the other monitors are no majority without them: stop all monitors, start them with empty data directories, and rebuild the registry from the nodes with client -adopt", without)
}

// raiseLevel turns on the features that all monitors and nodes know, if this monitor leads.
func (p *Membership) raiseLevel(ctx context.Context) {
	if !p.Store.Leader() || p.Store.State().Level == p.Program.Level {
		return
	}
	end, err := p.lockChange(ctx) // so that no older monitor is admitted meanwhile
	if err != nil {
		return
	}
	defer end()
	state := p.Store.State()
	next := state.NextLevel(p.commonLevel())
	if next == state.Level {
		return
	}
	if _, err := p.Store.Apply(ctx, registry.Command{RaiseLevel: next}); err != nil {
		p.Log.Warn().Err(err).Msg("feature level not raised") // the next round tries again
		return
	}
	p.Log.Info().Uint32("feature_level", uint32(next)).Msg("feature level raised")
}

// commonLevel returns the highest level that all monitors know; 0 if one has not answered in the last
// round.
func (p *Membership) commonLevel() protocol.Level {
	level, heard := p.Program.Level, p.answers()
	for _, o := range p.others() {
		a := heard[o.name]
		if a.err != nil || a.self.ID != o.id {
			return 0
		}
		level = min(level, a.self.Program.Level)
	}
	return level
}

// Voter returns true if this monitor has a vote, as far as it knows. The address does not matter:
// the others may reach it at one that is not its own.
func (p *Membership) Voter() bool {
	id := p.Store.id()
	return slices.ContainsFunc(p.Store.members(), func(m Member) bool { return m.ID == id && m.Voter })
}

// member returns true if this monitor is a voter at its current address, as far as it knows.
func (p *Membership) member() bool {
	id := p.Store.id()
	return slices.ContainsFunc(p.Store.members(), func(m Member) bool {
		return m.ID == id && m.Voter && m.Address == p.Options.Address
	})
}

// Waiting returns why this monitor is in no registry yet; "" if it is in one.
func (p *Membership) Waiting() string {
	if p.Store.born() {
		return ""
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.waiting
}

// logWaiting logs why this monitor is in no registry yet.
func (p *Membership) logWaiting(why string) {
	p.logOnce(p.Log.Info(), why, "not in a registry yet")
	p.mu.Lock()
	defer p.mu.Unlock()
	p.waiting = "monitor " + p.Name + " is in no cluster yet: " + why
}

func (p *Membership) logOnce(line *zerolog.Event, why, text string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.logged != why {
		line.Str("because", why).Msg(text)
	}
	p.logged = why
}

// Addresses returns the host:port of each monitor in the registry, including this one.
func (p *Membership) Addresses() []string {
	var out []string
	for _, m := range p.Store.members() {
		out = append(out, m.Address)
	}
	return out
}

// AddressOf returns the host:port of a monitor.
func (p *Membership) AddressOf(name string) (string, bool) {
	if name == p.Name {
		return p.Options.Address, true
	}
	for _, o := range p.others() {
		if o.name == name {
			return p.addressOf(o), true
		}
	}
	return "", false
}

// addressOf returns the address that answered last, or else the registry's.
func (p *Membership) addressOf(o other) string {
	if a := p.answers()[o.name]; a.err == nil && a.address != "" {
		return a.address
	}
	return o.addresses[0]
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

// AskHears asks every other monitor for the age of each node's last heartbeat. It calls tell
// for each answer. The ages include the time of the request, so they are never too low.
func (p *Membership) AskHears(ctx context.Context, tell func(peer string, ago map[string]time.Duration)) {
	var asking sync.WaitGroup
	for _, o := range p.others() {
		asking.Go(func() {
			asked := time.Now()
			a := p.find(ctx, o)
			if a.err != nil {
				return // no evidence for the suspect
			}
			ago := make(map[string]time.Duration, len(a.self.Hears))
			for node, ms := range a.self.Hears {
				ago[node] = time.Duration(ms)*time.Millisecond + time.Since(asked)
			}
			tell(o.name, ago)
		})
	}
	asking.Wait()
}
