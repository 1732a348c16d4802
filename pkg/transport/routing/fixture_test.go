package routing

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/rpc"
	"understudy.example/pkg/transport/wire"
)

const ms = time.Millisecond

func sleep(ctx context.Context, d time.Duration) error { return wake.Sleep(ctx, d) }

// fixture is a Client in front of scripted nodes that share one map. It also supplies the client's route.
type fixture struct {
	*Client
	t     *testing.T
	store *fakeStore

	mu             sync.Mutex // guards the fields below and those of the nodes
	target         Target
	changed        chan struct{}
	rejectReason   string
	forwarderNames []string // processes that forward requests
	inSync         []string // standbys
	standby        string
	localPartner   string
	nodes          map[string]*node
	forwarders     map[string]LocalReplica // by name
	partitioned    map[string]bool         // unreachable from the client
	recoveries     []Recovery
	closedConns    int
}

// withFixture runs fn in a synctest bubble with a client and the nodes a, b and c. The route initially has no primary.
// If change is not nil, it adjusts the client's options.
func withFixture(t *testing.T, change func(f *fixture, o *Options), fn func(t *testing.T, f *fixture)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		o := Options{Route: f.currentRoute, Connect: f.connect, OnRecovery: func(r Recovery) {
			f.mu.Lock()
			defer f.mu.Unlock()
			f.recoveries = append(f.recoveries, r)
		}}
		if change != nil {
			change(f, &o)
		}
		f.Client = New(o)
		f.ids.observePosition(f.store.latest) // skip a new client's position discovery
		defer f.run(f.Client.Run)()
		fn(t, f)
	})
}

func newFixture(t *testing.T) *fixture {
	f := &fixture{
		t: t, store: newFakeStore(), changed: make(chan struct{}), nodes: map[string]*node{},
		forwarders: map[string]LocalReplica{}, partitioned: map[string]bool{},
	}
	for _, name := range []string{"a", "b", "c"} {
		f.nodes[name] = &node{fixture: f, name: name, probe: probeServing, behavior: responds}
	}
	return f
}

// run starts fn in a goroutine and returns a function that cancels it and waits for it.
func (f *fixture) run(fn func(context.Context) error) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() { _ = fn(ctx) }) // never fails
	synctest.Wait()
	return func() {
		cancel()
		running.Wait()
	}
}

// change applies a route change and notifies the client.
func (f *fixture) change(mutate func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	mutate()
	close(f.changed)
	f.changed = make(chan struct{})
}

// setPrimary routes to the named node in a new epoch. An empty name means no primary.
func (f *fixture) setPrimary(name string) {
	f.change(func() { f.target = Target{Name: name, Address: name, Epoch: f.target.Epoch + 1} })
}

// setBehavior sets how a node handles requests.
func (f *fixture) setBehavior(name string, b behavior) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.nodes[name].behavior = b
}

// setProbeResult sets how a node responds to CheckServing probes.
func (f *fixture) setProbeResult(name string, probe func(context.Context) error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.nodes[name].probe = probe
}

// partitionFrom partitions the client from exactly the named processes.
func (f *fixture) partitionFrom(from ...string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	clear(f.partitioned)
	for _, name := range from {
		f.partitioned[name] = true
	}
}

// requests returns a node's request log: the ID of each write, and "" for each read.
func (f *fixture) requests(name string) []string {
	f.mu.Lock()
	defer f.mu.Unlock()
	return slices.Clone(f.nodes[name].requests)
}

func (f *fixture) probes(name string) int {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.nodes[name].probes
}

// put writes value, which identifies the write, and returns the node that served it.
func (f *fixture) put(value string) (node string, err error) {
	return put(f.t.Context(), f, kv.ID{}, value)
}

func put(ctx context.Context, to kv.Service, id kv.ID, value string) (node string, err error) {
	res, err := to.Txn(ctx, &kv.Txn{ID: id, Then: []kv.Op{{Kind: kv.OpPut, Key: "k", Value: value}}})
	if err != nil {
		return "", err
	}
	return res.Node, nil
}

// get reads a key and returns the node that served it.
func (f *fixture) get() (node string, err error) { return get(f.t.Context(), f) }

