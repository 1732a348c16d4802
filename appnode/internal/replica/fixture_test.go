package replica

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/appnode/internal/datadir"
	"understudy.example/appnode/internal/journal"
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/daemon/httpd"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/replication"
	"understudy.example/pkg/store"
	"understudy.example/pkg/testkit/memdisk"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/rpc"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
)

const (
	testCluster  = "c0ffee"
	testSegment  = 16 << 10
	testSnapshot = 64 << 10
	// tooLong is more than any test takes, in fake time. Without it, a test that waits in vain
	// would never end: the clock of a bubble goes on as long as anything in it ticks.
	tooLong = 30 * time.Minute
)

// rig is a few replicas on a network and disks in memory, in a bubble, and a desk
// in the place of the monitors.
type rig struct {
	t       testing.TB
	net     *memnet.Net
	members []*member
	desk    *desk
	profile []byte
	copying bool   // the disks copy on write
	secret  string // the file with which the members encrypt their connections; "": they do not
	// grow is by how many powers of two the members' segments and snapshots are
	// larger than a test wants them.
	grow int
}

// member is a machine of the rig, and the replica that runs on it, if one does.
type member struct {
	rig  *rig
	name string
	mem  *memdisk.Disk
	disk *memdisk.Faulty

	dir     *datadir.Dir
	journal *journal.Journal
	keys    *secure.Keys // nil: the rig has no secret
	replica *Replica     // nil: none runs; changed by desk.runs
	cancel  context.CancelFunc
	group   *daemon.Group
	ended   chan error // capacity 1
	dialled atomic.Int64
}

// inRig runs a test with members that have started. No one is primary yet.
func inRig(t *testing.T, names []string, test func(t *testing.T, r *rig)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		r := &rig{t: t, net: memnet.New(1)}
		r.desk = newDesk(r)
		watchdog := time.AfterFunc(tooLong, func() { panic("the test does not come to an end") })
		t.Cleanup(func() { watchdog.Stop() })
		t.Cleanup(r.end)
		for _, name := range names {
			r.addMember(name)
		}
		test(t, r)
	})
}

func (r *rig) addMember(name string) {
	mem := memdisk.New()
	if r.copying {
		mem.CopyOnWrite()
	}
	m := &member{rig: r, name: name, mem: mem, disk: memdisk.NewFaulty(mem)}
	r.members = append(r.members, m)
	m.start()
}

// inPair runs a test with a as primary and b in sync.
func inPair(t *testing.T, test func(t *testing.T, r *rig, a, b *member)) {
	t.Helper()
	inRig(t, []string{"a", "b"}, func(t *testing.T, r *rig) {
		r.desk.promote("a")
		r.desk.waitInSync("a", "b")
		test(t, r, r.member("a"), r.member("b"))
	})
}

// inTrio does it with c, which is in sync as well.
func inTrio(t *testing.T, test func(t *testing.T, r *rig, a, b, c *member)) {
	t.Helper()
	inRig(t, []string{"a", "b", "c"}, func(t *testing.T, r *rig) {
		r.desk.promote("a")
		r.desk.waitInSync("a", "b", "c")
		test(t, r, r.member("a"), r.member("b"), r.member("c"))
	})
}

func (r *rig) end() {
	r.net.HealAll()
	for _, m := range r.members {
		if m.replica != nil {
			m.cancel()
			m.wait()
		}
	}
	r.net.Close()
}

func (r *rig) member(name string) *member {
	for _, m := range r.members {
		if m.name == name {
			return m
		}
	}
	require.FailNow(r.t, "no member has this name", name)
	return nil
}

func (r *rig) byUUID(u protocol.UUID) *member {
	for _, m := range r.members {
		if m.replica != nil && m.dir.UUID() == u {
			return m
		}
	}
	return nil
}

