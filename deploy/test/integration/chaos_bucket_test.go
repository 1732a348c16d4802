package integration

import (
	"cmp"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/url"
	"path"
	"reflect"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	monitor "understudy.example/monitor/server"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/witness"
	"understudy.example/pkg/testkit/fakebucket"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

const (
	// A run has bucketRounds times of faults. After each, the cluster must become well.
	bucketRounds        = 2
	bucketRoundDuration = 30 * time.Second
	// longestFault bounds a fault, and the time by which a write to the bucket is late.
	longestFault = 8 * time.Second
	// bucketRecoveryTimeout bounds the time from the end of all faults until either machine could be lost again.
	bucketRecoveryTimeout = 30 * time.Second
)

// TestChaos_Witness causes random faults on two machines and their bucket, several at a time. Meanwhile clients use
// both machines, and operators change the registry at both. The clients' history must be linearizable, an epoch must
// have one primary, and no monitor may lose or contradict an event that one of them has shown. After the faults the
// cluster must become well by itself. A run takes over a minute of virtual time.
func TestChaos_Witness(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	forSeeds(t, 0, func(t *testing.T, seed uint64, _ clusterOptions) {
		x := &bucketChaos{
			chaos:   &chaos{rng: rand.New(rand.NewPCG(seed, 3)), pollers: &pollers{serving: map[protocol.Epoch]string{}}},
			delay:   []time.Duration{bucketDelay, 10 * time.Millisecond, 400 * time.Millisecond}[seed%3],
			isDown:  map[string]bool{},
			applied: map[string]requestKind{},
			sent:    map[requestKind]int{},
			events:  map[uint64]registry.HistoryEvent{},
		}
		o := twoMachines()
		o.monitor = func(o *monitor.Options) { o.Bucket.Proxy = x.observer(machineOf(o.Name)) }
		withCluster(t, o, func(_ *testing.T, c *cluster) {
			x.cluster = c
			// With rare changes, a monitor that was away often lacks nothing, and only heartbeats cause a take.
			x.run([]time.Duration{700 * time.Millisecond, 7 * time.Second}[seed%4/3])
		})
	})
}

// bucketChaos is one run of such faults. The test's goroutine causes and ends all of them: see chaos_bucket_faults_test.go.
type bucketChaos struct {
	*chaos
	delay       time.Duration     // of a request to the store, while it has no fault
	repairs     []repair          // of the present faults, the earliest first
	keepsObject bool              // the object must not be deleted in this stretch
	store       fakebucket.Faults // the last argument of setStore
	isDown      map[string]bool   // the monitors that a fault has ended
	faults      int
	slowest     time.Duration // of the times until the cluster was well

	mu        sync.Mutex                       // guards the fields below
	requests  chan bucketRequest               // gets a request while interrupt waits; set once
	sent      map[requestKind]int              // counts the requests for the object
	object    string                           // the path of the last of them
	applied   map[string]requestKind           // the writes that the store has carried out, by nonce
	events    map[uint64]registry.HistoryEvent // all that a monitor has shown, by id
	ordered   int                              // counts the changes of the settings
	confirmed []string                         // how the history describes those that were confirmed since the last check
}

// requestKind says why a monitor sends a request for the object.
type requestKind string

const (
	objectRead   requestKind = "read"
	acquireWrite requestKind = "take"
	releaseWrite requestKind = "share"
)

// bucketRequest is a request for the object that is about to be sent.
type bucketRequest struct {
	kind requestKind
	from sharedMachine
}

// observer returns a function that sees each request of a machine to the store before it is sent. It names no proxy.
func (b *bucketChaos) observer(m sharedMachine) func(*http.Request) (*url.URL, error) {
	return func(r *http.Request) (none *url.URL, err error) {
		if !strings.HasPrefix(path.Base(r.URL.Path), bucketName+"-") {
			return none, nil // It belongs to a test of the store.
		}
		kind, err := kindOf(r)
		b.mu.Lock()
		b.sent[kind]++
		b.object = r.URL.Path
		b.noteObject()
		requests := b.requests
		b.mu.Unlock()
		select {
		case requests <- bucketRequest{kind, m}:
			time.Sleep(time.Microsecond) // A fault of the store is set before the request arrives.
		default:
		}
		return none, err
	}
}

func kindOf(r *http.Request) (requestKind, error) {
	if r.Method == http.MethodGet {
		return objectRead, nil
	}
	body, err := r.GetBody()
	if err != nil {
		return "", err
	}
	var o witness.Object
	err = json.NewDecoder(body).Decode(&o)
	return writeOf(o), err
}

func writeOf(o witness.Object) requestKind {
	if len(o.InSync) == 1 {
		return acquireWrite
	}
	return releaseWrite
}

// noteObject returns the object in the store, and notes the write that has made it. The caller holds b.mu.
func (b *bucketChaos) noteObject() (o witness.Object) {
	if b.requests != nil && json.Unmarshal(b.bucket.Objects()[b.object], &o) == nil { // Before that, b.cluster is not set.
		b.applied[o.Nonce] = writeOf(o)
	}
	return o
}

// run causes the faults and checks the results. changeInterval is the time between two orders at one monitor.
func (b *bucketChaos) run(changeInterval time.Duration) {
	began := time.Now()
	b.mu.Lock()
	b.requests = make(chan bucketRequest) // A wait on a channel from outside the bubble would stop its clock.
	b.mu.Unlock()
	b.lanLinks()
	b.setStore(fakebucket.Faults{})
	b.pace = 200 * time.Millisecond
	var stops []func()
	for _, m := range bothMachines() {
		stops = append(stops, b.startLoadAt(m).stop,
			repeat(200*time.Millisecond, func() { b.noteServing(m.node) }),
			repeat(changeInterval, func() { b.changeRegistry(m.monitor) }),
			repeat(time.Second, func() { b.compareHistory(m.monitor) }))
	}
	stop := func() {
		for _, stop := range stops {
			stop()
		}
		b.background.Wait()
	}
	defer stop()
	for range bucketRounds {
		b.causeFaults()
		b.awaitHealthy()
		b.checkRegistry()
	}
	stop()
	b.checkStatuses()
	b.checkHistory()
	b.verify()
	require.Zero(b.t, b.logs.count("quarantining the Raft log"), "no monitor has returned with an older log")
	b.report(time.Since(began))
}

// changeRegistry gives a setting a value that it never had, and notes whether the monitor has confirmed that.
func (b *bucketChaos) changeRegistry(name string) {
	b.mu.Lock()
	b.ordered++
	value := time.Hour + time.Duration(b.ordered)*time.Second
	b.mu.Unlock()
	a := b.http.sendWithin(3*time.Second, http.MethodPatch, monitorAt(name)+"/v1/config", fmt.Sprintf(`{"replace_after":%q}`, value))
	if a.code() == "" {
		b.mu.Lock()
		defer b.mu.Unlock()
		b.confirmed = append(b.confirmed, fmt.Sprintf("replace-after is %s ", value))
	}
}

// compareHistory returns a monitor's history, and compares it with all that were shown before. A monitor shows only
// committed events, so an id must always stand for the same one.
func (b *bucketChaos) compareHistory(name string) []registry.HistoryEvent {
	var h registry.History
	a := b.http.sendWithin(time.Second, http.MethodGet, monitorAt(name)+"/v1/history", "")
	if a.code() != "" || json.Unmarshal(a.body, &h) != nil {
		return nil
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, e := range h.Events {
		if before, known := b.events[e.ID]; known && !reflect.DeepEqual(before, e) && !b.t.Failed() {
			b.fail("the histories diverge: %s shows %+v, and before it was %+v", name, e, before)
		}
		b.events[e.ID] = e
	}
	return h.Events
}

// checkRegistry requires that both monitors have each event that was shown, and each change that was confirmed.
func (b *bucketChaos) checkRegistry() {
	b.mu.Lock()
	confirmed, latest := b.confirmed, uint64(0)
	b.confirmed = nil
	for id := range b.events {
		latest = max(latest, id)
	}
	b.mu.Unlock()
	time.Sleep(time.Second) // The follower learns of the last commit.
	for _, name := range b.monitorNames() {
		events := b.compareHistory(name)
		require.NotEmpty(b.t, events, name)
		require.GreaterOrEqual(b.t, events[len(events)-1].ID, latest, "%s has lost events", name)
		for _, change := range confirmed {
			isChange := func(e registry.HistoryEvent) bool { return strings.Contains(e.Detail, change) }
			require.True(b.t, slices.ContainsFunc(events, isChange), "%s has lost a confirmed change: %s", name, change)
		}
	}
}

// awaitHealthy requires that the cluster becomes well in time. Its only help is to add a bucket that an order has removed.
func (b *bucketChaos) awaitHealthy() {
	b.logs.note("all faults are over")
	began := time.Now()
	b.background.Wait()
	for why := b.unhealthyReason(); why != ""; why = b.unhealthyReason() {
		require.Less(b.t, time.Since(began), bucketRecoveryTimeout, why)
		if view := b.http.cluster(); view.Leader != "" && len(view.MonitorProcesses()) == len(view.Monitors) {
			b.http.send(http.MethodPost, monitorAt(view.Leader)+wire.PathMonitors, addBucketBody)
		}
		time.Sleep(250 * time.Millisecond)
	}
	b.slowest = max(b.slowest, time.Since(began))
	b.logs.note("the cluster is well")
}

// unhealthyReason returns why the loss of a machine might stop the cluster now, or "".
func (b *bucketChaos) unhealthyReason() string {
	b.mu.Lock()
	o := b.noteObject()
	b.mu.Unlock()
	if len(o.InSync) != 2 {
		return fmt.Sprintf("the object is %+v", o)
	}
	hasFault := func(m wire.MonitorStatus) bool { return !m.Reachable || cmp.Or(m.WitnessFault, m.DiskFault) != "" }
	for _, name := range b.monitorNames() {
		all := b.http.clusterAt(monitorAt(name)).Monitors
		if len(all) != 3 || len(all[2].InSync) != 2 || slices.ContainsFunc(all, hasFault) || !b.ready(name) {
			return fmt.Sprintf("%s is not ready, or shows trouble: %+v", name, all)
		}
	}
	if m := b.mapStatus(); !m.Serving || len(m.InSync) != 2 || !m.Failover.Possible {
		return fmt.Sprintf("the map is %+v", m)
	}
	return strings.Join(b.problems(), "\n")
}

// report logs what has happened in a run.
func (b *bucketChaos) report(took time.Duration) {
	b.mu.Lock()
	defer b.mu.Unlock()
	kinds := map[string]int{}
	for _, e := range b.events {
		kinds[e.Kind]++
	}
	applied := map[requestKind]int{}
	for _, kind := range b.applied {
		applied[kind]++
	}
	require.NotZero(b.t, kinds["config"], "the registry has never changed")
	b.t.Logf("%.0f s, %d faults, %d takes (%d sent), %d shares (%d sent), %d failovers, %d switchovers, %d events, "+
		"%d operations, %d new keys acknowledged, well after at most %.1f s",
		took.Seconds(), b.faults, applied[acquireWrite], b.sent[acquireWrite], applied[releaseWrite], b.sent[releaseWrite],
		kinds[registry.KindFailover], kinds[registry.KindSwitchover], len(b.events),
		b.ledger.total()+b.ledger.shared.Len(), b.ledger.acknowledged(), b.slowest.Seconds())
}
