package server

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"sync"
	"time"

	"understudy.example/appnode/internal/replica"
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

const (
	// peerEvery is the interval of the requests to every other node.
	peerEvery = time.Second
	// peerTimeout bounds a request. A node that takes longer counts as down.
	peerTimeout = 500 * time.Millisecond
	// streamFresh is the maximum age of the stream's last message for the primary to count as
	// up. The primary sends confirms every 100 ms.
	streamFresh = 300 * time.Millisecond
)

// askedEach is how many others a node asks on new connections.
const askedEach = 3

// peers holds this node's views of the others.
type peers struct {
	known    *known
	monitors *monitors
	network  daemon.Network
	client   *http.Client

	mu   sync.Mutex // guards the fields below
	seen map[protocol.UUID]peerView
	// unanswered counts the newest questions on new connections that got no answer, in a row.
	unanswered map[protocol.UUID]int
}

func newPeers(k *known, m *monitors, network daemon.Network, client *http.Client) *peers {
	return &peers{
		known: k, monitors: m, network: network, client: client,
		seen: map[protocol.UUID]peerView{}, unanswered: map[protocol.UUID]int{},
	}
}

// Run requests every other node's heartbeat once a second.
func (p *peers) Run(ctx context.Context) error {
	for {
		p.learnNames()
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(wake.Until(peerEvery)):
		}
		p.askAll(ctx)
	}
}

// learnNames resolves the host names of all monitors and nodes. So no request waits for a
// resolver, and strangers do not keep them out.
func (p *peers) learnNames() {
	addresses, _ := p.monitors.all()
	for _, info := range p.known.nodes() {
		addresses = append(addresses, info.Address)
	}
	for _, address := range addresses {
		p.network.Learn(address)
	}
}

// askAll asks all nodes at the same time, and waits for the answers.
func (p *peers) askAll(ctx context.Context) {
	nodes := p.known.nodes()
	var asking sync.WaitGroup
	known := map[protocol.UUID]bool{}
	for _, info := range nodes {
		if info.UUID != p.known.self.UUID {
			known[info.UUID] = true
			asking.Go(func() { p.ask(ctx, info) })
		}
	}
	next := nextOf(nodes, p.known.self.UUID)
	p.asks(next)
	for _, info := range next {
		asking.Go(func() {
			if answered := p.network.Reaches(ctx, info.Address); ctx.Err() == nil {
				p.reached(info.UUID, answered)
			}
		})
	}
	asking.Wait()
	p.keep(known)
}

func (p *peers) ask(ctx context.Context, info wire.NodeInfo) {
	hb, err := p.heartbeatOf(ctx, info.Address)
	if err == nil && hb.UUID != info.UUID {
		err = fmt.Errorf("node %s uses this address", hb.Name)
	}
	if ctx.Err() == nil {
		p.record(info, hb, err)
	}
}

func (p *peers) heartbeatOf(ctx context.Context, address string) (*wire.Heartbeat, error) {
	ctx, cancel := context.WithTimeout(ctx, peerTimeout)
	defer cancel()
	hb := new(wire.Heartbeat)
	path := wire.PathProbe
	if a := p.known.Load(); a != nil && a.HasManyMaps() {
		path += "?only=default" // a view shows one map in any case
	}
	if err := web.Call(ctx, p.client, http.MethodGet, address, path, nil, hb); err != nil {
		return nil, err
	}
	return hb, wire.CheckFormat(hb.V)
}

// record stores the result of a request.
func (p *peers) record(info wire.NodeInfo, hb *wire.Heartbeat, err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	s := p.seen[info.UUID]
	s.info = info
	if err == nil {
		s.heard, s.said, s.why = time.Now(), hb, ""
	} else {
		s.why = err.Error()
	}
	p.seen[info.UUID] = s
}

// keep drops the nodes that are not in known.
func (p *peers) keep(known map[protocol.UUID]bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for u := range p.seen {
		if !known[u] {
			delete(p.seen, u)
		}
	}
}

// nextOf returns the nodes that me asks on new connections: always the same ones, and each is
// asked by as many.
func nextOf(all []wire.NodeInfo, me protocol.UUID) []wire.NodeInfo {
	all = slices.SortedFunc(slices.Values(all), func(a, b wire.NodeInfo) int { return cmp.Compare(a.UUID, b.UUID) })
	i := slices.IndexFunc(all, func(n wire.NodeInfo) bool { return n.UUID == me })
	if i < 0 {
		return nil // it is not registered yet
	}
	others := slices.Concat(all[i+1:], all[:i])
	return others[:min(askedEach, len(others))]
}

// asks drops the outcomes for nodes that this one does not ask any more. No answer would ever
// correct them.
func (p *peers) asks(next []wire.NodeInfo) {
	p.mu.Lock()
	defer p.mu.Unlock()
	maps.DeleteFunc(p.unanswered, func(u protocol.UUID, _ int) bool {
		return !slices.ContainsFunc(next, func(n wire.NodeInfo) bool { return n.UUID == u })
	})
}

