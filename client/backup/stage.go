package backup

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"hash"
	"math/rand/v2"
	"sync"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
)

// stepBytes is about how much one step adds to a stage. The writes of clients wait for each step.
const stepBytes = 256 << 10

// stage is the restore of one map.
type stage struct {
	Map
	cluster Cluster
	of      protocol.MapID
	id      uint64
	replace bool
}

func (s *stage) send(ctx context.Context, to kv.Service, r kv.Restore) error {
	r.ID, r.Replace = s.id, s.replace
	_, err := to.Txn(ctx, &kv.Txn{Map: s.of, Then: []kv.Op{r.Op()}})
	return err
}

// step sends a step on connections of its own: those of 1,000 maps must not stay open.
func (s *stage) step(ctx context.Context, step kv.Step) error {
	to, end := s.cluster.Primary(s.of)
	defer end()
	return s.send(ctx, to, kv.Restore{Step: step})
}

// fill sends the keys of a map, reads them back, and compares them.
func (s *stage) fill(ctx context.Context, m mapLine, all keys) error {
	to, end := s.cluster.Primary(s.of)
	defer end()
	m.Map = s.Name
	if err := s.send(ctx, to, kv.Restore{Step: kv.StepBegin, Revision: m.Revision}); err != nil {
		return err
	}
	sent, stored := &digest{Hash: sha256.New()}, &digest{Hash: sha256.New()}
	if err := s.add(ctx, to, s.cluster.shown("restoring", m, ahead(all)), sent); err != nil {
		return err
	}
	first, back, err := pages(ctx, to.Range, kv.RangeRequest{Map: s.of, Source: kv.FromStage})
	if err != nil {
		return err
	}
	s.Keys, s.Revision = m.Keys, first.Details.Stage.Revision
	err = s.cluster.shown("checking", m, ahead(back))(func(e kv.Saved) error {
		stored.add(e)
		return nil
	})
	if err == nil && !bytes.Equal(sent.Sum(nil), stored.Sum(nil)) {
		err = errors.New("the cluster has other keys than were sent: is another restore of this map under way?")
	}
	return err
}

// add sends keys in steps. Each lease gets a new id, so its former holder cannot renew it.
func (s *stage) add(ctx context.Context, to kv.Service, all keys, sent *digest) error {
	step, size := kv.Restore{Step: kv.StepAdd}, 0
	flush := func() error {
		err := s.send(ctx, to, step)
		step.Entries, size = step.Entries[:0], 0
		return err
	}
	leases, last := map[kv.LeaseID]kv.Lease{0: {}}, rand.N(kv.MaxLeaseID/2)
	err := all(func(e kv.Saved) error {
		l, ok := leases[e.Lease]
		if !ok {
			last++
			l = kv.Lease{ID: last, TTL: e.TTL}
			leases[e.Lease] = l
		}
		e.Lease, e.TTL = l.ID, l.TTL
		sent.add(e)
		step.Entries = append(step.Entries, e)
		if size += e.Size(); size >= stepBytes {
			return flush()
		}
		return nil
	})
	if err != nil || size == 0 {
		return err
	}
	return flush()
}

// ahead runs all in a goroutine, so that the next keys are read while take waits for the cluster. take is
// still called in order and by the caller: two steps at once could change their order in a failover. At most
// three batches are in memory. The result returns only after all has, so a failure waits for a read that is
// under way.
func ahead(all keys) keys {
	return func(take func(kv.Saved) error) error {
		batches, stop := make(chan []kv.Saved, 1), make(chan struct{})
		var reading sync.WaitGroup
		var readErr error
		defer reading.Wait()
		defer close(stop)
		reading.Go(func() {
			defer close(batches)
			readErr = inBatches(all, batches, stop)
		})
		for batch := range batches {
			for _, e := range batch {
				if err := take(e); err != nil {
					return err
				}
			}
		}
		return readErr
	}
}

// inBatches sends the keys to a channel in batches of the size of a step, until stop is closed.
func inBatches(all keys, to chan<- []kv.Saved, stop <-chan struct{}) error {
	var batch []kv.Saved
	size := 0
	err := all(func(e kv.Saved) error {
		select {
		case <-stop:
			return context.Canceled
		default:
		}
		batch = append(batch, e)
		size += e.Size()
		if size >= stepBytes {
			select {
			case to <- batch:
			case <-stop:
				return context.Canceled
			}
			batch, size = make([]kv.Saved, 0, len(batch)), 0
		}
		return nil
	})
	if err == nil {
		select {
		case to <- batch:
		case <-stop:
		}
	}
	return err
}

// digest is the checksum of entries.
type digest struct {
	hash.Hash
	buffer []byte
}

func (d *digest) add(e kv.Saved) {
	e.Mod = 0 // the map gives it a new one
	d.buffer = kv.AppendSaved(d.buffer[:0], &e)
	d.Write(d.buffer)
}