// readPages reads n pages of an endless response.
func (f *fixture) readPages(from kv.Service, n int) {
	for _, node := range f.nodes {
		node.paginate = true
	}
	res, err := from.Range(f.t.Context(), &kv.RangeRequest{End: kv.NoEnd})
	require.NoError(f.t, err)
	defer res.Close()
	for range n {
		entries, err := res.Next(f.t.Context())
		require.NoError(f.t, err)
		require.Len(f.t, entries, 1)
	}
}

func get(ctx context.Context, from kv.Service) (node string, err error) {
	res, err := from.Range(ctx, &kv.RangeRequest{Key: "k"})
	if err != nil {
		return "", err
	}
	return res.Node, nil
}

func (f *fixture) currentRoute() (Route, <-chan struct{}) {
	f.mu.Lock()
	defer f.mu.Unlock()
	at := func(name string) Target { return Target{Name: name, Address: name, Epoch: f.target.Epoch} }
	v := Route{Standby: at(f.standby), Monitors: f.forwarderNames, RejectReason: f.rejectReason}
	v.LocalPartner = f.localPartner
	v.Primary = wire.PrimaryEvent{Name: f.target.Name, Address: f.target.Address, Epoch: f.target.Epoch}
	for _, name := range f.inSync {
		v.InSync = append(v.InSync, at(name))
	}
	for name := range f.nodes {
		v.Nodes = append(v.Nodes, wire.NodeInfo{Name: name, Address: name})
	}
	return v, f.changed
}

// node is a fake node.
type node struct {
	fixture  *fixture
	name     string
	probe    func(ctx context.Context) error // responds to CheckServing probes
	behavior behavior
	watch    func(ctx context.Context, w *kv.WatchRequest) (kv.Watcher, error)
	free     func()   // the Free callback of read responses
	paginate bool     // whether read responses have further pages
	requests []string // write IDs, and "" for each read
	lastRead kv.RangeRequest
	probes   int
}

// behavior defines how a node handles a request. Calling apply executes the request.
type behavior func(ctx context.Context, apply func() error) error

var (
	errUnsent = fmt.Errorf("connection refused: %w", rpc.ErrNotSent)
	errLost   = fmt.Errorf("connection reset: %w", rpc.ErrLost)
)

func probeServing(context.Context) error { return nil }

func probeStandby(context.Context) error {
	return problem.Errorf(problem.NotPrimary, "it is a standby")
}

func probeRefused(context.Context) error { return errUnsent }

func responds(_ context.Context, apply func() error) error { return apply() }

// losesResponse executes the request and loses the response.
func losesResponse(_ context.Context, apply func() error) error {
	_ = apply()
	return errLost
}

// dropsRequest loses the request, which the client cannot distinguish from a lost response.
func dropsRequest(context.Context, func() error) error { return errLost }

func refusesConn(context.Context, func() error) error { return errUnsent }

// hangs never responds.
func hangs(ctx context.Context, _ func() error) error {
	<-ctx.Done()
	return fmt.Errorf("%w: %w", rpc.ErrLost, ctx.Err())
}

// respondsAfter executes the request after a delay of d.
func respondsAfter(d time.Duration) behavior {
	return func(ctx context.Context, apply func() error) error {
		if err := sleep(ctx, d); err != nil {
			return fmt.Errorf("%w: %w", rpc.ErrLost, err)
		}
		return apply()
	}
}

func failsWith(code problem.Code) behavior {
	return func(context.Context, func() error) error { return problem.Errorf(code, "injected error") }
}

// sequence uses each behavior once, in order, and then repeats the last.
func sequence(behaviors ...behavior) behavior {
	var mu sync.Mutex // guards acts
	return func(ctx context.Context, apply func() error) error {
		mu.Lock()
		next := behaviors[0]
		if len(behaviors) > 1 {
			behaviors = behaviors[1:]
		}
		mu.Unlock()
		return next(ctx, apply)
	}
}

// Range implements [kv.Service].
func (n *node) Range(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
	if err := r.Check(); err != nil {
		return nil, err
	}
	n.fixture.mu.Lock()
	n.lastRead = *r
	n.fixture.mu.Unlock()
	var res *kv.RangeResult
	err := n.do(ctx, "", func() error {
		res = &kv.RangeResult{Header: n.fixture.store.header(n.name), Free: n.free}
		if n.paginate {
			res.More, res.Entries = true, []*kv.Entry{{Key: "k"}}
		}
		return nil
	})
	return res, err
}

