package api

import (
	"errors"
	"fmt"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/deploy/test/internal/attack"
	monitor "understudy.example/monitor/server"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

const (
	// Memory and file descriptor limits per process. They are small so that an attack reaches them quickly.
	attackedMemory, attackedFiles = 128 << 20, 384
	// Allowances in bytes for the attacker, the network and the disks, which share the test process's heap.
	attackerMemory, attackerConnectionMemory = 8 << 20, 48 << 10
)

// TestLimits_ContainOneCaller runs each cell of package attack's table against a primary. Cells with the same protocol
// and caller share a cluster, because starting it costs more than most cells. Computation takes no virtual time, so
// TestSmallMachines in package e2e checks that the CPU load causes no failover.
//
// The test measures the whole process's heap, so it must not run in parallel.
func TestLimits_ContainOneCaller(t *testing.T) {
	framework.SkipInShortSuite(t)
	groups := slices.Chunk(attack.Table(), len(attack.Resources()))
	if !testsize.Full(t) {
		groups = slices.Chunk(attack.Find("JSON gateway/small calls/anonymous", "rpc/large calls/reader"), 1)
	}
	heap := watchHeap(t)
	o := framework.Options{Nodes: 2, Secret: true}
	o.Monitor = func(o *monitor.Options) { o.Memory, o.OpenFiles = attackedMemory, attackedFiles }
	o.Node = func(_ string, o *appnode.Options) { o.Memory, o.OpenFiles = attackedMemory, attackedFiles }
	for cells := range groups {
		t.Run(fmt.Sprint(cells[0].Protocol, "/", cells[0].Caller), func(t *testing.T) {
			framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
				s := attackSetup(c)
				var failures []error
				for _, cell := range cells {
					if err := runAttack(c, cell, s, heap); err != nil {
						failures = append(failures, fmt.Errorf("%s: %w", cell, err))
					}
				}
				require.NoError(t, errors.Join(failures...))
			})
		})
	}
}

// attackSetup creates the users needed to attack the primary.
func attackSetup(c *framework.Cluster) attack.Setup {
	primary, _ := c.Roles()
	password := func(name string, perm protocol.Permission) string {
		return c.Admin.AddUser(wire.UserRequest{Name: name, Permission: perm}).Password
	}
	return attack.Setup{
		Target: framework.NodeAt(primary), Other: framework.MonitorAddress, Keys: 1000, VirtualTime: true,
		Reader: password("reader", protocol.PermRead), Writer: password("writer", protocol.PermWrite),
		Neighbour: password("neighbour", protocol.PermWrite), Limits: quota.LimitsFor(attackedMemory, attackedFiles),
		Timeout: 100 * time.Millisecond, // far below the timeouts that abort a slow attacker's calls
		From: func(host int) attack.Dial {
			// Small buffers keep the data in the process, where it is measured.
			name := fmt.Sprint("caller", host)
			c.Net.SetLink(name, primary, memnet.Link{Buffer: 16 << 10})
			c.Net.SetLink(primary, name, memnet.Link{Buffer: 4 << 10})
			return c.Net.Host(name).Dial
		},
	}
}

// runAttack runs one attack and checks memory usage and that no role changed.
func runAttack(c *framework.Cluster, cell attack.Cell, s attack.Setup, heap *heapWatch) error {
	s.Begin = heap.reset
	var bound, atPeak int64
	s.AtPeak = func(r attack.Report) error {
		c.T.Logf("%s: %+v", cell.Resource, r)
		bound = cell.Bound(s.Limits) + attackerMemory + int64(r.Dialed-r.Closed)*attackerConnectionMemory
		if r.Overwrites {
			// Nodes check once a second whether a snapshot is due. It frees journal segments, which are on the heap here.
			time.Sleep(1500 * time.Millisecond)
			atPeak = memoryInUse()
			return nil
		}
		return heap.check(bound)
	}
	// The writes also grow the history and the disks, so measure the memory released when the attacker disconnects.
	s.AfterOverwrites = func() error {
		time.Sleep(100 * time.Millisecond)
		retainedBytes := atPeak - memoryInUse()
		c.T.Logf("attacker held %d MiB", retainedBytes>>20)
		if retainedBytes > bound {
			return fmt.Errorf("attacker held %d MiB, limit %d MiB", retainedBytes>>20, bound>>20)
		}
		return nil
	}
	before := c.MapStatus()
	err := cell.Run(c.T.Context(), s)
	synctest.Wait() // Let the processes notice the disconnect.
	require.Equal(c.T, before.Epoch, c.MapStatus().Epoch, "unnecessary failover: %s", cell)
	require.Zero(c.T, c.Logs.Count("standby removed from the in-sync set"), "%s", cell)
	return err
}

// heapWatch measures the growth of live memory, excluding garbage.
type heapWatch struct {
	mu   sync.Mutex // guards the fields below
	base int64      // heap plus stacks at the last reset
	peak int64      // largest live heap found by a GC since the last reset
}

// watchHeap must be called outside a synctest bubble. It samples in real time because memory allocated only to decode a
// call is freed before any virtual time passes.
func watchHeap(t *testing.T) *heapWatch {
	percent := debug.SetGCPercent(100)
	h := new(heapWatch)
	var wg sync.WaitGroup
	wg.Go(func() {
		for t.Context().Err() == nil {
			time.Sleep(10 * time.Millisecond)
			h.mu.Lock()
			h.peak = max(h.peak, readBytes(liveHeapMetric))
			h.mu.Unlock()
		}
	})
	t.Cleanup(func() {
		wg.Wait()
		debug.SetGCPercent(percent)
	})
	return h
}

// memoryInUse returns the size of the live heap and the stacks, in bytes.
func memoryInUse() int64 {
	runtime.GC()
	runtime.GC() // It takes two collections to empty a sync.Pool.
	return readBytes(liveHeapMetric) + readBytes(stacksMetric)
}

func (h *heapWatch) reset() {
	base := memoryInUse()
	h.mu.Lock()
	defer h.mu.Unlock()
	h.base, h.peak = base, 0
}

// check returns an error if live memory has grown by more than bound. The peak may reach twice the total heap, because
// a concurrent GC counts everything allocated during its cycle as live, and that amount is proportional to the heap
// size.
func (h *heapWatch) check(bound int64) error {
	h.mu.Lock()
	base, peak := h.base, h.peak
	h.mu.Unlock()
	if peak > 2*(base+bound) {
		return fmt.Errorf("peak memory grew by %d MiB, limit %d MiB", (peak-base)>>20, bound>>20)
	}
	// A GC is expensive, so force one only if the bound is exceeded including garbage.
	growth := readBytes(heapObjectsMetric) + readBytes(stacksMetric) - base
	for i := 0; i < 2 && growth > bound; i++ {
		runtime.GC()
		growth = readBytes(liveHeapMetric) + readBytes(stacksMetric) - base
	}
	if growth > bound {
		return fmt.Errorf("memory grew by %d MiB, limit %d MiB", growth>>20, bound>>20)
	}
	return nil
}

// Metric names in runtime/metrics.
const (
	liveHeapMetric    = "/gc/heap/live:bytes"
	heapObjectsMetric = "/memory/classes/heap/objects:bytes"
	stacksMetric      = "/memory/classes/heap/stacks:bytes"
)

func readBytes(metric string) int64 {
	sample := []metrics.Sample{{Name: metric}}
	metrics.Read(sample)
	return int64(sample[0].Value.Uint64())
}
