package store

import (
	"bytes"
	"runtime"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
)

func at(epoch protocol.Epoch, seq protocol.Seq) protocol.Position {
	return protocol.Position{Epoch: epoch, Seq: seq}
}

func put(key, value string) kv.Op { return kv.Op{Kind: kv.OpPut, Key: key, Value: value} }

func del(key string) kv.Op { return kv.Op{Kind: kv.OpDelete, Key: key} }

func get(key string) kv.Op { return kv.Op{Kind: kv.OpRange, Key: key} }

// allKeys returns an operation on all keys.
func allKeys(kind kv.OpKind) kv.Op { return kv.Op{Kind: kind, End: kv.NoEnd} }

func newTxn(ops ...kv.Op) *kv.Txn { return &kv.Txn{Then: ops} }

// execute runs txn as the next record, using its seq as the time. An expiry record precedes it if necessary.
func execute(t testing.TB, m *Map, txn *kv.Txn) Evaluation {
	t.Helper()
	require.NoError(t, txn.Check())
	pos := at(max(1, m.position.Epoch), m.position.Seq+1)
	eval, _, err := m.Execute(txn, pos, int64(pos.Seq), nil)
	require.NoError(t, err)
	if eval.IsExpiry {
		return execute(t, m, txn)
	}
	return eval
}

// write executes ops and requires success.
func write(t testing.TB, m *Map, ops ...kv.Op) {
	t.Helper()
	require.NoError(t, execute(t, m, newTxn(ops...)).Err)
}

// contents returns the entries of s in key order.
func contents(s *state) (all []kv.Entry) {
	s.tree.Scan(func(p *packed) bool {
		all = append(all, p.unpack())
		return true
	})
	return all
}

func grant(id kv.LeaseID) kv.Op { return kv.Op{Kind: kv.OpGrant, Lease: id, TTL: time.Minute} }

// read returns the entries from all pages of res.
func read(t *testing.T, res *kv.RangeResult) (all []kv.Entry) {
	for {
		entries, err := res.Next(t.Context())
		require.NoError(t, err)
		if len(entries) == 0 {
			return all
		}
		for _, e := range entries {
			all = append(all, *e)
		}
	}
}

func reload(t *testing.T, m *Map) *Map {
	got, err := DecodeMap(bytes.NewReader(encode(t, m.ReadView())))
	require.NoError(t, err)
	return got
}

func encode(t testing.TB, v *ReadView) []byte {
	var b bytes.Buffer
	require.NoError(t, v.EncodeTo(&b))
	return b.Bytes()
}

func heapInUse() int64 {
	runtime.GC()
	var s runtime.MemStats
	runtime.ReadMemStats(&s)
	return int64(s.HeapAlloc)
}
