package e2e

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net/http"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/deploy/test/internal/attack"
	"understudy.example/deploy/test/internal/ledger"
)

const (
	// smallMachinesVariable sets the duration of the small machines test, such as 10m. If unset, the test is skipped.
	smallMachinesVariable = "UNDERSTUDY_SMALL_MACHINES"
	smallMachine          = 256 << 20 // bytes of memory
	attacksPerRestart     = 4
)

// TestSmallMachines_StayWithinMemoryLimit runs two nodes and a monitor with 256 MiB each and the defaults that they
// derive from it. Under load, it runs the attacks in turn and restarts the processes. In the second half, each round
// first fills the map until a write is rejected, and leaves it nearly full.
func TestSmallMachines_StayWithinMemoryLimit(t *testing.T) {
	text := os.Getenv(smallMachinesVariable)
	if text == "" {
		t.Skipf("set %s=10m to run this test", smallMachinesVariable)
	}
	length, err := time.ParseDuration(text)
	require.NoError(t, err, smallMachinesVariable)
	names := []string{"app1", "m1", "app2"}
	limits := newCgroups(t, smallMachine, names...)
	f := newFixture(t, encrypted, func(_ *fixture, o *cluster.Options) { o.Hosts = limits })
	f.expectAttack()

	// The writers add about 12,000 keys over the whole test. Unbounded, they would fill the map on a fast host.
	f.ledger = ledger.New(ledger.Options{
		Target: f.MonitorURL(), Writers: 4, Prefix: "load/", Interval: 2 * time.Millisecond, Padding: 50, Dial: f.Dial,
		KeyInterval: length / 1000,
	})

	m := &smallMachines{fixture: f, limits: limits, setup: f.attackSetup(smallMachine), peaks: map[string]int64{}}
	m.setup.WorkTime = 5 * time.Second // long enough for a failover
	defer m.logPeaks()

	// Users can consume more than anonymous clients, so their attacks take priority. The order is deterministic.
	var users, anonymous []attack.Cell
	all := attack.Table()
	for _, i := range rand.New(rand.NewPCG(1, 0)).Perm(len(all)) {
		if all[i].IsAnonymous() {
			anonymous = append(anonymous, all[i])
		} else {
			users = append(users, all[i])
		}
	}
	started, isFull := time.Now(), false
	for round := 0; time.Since(started) < length || !isFull; round++ {
		if time.Since(started) > length/2 {
			m.fillMap()
			isFull = true
		}
		f.startLoad()
		for i := range attacksPerRestart {
			cell := anonymous[round%len(anonymous)]
			if i > 0 {
				cell = users[(round*(attacksPerRestart-1)+i-1)%len(users)]
			}
			m.runAttack(cell, i == round%attacksPerRestart)
		}
		m.restart(names[round%len(names)], round%2 == 0)
		f.stopLoad()
		f.checkConsistency()
		m.requireAlive()
	}
	t.Logf("%d writes were acknowledged, and none was lost", f.ledger.Counts().Acknowledged)
}

// smallMachines is a cluster with memory limits.
type smallMachines struct {
	*fixture
	limits  *cgroups
	setup   attack.Setup
	peaks   map[string]int64 // peak RSS of each process across restarts, in bytes
	fillers int              // the number of keys that fillMap has left in the map
}

// runAttack attacks the primary or the monitor while continuously overwriting 1 MiB of data.
func (s *smallMachines) runAttack(cell attack.Cell, atMonitor bool) {
	before := s.awaitServing()
	target, other := before.Primary, "m1"
	if atMonitor {
		target, other = other, target
	}
	s.t.Logf("%s at %s", cell, target)
	s.setup.Target, s.setup.Other, s.setup.Forward = s.address(target), s.address(other), atMonitor
	ctx, cancel := context.WithCancel(s.t.Context())
	var wg sync.WaitGroup
	var rejections []string
	wg.Go(func() {
		for i := 0; ctx.Err() == nil; i++ {
			value := strings.Repeat(fmt.Sprintf("%8d", i), 8<<10)
			status, response := s.call(awaitTimeout, http.MethodPut, fmt.Sprint(s.MonitorURL(), "/v1/kv/often/", i%16), value)
			if status != http.StatusNoContent {
				rejections = append(rejections, response)
			}
			time.Sleep(10 * time.Millisecond)
		}
	})
	err := cell.Run(s.t.Context(), s.setup)
	cancel()
	wg.Wait()
	s.requireAlive()
	require.NoError(s.t, err)
	require.Empty(s.t, rejections)
	require.Equal(s.t, before.Epoch, s.awaitServing().Epoch, "spurious failover")
}

// restart kills or gracefully stops a process, and starts it again.
func (s *smallMachines) restart(name string, kill bool) {
	s.roles()
	s.requireAlive()
	s.t.Logf("%s restarts", name)
	if kill {
		s.kill(name)
	} else {
		s.terminate(name)
	}
	s.start(name)
	s.awaitInSync(s.Nodes()...)
	s.awaitWrites(20)
}

// fillMap writes until the map reaches its size limit, and then frees space for the load and the attacks. It must run
// before each round, because the load keeps adding keys.
func (s *smallMachines) fillMap() {
	const valueBytes, headroom = 256 << 10, 8 << 20
	url := func(i int) string { return fmt.Sprint(s.MonitorURL(), "/v1/kv/fill/", i) }
	for ; s.fillers < smallMachine/valueBytes; s.fillers++ {
		status, response := s.call(awaitTimeout, http.MethodPut, url(s.fillers), strings.Repeat("x", valueBytes))
		s.requireAlive()
		if status == http.StatusNoContent {
			continue
		}
		s.t.Logf("after %d MiB: %d %s", s.fillers*valueBytes>>20, status, response)
		require.Equal(s.t, http.StatusInsufficientStorage, status)
		require.Contains(s.t, response, `"out_of_memory"`)
		require.Regexp(s.t, `(?i)delete keys`, response, "the rejection must state the remedy")

		for range min(s.fillers, headroom/valueBytes) {
			s.fillers--
			status, response = s.call(awaitTimeout, http.MethodDelete, url(s.fillers), "")
			require.Equal(s.t, http.StatusNoContent, status, response)
		}
		return
	}
	require.Fail(s.t, "the map is larger than the memory, and no write was refused")
}

// requireAlive checks that all processes are running and records their peak RSS.
func (s *smallMachines) requireAlive() {
	s.t.Helper()
	for _, p := range s.Processes() {
		require.False(s.t, s.limits.wasOOMKilled(s.t, p.Name), "%s was killed for lack of memory", p.Name)
		require.NotZero(s.t, p.PID, "%s has ended", p.Name)
		s.peaks[p.Name] = max(s.peaks[p.Name], peakRSS(s.t, p.PID))
	}
}

func (s *smallMachines) logPeaks() {
	for _, p := range s.Processes() {
		s.t.Logf("%s had up to %d MiB of %d; killed for lack of memory: %t",
			p.Name, s.peaks[p.Name]>>20, smallMachine>>20, s.limits.wasOOMKilled(s.t, p.Name))
	}
}
