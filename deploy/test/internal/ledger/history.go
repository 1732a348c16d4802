package ledger

import (
	"strconv"
	"strings"
	"time"

	"understudy.example/pkg/testkit/history"
	"understudy.example/pkg/transport/wire"
)

// checkTimeout bounds the linearizability check of one key's history.
const checkTimeout = 5 * time.Second

// put, swap and read build history operations. The history identifies values by number.
func put(n int, keys ...string) (ops []history.Operation) {
	for _, key := range keys {
		ops = append(ops, history.Operation{Kind: history.Write, Key: key, Value: number(n)})
	}
	return ops
}

func swap(key string, from, to int) []history.Operation {
	return []history.Operation{{Kind: history.Swap, Key: key, Old: number(from), Value: number(to)}}
}

func read(key string) []history.Operation {
	return []history.Operation{{Kind: history.Read, Key: key}}
}

// number returns the history's name for the nth value, or "" for 0.
func number(n int) string {
	if n == 0 {
		return ""
	}
	return strconv.Itoa(n)
}

// parseNumber extracts the number from a stored value.
func parseNumber(value string) string {
	n, _, _ := strings.Cut(value, ".")
	return n
}

// pendingCall is an attempt that has been recorded in the history.
type pendingCall struct {
	kind history.Kind
	*history.Call
}

func (l *Ledger) begin(req request) (calls []pendingCall) {
	for _, op := range req.ops {
		calls = append(calls, pendingCall{op.Kind, l.history.Begin(op)})
	}
	return calls
}

// recordOutcome records the response to an attempt in the history.
func recordOutcome(calls []pendingCall, resp response) {
	for _, c := range calls {
		switch {
		case resp.verdict == done && c.kind == history.Read:
			c.Returned(parseNumber(resp.body))
		case resp.verdict == done:
			c.Done()
		case resp.verdict == failed && c.kind == history.Read:
			c.Returned("")
		case resp.verdict == failed && c.kind == history.Swap:
			c.Failed()
		case resp.verdict == rejected, resp.verdict == failed:
			c.NotApplied()
		}
	}
}

// checkHistory appends the map's contents to the history as final reads, checks linearizability, and starts a new
// history.
func (l *Ledger) checkHistory(items []wire.Item) {
	exists := map[string]string{}
	for _, it := range items {
		if l.ownsKey(it.Key) {
			exists[it.Key] = parseNumber(value(it))
		}
	}
	for _, key := range l.history.Keys() {
		l.history.Begin(history.Operation{Kind: history.Read, Key: key}).Returned(exists[key])
	}
	v := l.history.Check(checkTimeout)
	for _, finding := range v.Violations {
		l.addViolation("%s", finding)
	}
	l.mu.Lock()
	l.counts.Checked += v.Operations
	l.counts.Undecided += len(v.Undecided)
	l.mu.Unlock()
	begin := map[string]string{}
	for _, w := range l.writers {
		begin[w.chainKey()] = exists[w.chainKey()]
	}
	l.history = history.New(begin)
}
