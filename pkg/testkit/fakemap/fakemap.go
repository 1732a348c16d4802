// Package fakemap provides a map in memory for tests. It is a [kv.Service] with the data model of a
// node, which is package store, but without replication and journal. Package understudytest makes a
// cluster of such maps.
package fakemap

import (
	"context"
	"fmt"
	"sync"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
	"understudy.example/pkg/sys/wake"
)

// copies is what the answers to writes report: a primary and its standby.
const copies = 2

// Map is a [kv.Service]. It is safe for concurrent use. Its leases and its history end only by
// [Map.Pass].
type Map struct {
	// Fail, if set, is called before each transaction. If it returns an error, that is
	// the answer.
	Fail func(*kv.Txn) error

	born    time.Time
	changed wake.Signal // of view and ended

	mu     sync.Mutex // guards the fields below
	name   string     // of the node in its answers
	data   *store.Map
	view   *store.View // of data
	ended  error       // of all watches
	now    time.Duration
	leases map[kv.LeaseID]lease
	marks  []mark
}

// New returns an empty map, whose primary is the node with this name.
func New(name string) *Map {
	m := &Map{born: time.Now(), data: store.NewMap(), leases: map[kv.LeaseID]lease{}}
	m.data.KeepDeletions(store.MaxDeletions)
	m.TakeOver(name)
	return m
}

// TakeOver begins the next epoch with another primary. All leases begin anew.
func (m *Map) TakeOver(name string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	at := m.data.Position()
	if err := m.data.ApplyEpochStart(protocol.Position{Epoch: at.Epoch + 1, Seq: at.Seq + 1}, nil); err != nil {
		panic(fmt.Sprintf("begin the epoch after %s: %v", at, err)) // only a wrong position is refused
	}
	m.name, m.view = name, m.data.View()
	m.restartLeases()
}

// End ends all watches with an error. After End(nil) they work again.
func (m *Map) End(err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.ended = err
	m.changed.Send()
}

// State returns the present state, and the name of the primary.
func (m *Map) State() (_ *store.View, primary string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.view, m.name
}

// header returns what an answer begins with. mu is held.
func (m *Map) header() kv.Header {
	h := m.view.Header()
	h.Node = m.name
	return h
}

// Range implements [kv.Service].
func (m *Map) Range(_ context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
	if err := r.Check(); err != nil {
		return nil, err
	}
	view, name := m.State()
	res, err := view.Range(r)
	if err != nil {
		return nil, err
	}
	res.Node = name
	res.ReadOn(r, m.Range)
	return res, nil
}

// Txn implements [kv.Service].
func (m *Map) Txn(_ context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	if err := t.Check(); err != nil {
		return nil, err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if unborn := t.ID.OfSession() && t.ID.Birth == 0; m.Fail != nil && !unborn { // that one only learns its birth
		if err := m.Fail(t); err != nil {
			return nil, err
		}
	}
	if t.Writes() {
		return m.write(t)
	}
	out, err := m.view.Read(t)
	if err != nil {
		return nil, err
	}
	return &kv.TxnResult{Header: m.header(), Outcome: out}, nil
}

// write executes a transaction that can write. mu is held.
func (m *Map) write(t *kv.Txn) (*kv.TxnResult, error) {
	next := m.data.Position()
	next.Seq++
	v, _, err := m.data.Execute(t, next, m.born.UnixNano()+int64(time.Since(m.born)), nil)
	if err != nil {
		return nil, fmt.Errorf("execute a transaction: %w", err)
	}
	m.view = m.data.View()
	m.changed.Send()
	m.noteLeases(&v.Applied)
	if v.Err != nil {
		return nil, v.Err
	}
	res := &kv.TxnResult{Header: m.header(), Outcome: v.Outcome, Copies: copies, Repeated: v.Repeated}
	res.Revision = v.Revision
	return res, nil
}
