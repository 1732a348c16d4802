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
	// A run consists of bucketRounds rounds of faults. The cluster must recover after each.
	bucketRounds        = 2
	bucketRoundDuration = 30 * time.Second
	// longestFault bounds the duration of a fault and the delay of a late bucket write.
	longestFault = 8 * time.Second
	// bucketRecoveryTimeout bounds the time from the end of all faults until the cluster can again tolerate the loss of
	// either machine.
	bucketRecoveryTimeout = 30 * time.Second
)

// TestChaos_Witness injects overlapping random faults into two machines and their bucket while clients and admin
// requests use both machines. The client history must be linearizable, each epoch must have one primary, and no monitor
// may lose or contradict an event that either has reported. The cluster must recover automatically. A run takes over a
// minute of virtual time.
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
			// When changes are rare, a returning monitor is often up to date, and only heartbeats trigger an acquire.
			x.run([]time.Duration{700 * time.Millisecond, 7 * time.Second}[seed%4/3])
		})
	})
}

// bucketChaos is one run of TestChaos_Witness. The test goroutine injects and heals all faults; see
// chaos_witness_faults_test.go.
type bucketChaos struct {
	*chaos
	delay       time.Duration     // object store latency in the absence of faults
	repairs     []repair          // for the active faults, earliest first
	keepsObject bool              // the object must not be deleted in this round
	store       fakebucket.Faults // last argument to setStore
	isDown      map[string]bool   // monitors stopped by a fault
	faults      int
	slowest     time.Duration // longest recovery time

	mu        sync.Mutex                       // guards the fields below
	requests  chan bucketRequest               // delivers requests to a waiting interrupt; set once
	sent      map[requestKind]int              // number of requests for the witness object
	object    string                           // path of the most recent request
	applied   map[string]requestKind           // writes applied by the object store, by nonce
	events    map[uint64]registry.HistoryEvent // every event reported by a monitor, by ID
	requested int                              // number of settings changes requested
	confirmed []string                         // history text of changes acknowledged since the last check
}

// requestKind is the purpose of a request for the witness object.
type requestKind string

const (
	objectRead   requestKind = "read"
	acquireWrite requestKind = "take"
	releaseWrite requestKind = "share"
)

// bucketRequest is a request for the witness object that is about to be sent.
type bucketRequest struct {
	kind requestKind
	from sharedMachine
}

// observer returns a proxy function that observes each of m's object store requests before it is sent. It never selects
// a proxy.
func (b *bucketChaos) observer(m sharedMachine) func(*http.Request) (*url.URL, error) {
	return func(r *http.Request) (none *url.URL, err error) {
		if !strings.HasPrefix(path.Base(r.URL.Path), bucketName+"-") {
			return none, nil // Part of the object store self-test.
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
			time.Sleep(time.Microsecond) // Let interrupt set a fault before the request arrives.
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

// noteObject returns the stored witness object and records the write that produced it. The caller must hold b.mu.
func (b *bucketChaos) noteObject() (o witness.Object) {
	if b.requests != nil && json.Unmarshal(b.bucket.Objects()[b.object], &o) == nil { // b.cluster is set before b.requests.
		b.applied[o.Nonce] = writeOf(o)
	}
	return o
}

// run injects the faults and checks the results. changeInterval is the interval between admin requests to each monitor.
func (b *bucketChaos) run(changeInterval time.Duration) {
	began := time.Now()
	b.mu.Lock()
	b.requests = make(chan bucketRequest) // Blocking on a channel made outside the bubble would stop its clock.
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
	require.Zero(b.t, b.logs.count("quarantining the Raft log"), "no monitor restarted with a stale log")
	b.report(time.Since(began))
}

// changeRegistry changes a setting to a unique value and records whether the monitor acknowledged it.
func (b *bucketChaos) changeRegistry(name string) {
	b.mu.Lock()
	b.requested++
	value := time.Hour + time.Duration(b.requested)*time.Second
	b.mu.Unlock()
	a := b.http.sendWithin(3*time.Second, http.MethodPatch, monitorAt(name)+"/v1/config", fmt.Sprintf(`{"replace_after":%q}`, value))
	if a.code() == "" {
		b.mu.Lock()
		defer b.mu.Unlock()
		b.confirmed = append(b.confirmed, fmt.Sprintf("replace-after is %s ", value))
	}
}

// compareHistory returns a monitor's history after checking it against all events seen so far. Monitors report only
// committed events, so an ID must always identify the same event.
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
			b.fail("histories diverge: %s reports %+v, previously %+v", name, e, before)
		}
		b.events[e.ID] = e
	}
	return h.Events
}

// checkRegistry asserts that both monitors have every reported event and every acknowledged change.
func (b *bucketChaos) checkRegistry() {
	b.mu.Lock()
	confirmed, latest := b.confirmed, uint64(0)
	b.confirmed = nil
	for id := range b.events {
		latest = max(latest, id)
	}
	b.mu.Unlock()
	time.Sleep(time.Second) // Let the follower learn of the last commit.
	for _, name := range b.monitorNames() {
		events := b.compareHistory(name)
		require.NotEmpty(b.t, events, name)
		require.GreaterOrEqual(b.t, events[len(events)-1].ID, latest, "%s has lost events", name)
		for _, change := range confirmed {
			isChange := func(e registry.HistoryEvent) bool { return strings.Contains(e.Detail, change) }
			require.True(b.t, slices.ContainsFunc(events, isChange), "%s lost an acknowledged change: %s", name, change)
		}
	}
}

// awaitHealthy asserts that the cluster recovers in time. It intervenes only to add back a witness that an admin
// request removed.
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
	b.logs.note("the cluster is healthy")
}

// unhealthyReason explains why the cluster might not survive the loss of a machine, or returns "".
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
			return fmt.Sprintf("%s is not ready or reports a fault: %+v", name, all)
		}
	}
	if m := b.mapStatus(); !m.Serving || len(m.InSync) != 2 || !m.Failover.Possible {
		return fmt.Sprintf("the map is %+v", m)
	}
	return strings.Join(b.problems(), "\n")
}

// report logs the run's statistics.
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
	b.t.Logf("%.0f s, %d faults, %d acquires (%d sent), %d releases (%d sent), %d failovers, %d switchovers, %d events, "+
		"%d operations, %d new keys acknowledged, slowest recovery %.1f s",
		took.Seconds(), b.faults, applied[acquireWrite], b.sent[acquireWrite], applied[releaseWrite], b.sent[releaseWrite],
		kinds[registry.KindFailover], kinds[registry.KindSwitchover], len(b.events),
		b.ledger.total()+b.ledger.shared.Len(), b.ledger.acknowledged(), b.slowest.Seconds())
}