func (r *rig) eventually(what string, ok func() bool) {
	r.t.Helper()
	for began := time.Now(); !ok(); time.Sleep(time.Millisecond) {
		if time.Since(began) > patience {
			for _, m := range r.members {
				if m.replica != nil {
					r.t.Logf("%s: %+v", m.name, m.replica.Status())
				}
			}
			require.FailNow(r.t, "waited in vain", what)
		}
	}
}

func (m *member) address() string { return m.name + ":1" }

func (m *member) boot() protocol.ReplicaBoot {
	return protocol.ReplicaBoot{UUID: m.dir.UUID(), Boot: m.dir.Boot()}
}

// open opens the directory and the journal.
func (m *member) open() journal.Opened {
	t := m.rig.t
	var err error
	m.dir, err = datadir.Open(m.disk, "/data", rand.Reader)
	require.NoError(t, err)
	require.NoError(t, m.dir.SetCluster(testCluster))
	why, _ := m.dir.Failed(0)
	_, made := m.dir.Maps()[0]
	j, opened, err := journal.Open(journal.Options{
		FS: m.disk, Dir: m.dir.MapDir(0), SegmentBytes: testSegment << m.rig.grow, Existing: made, Failed: why, Reserve: m.dir.Reserve(), Log: zerolog.Nop(),
	})
	require.NoError(t, err)
	m.journal = j
	return opened
}

// start starts the replica and registers it.
func (m *member) start() {
	t := m.rig.t
	opened := m.open()
	require.Empty(t, opened.Corrupt)
	require.NoError(t, m.dir.SetMap(0, protocol.DefaultMapName))
	metrics, err := NewMetrics(prometheus.NewRegistry())
	require.NoError(t, err)
	host := m.rig.net.Host(m.name)
	if m.rig.secret != "" {
		self := access.Peer{Encrypted: true, Role: access.RoleNode, Name: m.name, UUID: m.dir.UUID(), Boot: m.dir.Boot()}
		m.keys, err = secure.Open(secure.Options{SecretFile: m.rig.secret, Self: self, Dial: host.Dial, Log: zerolog.Nop()})
		require.NoError(t, err)
	}
	r, err := New(Options{
		Name: m.name, Cluster: m.dir.Cluster, Me: m.boot(), Epochs: m.dir, Journal: m.journal, Commit: opened.Commit,
		Config: replication.DefaultConfig(), Profile: m.rig.profile, SnapshotBytes: testSnapshot << m.rig.grow, Siblings: NewSiblings(testSnapshot), Dial: m.dial(host),
		Address: m.rig.addressOf, BootAt: m.rig.bootAt, NameOf: func(u protocol.UUID) string { return m.rig.desk.registry().NameOf(u) },
		Propose: func(c protocol.ChangeInSync) { m.rig.desk.propose(m.name, c) },
		Changed: func() {}, Metrics: metrics, Log: zerolog.New(zerolog.TestWriter{T: t}).Level(logLevel).Hook(stamp(m.name)),
	})
	require.NoError(t, err)
	m.serve(host, r)
	m.rig.desk.runs(m, r)
	m.rig.desk.register(m)
}

// dial counts the connections that a member asks for.
func (m *member) dial(host *memnet.Host) func(context.Context, string, string) (net.Conn, error) {
	return func(ctx context.Context, network, address string) (net.Conn, error) {
		m.dialled.Add(1)
		if m.keys != nil {
			return m.keys.DialNew(ctx, network, address)
		}
		return host.Dial(ctx, network, address)
	}
}

func stamp(name string) zerolog.HookFunc {
	return func(e *zerolog.Event, _ zerolog.Level, _ string) {
		e.Str("node", name).Str("at", time.Now().Format("05.000"))
	}
}

// logLevel is zerolog.InfoLevel to see a test's story.
const logLevel = zerolog.Disabled

// addressOf finds a member also after its end, as the registry does.
func (r *rig) addressOf(u protocol.UUID) (string, bool) {
	n, ok := r.desk.registry().NodeOf(u)
	return n.Address, ok
}

