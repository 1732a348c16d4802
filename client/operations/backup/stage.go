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
	ignoreAge bool   // see [Target.IgnoreAge]

	savedCaches caches // declared by the source
	liveCaches  caches // declared by the map before the swap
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

// fill starts an empty stage and writes the entries that have not expired to it, then reads them back and compares
// checksums. Keys that expire in the meantime do not disturb the comparison, because a stage never deletes them.
func (s *stage) fill(ctx context.Context, m mapLine, entries keySource) error {
	primary, release := s.cluster.Primary(s.mapID)
	defer release()

	m.Map = s.Name
	if err := s.send(ctx, primary, kv.Restore{Step: kv.StepBegin, Revision: m.Revision}); err != nil {
		return err
	}
	sent, stored := &digest{Hash: sha256.New()}, &digest{Hash: sha256.New()}
	entries = s.savedCaches.omit(s.cluster.withProgress("restoring", m, readAhead(entries)))
	if err := s.addKeys(ctx, primary, entries, sent); err != nil {
		return err
	}
	m.Keys, s.OmittedCaches = sent.count, s.savedCaches.databases()

	first, staged, err := readPages(ctx, primary.Range, kv.RangeRequest{Map: s.mapID, Source: kv.FromStage})
	if err != nil {
		return err
	}
	s.Keys, s.Revision = m.Keys, first.Details.Stage.Revision
	err = s.cluster.withProgress("checking", m, s.countInternal(readAhead(staged)))(func(e entry) error {
		stored.add(e.BackupEntry)
		return nil
	})
	if err != nil {
		return err
	}
	if !bytes.Equal(sent.Sum(nil), stored.Sum(nil)) {
		return errors.New("staged keys differ from those sent: check for a concurrent restore of this map")
	}
	return nil
}

// addKeys sends entries in batches and adds them to sent. It skips and counts those that have expired.
func (s *stage) addKeys(ctx context.Context, primary kv.Service, entries keySource, sent *digest) error {
	leases := newLeaseIDs()
	var staged []kv.BackupEntry

	return entries.forEachBatch(func(batch []entry) error {
		staged = s.appendStaged(staged[:0], batch, leases)
		if err := s.send(ctx, primary, kv.Restore{Step: kv.StepAdd, Entries: staged}); err != nil {
			return err
		}

		s.SkippedExpired += len(batch) - len(staged)
		for _, e := range staged {
			sent.add(e)
		}
		return nil
	})
}

// appendStaged appends the entries of batch that have not expired, in the form in which to stage them. The caller must
// send them immediately, because the primary counts their TTLs from the step.
func (s *stage) appendStaged(staged []kv.BackupEntry, batch []entry, leases *leaseIDs) []kv.BackupEntry {
	for _, e := range batch {
		switch {
		case e.hasDeadline():
			e.TTL = e.remainingTTL(s.ignoreAge)
			if e.TTL == 0 {
				continue
			}
		case e.Lease != 0:
			l := leases.replace(kv.Lease{ID: e.Lease, TTL: e.TTL})
			e.Lease, e.TTL = l.ID, l.TTL
		}
		staged = append(staged, e.BackupEntry)
	}
	return staged
}

// leaseIDs gives each restored lease a new ID, so that its previous holder cannot renew it.
type leaseIDs struct {
	last     kv.LeaseID
	replaced map[kv.LeaseID]kv.Lease // by the ID in the backup
}

func newLeaseIDs() *leaseIDs {
	return &leaseIDs{last: rand.N(kv.MaxLeaseID / 2), replaced: map[kv.LeaseID]kv.Lease{}}
}

// replace returns the lease that stands for saved. All calls with the same ID return the same lease.
func (l *leaseIDs) replace(saved kv.Lease) kv.Lease {
	restored, ok := l.replaced[saved.ID]
	if !ok {
		l.last++
		restored = kv.Lease{ID: l.last, TTL: saved.TTL}
		l.replaced[saved.ID] = restored
	}
	return restored
}

// readAhead returns a source that runs entries in a goroutine, prefetching keys while yield waits for the cluster.
//
// yield is still called in order on the caller's goroutine. Sending steps concurrently would be faster, but a failover
// could reorder them. At most three batches are in memory: one being read, one in the channel and one being consumed.
// The source returns only after entries does, so if yield fails it waits for any read in progress.
func readAhead(entries keySource) keySource {
	return func(yield func(entry) error) error {
		batches, stop := make(chan []entry, 1), make(chan struct{})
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
func sendBatches(entries keySource, out chan<- []entry, stop <-chan struct{}) error {
	var batch []entry
	size := 0
	err := entries(func(e entry) error {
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
			batch, size = make([]entry, 0, len(batch)), 0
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
	count  int
}

func (d *digest) add(e kv.BackupEntry) {
	// The map assigns a new modification revision, and deadlines run in the stage, so neither can be compared.
	e.Mod = 0
	if e.Lease == kv.DeadlineLease {
		e.TTL = 0
	}

	d.buffer = kv.AppendBackupEntry(d.buffer[:0], &e)
	d.Write(d.buffer)
	d.count++
}
