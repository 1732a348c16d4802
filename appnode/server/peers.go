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
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

const (
	// peerInterval is the interval between polls of the other nodes.
	peerInterval = time.Second
	// peerTimeout bounds a request for a peer's heartbeat. A slower peer is considered down.
	peerTimeout = 500 * time.Millisecond
	// peerReconnectTimeout replaces peerTimeout after a failed poll. It must be shorter than peerInterval, or an
	// unresponsive node would make every other round be skipped.
	peerReconnectTimeout = peerInterval - 10*time.Millisecond
	// fetchAllInterval is the minimum interval between rounds of [peerWatcher.recentHeartbeats].
	fetchAllInterval = 100 * time.Millisecond
	// streamLivenessTimeout is how long a primary is considered up after the last message on its replication stream. A
	// primary sends a message at least every 100 ms.
	streamLivenessTimeout = 300 * time.Millisecond
	// maxDialTargets is the number of peers that this node probes over new connections.
	maxDialTargets = 3
)

// peerWatcher tracks which peers are reachable from this node.
//
// A monitor alone cannot distinguish a dead node from a broken link to it, so each node reports its peers' reachability
// in its heartbeats. The node also uses the results for its status and the shutdown handoff, but never changes
// a role because of them. There are three sources:
//
//   - Once a second, it polls every peer's heartbeat over persistent connections.
//   - A message on a replication stream shows that the primary is up, and is more recent than a poll.
//   - Once a second, it probes a few peers over new connections. Established connections can keep working while a
//     firewall or a full table blocks new ones, so polls do not reveal that clients are locked out. The targets are few
//     and fixed, because new connections are expensive and only consecutive failures count.
//
// Between a passive asynchronous standby and other nodes, only the stream is used; see peers_async.go.
//
// [peerWatcher.Run] issues each round's requests concurrently, so that a dead node does not delay the others, and waits
// for them before the next round. The mutex guards the results and is never held during a request or a call into a
// replica, so heartbeats, which read the results, never block on a peer. All other methods are safe for concurrent use.
//
// See "Degraded primaries" in PROTOCOL.md.
type peerWatcher struct {
	registry *registryCache
	monitors *monitorList
	network  daemon.Network
	client   *http.Client
	// lastFetch holds a single value, which [peerWatcher.recentHeartbeats] removes and puts back, so it doubles as a
	// lock.
	lastFetch chan fetchedHeartbeats

	mu     sync.Mutex // guards the fields below
	states map[protocol.UUID]peerState
	// dialFailures counts each peer's consecutive failed probes over new connections.
	dialFailures map[protocol.UUID]int
	// unpolled maps each peer skipped in the last round to a memoized function that fetches its heartbeat.
	unpolled map[protocol.UUID]func() (*wire.Heartbeat, error)
}

// fetchedHeartbeats is a result of [peerWatcher.fetchAll].
type fetchedHeartbeats struct {
	byNode     map[protocol.UUID]wire.Heartbeat
	finishedAt time.Time
}

func newPeerWatcher(
	registry *registryCache, monitors *monitorList, network daemon.Network, client *http.Client,
) *peerWatcher {
	lastFetch := make(chan fetchedHeartbeats, 1)
	lastFetch <- fetchedHeartbeats{}
	return &peerWatcher{
		registry:     registry,
		monitors:     monitors,
		network:      network,
		client:       client,
		lastFetch:    lastFetch,
		states:       map[protocol.UUID]peerState{},
		dialFailures: map[protocol.UUID]int{},
	}
}

// Run polls the peers every peerInterval until ctx is done.
func (p *peerWatcher) Run(ctx context.Context) error {
	var resolvedAt time.Time
	for {
		if !p.isPassive(p.registry.self.UUID) || time.Since(resolvedAt) >= passiveResolveInterval {
			resolvedAt = time.Now()
			p.resolveNames()
		}
		if wake.Sleep(ctx, wake.Until(peerInterval)) != nil {
			return nil
		}
		p.pollAll(ctx)
	}
}

// resolveNames resolves the host names of all monitors and nodes in advance, so that requests do not block on DNS. This
// also lets the listener recognize those hosts, so that a connection flood cannot lock them out.
func (p *peerWatcher) resolveNames() {
	addresses, _ := p.monitors.all()
	for _, info := range p.registry.nodes() {
		addresses = append(addresses, info.Address)
	}
	for _, address := range addresses {
		p.network.Preresolve(address)
	}
}