// bootAt returns the boot that runs at an address.
func (r *rig) bootAt(_ context.Context, address string) (protocol.ReplicaBoot, error) {
	for _, m := range r.members {
		if m.address() == address && r.desk.replicaOf(m) != nil {
			return m.boot(), nil
		}
	}
	return protocol.ReplicaBoot{}, errors.New("no member listens there")
}

func (m *member) serve(host *memnet.Host, r *Replica) {
	mux := http.NewServeMux()
	mux.HandleFunc("GET "+wire.PathStream, r.ServeStream)
	mux.HandleFunc("GET "+wire.PathSnapshot, r.ServeSnapshot)
	calls := rpc.NewServer(rpc.Services{Local: r, Any: r}, nil, zerolog.Nop())
	mux.Handle("GET "+rpc.Path, calls)
	ctx, cancel := context.WithCancel(context.Background())
	ln, err := host.Listen(ctx, m.address())
	require.NoError(m.rig.t, err)
	if m.keys != nil {
		ln = m.keys.Listen(ln, nil, 100)
	}
	g := daemon.NewGroup(ctx, zerolog.Nop())
	g.Go("http", func(ctx context.Context) error {
		return httpd.Serve(ctx, ln, httpd.Options{Handler: mux, Log: zerolog.Nop(), Grace: time.Second})
	})
	g.Go("replica", r.Run)
	m.cancel, m.group, m.ended = cancel, g, make(chan error, 1)
	dir, j, ended := m.dir, m.journal, m.ended
	go func() {
		err := g.Wait()
		calls.Close()
		_ = j.Close() // a crash may have taken the disk
		_ = dir.Close()
		ended <- err
	}()
}

// stop ends the replica in order.
func (m *member) stop() {
	m.cancel()
	require.NoError(m.rig.t, <-m.ended)
	m.gone()
}

// crash ends it as kill -9 does.
func (m *member) crash() {
	m.rig.net.Crash(m.name)
	m.takeDisk()
}

// wait waits for the end of the process, of whatever it dies.
func (m *member) wait() {
	if err := <-m.ended; err != nil {
		m.rig.t.Logf("%s ended: %v", m.name, err)
	}
}

// takeDisk ends the process, which can do nothing to its disk any more.
func (m *member) takeDisk() {
	m.mem = m.mem.Kill()
	m.cancel()
	m.wait()
	m.disk = memdisk.NewFaulty(m.mem)
	m.rig.desk.runs(m, nil)
}

func (m *member) gone() {
	m.rig.net.Crash(m.name) // the name is free for the next process
	m.rig.desk.runs(m, nil)
}

// dialStream opens a connection to a member's stream as a stranger may.
func (r *rig) dialStream(m *member) net.Conn {
	conn, err := r.net.Host("stranger").Dial(r.t.Context(), "tcp", m.address())
	require.NoError(r.t, err)
	_, err = io.WriteString(conn, "GET "+wire.PathStream+"?map=0 HTTP/1.1\r\nHost: "+access.MemberHost+"\r\nConnection: Upgrade\r\nUpgrade: "+StreamProtocol+"\r\n\r\n")
	require.NoError(r.t, err)
	return conn
}

// desk is a registry that a test controls: it judges proposals as the real one does, and
// promotes the member that the test names.
type desk struct {
	rig *rig

	mu  sync.Mutex // guards the fields below
	reg registry.Registry
	// muted members are out of reach: their proposals are lost, and no record
	// gets to them.
	muted    map[string]bool
	asked    []protocol.ChangeInSync // all proposals, also the lost ones
	settings protocol.Settings
}

func newDesk(r *rig) *desk {
	d := &desk{rig: r, muted: map[string]bool{}, settings: protocol.DefaultSettings()}
	d.settings.WantCopies = 3
	d.apply(registry.Command{Found: &registry.Found{Cluster: testCluster, Settings: d.settings}})
	return d
}

