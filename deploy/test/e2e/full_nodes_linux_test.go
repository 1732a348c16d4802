package e2e

import (
	"fmt"
	"iter"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/understudy"
)

// Each map fills the nodes in turn, so their old states together are much larger than the memory.
func TestSmallMachines_RestartAfterDataMoved(t *testing.T) {
	n := newFullNodes(t)
	for i := range 7 {
		name := fmt.Sprint("flushed", i)
		n.mustRun("map", "create", name)
		n.awaitReplicated()
		m, err := n.lib.Map(t.Context(), name)
		require.NoError(t, err)

		keys := n.fill(m, "k", 50_000)
		keys.overwrite(keys.count * 3 / 4)
		keys.flush()

		// Deleted keys leave the history only after further writes.
		n.await("the deleted keys are freed", func() bool {
			_, err := m.Put(t.Context(), "x", nil)
			require.NoError(t, err)
			return n.usedPercent() == 0
		})
	}

	keys := n.fill(n.lib, "k", 50_000)
	n.restartNodes()
	keys.requireComplete()
}

// The journal replaces every entry of the snapshot.
func TestSmallMachines_RestartAfterOverwrite(t *testing.T) {
	n := newFullNodes(t)
	keys := n.fill(n.lib, "k", 1000)
	for range 3 {
		keys.overwrite(keys.count)
		n.restartNodes()
		keys.requireComplete()
	}
}

// Each SETBIT has a record of 6 KB, which a replica expands to 1.5 MiB. The standby lags by ten times its memory, and must then
// catch up, recover from its journal, and take over.
func TestSmallMachines_ReplayPatches(t *testing.T) {
	const (
		lastBit = 8*kv.MaxValue - 1
		changes = 10 * smallMachine / kv.MaxValue
	)
	n := newFullNodes(t)
	c := n.connectRedis("shop", binaries.Client)
	c.must(t, "SETBIT", "bits", lastBit, 1)

	bits := 1
	setBits := func() {
		for range changes {
			require.Equal(t, int64(0), c.must(t, "SETBIT", "bits", bits*1000, 1))
			bits++
		}
	}
	requireBits := func() {
		require.Equal(t, int64(bits), c.must(t, "BITCOUNT", "bits"))
		n.requireAlive()
	}

	primary, standby := n.roles()
	n.freeze(standby)
	setBits()
	require.NoError(t, n.Resume(standby))
	n.awaitReplicated()

	n.kill(standby)
	setBits()
	n.start(standby)
	n.awaitReplicated()

	n.kill(primary)
	setBits()
	n.start(primary)
	requireBits()

	n.restartNodes()
	n.awaitReplicated()
	requireBits()
}

// Deleting four keys in five leaves gaps in the heap, which the larger values that follow cannot use.
func TestSmallMachines_RefillFragmentedHeap(t *testing.T) {
	n := newFullNodes(t)
	keys := n.fill(n.lib, "k", 1000)
	for round := range 5 {
		var deletions []kv.Op
		for i := range keys.count {
			if i%5 != 0 {
				deletions = append(deletions, understudy.Delete(keys.key(i)))
			}
		}
		for ops := range slices.Chunk(deletions, keys.batchLen()) {
			_, err := n.lib.Txn(t.Context(), kv.Txn{Then: ops})
			require.NoError(t, err)
		}

		keys = n.fill(n.lib, fmt.Sprint(round), len(keys.value)*5/4+30)
	}
}

// Three slow scans each retain a different state. They may fail, but writes may not.
func TestSmallMachines_WriteDuringSlowReads(t *testing.T) {
	n := newFullNodes(t)
	keys := n.fill(n.lib, "k", 1000)

	var scans []func() (understudy.Entry, error, bool)
	for range 3 {
		next, stop := iter.Pull2(n.lib.Scan(t.Context(), keys.prefix))
		t.Cleanup(stop)
		_, err, _ := next()
		require.NoError(t, err)
		scans = append(scans, next)

		for i := 0; i < keys.count; i += keys.batchLen() {
			require.NoError(t, keys.writeBatch(i))

			// At a quarter of the writer's speed, no scan becomes idle or finishes.
			for _, scan := range scans {
				for range keys.batchLen() / 4 {
					_, _, _ = scan()
				}
			}
		}
		n.requireAlive()
	}
	keys.requireComplete()
}

// The flushed keys are still in the history while the restore stages them again. Tiny keys have the most overhead.
func TestSmallMachines_RestoreAfterFlush(t *testing.T) {
	n := newFullNodes(t)
	keys := n.fill(n.lib, "k", 1)
	file := n.tempFile("backup", "")
	n.mustRun("backup", "save", file)

	keys.flush()
	n.mustRun("backup", "restore", file, "--replace")
	keys.requireComplete()
}

