package server

import (
	"sync"
	"sync/atomic"
	"time"
)

// minRateWindow is the shortest time over which a rate is averaged.
const minRateWindow = time.Second

// traffic counts what the proxy's Redis clients have sent and received.
type traffic struct {
	commands    meter
	inputBytes  meter
	outputBytes meter
}

// sample keeps the window of the rates short while nobody asks for them.
func (t *traffic) sample() {
	t.commands.sample()
	t.inputBytes.sample()
	t.outputBytes.sample()
}

// meter is a counter that also knows its recent rate. It is safe for concurrent use.
type meter struct {
	atomic.Int64

	mu        sync.Mutex // guards the fields below
	sampledAt time.Time
	sampled   int64
	rate      float64
}

// sample returns the increase per second since the previous sample. Within [minRateWindow] of that, it repeats its result.
func (m *meter) sample() (rate float64) {
	m.mu.Lock()
	defer m.mu.Unlock()

	if elapsed := time.Since(m.sampledAt); elapsed >= minRateWindow {
		count := m.Load()
		m.rate = float64(count-m.sampled) / elapsed.Seconds()
		m.sampled = count
		m.sampledAt = time.Now()
	}
	return m.rate
}
