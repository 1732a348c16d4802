package backup

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/collection"
	"understudy.example/pkg/problem"
)

// PrefixRestore copies selected keys from a backup into a live map. It uses ordinary puts, so it needs only write
// permission, and leaves all other keys, leases and watches intact. Unlike [Cluster.Restore], it is not atomic.
type PrefixRestore struct {
	Map       string // the live map's name
	From      string // the map's name in the backup
	Prefix    string
	IgnoreAge bool // see [Target.IgnoreAge]

	// Txn executes a transaction on the live map.
	Txn func(context.Context, kv.Txn) (*kv.TxnResult, error)
	// Progress is as in [Cluster].
	Progress func(verb, mapName string, done, total int)
}

// errMapDone stops reading a backup after the selected map.
var errMapDone = errors.New("the selected map has been read")

var errBackupChanged = errors.New("the backup has changed since it was verified")

// Run writes the keys of src that have the prefix, and overwrites any that exist. It skips those that have expired, and
// those with a lease: their holder is gone, and their age is unknown. A Redis collection counts as one key, and appears
// atomically. The internal keys of the Redis layer are never selected themselves, nor are the backup's [caches].
//
// checked must be the result of [Check] for the same backup, because puts cannot be rolled back once the end of the file
// reveals that it is corrupt, or that the map was cut short. Errors state what was changed.
func (p PrefixRestore) Run(ctx context.Context, src io.Reader, checked Contents) (Result, error) {
	if !slices.ContainsFunc(checked.Maps, func(m Map) bool { return m.Name == p.From }) {
		return Result{}, nothingRestored(problem.Errorf(problem.NotFound,
			"the backup contains no complete map %s: use another backup, or select another map with --from", p.From))
	}
	file, err := newReader(src)
	if err != nil {
		return Result{}, nothingRestored(err)
	}

	var omitted caches
	restored := Map{Name: p.Map}
	collections := p.selectCollections(checked, &restored)
	err = file.forEachMap(func(m mapLine, entries keySource) error {
		if m.Map != p.From {
			return skipKeys(m, entries)
		}

		m.Map = p.Map
		entries = Cluster{Progress: p.Progress}.withProgress("restoring", m, entries)
		err := p.selectKeys(collections.filter(ctx, omitted.omit(entries)), &restored).forEachBatch(func(batch []entry) error {
			return p.put(ctx, batch, &restored)
		})
		if err != nil {
			return err
		}
		return errMapDone
	})
	if err == nil {
		err = errBackupChanged
	}
	if !errors.Is(err, errMapDone) {
		return Result{}, fmt.Errorf("%w. The restore is unfinished, with at least %d keys written: "+
			"fix the cause and rerun the command", err, restored.Keys)
	}
	if err := collections.checkComplete(); err != nil {
		return Result{}, err
	}

	restored.OmittedCaches = omitted.databases()
	out := Result{Maps: []Map{restored}, Gaps: checked.Gaps}
	out.noteExpiredKeys()
	return out, nil
}

// selectKeys returns the entries that have the prefix and no lease. It counts those with a lease in restored.
func (p PrefixRestore) selectKeys(entries keySource, restored *Map) keySource {
	return func(yield func(entry) error) error {
		return entries(func(e entry) error {
			switch {
			case !strings.HasPrefix(e.Key, p.Prefix):
				return nil
			case e.Lease != 0 && !e.hasDeadline():
				restored.SkippedLeased++
				return nil
			}
			return yield(e)
		})
	}
}

// put writes the entries of batch that have not expired in one transaction, and adds the outcome to restored.
func (p PrefixRestore) put(ctx context.Context, batch []entry, restored *Map) error {
	puts := p.newPuts(batch)
	if len(puts) > 0 {
		res, err := p.Txn(ctx, kv.Txn{Then: puts})
		if err != nil {
			return err
		}
		restored.Revision = res.Revision
	}

	restored.Keys += len(puts)
	restored.SkippedExpired += len(batch) - len(puts)
	return nil
}

// newPuts returns a put for each entry that has not expired.
func (p PrefixRestore) newPuts(batch []entry) []kv.Op {
	puts := make([]kv.Op, 0, len(batch))
	for _, e := range batch {
		if put, ok := p.newPut(e, collection.NewID()); ok {
			puts = append(puts, put)
		}
	}
	return puts
}

// newPut returns the put for e, unless it has expired. If e is a collection, it gets the given ID. Even one without pages
// needs a new ID, because it would otherwise share its future pages with a renamed original.
func (p PrefixRestore) newPut(e entry, id collection.ID) (_ kv.Op, ok bool) {
	put := kv.Op{Kind: kv.OpPut, Key: e.Key, Value: e.Value}
	if collection.TypeOf(e.Key, e.Value) != collection.TypeString || !e.isSelfContained() {
		put.Value = collection.WithID(e.Key, e.Value, id)
	}

	if e.hasDeadline() {
		put.TTL, put.Precise = e.remainingTTL(p.IgnoreAge), true
		return put, put.TTL > 0
	}
	return put, true
}
