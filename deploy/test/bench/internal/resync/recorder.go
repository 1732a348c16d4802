package resync

import (
	"context"
	"math/rand/v2"
	"net/http"
	"sync"
	"time"

	"understudy.example/deploy/test/bench/internal/call"
	"understudy.example/deploy/test/bench/internal/histogram"
)

// errorBackoff keeps a client from spinning while the cluster rejects requests.
const errorBackoff = 10 * time.Millisecond

// recorder generates load and records measurements.
type recorder struct {
	o     Options
	start time.Time

	mu      sync.Mutex // guards the fields below
	phase   Phase
	writes  [phases]histogram.Histogram
	reads   [phases]histogram.Histogram
	pause   [phases]time.Duration // longest gap between write responses
	last    time.Time             // time of the last write response
	failed  int
	failure string // first failure
	second  Second // the current second
	memory  [phases][]int64
	disk    [phases][]int64
}

func newRecorder(o Options) *recorder { return &recorder{o: o, start: time.Now()} }

func (g *recorder) enter(p Phase) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.phase = p
}

// responded records the response to a request sent at start.
func (g *recorder) responded(isWrite bool, start time.Time, a call.Response) {
	now := time.Now()
	took := now.Sub(start)
	g.mu.Lock()
	defer g.mu.Unlock()
	if !a.Success() {
		g.failed++
		if g.failure == "" {
			g.failure = a.Code + ": " + a.Detail
		}
		return
	}
	if !isWrite {
		g.reads[g.phase].Record(took)
		return
	}
	g.writes[g.phase].Record(took)
	g.second.Writes++
	g.second.Longest = max(g.second.Longest, took)
	if !g.last.IsZero() {
		pause := now.Sub(g.last)
		g.pause[g.phase] = max(g.pause[g.phase], pause)
		g.second.Pause = max(g.second.Pause, pause)
	}
	g.last = now
}

// write runs one writer. It updates its own share of the keys in random order, incrementing the version each time.
func (g *recorder) write(ctx context.Context, id int) {
	k := g.o.Keys
	own := (k.Len() - id + g.o.Writers - 1) / g.o.Writers
	if own <= 0 {
		return
	}
	c := g.o.Open()
	defer c.Close()
	random := rand.New(rand.NewPCG(uint64(id), 1))
	buf := make([]byte, len(k.value))
	for ctx.Err() == nil {
		i := id + random.IntN(own)*g.o.Writers
		k.tried[i]++
		k.put(buf, i, k.tried[i])
		start := time.Now()
		// Let in-flight writes finish, so that they do not appear lost.
		a := c.Call(context.WithoutCancel(ctx), call.Request{Method: http.MethodPut, Key: name(i), Body: buf})
		g.responded(true, start, a)
		if a.Success() {
			k.version[i] = k.tried[i]
		} else {
			_ = wait(ctx, errorBackoff) // the loop checks ctx
		}
	}
}

// read runs one reader.
func (g *recorder) read(ctx context.Context, id int) {
	c := g.o.Open()
	defer c.Close()
	random := rand.New(rand.NewPCG(uint64(id), 2))
	for ctx.Err() == nil {
		start := time.Now()
		a := c.Call(context.WithoutCancel(ctx), call.Request{Method: http.MethodGet, Key: name(random.IntN(g.o.Keys.Len()))})
		g.responded(false, start, a)
		if !a.Success() {
			_ = wait(ctx, errorBackoff) // the loop checks ctx
		}
	}
}

// sample records memory and disk usage every second and reports each second's results.
func (g *recorder) sample(ctx context.Context) {
	for wait(ctx, sampleInterval) == nil {
		var memory, disk []int64
		for _, p := range g.o.Cluster.Processes() {
			memory = append(memory, p.Memory())
			disk = append(disk, p.Disk())
		}
		g.mu.Lock()
		s := g.second
		s.Phase, s.Memory = g.phase, memory
		g.second = Second{}
		g.memory[g.phase] = highest(g.memory[g.phase], memory)
		g.disk[g.phase] = highest(g.disk[g.phase], disk)
		g.mu.Unlock()
		g.o.Second(s)
	}
}

// highest returns the element-wise maximum of a and b.
func highest(a, b []int64) []int64 {
	if a == nil {
		return b
	}
	for i := range a {
		a[i] = max(a[i], b[i])
	}
	return a
}