// apply changes the registry and sends it to all members in reach.
func (d *desk) apply(c registry.Command) {
	d.rig.t.Helper()
	d.mu.Lock()
	next, err := d.reg.Apply(c)
	if err == nil {
		d.reg = next
	}
	d.mu.Unlock()
	if err != nil {
		require.FailNow(d.rig.t, "the desk refuses its own command", err.Error())
	}
	d.tellAll()
}

func (d *desk) registry() registry.Registry {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.reg
}

func (d *desk) record() protocol.MapConfig { return d.registry().Maps[0] }

// tellAll hands the newest record to every member in reach.
func (d *desk) tellAll() {
	reg, places := d.registry(), map[protocol.UUID]protocol.Place{}
	for _, n := range reg.Nodes {
		places[n.UUID] = protocol.Place{Boot: n.Boot, Address: n.Address}
	}
	rec := reg.Maps[0]
	for _, m := range d.rig.members {
		if replica := d.replicaOf(m); replica != nil && !d.isMuted(m.name) {
			replica.Settings(d.settings)
			replica.Registered(places)
			replica.Assign(rec)
		}
	}
}

// runs notes which replica runs on a member. The desk may send to all of them at any moment:
// whenever a primary proposes something.
func (d *desk) runs(m *member, r *Replica) {
	d.mu.Lock()
	defer d.mu.Unlock()
	m.replica = r
}

func (d *desk) replicaOf(m *member) *Replica {
	d.mu.Lock()
	defer d.mu.Unlock()
	return m.replica
}

func (d *desk) isMuted(name string) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.muted[name]
}

func (d *desk) mute(name string, muted bool) {
	d.mu.Lock()
	d.muted[name] = muted
	d.mu.Unlock()
	if !muted {
		d.tellAll()
	}
}

// propose judges a primary's wish. A refusal is an answer that the primary
// learns from records.
func (d *desk) propose(from string, c protocol.ChangeInSync) {
	d.mu.Lock()
	d.asked = append(d.asked, c)
	if d.muted[from] {
		d.mu.Unlock()
		return
	}
	if next, err := d.reg.Apply(registry.Command{ChangeInSync: &c}); err == nil {
		d.reg = next
	}
	d.mu.Unlock()
	d.tellAll()
}

// reasons lists why sets were asked for, each once.
func (d *desk) reasons() []string {
	d.mu.Lock()
	defer d.mu.Unlock()
	var out []string
	for _, c := range d.asked {
		if !slices.Contains(out, c.Reason) {
			out = append(out, c.Reason)
		}
	}
	return out
}

// register enters a member's present boot, and makes it a member of the map.
func (d *desk) register(m *member) {
	d.apply(registry.Command{Register: &registry.Register{
		Node:  registry.NodeEntry{Name: m.name, UUID: m.dir.UUID(), Boot: m.dir.Boot(), Address: m.address(), Priority: 50},
		Empty: m.journal.Last().Seq == 0,
	}})
	if rec := d.record(); !rec.IsMember(m.dir.UUID()) {
		d.apply(registry.Command{SetMembers: &registry.SetMembers{
			Version: rec.Version, Members: append(slices.Clone(rec.Members), m.dir.UUID()), Reason: m.name,
		}})
	}
}

// promote makes a member the primary of the next epoch, holding the others that
// are named for down.
func (d *desk) promote(name string, down ...string) {
	d.rig.t.Helper()
	m := d.rig.member(name)
	var uuids []protocol.UUID
	for _, n := range down {
		uuids = append(uuids, d.rig.member(n).dir.UUID())
	}
	d.apply(registry.Command{Promote: &registry.Promote{
		Version: d.record().Version, Primary: m.boot(), Down: uuids, Reason: "the test says so",
	}})
}

// override gives the map to a member that may lack acknowledged writes.
func (d *desk) override(name string) {
	d.rig.t.Helper()
	d.apply(registry.Command{Override: &registry.Override{
		Version: d.record().Version, Primary: d.rig.member(name).boot(), Reason: "the test says so",
	}})
}

