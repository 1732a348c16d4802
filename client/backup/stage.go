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

// batchBytes is the approximate batch size of one step. It is small because client writes queue behind each step.
const batchBytes = 256 << 10

// stage is a handle to a map's staging area, where a restore accumulates keys invisibly to other clients. Each step is
// a transaction, so it is applied exactly once even across a failover.
type stage struct {
	Map       // result so far
	cluster   Cluster
	mapID     protocol.MapID
	restoreID uint64 // random; distinguishes this restore's steps from another's
	replace   bool   // the map may be non-empty
}

// send sends one restore step to the primary.
func (s *stage) send(ctx context.Context, primary kv.Service, r kv.Restore) error {
	r.ID, r.Replace = s.restoreID, s.replace
	_, err := primary.Txn(ctx, &kv.Txn{Map: s.mapID, Then: []kv.Op{r.Op()}})
	return err
}

// step sends a step that carries no data. It uses a temporary connection so that a restore of 1,000 maps does not hold
// connections for all of them.
func (s *stage) step(ctx context.Context, step kv.Step) error {
	primary, release := s.cluster.Primary(s.mapID)
	defer release()
	return s.send(ctx, primary, kv.Restore{Step: step})
}

// fill starts an empty stage and writes entries to it, then reads them back and compares checksums.
func (s *stage) fill(ctx context.Context, m mapLine, entries keySource) error {
	primary, release := s.cluster.Primary(s.mapID)
	defer release()
	m.Map = s.Name
	if err := s.send(ctx, primary, kv.Restore{Step: kv.StepBegin, Revision: m.Revision}); err != nil {
		return err
	}
	sent, stored := &digest{Hash: sha256.New()}, &digest{Hash: sha256.New()}
	if err := s.addKeys(ctx, primary, s.cluster.withProgress("restoring", m, readAhead(entries)), sent); err != nil {
		return err
	}
	first, staged, err := readPages(ctx, primary.Range, kv.RangeRequest{Map: s.mapID, Source: kv.FromStage})
	if err != nil {
		return err
	}
	s.Keys, s.Revision = m.Keys, first.Details.Stage.Revision
	err = s.cluster.withProgress("checking", m, readAhead(staged))(func(e kv.BackupEntry) error {
		stored.add(e)
		return nil
	})
	if err == nil && !bytes.Equal(sent.Sum(nil), stored.Sum(nil)) {
		err = errors.New("staged keys differ from those sent: check for a concurrent restore of this map")
	}
	return err
}

// addKeys sends entries in batches of about batchBytes and adds them to sent. Each lease gets a new ID so
// that its previous holder cannot renew it.
func (s *stage) addKeys(ctx context.Context, primary kv.Service, entries keySource, sent *digest) error {
	step, size := kv.Restore{Step: kv.StepAdd}, 0
	flush := func() error {
		err := s.send(ctx, primary, step)
		step.Entries, size = step.Entries[:0], 0
		return err
	}
	// leases maps lease IDs in the backup to new leases. ID 0 means no lease and maps to itself.
	leases := map[kv.LeaseID]kv.Lease{0: {}}
	lastID := rand.N(kv.MaxLeaseID / 2)
	err := entries(func(e kv.BackupEntry) error {
		l, ok := leases[e.Lease]
		if !ok {
			lastID++
			l = kv.Lease{ID: lastID, TTL: e.TTL}
			leases[e.Lease] = l
		}
		e.Lease, e.TTL = l.ID, l.TTL
		sent.add(e)
		step.Entries = append(step.Entries, e)
		size += e.Size()
		if size >= batchBytes {
			return flush()
		}
		return nil
	})
	if err != nil || size == 0 {
		return err
	}
	return flush()
}

// readAhead returns a source that runs entries in a goroutine, prefetching keys while yield waits for the cluster.
//
// yield is still called in order on the caller's goroutine. Sending steps concurrently would be faster, but a failover
// could reorder them. At most three batches are in memory: one being read, one in the channel and one being consumed.
// The source returns only after entries does, so if yield fails it waits for any read in progress.
func readAhead(entries keySource) keySource {
	return func(yield func(kv.BackupEntry) error) error {
		batches, stop := make(chan []kv.BackupEntry, 1), make(chan struct{})
		var wg sync.WaitGroup
		var readErr error
		defer wg.Wait()
		defer close(stop)
		wg.Go(func() {
			defer close(batches)
			readErr = sendBatches(entries, batches, stop)
		})
		for batch := range batches {
			for _, e := range batch {
				if err := yield(e); err != nil {
					return err
				}
			}
		}
		return readErr
	}
}

// sendBatches sends entries to a channel in batches of about batchBytes, until stop is closed.
func sendBatches(entries keySource, out chan<- []kv.BackupEntry, stop <-chan struct{}) error {
	var batch []kv.BackupEntry
	size := 0
	err := entries(func(e kv.BackupEntry) error {
		select {
		case <-stop:
			return context.Canceled
		default:
		}
		batch = append(batch, e)
		size += e.Size()
		if size >= batchBytes {
			select {
			case out <- batch:
			case <-stop:
				return context.Canceled
			}
			batch, size = make([]kv.BackupEntry, 0, len(batch)), 0
		}
		return nil
	})
	if err == nil {
		select {
		case out <- batch:
		case <-stop:
		}
	}
	return err
}

// digest computes a checksum over a sequence of entries.
type digest struct {
	hash.Hash
	buffer []byte
}

func (d *digest) add(e kv.BackupEntry) {
	e.Mod = 0 // the map assigns a new modification revision, so it cannot be compared
	d.buffer = kv.AppendBackupEntry(d.buffer[:0], &e)
	d.Write(d.buffer)
}