// pollAll runs one round of requests and waits for the results.
func (p *peerWatcher) pollAll(ctx context.Context) {
	nodes := p.registry.nodes()
	var wg sync.WaitGroup
	polled := map[protocol.UUID]bool{}
	var unpolled []wire.NodeInfo
	for _, info := range nodes {
		switch {
		case info.UUID == p.registry.self.UUID:
		case p.isPollSuspended(info.UUID):
			unpolled = append(unpolled, info)
		default:
			polled[info.UUID] = true
			wg.Go(func() { p.poll(ctx, info) })
		}
	}
	p.setUnpolled(ctx, unpolled)
	active := slices.DeleteFunc(slices.Clone(nodes), func(n wire.NodeInfo) bool { return p.isPassive(n.UUID) })
	targets := dialTargets(active, p.registry.self.UUID)
	p.retainDialFailures(targets)
	for _, info := range targets {
		wg.Go(func() {
			reachable := p.network.CanReach(ctx, info.Address)
			if ctx.Err() == nil {
				p.recordDial(info.UUID, reachable)
			}
		})
	}
	wg.Wait()
	p.retainStates(polled)
}

// poll fetches one peer's heartbeat and records the result. A response from a different data directory at that address
// counts as a failure.
func (p *peerWatcher) poll(ctx context.Context, info wire.NodeInfo) {
	start := time.Now()
	hb, err := p.fetchHeartbeat(ctx, info.Address, p.pollTimeout(info.UUID))
	if err == nil && hb.UUID != info.UUID {
		err = fmt.Errorf("node %s uses this address", hb.Name)
	}
	if ctx.Err() == nil {
		p.recordPoll(info, hb, time.Since(start), err)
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

// fetchHeartbeat requests the current heartbeat of the node at address. In a cluster with many maps, it includes only
// the default map.
func (p *peerWatcher) fetchHeartbeat(
	ctx context.Context, address string, timeout time.Duration,
) (*wire.Heartbeat, error) {
	path := wire.PathProbe
	if a := p.registry.Load(); a != nil && a.HasManyMaps() {
		path += "?only=default" // see [peerState.fullHeartbeat] for the other maps
	}
	return requestHeartbeat(ctx, p.client, address, path, timeout)
}

// recentHeartbeats returns a recent result of [peerWatcher.fetchAll], waiting for at most one round. Callers share a
// round that is in progress or has just finished. Otherwise any user's web UI request would make every node encode the
// reports of all its maps.
func (p *peerWatcher) recentHeartbeats(ctx context.Context, nodes []wire.NodeInfo) map[protocol.UUID]wire.Heartbeat {
	last := <-p.lastFetch
	if time.Since(last.finishedAt) >= fetchAllInterval {
		last.byNode = p.fetchAll(ctx, nodes)
		last.finishedAt = time.Now()
	}
	p.lastFetch <- last
	return maps.Clone(last.byNode)
}

// fetchAll requests the current heartbeats of nodes, including all maps. It omits this node and any that do not respond
// in time.
func (p *peerWatcher) fetchAll(ctx context.Context, nodes []wire.NodeInfo) map[protocol.UUID]wire.Heartbeat {
	responses := make([]*wire.Heartbeat, len(nodes))
	var wg sync.WaitGroup
	for i, info := range nodes {
		if info.UUID == p.registry.self.UUID {
			continue
		}
		wg.Go(func() {
			hb, err := requestHeartbeat(ctx, p.client, info.Address, wire.PathProbe, p.fetchTimeout(info.UUID))
			if err == nil && hb.UUID == info.UUID {
				responses[i] = hb
			}
		})
	}
	wg.Wait()
	heartbeats := map[protocol.UUID]wire.Heartbeat{}
	for _, hb := range responses {
		if hb != nil {
			heartbeats[hb.UUID] = *hb
		}
	}
	return heartbeats
}

// requestHeartbeat requests a heartbeat from path on the node at address.
func requestHeartbeat(
	ctx context.Context, client *http.Client, address, path string, timeout time.Duration,
) (*wire.Heartbeat, error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	hb := new(wire.Heartbeat)
	if err := httpx.Call(ctx, client, http.MethodGet, address, path, nil, hb); err != nil {
		return nil, err
	}
	return hb, wire.CheckFormat(hb.V)
}

// recordPoll records the result of a poll. On failure, the peer's last heartbeat is retained.
func (p *peerWatcher) recordPoll(info wire.NodeInfo, hb *wire.Heartbeat, took time.Duration, err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	s := p.states[info.UUID]
	s.info = info
	if err == nil {
		s.lastSeen, s.heartbeat, s.failure = time.Now(), hb, ""
		s.roundTrip = took
		s.fullHeartbeat = sync.OnceValues(func() (*wire.Heartbeat, error) {
			// Shared by several requests.
			return requestHeartbeat(context.Background(), p.client, info.Address, wire.PathProbe, peerTimeout)
		})
	} else {
		s.failure = err.Error()
	}
	p.states[info.UUID] = s
}

// retainStates discards the state of peers that are no longer polled.
func (p *peerWatcher) retainStates(polled map[protocol.UUID]bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	maps.DeleteFunc(p.states, func(u protocol.UUID, _ peerState) bool { return !polled[u] })
}

// dialTargets returns the peers that self probes over new connections: its successors on a ring ordered by UUID. The
// targets are thus stable across rounds, and every node is probed by the same number of peers.
func dialTargets(nodes []wire.NodeInfo, self protocol.UUID) []wire.NodeInfo {
	nodes = slices.SortedFunc(slices.Values(nodes), func(a, b wire.NodeInfo) int { return cmp.Compare(a.UUID, b.UUID) })
	i := slices.IndexFunc(nodes, func(n wire.NodeInfo) bool { return n.UUID == self })
	if i < 0 {
		return nil // this node is not registered yet, or is a passive asynchronous standby
	}
	others := slices.Concat(nodes[i+1:], nodes[:i])
	return others[:min(maxDialTargets, len(others))]
}

// retainDialFailures discards the failure counts of peers that are no longer targets. No later probe would reset them,
// so those peers would be reported as unreachable forever.
func (p *peerWatcher) retainDialFailures(targets []wire.NodeInfo) {
	p.mu.Lock()
	defer p.mu.Unlock()
	maps.DeleteFunc(p.dialFailures, func(u protocol.UUID, _ int) bool {
		return !slices.ContainsFunc(targets, func(n wire.NodeInfo) bool { return n.UUID == u })
	})
}

// recordDial records the result of a probe over a new connection.
func (p *peerWatcher) recordDial(u protocol.UUID, reachable bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if reachable {
		delete(p.dialFailures, u)
	} else {
		p.dialFailures[u]++
	}
}

// unreachableNames returns the sorted names of the peers that do not respond over new connections.
func (p *peerWatcher) unreachableNames() (names []string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for u, failures := range p.dialFailures {
		if s, ok := p.states[u]; ok && failures >= protocol.UnreachableAfter {
			names = append(names, s.info.Name)
		}
	}
	slices.Sort(names)
	return names
}

// blockedAddresses returns the sorted addresses of the peers that do not respond over new connections. It omits those that
// are too distant for a probe, which needs four round trips within a second.
func (p *peerWatcher) blockedAddresses() (addresses []string) {
	const maxRoundTrip = peerInterval / 5

	p.mu.Lock()
	defer p.mu.Unlock()
	for u, failures := range p.dialFailures {
		if s, ok := p.states[u]; ok && failures >= protocol.UnreachableAfter && s.roundTrip < maxRoundTrip {
			addresses = append(addresses, s.info.Address)
		}
	}
	slices.Sort(addresses)
	return addresses
}

// anySeenSince reports whether any node in uuids, other than this one, has responded to a poll after since.
func (p *peerWatcher) anySeenSince(since time.Time, uuids []protocol.UUID) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.ContainsFunc(uuids, func(u protocol.UUID) bool { return p.states[u].lastSeen.After(since) })
}

// incarnationAt queries the node at address for its UUID and incarnation.
func (p *peerWatcher) incarnationAt(ctx context.Context, address string) (protocol.ReplicaIncarnation, error) {
	hb, err := p.fetchHeartbeat(ctx, address, peerTimeout)
	if err != nil {
		return protocol.ReplicaIncarnation{}, err
	}
	return protocol.ReplicaIncarnation{UUID: hb.UUID, Incarnation: hb.Incarnation}, nil
}

// addTo adds the known peers and their reachability to hb.
func (p *peerWatcher) addTo(hb *wire.Heartbeat, replicas []*replica.Replica) {
	hb.KnownPeers = p.registry.knownPeers()
	if hb.KnownPeers != nil {
		var holders []protocol.UUID
		for _, r := range replicas {
			holders = r.MapConfig().AppendHolders(holders)
		}
		hb.AddUnregisteredPeers(holders)
	}
	hb.UnreachablePeers = p.unreachableNames()
	for _, s := range p.snapshot(replicas) {
		if hb.PeerStatus == nil {
			hb.PeerStatus, hb.LastContactMS = map[string]string{}, map[string]int64{}
		}
		hb.PeerStatus[s.info.Name] = s.reachability()
		if !s.lastSeen.IsZero() {
			hb.LastContactMS[s.info.Name] = time.Since(s.lastSeen).Milliseconds()
		}
	}
}

// snapshot returns the peers' states, sorted by name. It incorporates stream activity from the primaries and
// asynchronous standbys of replicas.
func (p *peerWatcher) snapshot(replicas []*replica.Replica) []peerState {
	p.mu.Lock()
	out := slices.Collect(maps.Values(p.states))
	p.mu.Unlock()
	for _, r := range replicas {
		if primary, lastSeen := r.PrimaryLastContact(); !lastSeen.IsZero() {
			out = withStream(out, primary, lastSeen, p.registry.node)
		}
	}
	out = p.withAsyncStandbys(out, replicas)
	slices.SortFunc(out, func(a, b peerState) int { return cmp.Compare(a.info.Name, b.info.Name) })
	return out
}

// withStream updates a primary's state with the time of the last message on its stream. If the primary has not been
// polled yet, it is added to states, provided that lookupNode finds it.
func withStream(
	states []peerState, primary protocol.UUID, lastSeen time.Time, lookupNode func(protocol.UUID) (wire.NodeInfo, bool),
) []peerState {
	i := slices.IndexFunc(states, func(s peerState) bool { return s.info.UUID == primary })
	if i < 0 {
		info, ok := lookupNode(primary)
		if !ok {
			return states
		}
		i = len(states)
		states = append(states, peerState{info: info, failure: "not polled yet"})
	}
	s := &states[i]
	s.lastSeen = protocol.MaxTime(lastSeen, s.lastSeen)
	if time.Since(lastSeen) < streamLivenessTimeout {
		s.failure = ""
	}
	return states
}

// peerState is the observed state of a peer. It is passed by value, and its heartbeat is immutable.
type peerState struct {
	info      wire.NodeInfo
	lastSeen  time.Time       // zero if the peer has never responded
	heartbeat *wire.Heartbeat // last poll response, or nil
	roundTrip time.Duration   // of that poll
	failure   string          // why the last poll failed; empty if the peer is considered up
	// fullHeartbeat fetches a heartbeat that includes all maps, which polls omit if there are many. It sends at most
	// one request per poll, and is nil if heartbeat is nil.
	fullHeartbeat func() (*wire.Heartbeat, error)
}

// reachability returns [wire.PeerUp] or [wire.PeerDown].
func (p peerState) reachability() string {
	if p.failure == "" {
		return wire.PeerUp
	}
	return wire.PeerDown
}

// toWire converts the state for GET /status. It measures each map's lag relative to latest, and reports the peer's
// first map with the largest lag.
func (p peerState) toWire(latest map[protocol.MapID]protocol.Position) wire.Peer {
	out := wire.Peer{
		Name:    p.info.Name,
		UUID:    p.info.UUID,
		Address: p.info.Address,
		Status:  p.reachability(),
		AgeMS:   -1,
		Reason:  p.failure,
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
			out.Position, out.LagRecords = report.Position, lag
		}
	}
	return out
}

// latestPositions returns each map's highest position across this node's and its peers' reports. Positions in different
// maps are not comparable, because each map has its own journal.
func latestPositions(self []protocol.MapReport, peers []peerState) map[protocol.MapID]protocol.Position {
	reports := slices.Clone(self)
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
