package history

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// parseHistory builds the history of key k from lines such as "a writes 5" and "a done", each a caller followed by an
// event.
func parseHistory(t *testing.T, begin string, lines ...string) *History {
	t.Helper()
	h := New(map[string]string{"k": begin})
	calls := map[string]*Call{}
	for _, line := range lines {
		f := strings.Fields(line + " . .")
		client, what, arg, second := f[0], f[1], strings.Trim(f[2], "."), strings.Trim(f[3], ".")
		switch what {
		case "reads":
			calls[client] = h.Begin(Operation{Kind: Read, Key: "k"})
		case "writes":
			calls[client] = h.Begin(Operation{Kind: Write, Key: "k", Value: arg})
		case "swaps":
			calls[client] = h.Begin(Operation{Kind: Swap, Key: "k", Old: arg, Value: second})
		case "sees":
			calls[client].Returned(arg)
		case "done":
			calls[client].Done()
		case "failed":
			calls[client].Failed()
		case "withdrawn":
			calls[client].NotApplied()
		default:
			t.Fatalf("unknown event in %q", line)
		}
	}
	return h
}

func TestCheck_ClassifiesHistories(t *testing.T) {
	for name, test := range map[string]struct {
		begin     string
		lines     []string
		violation string // expected substring; "" if linearizable
	}{
		"empty":                  {},
		"read after write":       {lines: []string{"a writes 1", "a done", "b reads", "b sees 1"}},
		"initial value":          {begin: "0", lines: []string{"b reads", "b sees 0"}},
		"initial value not seen": {begin: "0", lines: []string{"b reads", "b sees"}, violation: "read nothing [1-2]"},
		"a stale read": {
			lines:     []string{"a writes 1", "a done", "a writes 2", "a done", "b reads", "b sees 1"},
			violation: "after write 1 [1-2], write 2 [3-4], cannot linearize read 1 [5-6]",
		},
		"a lost write":                       {lines: []string{"a writes 1", "a done", "b reads", "b sees"}, violation: "cannot linearize"},
		"read of an unwritten value":         {lines: []string{"b reads", "b sees 7"}, violation: "read 7"},
		"concurrent read sees the old value": {lines: []string{"a writes 1", "b reads", "b sees", "a done"}},
		"concurrent read sees the new value": {lines: []string{"a writes 1", "b reads", "b sees 1", "a done"}},
		"new and then old": {
			lines:     []string{"a writes 1", "b reads", "b sees 1", "c reads", "c sees", "a done"},
			violation: "cannot linearize",
		},
		"unknown write never applied":          {lines: []string{"a writes 1", "b reads", "b sees", "c reads", "c sees"}},
		"unknown write applied later":          {lines: []string{"a writes 1", "b reads", "b sees", "c reads", "c sees 1"}},
		"unknown write seen, then lost":        {lines: []string{"a writes 1", "b reads", "b sees 1", "c reads", "c sees"}, violation: "cannot linearize"},
		"unknown write overwrites a later one": {lines: []string{"a writes 1", "b writes 2", "b done", "c reads", "c sees 1"}},
		"unknown write applied twice": {
			lines:     []string{"a writes 1", "b reads", "b sees 1", "b writes 2", "b done", "c reads", "c sees 1"},
			violation: "read 1",
		},
		"write seen before its invocation": {lines: []string{"b reads", "b sees 1", "a writes 1"}, violation: "read 1"},
		"unapplied write seen":             {lines: []string{"a writes 1", "a withdrawn", "b reads", "b sees 1"}, violation: "read 1"},
		"withdrawn":                        {lines: []string{"a writes 1", "a withdrawn", "b reads", "b sees"}},
		"a swap":                           {lines: []string{"a swaps . 1", "a done", "a swaps 1 2", "a done", "b reads", "b sees 2"}},
		"swap succeeds on a mismatch":      {lines: []string{"a swaps 3 1", "a done"}, violation: "swap 3 for 1"},
		"swap fails on a match":            {lines: []string{"a swaps . 1", "a failed"}, violation: "swap nothing for 1, failed"},
		"swap fails on a mismatch":         {lines: []string{"a swaps 3 1", "a failed", "b reads", "b sees"}},
		"swap applied twice": {
			lines:     []string{"a writes 1", "a done", "b swaps 1 2", "b done", "c swaps 1 3", "c done"},
			violation: "swap 1 for",
		},
		"unknown swap retried":                 {lines: []string{"a swaps . 1", "b swaps . 1", "b failed", "c reads", "c sees 1"}},
		"unknown write explains a failed swap": {begin: "0", lines: []string{"a writes 1", "b swaps 0 2", "b failed"}},
		"unexplained failed swap":              {begin: "0", lines: []string{"b swaps 0 2", "b failed", "a writes 1"}, violation: "swap 0 for 2, failed"},
		"swap after an unknown swap":           {lines: []string{"a swaps . 1", "b swaps 1 2", "b done", "c reads", "c sees 2"}},
		"swaps of unknown outcome": {
			lines:     []string{"a swaps . 1", "b swaps . 1", "c reads", "c sees", "d reads", "d sees 1", "e reads", "e sees"},
			violation: "cannot linearize",
		},
		"a read that never returns": {lines: []string{"a writes 1", "a done", "b reads"}},
	} {
		t.Run(name, func(t *testing.T) {
			v := parseHistory(t, test.begin, test.lines...).Check(0)
			require.Empty(t, v.Undecided)
			if test.violation == "" {
				require.Empty(t, v.Violations)
				return
			}
			require.Len(t, v.Violations, 1)
			require.Contains(t, v.Violations[0], test.violation)
		})
	}
}