// fullNodes is a cluster of small machines for tests that fill it to its limit.
type fullNodes struct {
	*smallMachines
	lib *understudy.Client
}

func newFullNodes(t *testing.T) *fullNodes {
	t.Helper()
	if os.Getenv(smallMachinesVariable) == "" {
		t.Skipf("set %s=10m to run this test", smallMachinesVariable)
	}
	limits := newCgroups(t, smallMachine, "app1", "m1", "app2")
	f := newFixture(t, encrypted, func(_ *fixture, o *cluster.Options) { o.Hosts = limits })
	machines := &smallMachines{fixture: f, limits: limits, peaks: map[string]int64{}}
	t.Cleanup(machines.logPeaks)

	lib, err := understudy.Open(understudy.Options{
		Monitors: []string{strings.TrimPrefix(f.MonitorURL(), "http://")}, SecretFile: f.SecretFile(), RequestTimeout: awaitTimeout,
	})
	require.NoError(t, err)
	t.Cleanup(lib.Close)
	return &fullNodes{smallMachines: machines, lib: lib}
}

func (n *fullNodes) mustRun(args ...string) {
	n.t.Helper()
	result := n.client(args...)
	n.requireAlive()
	require.Zero(n.t, result.code, result.stderr)
}

// awaitReplicated waits until both nodes are in sync for every map. A full cluster does not count as healthy.
func (n *fullNodes) awaitReplicated() {
	n.await("all maps are replicated", func() bool {
		n.requireAlive()
		status, err := n.Status(n.t.Context())
		isDegraded := func(m wire.MapStatus) bool { return !m.Serving || len(m.InSync) < 2 }
		return err == nil && !slices.ContainsFunc(status.Maps, isDegraded)
	})
}

// usedPercent returns how much of its limit on all maps the fuller node reports as used.
func (n *fullNodes) usedPercent() (percent int64) {
	status, err := n.Status(n.t.Context())
	require.NoError(n.t, err)
	for _, node := range status.Nodes {
		percent = max(percent, 100*node.Memory.Used/max(1, node.Memory.Maps))
	}
	return percent
}

// fill adds keys to m until a write is rejected, which must not happen before the nodes are full.
func (n *fullNodes) fill(m *understudy.Client, prefix string, valueBytes int) *keySet {
	keys := &keySet{nodes: n, lib: m, prefix: prefix, value: make([]byte, valueBytes)}
	err := keys.writeBatch(0)
	for err == nil {
		keys.count += keys.batchLen()
		err = keys.writeBatch(keys.count)
	}

	n.requireAlive()
	require.Equal(n.t, problem.OutOfMemory, problem.CodeOf(err), err)
	n.await("the nodes report that they are full", func() bool { return n.usedPercent() >= 95 })
	return keys
}

// restartNodes kills both nodes and starts them again.
func (n *fullNodes) restartNodes() {
	n.awaitReplicated()
	before, err := n.Status(n.t.Context())
	require.NoError(n.t, err)

	n.kill(n.Nodes()...)
	n.start(n.Nodes()...)
	n.await("a restarted node serves", func() bool {
		n.requireAlive()
		status, err := n.Status(n.t.Context())
		return err == nil && status.Maps[0].Serving && status.Maps[0].Epoch > before.Maps[0].Epoch
	})
}

// keySet is a sequence of keys with a TTL and the same value.
type keySet struct {
	nodes  *fullNodes
	lib    *understudy.Client
	prefix string
	value  []byte
	count  int // a multiple of batchLen
}

func (k *keySet) key(i int) string { return fmt.Sprintf("%s%07d", k.prefix, i) }

// batchLen returns the number of keys per transaction, which use less than 1% of a node's limit.
func (k *keySet) batchLen() int { return 256 << 10 / (len(k.value) + 256) }

func (k *keySet) writeBatch(first int) error {
	var txn kv.Txn
	for i := range k.batchLen() {
		txn.Then = append(txn.Then, understudy.PutFor(k.key(first+i), k.value, time.Hour))
	}
	_, err := k.lib.Txn(k.nodes.t.Context(), txn)
	return err
}

// overwrite writes the first count keys again.
func (k *keySet) overwrite(count int) {
	for i := 0; i < count; i += k.batchLen() {
		require.NoError(k.nodes.t, k.writeBatch(i))
	}
}

func (k *keySet) flush() {
	_, err := k.lib.DeletePrefix(k.nodes.t.Context(), k.prefix)
	require.NoError(k.nodes.t, err)
}

// requireComplete checks that all keys exist, and that both nodes have survived.
func (k *keySet) requireComplete() {
	t, count := k.nodes.t, 0
	for _, err := range k.lib.Scan(t.Context(), k.prefix) {
		require.NoError(t, err)
		count++
	}
	require.Equal(t, k.count, count)

	k.nodes.awaitReplicated()
}
