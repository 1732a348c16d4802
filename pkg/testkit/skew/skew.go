// Package skew separates events that would coincide in virtual time.
//
// In a testing/synctest bubble, computation takes no time. If messages take none either, whole exchanges happen in one
// instant and the goroutine scheduler orders them, so a test that depends on the usual order fails once in hundreds of
// runs. With small, unequal delays, a seed decides the order instead, and such a test fails repeatably.
//
// The package is for tests. It may import the rest of pkg, except the library.
package skew

import (
	"cmp"
	"hash/crc32"
	"math/rand/v2"
	"os"
	"strconv"
	"testing"
	"time"

	"understudy.example/pkg/testkit/memnet"
)

// Variable is the environment variable that overrides the default seed.
const Variable = "UNDERSTUDY_SKEW"

// Max bounds every delay and offset. It is far below the product's timeouts.
const Max = 500 * time.Microsecond

const defaultSeed = "1"

// Seed determines the delays and offsets of a test.
type Seed uint64

// New returns the seed that [Variable] selects, and logs it if the test fails.
func New(t testing.TB) Seed {
	t.Helper()
	seed, err := strconv.ParseUint(cmp.Or(os.Getenv(Variable), defaultSeed), 10, 64)
	if err != nil {
		t.Fatalf("parse %s: %v", Variable, err)
	}

	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("reproduce with %s=%d", Variable, seed)
		}
	})
	return Seed(seed)
}

// Network returns a network in which each direction of every link has its own delay.
func (s Seed) Network() *memnet.Net {
	n := memnet.New(uint64(s))
	n.Skew(s.linkDelay)
	return n
}

// linkDelay returns the delay from one host to another. Half of the links are much faster than the rest, so that a
// whole exchange can overtake a single message.
func (s Seed) linkDelay(from, to string) time.Duration {
	d := s.Offset(from + ">" + to)
	if from == to || d%2 == 0 {
		return 1 + d/100
	}
	return d
}

// Offset returns a duration in (0, Max] that depends only on the seed and name.
func (s Seed) Offset(name string) time.Duration {
	rng := rand.New(rand.NewPCG(uint64(s), uint64(crc32.ChecksumIEEE([]byte(name)))))
	return 1 + time.Duration(rng.Int64N(int64(Max)))
}
