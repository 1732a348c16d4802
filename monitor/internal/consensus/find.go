package consensus

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"understudy.example/pkg/transport/wire"
)

// other is another monitor with its possible addresses.
type other struct {
	name string
	id   string // of its log; empty: any
	// addresses has the address in the registry first, then that of the command line if it
	// differs.
	addresses []string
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

// answers returns the results of the last round.
func (p *Membership) answers() map[string]answer {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.heard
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
