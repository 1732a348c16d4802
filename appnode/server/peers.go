package server

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"understudy.example/appnode/internal/replica"
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

const (
	// peerInterval is the time between two polls of the other nodes.
	peerInterval = time.Second
	// peerTimeout bounds the request for a node's heartbeat. A node that takes longer counts as down.
	peerTimeout = 500 * time.Millisecond
	// peerReconnectTimeout replaces peerTimeout after a failed poll. It must be shorter than peerInterval, or an
	// unresponsive node would make every other round be skipped.
	peerReconnectTimeout = peerInterval - 10*time.Millisecond
	// fetchAllInterval is the shortest pause between two rounds of [peerWatcher.recentHeartbeats].
	fetchAllInterval = 100 * time.Millisecond
	// streamLivenessTimeout is how long a primary counts as up after the last message of its replication stream. A
	// primary sends a message at least every 100 ms.
	streamLivenessTimeout = 300 * time.Millisecond
	// maxDialTargets is how many other nodes this one checks on new connections.
	maxDialTargets = 3
)

// peerWatcher keeps track of which other nodes this node can reach.
//
// A monitor alone cannot tell a dead node from a broken link between itself and that node. So each node reports
// what it sees of the others in its heartbeats. The node also uses the results itself: for its status, for the
// hand-over, and for the virtual address. It never changes a role because of them. There are three sources:
//
//   - Once a second it fetches the heartbeat of every other node, on connections that stay open.
//   - A message on a replication stream shows that the primary is up. That is more recent than a poll.
//   - Once a second it asks a few nodes on new connections. Open connections can go on working while a firewall or
//     a full table refuses new ones, so polls do not show that clients are locked out. Each node has the same few
//     targets in each round, because failures count only in a row, and new connections are expensive.
//
// Between a passive follower and another node, only the stream is used: see peers_async.go.
//
// The goroutine [peerWatcher.Run] makes all requests of a round at the same time, so that a dead node does not
// delay the others, and waits for them before the next round. The mutex guards the results, and is never held
// during a request or a call of a replica. So the heartbeats, which read the results, never wait for a peer. All
// other methods may be called concurrently.
//
// See "A primary that is up, and of no use" in pkg/protocol/DESIGN.md.
type peerWatcher struct {
	registry *registryCache
	monitors *monitorList
	network  daemon.Network
	client   *http.Client
	// responsiveMonitors is the field of that name in [node].
	responsiveMonitors *atomic.Int32
	// lastFetch holds one value, which [peerWatcher.recentHeartbeats] takes out and puts back. So it is also a lock.
	lastFetch chan fetchedHeartbeats

	mu     sync.Mutex // guards the fields below
	states map[protocol.UUID]peerState
	// dialFailures counts, for each node, the requests on new connections that have failed in a row.
	dialFailures map[protocol.UUID]int
	// unpolled has, for each node that the last round left out, a function that fetches its heartbeat at most once.
	unpolled map[protocol.UUID]func() (*wire.Heartbeat, error)
}

// fetchedHeartbeats is a result of [peerWatcher.fetchAll].
type fetchedHeartbeats struct {
	byNode     map[protocol.UUID]wire.Heartbeat
	finishedAt time.Time
}

func newPeerWatcher(
	registry *registryCache, monitors *monitorList, network daemon.Network, client *http.Client,
	responsiveMonitors *atomic.Int32,
) *peerWatcher {
	lastFetch := make(chan fetchedHeartbeats, 1)
	lastFetch <- fetchedHeartbeats{}
	return &peerWatcher{
		registry:           registry,
		monitors:           monitors,
		network:            network,
		client:             client,
		responsiveMonitors: responsiveMonitors,
		lastFetch:          lastFetch,
		states:             map[protocol.UUID]peerState{},
		dialFailures:       map[protocol.UUID]int{},
	}
}

// Run polls the other nodes in each interval, until ctx ends.
func (p *peerWatcher) Run(ctx context.Context) error {
	var resolvedAt time.Time
	for {
		if !p.isPassive(p.registry.self.UUID) || time.Since(resolvedAt) >= passiveResolveInterval {
			resolvedAt = time.Now()
			p.resolveNames()
		}
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(wake.Until(peerInterval)):
		}
		p.pollAll(ctx)
	}
}