// inSync returns the names of the in-sync set.
func (d *desk) inSync() []string {
	reg := d.registry()
	var names []string
	for _, u := range reg.Maps[0].InSync {
		names = append(names, reg.NameOf(u))
	}
	slices.Sort(names)
	return names
}

// waitInSync waits until exactly these members are in sync and the primary
// serves.
func (d *desk) waitInSync(names ...string) {
	d.rig.t.Helper()
	slices.Sort(names)
	d.rig.eventually(fmt.Sprintf("in sync: %v, asked for: %v", names, d.reasons()), func() bool {
		if !slices.Equal(d.inSync(), names) {
			return false
		}
		p := d.rig.byUUID(d.record().Primary.UUID)
		return p != nil && p.replica.Status().Serving && p.replica.Record().Version == d.record().Version
	})
}

// patience bounds every wait, in fake time.
const patience = 30 * time.Second

// outcome is what a transaction came to, and when.
type outcome struct {
	kv.TxnResult // zero after an error
	err          error
	took         time.Duration
}

func (o outcome) code() problem.Code { return problem.CodeOf(o.err) }

func (m *member) send(ctx context.Context, t *kv.Txn) outcome {
	began, r := time.Now(), m.replica
	res, err := r.Txn(ctx, t)
	if err != nil {
		res = new(kv.TxnResult)
	}
	return outcome{*res, err, time.Since(began)}
}

// begin begins a transaction and does not wait for it, but lets everything happen that
// happens at once.
func (m *member) begin(t *kv.Txn) <-chan outcome {
	done := make(chan outcome, 1)
	go func() { done <- m.send(context.Background(), t) }()
	synctest.Wait()
	return done
}

func put(key, value string) *kv.Txn {
	return &kv.Txn{Then: []kv.Op{{Kind: kv.OpPut, Key: key, Value: value}}}
}

// create is a put that is carried out only if the key is absent.
func create(key, value string) *kv.Txn {
	t := put(key, value)
	t.If = []kv.Cond{kv.Absent(key)}
	return t
}

func deletion(key string) *kv.Txn {
	return &kv.Txn{Then: []kv.Op{{Kind: kv.OpDelete, Key: key}}}
}

// as returns the transaction with an id.
func as(id kv.ID, t *kv.Txn) *kv.Txn {
	c := *t
	c.ID = id
	return &c
}

// write writes a key, which must succeed.
func (m *member) write(key, value string) outcome {
	m.rig.t.Helper()
	out := <-m.begin(put(key, value))
	require.NoError(m.rig.t, out.err)
	return out
}

// fill writes so many bytes under a prefix.
func (m *member) fill(prefix string, bytes int) {
	m.rig.t.Helper()
	value := fmt.Sprintf("%0*d", 4<<10, 0)
	for i := range bytes / len(value) {
		m.write(fmt.Sprintf("%s-%d", prefix, i), value)
	}
}

// entry reads a key at a level; nil if it is not there.
func (m *member) entry(ctx context.Context, key string, level kv.Level, least kv.Revision) (*kv.Entry, error) {
	res, err := m.replica.Range(ctx, &kv.RangeRequest{Key: key, Level: level, Least: least})
	if err != nil || len(res.Entries) == 0 {
		return nil, err
	}
	return res.Entries[0], nil
}

// read reads the newest value of a key; "" if it is not there.
func (m *member) read(key string) (string, error) {
	e, err := m.entry(context.Background(), key, kv.Linearizable, 0)
	if e == nil {
		return "", err
	}
	return e.Value, nil
}

// has tells what the member has applied.
func (m *member) has(key string) string {
	e, _ := m.state().Get(key)
	if e == nil {
		return ""
	}
	return e.Value
}

func (m *member) state() *store.View { return m.replica.published.view.Load() }

// seq is the end of a member's journal.
func (m *member) seq() protocol.Seq { return m.replica.Status().Position.Seq }

