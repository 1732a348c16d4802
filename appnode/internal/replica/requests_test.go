package replica

import (
	"bytes"
	"context"
	"fmt"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
)

// outcome is what a transaction came to, and when.
type outcome struct {
	kv.TxnResult // zero after an error
	err          error
	took         time.Duration
}

func (o outcome) code() problem.Code { return problem.CodeOf(o.err) }

func (m *member) send(ctx context.Context, t *kv.Txn) outcome {
	began, r := time.Now(), m.replica
	res, err := r.Txn(ctx, t)
	if err != nil {
		res = new(kv.TxnResult)
	}
	return outcome{*res, err, time.Since(began)}
}

// begin begins a transaction and does not wait for it, but lets everything happen that
// happens at once.
func (m *member) begin(t *kv.Txn) <-chan outcome {
	done := make(chan outcome, 1)
	go func() { done <- m.send(context.Background(), t) }()
	synctest.Wait()
	return done
}

func put(key, value string) *kv.Txn {
	return &kv.Txn{Then: []kv.Op{{Kind: kv.OpPut, Key: key, Value: value}}}
}

// create is a put that is carried out only if the key is absent.
func create(key, value string) *kv.Txn {
	t := put(key, value)
	t.If = []kv.Cond{kv.Absent(key)}
	return t
}

func deletion(key string) *kv.Txn {
	return &kv.Txn{Then: []kv.Op{{Kind: kv.OpDelete, Key: key}}}
}

// as returns the transaction with an id.
func as(id kv.ID, t *kv.Txn) *kv.Txn {
	c := *t
	c.ID = id
	return &c
}

// write writes a key, which must succeed.
func (m *member) write(key, value string) outcome {
	m.rig.t.Helper()
	out := <-m.begin(put(key, value))
	require.NoError(m.rig.t, out.err)
	return out
}

// fill writes so many bytes under a prefix.
func (m *member) fill(prefix string, bytes int) {
	m.rig.t.Helper()
	value := fmt.Sprintf("%0*d", 4<<10, 0)
	for i := range bytes / len(value) {
		m.write(fmt.Sprintf("%s-%d", prefix, i), value)
	}
}

// entry reads a key at a level; nil if it is not there.
func (m *member) entry(ctx context.Context, key string, level kv.Level, least kv.Revision) (*kv.Entry, error) {
	res, err := m.replica.Range(ctx, &kv.RangeRequest{Key: key, Level: level, Least: least})
	if err != nil || len(res.Entries) == 0 {
		return nil, err
	}
	return res.Entries[0], nil
}

// read reads the newest value of a key; "" if it is not there.
func (m *member) read(key string) (string, error) {
	e, err := m.entry(context.Background(), key, kv.Linearizable, 0)
	if e == nil {
		return "", err
	}
	return e.Value, nil
}

// has tells what the member has applied.
func (m *member) has(key string) string {
	e, _ := m.state().Get(key)
	if e == nil {
		return ""
	}
	return e.Value
}

func (m *member) state() *store.View { return m.replica.published.view.Load() }

// seq is the end of a member's journal.
func (m *member) seq() protocol.Seq { return m.replica.Status().Position.Seq }

// sameState waits until the members have applied the same, and checks that all of their
// state is equal.
func (r *rig) sameState(members ...*member) {
	r.t.Helper()
	r.eventually("equal positions", func() bool {
		for _, m := range members {
			if m.state().Position() != members[0].state().Position() {
				return false
			}
		}
		return true
	})
	var first bytes.Buffer
	require.NoError(r.t, members[0].state().EncodeTo(&first))
	for _, m := range members[1:] {
		var other bytes.Buffer
		require.NoError(r.t, m.state().EncodeTo(&other))
		require.True(r.t, bytes.Equal(first.Bytes(), other.Bytes()), "%s has another state", m.name)
	}
}