// resolveNames resolves the host names of all monitors and nodes ahead of their use, so that no request waits for
// a resolver. The port also recognizes these hosts then, so a flood of other connections does not lock them out.
func (p *peerWatcher) resolveNames() {
	addresses, _ := p.monitors.all()
	for _, info := range p.registry.nodes() {
		addresses = append(addresses, info.Address)
	}
	for _, address := range addresses {
		p.network.Learn(address)
	}
}

// pollAll runs one round of requests, and waits for their results.
func (p *peerWatcher) pollAll(ctx context.Context) {
	nodes := p.registry.nodes()
	var requests sync.WaitGroup
	polled := map[protocol.UUID]bool{}
	var unpolled []wire.NodeInfo
	for _, info := range nodes {
		switch {
		case info.UUID == p.registry.self.UUID:
		case p.skipsPolls(info.UUID):
			unpolled = append(unpolled, info)
		default:
			polled[info.UUID] = true
			requests.Go(func() { p.poll(ctx, info) })
		}
	}
	p.setUnpolled(ctx, unpolled)
	active := slices.DeleteFunc(slices.Clone(nodes), func(n wire.NodeInfo) bool { return p.isPassive(n.UUID) })
	targets := dialTargets(active, p.registry.self.UUID)
	p.retainDialFailures(targets)
	for _, info := range targets {
		requests.Go(func() {
			responded := p.network.Reaches(ctx, info.Address)
			if ctx.Err() == nil {
				p.recordDial(info.UUID, responded)
			}
		})
	}
	requests.Wait()
	p.retainStates(polled)
}

// poll fetches the heartbeat of one node, and stores the result. An answer from another data directory at that
// address counts as a failure.
func (p *peerWatcher) poll(ctx context.Context, info wire.NodeInfo) {
	hb, err := p.fetchHeartbeat(ctx, info.Address, p.pollTimeout(info.UUID))
	if err == nil && hb.UUID != info.UUID {
		err = fmt.Errorf("node %s uses this address", hb.Name)
	}
	if ctx.Err() == nil {
		p.recordPoll(info, hb, err)
	}
}

// pollTimeout returns the timeout for the next poll of a node. A failed poll closes its connection, so the next one
// also needs time to connect. Otherwise a distant node would be reported as down permanently.
func (p *peerWatcher) pollTimeout(u protocol.UUID) time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.states[u].failure != "" {
		return peerReconnectTimeout
	}
	return peerTimeout
}

// fetchHeartbeat requests the present heartbeat of the node at an address. In a cluster with many maps it has only
// the default map.
func (p *peerWatcher) fetchHeartbeat(
	ctx context.Context, address string, timeout time.Duration,
) (*wire.Heartbeat, error) {
	path := wire.PathProbe
	if a := p.registry.Load(); a != nil && a.HasManyMaps() {
		path += "?only=default" // see [peerState.fullHeartbeat] for the other maps
	}
	return p.fetch(ctx, address, path, timeout)
}

// recentHeartbeats returns a result of [peerWatcher.fetchAll], and waits for one round at most. Callers share a round
// that is under way or has just ended. Otherwise each request for the page, by any user, would make every node encode
// its reports of all maps.
func (p *peerWatcher) recentHeartbeats(ctx context.Context, nodes []wire.NodeInfo) map[protocol.UUID]wire.Heartbeat {
	last := <-p.lastFetch
	if time.Since(last.finishedAt) >= fetchAllInterval {
		last.byNode = p.fetchAll(ctx, nodes)
		last.finishedAt = time.Now()
	}
	p.lastFetch <- last
	return maps.Clone(last.byNode)
}

// fetchAll requests the present heartbeats of the given nodes, with all maps. It leaves out this node, and those that
// do not answer in time.
func (p *peerWatcher) fetchAll(ctx context.Context, nodes []wire.NodeInfo) map[protocol.UUID]wire.Heartbeat {
	responses := make([]*wire.Heartbeat, len(nodes))
	var requests sync.WaitGroup
	for i, info := range nodes {
		if info.UUID == p.registry.self.UUID {
			continue
		}
		requests.Go(func() {
			hb, err := p.fetch(ctx, info.Address, wire.PathProbe, p.fetchTimeout(info.UUID))
			if err == nil && hb.UUID == info.UUID {
				responses[i] = hb
			}
		})
	}
	requests.Wait()
	all := map[protocol.UUID]wire.Heartbeat{}
	for _, hb := range responses {
		if hb != nil {
			all[hb.UUID] = *hb
		}
	}
	return all
}