func TestCheck_TreatsKeysIndependently(t *testing.T) {
	h := New(nil)
	for _, key := range []string{"c", "a", "b"} {
		h.Begin(Operation{Kind: Write, Key: key, Value: "1"}).Done()
		h.Begin(Operation{Kind: Read, Key: key}).Returned(map[string]string{"b": "1"}[key])
	}
	require.ElementsMatch(t, []string{"a", "b", "c"}, h.Keys())
	v := h.Check(0)
	require.Equal(t, 3, v.Keys)
	require.Equal(t, 6, v.Operations)
	require.Len(t, v.Violations, 2)
	require.True(t, strings.HasPrefix(v.Violations[0], "a: "), v.Violations[0])
	require.True(t, strings.HasPrefix(v.Violations[1], "c: "), v.Violations[1])
}

// With a unique value per write, the check stays fast despite many unknown outcomes.
func TestCheck_ScalesToManyUnknownOutcomes(t *testing.T) {
	for _, stale := range []bool{false, true} {
		h := New(nil)
		current := ""
		for i := range 2000 {
			value := fmt.Sprint(i)
			c := h.Begin(Operation{Kind: Write, Key: "k", Value: value})
			switch i % 4 {
			case 0: // unknown, but applied
				current = value
			case 1: // unknown, and never applied
			default:
				c.Done()
				current = value
			}
			h.Begin(Operation{Kind: Read, Key: "k"}).Returned(current)
		}
		if stale {
			h.Begin(Operation{Kind: Read, Key: "k"}).Returned("1990")
		}
		start := time.Now()
		v := h.Check(time.Minute)
		require.Empty(t, v.Undecided)
		require.Equal(t, stale, len(v.Violations) == 1, v.Violations)
		require.Less(t, time.Since(start), 30*time.Second)
	}
}

// A check that exceeds the limit is reported as undecided, not as a violation.
func TestCheck_ReportsTimeoutAsUndecided(t *testing.T) {
	h := New(nil)
	var calls []*Call
	for range 200 { // only two values, so the writes cannot be distinguished
		calls = append(calls, h.Begin(Operation{Kind: Write, Key: "k", Value: "1"}), h.Begin(Operation{Kind: Write, Key: "k", Value: "2"}))
	}
	for i := range 100 {
		h.Begin(Operation{Kind: Read, Key: "k"}).Returned(fmt.Sprint(1 + i%2))
	}
	h.Begin(Operation{Kind: Read, Key: "k"}).Returned("3")
	for _, c := range calls {
		c.Done()
	}
	v := h.Check(20 * time.Millisecond)
	require.Empty(t, v.Violations)
	require.Equal(t, []string{"k"}, v.Undecided)
}

// A mutex-protected register is linearizable.
func TestHistory_SupportsConcurrentCallers(t *testing.T) {
	h := New(nil)
	var mu sync.Mutex
	current := ""
	var callers sync.WaitGroup
	for i := range 8 {
		callers.Go(func() {
			rng := rand.New(rand.NewPCG(uint64(i), 1))
			for n := range 200 {
				value := fmt.Sprintf("%d-%d", i, n)
				switch rng.IntN(4) {
				case 0, 1:
					c := h.Begin(Operation{Kind: Read, Key: "k"})
					mu.Lock()
					shown := current
					mu.Unlock()
					c.Returned(shown)
				case 2:
					c := h.Begin(Operation{Kind: Write, Key: "k", Value: value})
					mu.Lock()
					current = value
					mu.Unlock()
					if rng.IntN(20) > 0 { // each unknown outcome doubles the search
						c.Done()
					}
				case 3:
					mu.Lock()
					old := current
					mu.Unlock()
					c := h.Begin(Operation{Kind: Swap, Key: "k", Old: old, Value: value})
					mu.Lock()
					fits := current == old
					if fits {
						current = value
					}
					mu.Unlock()
					if fits {
						c.Done()
					} else {
						c.Failed()
					}
				}
			}
		})
	}
	callers.Wait()
	require.Equal(t, 1600, h.Len())
	v := h.Check(20 * time.Second)
	require.Empty(t, v.Violations)
	require.Empty(t, v.Undecided)
	require.Equal(t, 1, v.Keys)
}
