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

// What requests do. The history knows a value by its number.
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

// number names a value; that before the first is nothing.
func number(n int) string {
	if n == 0 {
		return ""
	}
	return strconv.Itoa(n)
}

// numberIn names a value that was read.
func numberIn(value string) string {
	n, _, _ := strings.Cut(value, ".")
	return n
}

// pendingCall is an attempt in the history.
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

// settle enters what an attempt was told.
func settle(calls []pendingCall, a response) {
	for _, c := range calls {
		switch {
		case a.verdict == done && c.kind == history.Read:
			c.Shown(numberIn(a.body))
		case a.verdict == done:
			c.Done()
		case a.verdict == failed && c.kind == history.Read:
			c.Shown("")
		case a.verdict == failed && c.kind == history.Swap:
			c.Failed()
		case a.verdict == rejected, a.verdict == failed:
			c.Withdrawn()
		}
	}
}

// checkHistory ends the history with the content of the map, checks that it is linearizable, and begins a new one.
func (l *Ledger) checkHistory(items []wire.Item) {
	exists := map[string]string{}
	for _, it := range items {
		if l.ours(it.Key) {
			exists[it.Key] = numberIn(value(it))
		}
	}
	for _, key := range l.history.Keys() {
		l.history.Begin(history.Operation{Kind: history.Read, Key: key}).Shown(exists[key])
	}
	v := l.history.Check(checkTimeout)
	for _, finding := range v.Broken {
		l.violate("%s", finding)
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