// fetch requests a heartbeat at a path of the node at an address.
func (p *peerWatcher) fetch(ctx context.Context, address, path string, timeout time.Duration) (*wire.Heartbeat, error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	hb := new(wire.Heartbeat)
	if err := web.Call(ctx, p.client, http.MethodGet, address, path, nil, hb); err != nil {
		return nil, err
	}
	return hb, wire.CheckFormat(hb.V)
}

// recordPoll stores the result of a poll. After a failure the node's last heartbeat is kept.
func (p *peerWatcher) recordPoll(info wire.NodeInfo, hb *wire.Heartbeat, err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	s := p.states[info.UUID]
	s.info = info
	if err == nil {
		s.lastSeen, s.heartbeat, s.failure = time.Now(), hb, ""
		s.fullHeartbeat = sync.OnceValues(func() (*wire.Heartbeat, error) {
			return p.fetch(context.Background(), info.Address, wire.PathProbe, peerTimeout) // Several requests share it.
		})
	} else {
		s.failure = err.Error()
	}
	p.states[info.UUID] = s
}

// retainStates drops the state of the nodes that are no longer polled.
func (p *peerWatcher) retainStates(polled map[protocol.UUID]bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for u := range p.states {
		if !polled[u] {
			delete(p.states, u)
		}
	}
}

// dialTargets returns the nodes that the node me checks on new connections. These are the next ones in a ring that
// is ordered by uuid. So they are the same in each round, and each node is checked by equally many others.
func dialTargets(all []wire.NodeInfo, me protocol.UUID) []wire.NodeInfo {
	all = slices.SortedFunc(slices.Values(all), func(a, b wire.NodeInfo) int { return cmp.Compare(a.UUID, b.UUID) })
	i := slices.IndexFunc(all, func(n wire.NodeInfo) bool { return n.UUID == me })
	if i < 0 {
		return nil // this node is not registered yet, or is a passive follower
	}
	others := slices.Concat(all[i+1:], all[:i])
	return others[:min(maxDialTargets, len(others))]
}

// retainDialFailures drops the failures of the nodes that are no longer targets. No later answer would reset them,
// so such a node would be reported as closed forever.
func (p *peerWatcher) retainDialFailures(targets []wire.NodeInfo) {
	p.mu.Lock()
	defer p.mu.Unlock()
	maps.DeleteFunc(p.dialFailures, func(u protocol.UUID, _ int) bool {
		return !slices.ContainsFunc(targets, func(n wire.NodeInfo) bool { return n.UUID == u })
	})
}

// recordDial stores the result of a request on a new connection.
func (p *peerWatcher) recordDial(u protocol.UUID, responded bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if responded {
		delete(p.dialFailures, u)
	} else {
		p.dialFailures[u]++
	}
}

// unreachableNames returns the sorted names of the nodes that do not answer on new connections.
func (p *peerWatcher) unreachableNames() (names []string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for u, failures := range p.dialFailures {
		if s, known := p.states[u]; known && failures >= protocol.UnreachableAfter {
			names = append(names, s.info.Name)
		}
	}
	slices.Sort(names)
	return names
}

// anySeenSince reports whether one of these nodes has answered a poll after a certain time. This node itself never
// counts.
func (p *peerWatcher) anySeenSince(then time.Time, among []protocol.UUID) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.ContainsFunc(among, func(u protocol.UUID) bool { return p.states[u].lastSeen.After(then) })
}

// incarnationAt asks the node at an address which boot of which data directory it is.
func (p *peerWatcher) incarnationAt(ctx context.Context, address string) (protocol.ReplicaIncarnation, error) {
	hb, err := p.fetchHeartbeat(ctx, address, peerTimeout)
	if err != nil {
		return protocol.ReplicaIncarnation{}, err
	}
	return protocol.ReplicaIncarnation{UUID: hb.UUID, Incarnation: hb.Incarnation}, nil
}

// addTo adds what this node knows and sees of the others to its heartbeat.
func (p *peerWatcher) addTo(hb *wire.Heartbeat, replicas []*replica.Replica) {
	if nodes := p.registry.nodes(); nodes != nil {
		hb.Knows = make(map[string]protocol.UUID, len(nodes))
		for _, info := range nodes {
			if info.UUID != hb.UUID {
				hb.Knows[info.Name] = info.UUID
			}
		}
	}
	hb.Closed = p.unreachableNames()
	for _, s := range p.snapshot(replicas) {
		if hb.Sees == nil {
			hb.Sees, hb.SeenMS = map[string]string{}, map[string]int64{}
		}
		hb.Sees[s.info.Name] = s.reachability()
		if !s.lastSeen.IsZero() {
			hb.SeenMS[s.info.Name] = time.Since(s.lastSeen).Milliseconds()
		}
	}
}

