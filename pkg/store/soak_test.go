package store

import (
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/testkit/testsize"
)

const (
	soakKeys   = 6000
	soakRange  = 2 * degree
	soakLeases = 100
)

// soak is a workload of constant size that turns over every tree of a map.
type soak struct {
	*testing.T
	random *rand.Rand
	skew   *rand.Zipf
	m      *Map

	second    int
	session   kv.ID
	compactTo kv.Revision

	expired, evicted int
}

func (s *soak) next() NextRecord {
	elapsed := time.Duration(s.second) * time.Second
	return NextRecord{Position: at(1, s.m.position.Seq+1), Time: int64(elapsed), Clock: kv.Instant(1000).Add(elapsed)}
}

func (s *soak) write(id kv.ID, ops ...kv.Op) {
	for {
		eval, _, err := s.m.ExecuteMetered(new(Meter), withID(id, newTxn(ops...)), s.next(), nil)
		require.NoError(s, err)
		require.NoError(s, eval.Err)
		if !eval.Retry {
			return
		}
	}
}

func soakPut(prefix string, n int, ttl time.Duration) kv.Op {
	return kv.Op{Kind: kv.OpPut, Key: fmt.Sprintf("%s%08d", prefix, n), Value: strings.Repeat("v", 960), TTL: ttl}
}

// writeBatch makes one second's client requests.
func (s *soak) writeBatch() {
	// Senders come and go, and never acknowledge their last response.
	if s.second%5 == 1 {
		s.session = kv.ID{StartSeq: s.m.position.Seq}
		copy(s.session.Session[:], fmt.Sprint(s.random.Uint64()))
	}
	s.session.Serial++
	s.session.Lowest = s.session.Serial

	// Popularity is skewed, and ranges of written keys alternate with ranges that never change.
	var ops []kv.Op
	for range 3 {
		ttl := time.Duration(1+s.random.IntN(600)) * time.Second
		rank := int(s.skew.Uint64())
		ops = append(ops,
			soakPut("plain/", rank+rank/soakRange*soakRange, 0),
			soakPut("expiring/", s.random.IntN(1e8), ttl),
			soakPut(db1+"key/", s.random.IntN(soakKeys), 0))
	}
	ops[0].Prev = true
	s.write(s.session, ops...)

	// The owner record has no root, so it is an orphan.
	id := kv.ID{Key: fmt.Sprint(s.second), Client: s.random.Uint32()}
	s.write(id, put(s.m.caches[0].folder.OwnerKey(fmt.Sprintf("%016x", s.second)), db1+"key/gone"))

	lock := soakPut("lock/", s.second, 0)
	lock.Lease = kv.LeaseID(s.second)
	s.write(kv.ID{}, grant(lock.Lease))
	s.write(kv.ID{}, lock)
	if lock.Lease > soakLeases {
		s.write(kv.ID{}, kv.Op{Kind: kv.OpRevoke, Lease: lock.Lease - soakLeases})
	}
}

// keepHouse expires, evicts and compacts, as a primary does.
func (s *soak) keepHouse() {
	due := s.m.EarliestDueKeys(s.next().Clock)
	_, _, err := s.m.Expire(due, s.next(), nil)
	require.NoError(s, err)
	s.expired += len(due)

	for _, e := range s.m.Evictions(EvictionBudget{}) {
		s.write(kv.ID{}, e.Ops...)
		s.evicted += len(e.keyOps)
	}

	if s.second%50 == 0 {
		s.write(kv.ID{}, kv.Op{Kind: kv.OpCompact, At: s.compactTo, Auto: true})
		s.compactTo = s.m.Revision()
	}
}

func TestMap_HeapLevelsOff(t *testing.T) {
	testsize.FullOnly(t)

	// The test needs its own process, because timers free the page sources of earlier tests during the run.
	if only := "-test.run=^" + t.Name() + "$"; !slices.Contains(os.Args, only) {
		out, err := exec.CommandContext(t.Context(), os.Args[0], only, "-test.v").CombinedOutput()
		require.NoError(t, err, "%s", out)
		return
	}

	const rounds, secondsPerRound = 6, 1000
	baseline := heapInUse()
	random := rand.New(rand.NewPCG(1, 2))
	s := &soak{T: t, random: random, skew: rand.NewZipf(random, 1.5, 300, soakKeys/2-1), m: NewMap()}
	s.m.LimitTombstoneBytes(128 << 10)
	s.write(kv.ID{}, declare(1, 1<<20))
	for i := range soakKeys {
		s.write(kv.ID{}, soakPut("plain/", i, 0))
	}
	s.compactTo = s.m.Revision()

	// The sizes vary a little, so each sample is the ratio of the live heap to what the budgets count.
	var ratios []float64
	for range rounds {
		for range secondsPerRound {
			s.second++
			s.keepHouse()
			s.writeBatch()
			s.m.ReadView()
		}

		live := heapInUse() - baseline
		counted := s.m.Footprint() + s.m.history.bytes + s.m.DedupBytes()
		ratios = append(ratios, float64(live)/float64(counted))
		t.Logf("%d MiB written: %d KiB live, %d KiB counted", s.m.WrittenBytes()>>20, live>>10, counted>>10)
	}

	require.Greater(t, min(s.expired, s.evicted), soakKeys)
	require.Less(t, slices.Max(ratios), 1.0)
	require.Less(t, slices.Max(ratios[rounds/2:]), slices.Max(ratios[:rounds/2])+0.01)
}
