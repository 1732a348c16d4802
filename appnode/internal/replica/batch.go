package replica

import (
	"fmt"
	"time"

	"understudy.example/appnode/internal/journal"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
)

// chunk is a run of back-to-back encoded records with contiguous seqs.
type chunk struct {
	first, last protocol.Seq
	data        []byte
}

// upTo returns the part of the chunk that ends with seq, which it holds.
func (c chunk) upTo(seq protocol.Seq) (chunk, error) {
	if c.last <= seq {
		return c, nil
	}
	rest, err := c.after(seq)
	if err != nil {
		return c, err
	}
	size := len(c.data) - len(rest.data)
	c.data, c.last = c.data[:size:size], seq
	return c, nil
}

// after returns the part of the chunk behind seq, which it holds.
func (c chunk) after(seq protocol.Seq) (chunk, error) {
	for c.first <= seq {
		_, n, err := journal.ParseRecord(c.data)
		if err != nil {
			return c, fmt.Errorf("records from %d: %w", c.first, err)
		}
		c.data, c.first = c.data[n:], c.first+1
	}
	return c, nil
}

// apply applies the chunk's records up to upTo. It returns the rest of the chunk. If large is not set, it stops at a
// large transaction with errLarge.
func (c chunk) apply(m *store.Map, upTo protocol.Seq, large bool) (rest chunk, err error) {
	for len(c.data) > 0 && c.first <= upTo {
		rec, n, err := journal.ParseRecord(c.data)
		if err != nil {
			return c, fmt.Errorf("record %d: %w", c.first, err)
		}
		if have := m.Position().Seq; rec.Seq != have+1 {
			return c, fmt.Errorf("record %d comes after %d", rec.Seq, have)
		}
		if rec.Kind == journal.LargeTxn && !large {
			return c, errLarge
		}
		if err := applyRecord(m, rec); err != nil {
			return c, fmt.Errorf("record %s: %w", rec.Position(), err)
		}
		c.data, c.first = c.data[n:], rec.Seq+1
	}
	return c, nil
}

func applyRecord(m *store.Map, rec journal.Record) error {
	switch rec.Kind {
	case journal.EpochStart:
		return m.ApplyEpochStart(rec.Position(), rec.Payload)
	case journal.Profile:
		return m.ApplyProfile(rec.Position(), rec.Payload)
	case journal.Txn, journal.LargeTxn:
		return m.ApplyTxn(rec.Position(), rec.Payload)
	}
	return fmt.Errorf("record %s is of an unknown kind %d", rec.Position(), rec.Kind)
}

// batch is a run of records that enter the journal together.
type batch struct {
	chunk chunk
	buf   []byte // the chunk with the journal's headroom before it, until it is written

	// The fields below are set while this replica is primary: it has applied the records
	// when it judged the requests.
	state *store.View // after the batch; nil if it has no records
	at    time.Time   // when it was appended
	// writes are the requests that were not answered yet. They are answered when all
	// records up to chunk.last are committed. That goes for refused ones, too: they were
	// judged on a state that holds these records.
	writes  []judged
	granted []kv.Lease // by these requests
}
