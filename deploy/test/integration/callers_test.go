package integration

import (
	"errors"
	"fmt"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"slices"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/deploy/test/internal/attack"
	monitor "understudy.example/monitor/server"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

const (
	// These are the memory and the open files of each process. They are small, so that an attack soon reaches the limits.
	attackedMemory, attackedFiles = 128 << 20, 384
	// The heap of this process also has the attacker, the network and the disks. These are their bytes.
	attackerMemory, attackerConnectionMemory = 8 << 20, 48 << 10
)

// TestLimits_ContainOneCaller runs each cell of the table in package attack against a primary. The cells of
// one way and caller share a cluster, whose start costs more than most of them. Work takes no time here, so
// TestSmallMachines_StayWithinMemoryLimit in package e2e tests that it causes no failover.
//
// The test measures the heap of the whole process and lowers its limit of open files, so it must not run in parallel.
func TestLimits_ContainOneCaller(t *testing.T) {
	groups := slices.Chunk(attack.Table(), len(attack.Resources()))
	if !testsize.Full() {
		groups = slices.Chunk(attack.Find("JSON gateway/small calls/stranger", "rpc/large calls/reader"), 1)
	}
	limitOpenFiles(t)
	heap := watchHeap(t)
	o := clusterOptions{nodes: 2, secret: true}
	o.monitor = func(o *monitor.Options) { o.Memory = attackedMemory }
	o.node = func(_ string, o *appnode.Options) { o.Memory = attackedMemory }
	for cells := range groups {
		t.Run(fmt.Sprint(cells[0].Protocol, "/", cells[0].Caller), func(t *testing.T) {
			withCluster(t, o, func(t *testing.T, c *cluster) {
				s := c.attackSetup()
				var failures []error
				for _, cell := range cells {
					if err := c.runAttack(cell, s, heap); err != nil {
						failures = append(failures, fmt.Errorf("%s: %w", cell, err))
					}
				}
				require.NoError(t, errors.Join(failures...))
			})
		})
	}
}

// limitOpenFiles lowers the limit of this process until the test ends. The daemons derive their connections from it.
func limitOpenFiles(t *testing.T) {
	var before syscall.Rlimit
	require.NoError(t, syscall.Getrlimit(syscall.RLIMIT_NOFILE, &before))
	require.NoError(t, syscall.Setrlimit(syscall.RLIMIT_NOFILE, &syscall.Rlimit{Cur: attackedFiles, Max: before.Max}))
	t.Cleanup(func() { require.NoError(t, syscall.Setrlimit(syscall.RLIMIT_NOFILE, &before)) })
}

// attackSetup adds the users for attacks on the primary.
func (c *cluster) attackSetup() attack.Setup {
	primary, _ := c.roles()
	password := func(name string, right protocol.Permission) string {
		return c.addUser(wire.UserRequest{Name: name, Can: right}).password
	}
	return attack.Setup{
		Target: address(primary), Other: monitorAddress, Keys: 1000, VirtualTime: true,
		Reader: password("reader", protocol.MayRead), Writer: password("writer", protocol.MayWrite),
		Neighbour: password("neighbour", protocol.MayWrite), Limits: quota.LimitsFor(attackedMemory, attackedFiles),
		Timeout: 100 * time.Millisecond, // far below the timeouts that end a slow attacker's calls
		From: func(host int) attack.Dial {
			// Small buffers leave the bytes with the process, where they are to be measured.
			name := fmt.Sprint("caller", host)
			c.net.SetLink(name, primary, memnet.Link{Buffer: 16 << 10})
			c.net.SetLink(primary, name, memnet.Link{Buffer: 4 << 10})
			return c.net.Host(name).Dial
		},
	}
}

// runAttack runs one attack, and checks the memory and the roles.
func (c *cluster) runAttack(cell attack.Cell, s attack.Setup, heap *heapWatch) error {
	s.Begin = heap.reset
	var bound, atPeak int64
	s.AtPeak = func(r attack.Report) error {
		c.t.Logf("%s: %+v", cell.Resource, r)
		bound = cell.Bound(s.Limits) + attackerMemory + int64(r.Dialed-r.Ended)*attackerConnectionMemory
		if r.Overwrites {
			atPeak = memoryInUse()
			return nil
		}
		return heap.check(bound)
	}
	// The writes also fill the history and the disks. So the measure is what becomes free when the attacker leaves.
	s.AfterOverwrites = func() error {
		time.Sleep(100 * time.Millisecond)
		held := atPeak - memoryInUse()
		c.t.Logf("the attacker has held %d MiB", held>>20)
		if held > bound {
			return fmt.Errorf("the attacker has held %d MiB, and the bound is %d MiB", held>>20, bound>>20)
		}
		return nil
	}
	before := c.mapStatus()
	err := cell.Run(c.t.Context(), s)
	synctest.Wait() // The processes notice that the attacker has left.
	require.Equal(c.t, before.Epoch, c.mapStatus().Epoch, "a needless failover: %s", cell)
	require.Zero(c.t, c.logs.count("standby removed from the in-sync set"), "%s", cell)
	return err
}

// heapWatch measures how much the memory in use grows. Garbage does not count.
type heapWatch struct {
	mu   sync.Mutex // guards the fields below
	base int64      // the heap and the stacks at the last reset
	peak int64      // the largest heap that a collection has found in use since then
}

// watchHeap must be called outside of a bubble. It samples in real time, because memory that a call takes only while it
// is decoded is free again before any virtual time has passed.
func watchHeap(t *testing.T) *heapWatch {
	percent := debug.SetGCPercent(100)
	h := new(heapWatch)
	var sampling sync.WaitGroup
	sampling.Go(func() {
		for t.Context().Err() == nil {
			time.Sleep(10 * time.Millisecond)
			h.mu.Lock()
			h.peak = max(h.peak, readBytes(liveHeap))
			h.mu.Unlock()
		}
	})
	t.Cleanup(func() {
		sampling.Wait()
		debug.SetGCPercent(percent)
	})
	return h
}

// memoryInUse returns the bytes of the heap and the stacks, without garbage.
func memoryInUse() int64 {
	runtime.GC()
	runtime.GC() // Only the second collection empties a sync.Pool.
	return readBytes(liveHeap) + readBytes(stacks)
}

func (h *heapWatch) reset() {
	base := memoryInUse()
	h.mu.Lock()
	defer h.mu.Unlock()
	h.base, h.peak = base, 0
}

// check returns an error if the memory in use has grown by more than bound. The peak may be twice the whole heap: a
// collection that runs beside the daemons counts all that they allocate meanwhile, and that follows the heap's size.
func (h *heapWatch) check(bound int64) error {
	h.mu.Lock()
	base, peak := h.base, h.peak
	h.mu.Unlock()
	if peak > 2*(base+bound) {
		return fmt.Errorf("the memory had grown by %d MiB for a moment, and the bound is %d MiB", (peak-base)>>20, bound>>20)
	}
	// A collection costs time, so it runs only if the bound is exceeded with the garbage.
	grown := readBytes(allObjects) + readBytes(stacks) - base
	for i := 0; i < 2 && grown > bound; i++ {
		runtime.GC()
		grown = readBytes(liveHeap) + readBytes(stacks) - base
	}
	if grown > bound {
		return fmt.Errorf("the memory has grown by %d MiB, and the bound is %d MiB", grown>>20, bound>>20)
	}
	return nil
}

// Names of package metrics.
const (
	liveHeap   = "/gc/heap/live:bytes"
	allObjects = "/memory/classes/heap/objects:bytes"
	stacks     = "/memory/classes/heap/stacks:bytes"
)

func readBytes(metric string) int64 {
	sample := []metrics.Sample{{Name: metric}}
	metrics.Read(sample)
	return int64(sample[0].Value.Uint64())
}
