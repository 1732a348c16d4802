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

	mu        sync.Mutex // guards the fields below
	phase     Phase
	writes    [phases]histogram.Histogram
	reads     [phases]histogram.Histogram
	pause     [phases]time.Duration // longest gap between write responses
	lastWrite time.Time             // time of the last write response
	failed    int
	failure   string // first failure
	second    Sample // the current second
	memory    [phases][]int64
	disk      [phases][]int64
}

func newRecorder(o Options) *recorder { return &recorder{o: o, start: time.Now()} }

func (r *recorder) enter(p Phase) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.phase = p
}

// recordResponse records the response to a request sent at start.
func (r *recorder) recordResponse(isWrite bool, start time.Time, resp call.Response) {
	now := time.Now()
	elapsed := now.Sub(start)
	r.mu.Lock()
	defer r.mu.Unlock()
	if !resp.Success() {
		r.failed++
		if r.failure == "" {
			r.failure = resp.Code + ": " + resp.Detail
		}
		return
	}
	if !isWrite {
		r.reads[r.phase].Record(elapsed)
		return
	}
	r.writes[r.phase].Record(elapsed)
	r.second.Writes++
	r.second.MaxLatency = max(r.second.MaxLatency, elapsed)
	if !r.lastWrite.IsZero() {
		pause := now.Sub(r.lastWrite)
		r.pause[r.phase] = max(r.pause[r.phase], pause)
		r.second.Pause = max(r.second.Pause, pause)
	}
	r.lastWrite = now
}

// write runs one writer. It updates its own share of the keys in random order, incrementing the version each time.
func (r *recorder) write(ctx context.Context, id int) {
	k := r.o.Keys
	numKeys := (k.Len() - id + r.o.Writers - 1) / r.o.Writers
	if numKeys <= 0 {
		return
	}
	c := r.o.Open()
	defer c.Close()
	random := rand.New(rand.NewPCG(uint64(id), 1))
	buf := make([]byte, len(k.value))
	for ctx.Err() == nil {
		i := id + random.IntN(numKeys)*r.o.Writers
		k.attempted[i]++
		k.put(buf, i, k.attempted[i])
		start := time.Now()
		// Let in-flight writes finish, so that they do not appear lost.
		resp := c.Call(context.WithoutCancel(ctx), call.Request{Method: http.MethodPut, Key: keyName(i), Body: buf})
		r.recordResponse(true, start, resp)
		if resp.Success() {
			k.version[i] = k.attempted[i]
		} else {
			_ = wait(ctx, errorBackoff) // the loop checks ctx
		}
	}
}

// read runs one reader.
func (r *recorder) read(ctx context.Context, id int) {
	c := r.o.Open()
	defer c.Close()
	random := rand.New(rand.NewPCG(uint64(id), 2))
	for ctx.Err() == nil {
		start := time.Now()
		resp := c.Call(context.WithoutCancel(ctx), call.Request{Method: http.MethodGet, Key: keyName(random.IntN(r.o.Keys.Len()))})
		r.recordResponse(false, start, resp)
		if !resp.Success() {
			_ = wait(ctx, errorBackoff) // the loop checks ctx
		}
	}
}

// sample records memory and disk usage every second and reports each second's results.
func (r *recorder) sample(ctx context.Context) {
	for wait(ctx, sampleInterval) == nil {
		var memory, disk []int64
		for _, p := range r.o.Cluster.Processes() {
			memory = append(memory, p.Memory())
			disk = append(disk, p.Disk())
		}
		r.mu.Lock()
		s := r.second
		s.Phase, s.Memory = r.phase, memory
		r.second = Sample{}
		r.memory[r.phase] = elementwiseMax(r.memory[r.phase], memory)
		r.disk[r.phase] = elementwiseMax(r.disk[r.phase], disk)
		r.mu.Unlock()
		r.o.OnSecond(s)
	}
}

// elementwiseMax returns the element-wise maximum of a and b.
func elementwiseMax(a, b []int64) []int64 {
	if a == nil {
		return b
	}
	for i := range a {
		a[i] = max(a[i], b[i])
	}
	return a
}
