package rounds_test

import (
	"context"
	"fmt"
	"os"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"understudy.example/client/redis/engine"
	"understudy.example/client/redis/rounds"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/redis/commands"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/presence"
	"understudy.example/pkg/redis/resp"
	"understudy.example/pkg/redis/scripting"
	"understudy.example/pkg/testkit/fakemap"
)

// The limits of a program hold only if everything that it can call is charged for its work. The metering tests run every
// command and every Lua function on awkward input, and compare the charge with the work.
//
// A test must not depend on the host's speed, so it counts allocations. Work that allocates nothing shows only in the
// benchmarks, which run the same cases and fail if a step takes too much CPU time:
//
//	UNDERSTUDY_ALL=1 go test ./client/redis/rounds -run '^$' -bench Metering

// These bounds are several times what the charges assume. They catch work that is not charged at all, and leave room for
// slices that grow by doubling, and for a slower processor.
const (
	maxAllocatedBytesPerStep = 16
	minStepsPerAllocation    = 8
	maxTimePerStep           = 8 * time.Nanosecond
	maxRetainedPerByte       = 4

	// freeSteps covers what the measurement itself takes.
	freeSteps = 1000
	// freeRetainedBytes covers what the runtime allocates in the background, and the paths that a write copies in a tree.
	freeRetainedBytes = 256 << 10
)

// work is what a run has done, and what it was charged for that.
type work struct {
	reply resp.Reply
	err   error // of a limit

	steps, bytes                int64 // charged
	itemBytes                   int64 // charged for the keys that it has added to its round
	allocations, allocatedBytes int64
	retainedBytes               int64 // by the reply and the writes; 0 unless [meter.weighs] is set
	cpuTime                     time.Duration
}

// checkCounters returns an error if the run has allocated or retained more than it was charged for.
func (w work) checkCounters() error {
	switch steps := w.steps + freeSteps; {
	case w.allocatedBytes > steps*maxAllocatedBytesPerStep:
		return fmt.Errorf("allocated %d bytes for %d steps", w.allocatedBytes, w.steps)
	case w.allocations > steps/minStepsPerAllocation:
		return fmt.Errorf("made %d allocations for %d steps", w.allocations, w.steps)
	case w.retainedBytes > w.bytes*maxRetainedPerByte+w.itemBytes+freeRetainedBytes:
		return fmt.Errorf("retained %d bytes, but was charged %d", w.retainedBytes, w.bytes+w.itemBytes)
	}
	return nil
}

// checkTime returns an error if the run has taken longer than it was charged for.
func (w work) checkTime() error {
	if w.cpuTime > time.Duration(w.steps+freeSteps)*maxTimePerStep {
		return fmt.Errorf("took %v for %d steps", w.cpuTime, w.steps)
	}
	return nil
}

// meter runs commands and scripts on an engine without a server, whose work would disturb the counters.
type meter struct {
	tb      testing.TB
	engine  *engine.Engine
	table   *commands.Table
	scripts *scripting.Runner
	check   func(work) error
	weighs  bool // it also measures retained memory, which takes two garbage collections
}

func newMeter(tb testing.TB, check func(work) error) *meter {
	const memory = 512 << 20

	e := engine.New(engine.Options{
		Service: fakemap.New("app1"),
		FindMap: func(context.Context) (kv.MapID, error) { return protocol.DefaultMap, nil },
		Memory:  memory,
	})
	tb.Cleanup(func() { require.NoError(tb, e.Close()) })

	table := commands.NewTable(busyHost{}, zerolog.Nop())
	return &meter{tb: tb, engine: e, table: table, scripts: scripting.NewRunner(table, scripting.ProxyMemory(memory)), check: check}
}

// execute runs a call as a program, and returns its reply.
func (m *meter) execute(cmd *executor.Command, args []string, db executor.Database) resp.Reply {
	call, rejection := executor.NewCall(cmd, args, db)
	if rejection != nil {
		return rejection
	}

	p := engine.NewProgram(call)
	for conn := m.engine.Connect(patientClient{}); ; {
		finished, err := conn.Execute(m.tb.Context(), []*engine.Program{p}, false)
		require.NoError(m.tb, err)
		if finished > 0 {
			return p.Reply
		}
	}
}

// measure calls run inside a program that declares keys, and then undoes that program.
func (m *meter) measure(keys []string, db executor.Database, run func(*executor.Call) resp.Reply) (w work) {
	probe := &executor.Command{IsScript: true, Keys: func([]string) []string { return keys }}
	probe.Run = func(c *executor.Call) resp.Reply {
		runtime.LockOSThread()
		defer runtime.UnlockOSThread()

		itemBytes := rounds.ItemMemory(c)
		before := m.memStats()
		start := threadTime()
		reply := run(c)
		cpuTime := threadTime() - start
		after := m.memStats()

		w = work{
			reply:          reply,
			err:            c.Err(),
			allocations:    int64(after.Mallocs - before.Mallocs),
			allocatedBytes: int64(after.TotalAlloc - before.TotalAlloc),
			cpuTime:        cpuTime,
			itemBytes:      rounds.ItemMemory(c) - itemBytes,
		}
		w.steps, w.bytes = rounds.Charged(c)
		if m.weighs && w.err == nil {
			w.retainedBytes = int64(after.HeapAlloc) - int64(before.HeapAlloc)
		}

		c.Abort(resp.Failuref(resp.CodeLimit, "the measurement is over"))
		return nil
	}

	m.execute(probe, nil, db)
	return w
}

func (m *meter) memStats() (stats runtime.MemStats) {
	if m.weighs {
		runtime.GC()
	}
	runtime.ReadMemStats(&stats)
	return stats
}

func threadTime() time.Duration {
	var t unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_THREAD_CPUTIME_ID, &t) // It fails only for an invalid clock.
	return time.Duration(t.Nano())
}

// verify fails the test unless a case is charged for its work. The least of several measurements counts, because the first
// also fills caches, and any can include a garbage collection.
func (m *meter) verify(name string, measure func() work) (w work) {
	const measurements = 5

	var err error
	for range measurements {
		w = measure()
		if err = m.check(w); err == nil {
			return w
		}
	}
	m.tb.Errorf("%s: %v", name, err)
	return w
}

// readCases returns the words of each line of a file in testdata, except for comments.
func readCases(tb testing.TB, name string) (cases [][]string) {
	text, err := os.ReadFile("testdata/" + name)
	require.NoError(tb, err)

	for line := range strings.Lines(string(text)) {
		if words := strings.Fields(line); len(words) > 0 && words[0] != "#" {
			cases = append(cases, words)
		}
	}
	return cases
}

type patientClient struct{}

func (patientClient) IsWanted(time.Time) bool { return true }
func (patientClient) HasLeft() bool           { return false }
func (patientClient) AdmitsReply(int) bool    { return true }

// busyHost is a proxy whose clients have subscribed to patterns that are slow to match. TestWork_CountsInfo covers the
// real INFO.
type busyHost struct{}

func (busyHost) Info(executor.Database, []string, bool) (string, error) { return "", nil }
func (busyHost) Subscribers(presence.Record) int                        { return 1 }

func (busyHost) Settings(executor.Database) map[string]string {
	return map[string]string{"maxmemory": "0", "maxmemory-policy": "noeviction", "notify-keyspace-events": ""}
}

var busyTopics = func() (topics []string) {
	for i := range 100 {
		topics = append(topics, fmt.Sprint("*", strings.Repeat("0", 100), i))
	}
	return topics
}()

func (busyHost) Topics(presence.Kind) []string { return slices.Clone(busyTopics) }
