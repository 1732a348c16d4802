package chaos

import (
	"cmp"
	"context"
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

	"understudy.example/deploy/test/integration/framework"
	monitor "understudy.example/monitor/server"
	"understudy.example/monitor/witness"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/status/eventlog"
	"understudy.example/pkg/testkit/fakebucket"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

const (
	// A run consists of witnessChaosRounds rounds of faults. The cluster must recover after each.
	witnessChaosRounds   = 2
	witnessRoundDuration = 30 * time.Second
	// maxFaultDuration bounds the duration of a fault and the delay of a late bucket write.
	maxFaultDuration = 8 * time.Second
	// witnessRecoveryTimeout bounds the time from the end of all faults until the cluster can again tolerate the loss of
	// either machine.
	witnessRecoveryTimeout = 30 * time.Second
)

// TestChaos_Witness injects overlapping random faults into two machines and their bucket while clients and admin
// requests use both machines. The client history must be linearizable, each epoch must have one primary, and no monitor
// may lose or contradict an event that either has reported. The cluster must recover automatically. A run takes over a
// minute of virtual time.
func TestChaos_Witness(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.ForSeeds(t, 0, func(t *testing.T, seed uint64, _ framework.Options) {
		injector := &witnessChaos{
			chaos:   &chaos{rng: rand.New(rand.NewPCG(seed, 3)), pollers: &pollers{serving: map[protocol.Epoch]string{}}},
			delay:   []time.Duration{framework.BucketDelay, 10 * time.Millisecond, 400 * time.Millisecond}[seed%3],
			isDown:  map[string]bool{},
			applied: map[string]requestKind{},
			sent:    map[requestKind]int{},
			events:  map[uint64]registry.HistoryEvent{},
		}
		o := framework.TwoMachines()
		o.Monitor = func(o *monitor.Options) { o.Bucket.Proxy = injector.requestHook(framework.MachineHosting(o.Name)) }
		framework.WithCluster(t, o, func(_ *testing.T, c *framework.Cluster) {
			injector.Cluster = c
			// When changes are rare, a returning monitor is often up to date, and only heartbeats trigger an acquire.
			injector.run([]time.Duration{700 * time.Millisecond, 7 * time.Second}[seed%4/3])
		})
	})
}

// witnessChaos is one run of TestChaos_Witness. The test goroutine injects and heals all faults; see
// witness_faults_test.go.
type witnessChaos struct {
	*chaos
	delay           time.Duration     // object store latency in the absence of faults
	repairs         []repair          // for the active faults, earliest first
	preserveObject  bool              // the object must not be deleted in this round
	store           fakebucket.Faults // last argument to setStore
	isDown          map[string]bool   // monitors stopped by a fault
	faults          int
	maxRecoveryTime time.Duration // longest recovery time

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
	acquireWrite requestKind = "acquire"
	releaseWrite requestKind = "release"
)

// bucketRequest is a request for the witness object that is about to be sent.
type bucketRequest struct {
	kind requestKind
	from framework.Machine
}

// requestHook returns a proxy function that observes each of m's object store requests before it is sent. It never
// selects a proxy.
func (c *witnessChaos) requestHook(m framework.Machine) func(*http.Request) (*url.URL, error) {
	return func(r *http.Request) (none *url.URL, err error) {
		if !strings.HasPrefix(path.Base(r.URL.Path), framework.WitnessName+"-") {
			return none, nil // Part of the object store self-test.
		}
		kind, err := classifyRequest(r)
		c.mu.Lock()
		c.sent[kind]++
		c.object = r.URL.Path
		c.observeObject()
		requests := c.requests
		c.mu.Unlock()
		select {
		case requests <- bucketRequest{kind, m}:
			time.Sleep(time.Microsecond) // Let interrupt set a fault before the request arrives.
		default:
		}
		return none, err
	}
}

func classifyRequest(r *http.Request) (requestKind, error) {
	if r.Method == http.MethodGet {
		return objectRead, nil
	}
	body, err := r.GetBody()
	if err != nil {
		return "", err
	}
	var o witness.Object
	err = json.NewDecoder(body).Decode(&o)
	return classifyWrite(o), err
}

func classifyWrite(o witness.Object) requestKind {
	if len(o.InSync) == 1 {
		return acquireWrite
	}
	return releaseWrite
}

// observeObject returns the stored witness object and records the write that produced it. The caller must hold c.mu.
func (c *witnessChaos) observeObject() (o witness.Object) {
	if c.requests != nil && json.Unmarshal(c.Bucket.Objects()[c.object], &o) == nil { // c.cluster is set before c.requests.
		c.applied[o.Nonce] = classifyWrite(o)
	}
	return o
}

// run injects the faults and checks the results. changeInterval is the interval between admin requests to each monitor.
func (c *witnessChaos) run(changeInterval time.Duration) {
	start := time.Now()
	c.mu.Lock()
	c.requests = make(chan bucketRequest) // Blocking on a channel made outside the bubble would stop its clock.
	c.mu.Unlock()
	c.Network.SetLANLatency()
	c.setStore(fakebucket.Faults{})
	c.LoadInterval = 200 * time.Millisecond
	var stops []func()
	for _, m := range framework.BothMachines() {
		stops = append(stops, c.Clients.StartLoadAt(m).Stop,
			repeat(200*time.Millisecond, func() { c.recordServing(m.Node) }),
			repeat(changeInterval, func() { c.changeRegistry(m.Monitor) }),
			repeat(time.Second, func() { c.compareHistory(m.Monitor) }))
	}
	stop := func() {
		for _, stop := range stops {
			stop()
		}
		c.background.Wait()
	}
	defer stop()
	for range witnessChaosRounds {
		c.injectFaults()
		c.awaitHealthy()
		c.checkRegistry()
	}
	stop()
	c.checkStatuses()
	c.checkHistory()
	c.Verify()
	require.Zero(c.T, c.Logs.Count("quarantining the Raft log"), "no monitor restarted with a stale log")
	c.report(time.Since(start))
}

// changeRegistry changes a setting to a unique value and records whether the monitor acknowledged it.
func (c *witnessChaos) changeRegistry(name string) {
	c.mu.Lock()
	c.requested++
	value := time.Hour + time.Duration(c.requested)*time.Second
	c.mu.Unlock()
	resp := c.HTTP.SendWithin(3*time.Second, http.MethodPatch, framework.MonitorAt(name)+"/v1/config", fmt.Sprintf(`{"replace_after":%q}`, value))
	if resp.Code() == "" {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.confirmed = append(c.confirmed, fmt.Sprintf("to replace-after=%s", value))
	}
}

// compareHistory returns a monitor's history after checking it against all events seen so far. Monitors report only
// committed events, so an ID must always identify the same event.
func (c *witnessChaos) compareHistory(name string) []registry.HistoryEvent {
	var h registry.History
	resp := c.HTTP.SendWithin(time.Second, http.MethodGet, framework.MonitorAt(name)+"/v1/history", "")
	if resp.Code() != "" || json.Unmarshal(resp.Body, &h) != nil {
		return nil
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, e := range h.Events {
		if before, ok := c.events[e.ID]; ok && !reflect.DeepEqual(before, e) && !c.T.Failed() {
			c.fail("histories diverge: %s reports %+v, previously %+v", name, e, before)
		}
		c.events[e.ID] = e
	}
	return h.Events
}

// checkRegistry asserts that both monitors have every reported event and every acknowledged change.
func (c *witnessChaos) checkRegistry() {
	c.mu.Lock()
	confirmed, latest := c.confirmed, uint64(0)
	c.confirmed = nil
	for id := range c.events {
		latest = max(latest, id)
	}
	c.mu.Unlock()
	time.Sleep(time.Second) // Let the follower learn of the last commit.
	for _, name := range c.Monitors.Names() {
		events := c.compareHistory(name)
		require.NotEmpty(c.T, events, name)
		require.GreaterOrEqual(c.T, events[len(events)-1].ID, latest, "%s has lost events", name)
		for _, change := range confirmed {
			isChange := func(e registry.HistoryEvent) bool { return strings.HasSuffix(eventlog.Describe(e).Message, change) }
			require.True(c.T, slices.ContainsFunc(events, isChange), "%s lost an acknowledged change: %s", name, change)
		}
	}
}

// awaitHealthy asserts that the cluster recovers in time. It intervenes only to add back a witness that an admin
// request removed.
func (c *witnessChaos) awaitHealthy() {
	c.Logs.LogAction("all faults are over")
	start := time.Now()
	c.background.Wait()
	for reason := c.unhealthyReason(); reason != ""; reason = c.unhealthyReason() {
		require.Less(c.T, time.Since(start), witnessRecoveryTimeout, reason)
		if status := c.HTTP.Cluster(); status.Leader != "" && len(status.MonitorProcesses()) == len(status.Monitors) {
			c.HTTP.Send(http.MethodPost, framework.MonitorAt(status.Leader)+wire.PathMonitors, addWitnessBody)
		}
		time.Sleep(250 * time.Millisecond)
	}
	c.maxRecoveryTime = max(c.maxRecoveryTime, time.Since(start))
	c.Logs.LogAction("the cluster is healthy")
}

// unhealthyReason explains why the cluster might not survive the loss of a machine, or returns "".
func (c *witnessChaos) unhealthyReason() string {
	c.mu.Lock()
	o := c.observeObject()
	c.mu.Unlock()
	if len(o.InSync) != 2 {
		return fmt.Sprintf("the object is %+v", o)
	}
	hasFault := func(m wire.MonitorStatus) bool { return !m.Reachable || cmp.Or(m.WitnessFault, m.DiskFault) != "" }
	for _, name := range c.Monitors.Names() {
		all := c.HTTP.ClusterAt(framework.MonitorAt(name)).Monitors
		if len(all) != 3 || len(all[2].InSync) != 2 || slices.ContainsFunc(all, hasFault) || !c.Monitors.Ready(name) {
			return fmt.Sprintf("%s is not ready or reports a fault: %+v", name, all)
		}
	}
	if m := c.MapStatus(); !m.Serving || len(m.InSync) != 2 || !m.Failover.Possible {
		return fmt.Sprintf("the map is %+v", m)
	}
	return strings.Join(c.Problems(), "\n")
}

// report logs the run's statistics.
func (c *witnessChaos) report(elapsed time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	kinds := map[registry.EventKind]int{}
	for _, e := range c.events {
		kinds[e.Kind]++
	}
	applied := map[requestKind]int{}
	for _, kind := range c.applied {
		applied[kind]++
	}
	require.NotZero(c.T, kinds[registry.KindSettingsChanged], "the registry has never changed")
	c.T.Logf("%.0f s, %d faults, %d acquires (%d sent), %d releases (%d sent), %d failovers, %d switchovers, %d events, "+
		"%d operations, %d new keys acknowledged, slowest recovery %.1f s",
		elapsed.Seconds(), c.faults, applied[acquireWrite], c.sent[acquireWrite], applied[releaseWrite], c.sent[releaseWrite],
		kinds[registry.KindFailover], kinds[registry.KindSwitchover], len(c.events),
		c.Ledger.Total()+c.Ledger.Shared.Len(), c.Ledger.Acknowledged(), c.maxRecoveryTime.Seconds())
}

// repeat calls fn in a loop, sleeping for pause in between, until stop is called.
func repeat(pause time.Duration, fn func()) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	wg.Go(func() {
		for ; ctx.Err() == nil; time.Sleep(pause) {
			fn()
		}
	})
	return func() { cancel(); wg.Wait() }
}