// snapshot returns the states of the other nodes, sorted by name. It includes what the streams of these replicas
// show about their primaries and followers.
func (p *peerWatcher) snapshot(replicas []*replica.Replica) []peerState {
	p.mu.Lock()
	out := slices.Collect(maps.Values(p.states))
	p.mu.Unlock()
	for _, r := range replicas {
		if primary, seen := r.PrimaryLastContact(); !seen.IsZero() {
			out = withStream(out, primary, seen, p.registry.node)
		}
	}
	out = p.withAsyncStandbys(out, replicas)
	slices.SortFunc(out, func(a, b peerState) int { return cmp.Compare(a.info.Name, b.info.Name) })
	return out
}

// withStream updates the state of a primary with the time of the last message on its stream. It adds the primary
// to states if it has not been polled yet, and infoOf knows it.
func withStream(
	states []peerState, primary protocol.UUID, seen time.Time, infoOf func(protocol.UUID) (wire.NodeInfo, bool),
) []peerState {
	i := slices.IndexFunc(states, func(s peerState) bool { return s.info.UUID == primary })
	if i < 0 {
		info, ok := infoOf(primary)
		if !ok {
			return states
		}
		i = len(states)
		states = append(states, peerState{info: info, failure: "not polled yet"})
	}
	s := &states[i]
	if seen.After(s.lastSeen) {
		s.lastSeen = seen
	}
	if time.Since(seen) < streamLivenessTimeout {
		s.failure = ""
	}
	return states
}

// peerState is what this node has seen of another one. It is passed by value, and its heartbeat is never modified.
type peerState struct {
	info      wire.NodeInfo
	lastSeen  time.Time       // zero if the node has never answered
	heartbeat *wire.Heartbeat // its last answer to a poll, or nil
	failure   string          // why the last poll failed; empty if the node counts as up
	// fullHeartbeat fetches a heartbeat with all maps, which a poll lacks if there are many. It sends at most one
	// request for each poll, and is nil if heartbeat is.
	fullHeartbeat func() (*wire.Heartbeat, error)
}

// reachability returns [wire.SeesUp] or [wire.SeesDown].
func (p peerState) reachability() string {
	if p.failure == "" {
		return wire.SeesUp
	}
	return wire.SeesDown
}

// toWire returns the state as GET /status shows it. The lag in each map is counted from its position in newest. Of the
// maps that the peer has reported, the first one with the largest lag is shown.
func (p peerState) toWire(latest map[protocol.MapID]protocol.Position) wire.Peer {
	out := wire.Peer{
		Name:    p.info.Name,
		UUID:    p.info.UUID,
		Address: p.info.Address,
		Sees:    p.reachability(),
		AgeMS:   -1,
		Why:     p.failure,
	}
	if !p.lastSeen.IsZero() {
		out.AgeMS = time.Since(p.lastSeen).Milliseconds()
	}
	if p.heartbeat == nil {
		return out
	}
	out.State = p.heartbeat.State
	for i, report := range p.heartbeat.Maps {
		lag := max(0, int64(latest[report.Map].Seq)-int64(report.Position.Seq))
		if i == 0 || lag > out.LagRecords {
			out.MapName, out.Role, out.Epoch = report.Name, report.Role, report.Epoch
			out.At, out.LagRecords = report.Position, lag
		}
	}
	return out
}

// Peers implements [statusSource].
func (n *node) Peers() []wire.Peer {
	seen := n.peers.snapshot(n.replicas.Replicas())
	latest := latestPositions(n.Status().Maps, seen)
	out := make([]wire.Peer, 0, len(seen))
	for _, s := range seen {
		out = append(out, s.toWire(latest))
	}
	return out
}

// latestPositions returns the highest position of each map, among this node's own reports and those of its peers.
// Positions of different maps cannot be compared, because each map has its own journal.
func latestPositions(own []protocol.MapReport, peers []peerState) map[protocol.MapID]protocol.Position {
	reports := slices.Clone(own)
	for _, s := range peers {
		if s.heartbeat != nil {
			reports = append(reports, s.heartbeat.Maps...)
		}
	}
	latest := map[protocol.MapID]protocol.Position{}
	for _, report := range reports {
		if report.Position.Compare(latest[report.Map]) > 0 {
			latest[report.Map] = report.Position
		}
	}
	return latest
}