// sameState waits until the members have applied the same, and checks that all of their
// state is equal.
func (r *rig) sameState(members ...*member) {
	r.t.Helper()
	r.eventually("equal positions", func() bool {
		for _, m := range members {
			if m.state().Position() != members[0].state().Position() {
				return false
			}
		}
		return true
	})
	var first bytes.Buffer
	require.NoError(r.t, members[0].state().EncodeTo(&first))
	for _, m := range members[1:] {
		var other bytes.Buffer
		require.NoError(r.t, m.state().EncodeTo(&other))
		require.True(r.t, bytes.Equal(first.Bytes(), other.Bytes()), "%s has another state", m.name)
	}
}

// watch is a watcher of a test, and what it has seen.
type watch struct {
	kv.Watcher
	rig  *rig
	seen []string // "2 k=v" for each entry, in order
	at   kv.Revision
	err  error
}

// watch begins a watch of the keys with a prefix, which must succeed.
func (m *member) watch(after kv.Revision, prefix string) *watch {
	m.rig.t.Helper()
	w, err := m.replica.Watch(context.Background(), &kv.WatchRequest{Key: prefix, End: kv.PrefixEnd(prefix), After: after})
	require.NoError(m.rig.t, err)
	return &watch{Watcher: w, rig: m.rig, at: after}
}

// look takes what comes within quiet, once. It returns false after the watch's
// end.
func (w *watch) look(quiet time.Duration) bool {
	e, err := w.Next(context.Background(), quiet)
	if err != nil {
		w.err = err
		return false
	}
	if e.Revision < w.at || e.Revision == w.at && len(e.Entries) > 0 {
		w.seen = append(w.seen, fmt.Sprintf("%s out of order after %s", e.Revision, w.at))
	}
	for _, x := range e.Entries {
		if x.Mod != e.Revision {
			w.seen = append(w.seen, fmt.Sprintf("an entry of %s at %s", x.Mod, e.Revision))
		}
		w.seen = append(w.seen, describe(x))
	}
	w.at = e.Revision
	return true
}

func describe(e *kv.Entry) string {
	if e.Deleted() {
		return fmt.Sprintf("%s -%s", e.Mod, e.Key)
	}
	return fmt.Sprintf("%s %s=%s", e.Mod, e.Key, e.Value)
}

// reach takes what comes up to a revision.
func (w *watch) reach(revision kv.Revision) {
	w.rig.t.Helper()
	for began := time.Now(); w.at < revision; {
		require.True(w.rig.t, w.look(time.Second), "%v", w.err)
		require.Less(w.rig.t, time.Since(began), patience, "waits for %s, is at %s", revision, w.at)
	}
}

// keys returns the seen changes without their revisions.
func (w *watch) keys() []string {
	var out []string
	for _, s := range w.seen {
		_, change, _ := strings.Cut(s, " ")
		out = append(out, change)
	}
	return out
}

// history is everything that the member has committed, as a new watcher sees it.
func (m *member) history() []string {
	w := m.watch(kv.Empty, "")
	defer w.Close()
	w.reach(m.state().Revision())
	return w.seen
}

// writing writes keys of its own, one after the other, until stop is called,
// which returns those that were acknowledged, as a watch shows them.
func (r *rig) writing(name string, target func() *member) (stop func() []string) {
	var done []string
	over := make(chan struct{})
	var wait sync.WaitGroup
	wait.Go(func() {
		for i := 0; ; i++ {
			select {
			case <-over:
				return
			case <-time.After(3 * time.Millisecond):
			}
			key := fmt.Sprintf("%s/%d", name, i)
			if m := target(); m.replica != nil {
				if out := m.send(context.Background(), put(key, "v")); out.err == nil {
					done = append(done, fmt.Sprintf("%s %s=v", out.Revision, key))
				}
			}
		}
	})
	return func() []string {
		close(over)
		wait.Wait()
		return done
	}
}