// Txn implements [kv.Service].
func (n *node) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	var res *kv.TxnResult
	err := n.do(ctx, t.ID.AsKey(), func() (err error) {
		res, err = n.fixture.store.txn(n.name, t)
		return err
	})
	return res, err
}

// do logs a request and runs the node's behavior.
func (n *node) do(ctx context.Context, label string, apply func() error) error {
	n.fixture.mu.Lock()
	n.requests = append(n.requests, label)
	b := n.behavior
	n.fixture.mu.Unlock()
	return b(ctx, apply)
}

// Lease implements [kv.Service]. Every lease has a TTL of one minute.
func (n *node) Lease(ctx context.Context, r *kv.LeaseRequest) (res *kv.LeaseResult, err error) {
	label := "lease "
	if !r.Renew {
		label = "time of lease "
	}
	err = n.do(ctx, fmt.Sprint(label, r.ID), func() error {
		res = &kv.LeaseResult{Leases: []kv.Lease{{ID: r.ID, TTL: time.Minute, Remaining: time.Minute}}}
		return nil
	})
	return res, err
}

// Watch implements [kv.Service].
func (n *node) Watch(ctx context.Context, w *kv.WatchRequest) (kv.Watcher, error) {
	n.fixture.mu.Lock()
	watch := n.watch
	n.fixture.mu.Unlock()
	if watch == nil {
		return nil, problem.Errorf(problem.NotPrimary, "%s is not watched", n.name)
	}
	return watch(ctx, w)
}

// CheckServing implements [LocalReplica].
func (n *node) CheckServing(ctx context.Context) error {
	n.fixture.mu.Lock()
	n.probes++
	ready := n.probe
	n.fixture.mu.Unlock()
	return ready(ctx)
}

// conn is a fake connection from the client to a process.
type conn struct {
	LocalReplica
	fixture *fixture
	to      string
	ctx     context.Context
	cancel  context.CancelFunc
}

func (f *fixture) connect(address string, forward bool) Node {
	f.mu.Lock()
	defer f.mu.Unlock()
	c := &conn{LocalReplica: f.nodes[address], fixture: f, to: address}
	if forward {
		c.LocalReplica = f.forwarders[address]
		if c.LocalReplica == nil {
			c.LocalReplica = &node{fixture: f, probe: probeStandby} // nodes do not forward
		}
	}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	return c
}

// Close implements [Node].
func (c *conn) Close() {
	c.cancel()
	c.fixture.mu.Lock()
	defer c.fixture.mu.Unlock()
	c.fixture.closedConns++
}

// streamIdleTimeout is how long a call over a partitioned connection takes to fail.
const partitionTimeout = 3 * time.Second

// do runs call, unless the connection is partitioned or closed.
func (c *conn) do(ctx context.Context, call func(ctx context.Context) error) error {
	if c.ctx.Err() != nil {
		return fmt.Errorf("%w: %w", rpc.ErrNotSent, rpc.ErrClosed)
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(c.ctx, cancel)()
	c.fixture.mu.Lock()
	partitioned := c.fixture.partitioned[c.to]
	c.fixture.mu.Unlock()
	if partitioned {
		_ = sleep(ctx, partitionTimeout)
		return errUnsent
	}
	err := call(ctx)
	if err != nil && c.ctx.Err() != nil {
		return fmt.Errorf("%w: %w", rpc.ErrLost, rpc.ErrClosed)
	}
	return err
}

// CheckServing implements [Node].
func (c *conn) CheckServing(ctx context.Context) error { return c.do(ctx, c.LocalReplica.CheckServing) }

// Range implements [kv.Service].
func (c *conn) Range(ctx context.Context, r *kv.RangeRequest) (res *kv.RangeResult, err error) {
	err = c.do(ctx, func(ctx context.Context) error {
		res, err = c.LocalReplica.Range(ctx, r)
		return err
	})
	return res, err
}

// Watch implements [kv.Service].
func (c *conn) Watch(ctx context.Context, w *kv.WatchRequest) (kv.Watcher, error) {
	events, err := c.LocalReplica.Watch(ctx, w)
	if err != nil {
		return nil, err
	}
	return &connWatcher{events, c}, nil
}

// connWatcher is a watcher that fails when its connection does.
type connWatcher struct {
	kv.Watcher
	conn *conn
}

// Next implements [kv.Watcher].
func (c *connWatcher) Next(ctx context.Context, progressInterval time.Duration) (e kv.Event, err error) {
	err = c.conn.do(ctx, func(ctx context.Context) error {
		e, err = c.Watcher.Next(ctx, progressInterval)
		return err
	})
	return e, err
}

// Txn implements [kv.Service].
func (c *conn) Txn(ctx context.Context, t *kv.Txn) (res *kv.TxnResult, err error) {
	err = c.do(ctx, func(ctx context.Context) error {
		res, err = c.LocalReplica.Txn(ctx, t)
		return err
	})
	return res, err
}

// fakeStore models only the write deduplication of a map.
type fakeStore struct {
	mu       sync.Mutex // guards the fields below
	latest   protocol.Seq
	horizon  protocol.Seq // highest StartSeq of an expired session
	sessions map[kv.SessionID]*fakeSession
	keys     map[string]kv.TxnResult
	applied  map[string]int // number of executions by value
}

// fakeSession is the deduplication state of one session.
type fakeSession struct {
	startSeq protocol.Seq
	lowest   uint64
	lastUsed time.Time
	results  map[uint64]kv.TxnResult
	hashes   map[uint64]uint64
}

func newFakeStore() *fakeStore {
	return &fakeStore{latest: 1, sessions: map[kv.SessionID]*fakeSession{}, keys: map[string]kv.TxnResult{}, applied: map[string]int{}}
}

func (s *fakeStore) header(node string) kv.Header {
	s.mu.Lock()
	defer s.mu.Unlock()
	return kv.Header{Node: node, Revision: kv.Revision(s.latest), Seq: s.latest}
}

// count returns how many times value was written.
func (s *fakeStore) count(value string) int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.applied[value]
}

