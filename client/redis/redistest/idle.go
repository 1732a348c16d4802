package redistest

import (
	"context"
	"fmt"
	"runtime/pprof"
	"strings"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
)

// This file has the check that follows every test: once the clients have left, each proxy is back at its idle goroutines,
// holds no intent or lock, and writes nothing.

const (
	// quietTime exceeds the interval of every renewal.
	quietTime = time.Second
	// Some work outlasts its client. The longest is the pause after a rejected record of subscribers.
	maxSettleTime = 90 * time.Second
	// maxWritingTime is how much of that the proxies may spend writing.
	maxWritingTime = 20 * time.Second
	// idleGoroutines is the one that records polls.
	idleGoroutines = 1
)

// start runs fn in a goroutine that counts as the proxy's, as do all that it starts.
func (p *Proxy) start(fn func()) {
	go pprof.Do(context.Background(), pprof.Labels("proxy", p.label), func(context.Context) { fn() })
}

func (f *Fixture) checkIdle() {
	for _, p := range f.proxies {
		p.reset(f.Map)
	}

	var writingTime time.Duration
	for start := time.Now(); ; {
		before := f.commits()
		time.Sleep(quietTime)

		err := f.checkAtRest()
		if count := f.commits() - before; count > 0 {
			writingTime += quietTime
			err = fmt.Errorf("the proxies have written %d times in %s", count, quietTime)
		}

		if err == nil {
			return
		}
		if time.Since(start) >= maxSettleTime || writingTime >= maxWritingTime {
			f.T.Errorf("%s after the last client has left, %v", time.Since(start), err)
			return
		}
	}
}

func (f *Fixture) commits() (count int64) {
	for _, p := range f.proxies {
		count += p.Commits.Load()
	}
	return count
}

// checkAtRest returns an error if a proxy has further goroutines, or an intent remains.
func (f *Fixture) checkAtRest() error {
	var profile strings.Builder
	_ = pprof.Lookup("goroutine").WriteTo(&profile, 1) // In-memory writes cannot fail.
	for _, p := range f.proxies {
		if count, stacks := p.goroutines(profile.String()); count > idleGoroutines {
			return fmt.Errorf("a proxy has %d goroutines:\n%s", count, stacks)
		}
	}

	const prefix = redisformat.IntentPrefix
	intents, err := f.Map.Range(context.Background(), &kv.RangeRequest{Key: prefix, End: kv.PrefixEnd(prefix)})
	if err != nil {
		return err
	}
	for _, e := range intents.Entries {
		if e.Lease == kv.DeadlineLease { // No other key counts as an intent.
			return fmt.Errorf("the intent %s remains", e.Key)
		}
	}
	return nil
}

// goroutines returns the number and the stacks of p's goroutines in a profile.
func (p *Proxy) goroutines(profile string) (total int, stacks string) {
	_, records, _ := strings.Cut(profile, "\n")
	for record := range strings.SplitSeq(records, "\n\n") {
		// The setting timeout starts a goroutine that lasts as long as the proxy.
		if strings.Contains(record, p.label) && !strings.Contains(record, "startIdleTimeout") {
			var count int
			_, _ = fmt.Sscan(record, &count) // A record begins with its count.
			total += count
			stacks += record + "\n"
		}
	}
	return total, stacks
}
