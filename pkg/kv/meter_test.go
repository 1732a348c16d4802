package kv

import (
	"encoding/binary"
	"errors"
	"math/rand/v2"
	"runtime"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/testsize"
)

var errBudgetExceeded = errors.New("budget exceeded")

// fixedMeter is a [Meter] with a fixed byte budget.
type fixedMeter struct{ remaining int64 }

func (m *fixedMeter) Allocate(bytes int64) error {
	if bytes > m.remaining {
		return errBudgetExceeded
	}
	m.remaining -= bytes
	return nil
}

func TestMeteredDecoder_EnforcesRequestLimits(t *testing.T) {
	testsize.FullOnly(t)
	list := func(n int, item string) string {
		return string(binary.AppendUvarint(nil, uint64(n))) + strings.Repeat(item, n)
	}
	const items = MaxTxn/itemCost - 1
	for name, tc := range map[string]struct {
		limit    int
		branches func(n int) string
	}{
		"operations":    {items, func(n int) string { return "\x00" + list(n, "\x02\x00") + "\x00" }},
		"both branches": {items, func(n int) string { return "\x00" + list(1, "\x02\x00") + list(n-1, "\x02\x00") }},
		"conditions":    {items, func(n int) string { return list(n, "\x00\x00\x00\x00\x00") + "\x00\x00" }},
		"nested":        {items / 2, func(n int) string { return "\x00" + list(n, "\x04\x00\x00\x00\x00") + "\x00" }},
		"numbers": {
			(MaxTxn - 2*itemCost) / binary.MaxVarintLen64,
			func(n int) string { return "\x01\x00\x00\x00\x00" + list(n, "\x01") + "\x00\x00" },
		},
	} {
		d := NewMeteredDecoder("\x00\x00"+tc.branches(tc.limit), &fixedMeter{27 << 20})
		require.LessOrEqual(t, d.Txn().Size(), MaxTxn, name)
		require.NoError(t, d.End(), name)

		d = NewMeteredDecoder("\x00\x00"+tc.branches(tc.limit+1), &fixedMeter{27 << 20})
		d.Txn()
		require.Equal(t, problem.TooLarge, problem.CodeOf(d.End()), name)

		if name == "numbers" {
			d = NewDecoder(tc.branches(tc.limit + 1))
			require.Greater(t, d.Branches().Size(), MaxTxn)
			require.NoError(t, d.End(), "a record has no limit")
		}
	}
}

func TestMeteredDecoder_ChargesAllocations(t *testing.T) {
	const n = 5000
	entries := make([]*Entry, n)
	var events []byte
	for i := range entries {
		entries[i] = &Entry{Version: 1}
		events = AppendEvent(events, &Event{Entries: entries[i : i+1], Before: entries[i : i+1]})
	}
	txn, outcome := new(Txn), new(Outcome)
	for range n {
		txn.Then = append(txn.Then, Op{Kind: OpTxn, Txn: &Txn{If: []Cond{Exists("")}}})
		outcome.Ops = append(outcome.Ops, OpResult{Txn: new(Outcome)})
	}
	for name, tc := range map[string]struct {
		text []byte
		read func(d *Decoder)
	}{
		"txn":     {AppendTxn(nil, txn), func(d *Decoder) { d.Txn() }},
		"outcome": {AppendOutcome(nil, outcome), func(d *Decoder) { d.Outcome() }},
		"page":    {AppendPage(nil, &RangeResult{Entries: entries}), func(d *Decoder) { d.Page() }},
		"events":  {events, func(d *Decoder) { d.Events() }},
	} {
		meter := &fixedMeter{1 << 30}
		d := NewMeteredDecoder(string(tc.text), meter)
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		tc.read(d)
		runtime.ReadMemStats(&after)
		require.NoError(t, d.End(), name)
		charged := 1<<30 - meter.remaining
		require.Less(t, int64(after.TotalAlloc-before.TotalAlloc), 2*charged, name)

		d = NewMeteredDecoder(string(tc.text), &fixedMeter{charged - 1})
		tc.read(d)
		require.Equal(t, errBudgetExceeded, d.End(), name)
	}
}

func TestSize_BoundsEncodedResponses(t *testing.T) {
	for seed := range uint64(300) {
		g := gen{rand.New(rand.NewPCG(seed, 2))}
		result, leases, event := g.result(), g.leases(), g.event()
		page := &RangeResult{Header: g.header(), Count: g.limit(), Entries: g.entries(), Details: new(Details)}
		for range page.Entries {
			page.Details.TTLs = append(page.Details.TTLs, g.ttl())
		}
		require.LessOrEqual(t, len(AppendResult(nil, result)), result.Size())
		require.LessOrEqual(t, len(AppendLeases(nil, leases)), leases.Size())
		require.LessOrEqual(t, len(AppendEvent(nil, &event)), event.Size())
		require.LessOrEqual(t, len(AppendPage(nil, page)), page.Size())
	}
}

func TestTxnWrites_AvoidsDecoding(t *testing.T) {
	for seed := range uint64(300) {
		txn := gen{rand.New(rand.NewPCG(seed, 3))}.txn(1)
		require.Equal(t, txn.Writes(), TxnWrites(string(AppendTxn(nil, txn))), seed)
	}
	txn := new(Txn)
	for range 1000 {
		inner := &Txn{If: []Cond{Exists("a")}, Else: []Op{{Kind: OpRange, Key: "a", End: "b", Limit: 300, At: 7}}}
		txn.Then = append(txn.Then, Op{Kind: OpTxn, Txn: inner})
	}
	require.False(t, TxnWrites(string(AppendTxn(nil, txn))))
	txn.Else = []Op{{Kind: OpDelete}}
	text := string(AppendTxn(nil, txn))
	require.True(t, TxnWrites(text))
	require.Less(t, testing.AllocsPerRun(1, func() { TxnWrites(text) }), 100.0)
}