// txn applies a write at most once per ID.
func (s *fakeStore) txn(node string, t *kv.Txn) (*kv.TxnResult, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.expireSessions()
	if len(t.If)+len(t.Then) == 0 {
		return &kv.TxnResult{Node: node}, nil
	}
	if t.ID.Key != "" {
		res, ok := s.keys[t.ID.Key]
		if !ok {
			res = s.apply(node, t)
			s.keys[t.ID.Key] = res
		}
		return &res, nil
	}
	m := s.sessions[t.ID.Session]
	switch {
	case m == nil && (t.ID.StartSeq <= s.horizon || t.ID.StartSeq > s.latest), m != nil && t.ID.Serial < m.lowest:
		return nil, &problem.Error{Code: problem.SessionExpired, Seq: uint64(s.latest)}
	case m == nil:
		m = &fakeSession{startSeq: t.ID.StartSeq, results: map[uint64]kv.TxnResult{}, hashes: map[uint64]uint64{}}
		s.sessions[t.ID.Session] = m
	}
	m.lastUsed, m.lowest = time.Now(), max(m.lowest, t.ID.Lowest)
	for serial := range m.results {
		if serial < m.lowest {
			delete(m.results, serial)
		}
	}
	res, ok := m.results[t.ID.Serial]
	res.Duplicate = ok
	if !ok {
		res = s.apply(node, t)
		m.results[t.ID.Serial] = res
		m.hashes[t.ID.Serial] = t.Hash()
	}
	if m.hashes[t.ID.Serial] != t.Hash() {
		return nil, &problem.Error{Code: problem.IDReused}
	}
	return &res, nil
}

func (s *fakeStore) apply(node string, t *kv.Txn) kv.TxnResult {
	s.latest++
	s.applied[t.Then[0].Value]++
	out := kv.Outcome{Succeeded: true}
	for i, op := range t.Then {
		if op.TTL != 0 {
			out.Ops = append(out.Ops, kv.OpResult{Lease: kv.Lease{ID: kv.LeaseID(7 + i), TTL: op.TTL, Remaining: op.TTL}})
		}
	}
	return kv.TxnResult{Node: node, Revision: kv.Revision(s.latest), Seq: s.latest, Outcome: out}
}

// expireSessions expires the sessions that have been idle for ten minutes.
func (s *fakeStore) expireSessions() {
	for id, m := range s.sessions {
		if time.Since(m.lastUsed) > 10*time.Minute {
			s.horizon = max(s.horizon, m.startSeq)
			delete(s.sessions, id)
		}
	}
}

// requireProblem checks that err has the given code and that its message contains substr.
func requireProblem(t *testing.T, err error, code problem.Code, substr string) {
	t.Helper()
	require.Equal(t, code, problem.CodeOf(err), "%v", err)
	require.ErrorContains(t, err, substr)
}