// reached stores the outcome of a question on a new connection.
func (p *peers) reached(u protocol.UUID, answered bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if answered {
		delete(p.unanswered, u)
	} else {
		p.unanswered[u]++
	}
}

// closed returns the names of the nodes that answer no new connections.
func (p *peers) closed() (names []string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for u, n := range p.unanswered {
		if s, known := p.seen[u]; known && n >= protocol.ClosedAfter {
			names = append(names, s.info.Name)
		}
	}
	slices.Sort(names)
	return names
}

// upSince returns true if another one of these nodes has answered since then.
func (p *peers) upSince(then time.Time, among []protocol.UUID) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.ContainsFunc(among, func(u protocol.UUID) bool { return p.seen[u].heard.After(then) })
}

// bootAt returns which boot of which data directory runs at an address.
func (p *peers) bootAt(ctx context.Context, address string) (protocol.ReplicaBoot, error) {
	hb, err := p.heartbeatOf(ctx, address)
	if err != nil {
		return protocol.ReplicaBoot{}, err
	}
	return protocol.ReplicaBoot{UUID: hb.UUID, Boot: hb.Boot}, nil
}

// addTo adds this node's views of the others to its heartbeat.
func (p *peers) addTo(hb *wire.Heartbeat, of []*replica.Replica) {
	if nodes := p.known.nodes(); nodes != nil {
		hb.Knows = make(map[string]protocol.UUID, len(nodes))
		for _, info := range nodes {
			if info.UUID != hb.UUID {
				hb.Knows[info.Name] = info.UUID
			}
		}
	}
	hb.Closed = p.closed()
	for _, s := range p.views(of) {
		if hb.Sees == nil {
			hb.Sees, hb.SeenMS = map[string]string{}, map[string]int64{}
		}
		hb.Sees[s.info.Name] = s.sees()
		if !s.heard.IsZero() {
			hb.SeenMS[s.info.Name] = time.Since(s.heard).Milliseconds()
		}
	}
}

// views returns the views of all other nodes, by name. For the primary of one of these replicas, the
// stream's last message may be newer than the last answer.
func (p *peers) views(of []*replica.Replica) []peerView {
	p.mu.Lock()
	out := slices.Collect(maps.Values(p.seen))
	p.mu.Unlock()
	for _, r := range of {
		if primary, heard := r.PrimaryHeard(); !heard.IsZero() {
			out = withStream(out, primary, heard, p.known.node)
		}
	}
	slices.SortFunc(out, func(a, b peerView) int { return cmp.Compare(a.info.Name, b.info.Name) })
	return out
}

func withStream(seen []peerView, primary protocol.UUID, heard time.Time, infoOf func(protocol.UUID) (wire.NodeInfo, bool)) []peerView {
	i := slices.IndexFunc(seen, func(s peerView) bool { return s.info.UUID == primary })
	if i < 0 {
		info, ok := infoOf(primary)
		if !ok {
			return seen
		}
		seen, i = append(seen, peerView{info: info, why: "not asked yet"}), len(seen)
	}
	s := &seen[i]
	if heard.After(s.heard) {
		s.heard = heard
	}
	if time.Since(heard) < streamFresh {
		s.why = ""
	}
	return seen
}

// peerView is this node's view of another one. It is replaced, never modified.
type peerView struct {
	info wire.NodeInfo
	// heard is the time of the last answer, zero for none, and said is that answer.
	heard time.Time
	said  *wire.Heartbeat
	why   string // error of the last request; empty: it was answered
}

func (s peerView) sees() string {
	if s.why == "" {
		return wire.SeesUp
	}
	return wire.SeesDown
}

func (s peerView) peer(newest protocol.Position) wire.Peer {
	p := wire.Peer{Name: s.info.Name, UUID: s.info.UUID, Address: s.info.Address, Sees: s.sees(), AgeMS: -1, Why: s.why}
	if !s.heard.IsZero() {
		p.AgeMS = time.Since(s.heard).Milliseconds()
	}
	if s.said == nil {
		return p
	}
	p.State = s.said.State
	for _, g := range s.said.Maps {
		p.Role, p.Epoch, p.At = g.Role, g.Epoch, g.Position
		p.LagRecords = max(0, int64(newest.Seq)-int64(g.Position.Seq))
	}
	return p
}

// Peers implements statusSource.
func (n *node) Peers() []wire.Peer {
	newest := newestOf(n.Status())
	seen := n.peers.views(n.maps.Replicas())
	for _, s := range seen {
		if s.said != nil && newestOf(*s.said).Compare(newest) > 0 {
			newest = newestOf(*s.said)
		}
	}
	out := make([]wire.Peer, 0, len(seen))
	for _, s := range seen {
		out = append(out, s.peer(newest))
	}
	return out
}

func newestOf(hb wire.Heartbeat) (at protocol.Position) {
	for _, g := range hb.Maps {
		if g.Position.Compare(at) > 0 {
			at = g.Position
		}
	}
	return at
}
