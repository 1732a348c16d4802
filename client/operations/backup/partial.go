package backup

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/transport/wire"
)

// ConflictPolicy decides what a [PartialRestore] does with live keys that differ from the backup's.
type ConflictPolicy uint8

// The policies.
const (
	RejectConflicts ConflictPolicy = iota // fail
	OnlyMissing                           // keep them, and restore the others
	Overwrite                             // replace them
)

// PartialRestore copies selected keys from a backup into a live map. It uses ordinary puts, so it needs only write
// permission, and leaves all other keys, leases and watches intact. Unlike [Cluster.Restore], it is not atomic.
type PartialRestore struct {
	Map       string // the live map's name
	From      string // the map's name in the backup
	Selection Selection
	Conflicts ConflictPolicy
	IgnoreAge bool // see [Target.IgnoreAge]
	DryRun    bool // see [Target.DryRun]

	// Txn executes a transaction on the live map.
	Txn func(context.Context, kv.Txn) (*kv.TxnResult, error)
	// Record reports the restore to the monitors, before the first write and after the last. Its failure only adds a note,
	// because keys can be written without a monitor.
	Record func(context.Context, wire.PartialRestore) error
	// Progress is as in [Cluster].
	Progress func(verb, mapName string, done, total int)
}

// Opener opens a backup at its beginning.
type Opener func() (io.ReadCloser, error)

// errMapDone stops reading a backup after the selected map.
var errMapDone = errors.New("the selected map has been read")

var errBackupChanged = errors.New("the backup has changed since it was verified")

// Run writes the selected keys of the backup, which it opens twice: to compare it with the live map, and then to write.
// It skips keys that have expired, and those with a lease: their holder is gone, and their age is unknown. A Redis
// collection counts as one key, and appears atomically. The internal keys of the Redis layer are never selected
// themselves, nor are the backup's [caches].
//
// checked must be the result of [Check] for the same backup, because puts cannot be rolled back once the end of the file
// reveals that it is corrupt, or that the map was cut short. Errors state what was changed.
func (p PartialRestore) Run(ctx context.Context, open Opener, checked Contents) (Result, error) {
	ctx = collection.WithRawAccess(ctx)
	if !slices.ContainsFunc(checked.Maps, func(m Map) bool { return m.Name == p.From }) {
		return Result{}, nothingRestored(problem.Errorf(problem.NotFound,
			"the backup contains no complete map %s: use another backup, or select another map with --from", p.From))
	}

	pass, err := p.preview(ctx, open, checked)
	if err != nil {
		return Result{}, nothingRestored(err)
	}

	if !p.DryRun && pass.restored.Keys > 0 {
		if pass, err = p.write(ctx, open, checked); err != nil {
			return Result{}, err
		}
	}
	if len(pass.unreadable) > 0 {
		return Result{}, pass.unreadableError()
	}

	out := Result{Maps: []Map{pass.restored}, Notes: pass.notes, Gaps: checked.Gaps, DryRun: p.DryRun}
	if len(pass.conflicts) > 0 {
		out.Notes = append(out.Notes, "live keys that differ from the backup: "+pass.listConflicts())
	}
	out.noteExpiredKeys()
	return out, nil
}

// preview counts what would be written, and returns an error if the restore must not start.
func (p PartialRestore) preview(ctx context.Context, open Opener, checked Contents) (*partialPass, error) {
	pass := &partialPass{PartialRestore: p, isPreview: true, searches: newSearches(p.Selection)}
	if err := pass.run(ctx, open, checked); err != nil {
		return nil, err
	}

	for _, s := range pass.searches {
		if err := s.checkFound(p.From, &pass.omitted); err != nil {
			return nil, err
		}
	}
	if m := pass.restored; p.Conflicts == RejectConflicts && m.Kept > 0 {
		return nil, problem.Errorf(problem.PreconditionFailed, "live keys that differ from the backup: %d (%s), "+
			"missing: %d, identical: %d. Add --only-missing to keep those that differ, or --overwrite to replace them",
			m.Kept, pass.listConflicts(), m.Keys, m.Identical)
	}
	return pass, nil
}

// write restores the keys, and records that.
func (p PartialRestore) write(ctx context.Context, open Opener, checked Contents) (*partialPass, error) {
	record := wire.PartialRestore{Name: p.Map, Selection: problem.Truncate(p.Selection.String(), wire.MaxSelection)}
	recordErr := p.Record(ctx, record)

	pass := &partialPass{PartialRestore: p}
	if err := pass.run(ctx, open, checked); err != nil {
		return nil, fmt.Errorf("%w. The restore is unfinished, with at least %d keys written: "+
			"fix the cause and rerun the command", err, pass.restored.Keys)
	}

	if recordErr == nil {
		record.Finished, record.Keys, record.Overwritten = true, pass.restored.Keys, pass.restored.Overwritten
		recordErr = p.Record(ctx, record)
	}
	if recordErr != nil {
		pass.notes = append(pass.notes, "the audit log and the events may lack this restore, "+
			"because the monitors are unavailable or not upgraded yet: "+recordErr.Error())
	}
	return pass, nil
}

// maxListedConflicts is the maximum number of differing keys that are named.
const maxListedConflicts = 10

// partialPass is one pass of a [PartialRestore] over the backup. The preview and the writing pass take the same decisions,
// each on the live keys as they are by then.
type partialPass struct {
	PartialRestore
	isPreview bool
	searches  []*search // only in the preview

	restored   Map
	omitted    caches
	copies     map[collection.Scope][]*collectionCopy // by their scope in the backup
	conflicts  []string                               // the first live keys that differ, quoted
	unreadable []error                                // one for each selected collection that is corrupt in the backup
	notes      []string
}

func (p *partialPass) run(ctx context.Context, open Opener, checked Contents) error {
	p.restored.Name = p.Map
	if err := p.selectCollections(ctx, checked); err != nil {
		return err
	}

	src, err := open()
	if err != nil {
		return err
	}
	defer src.Close()
	file, err := newReader(src)
	if err != nil {
		return err
	}

	verb := "restoring"
	if p.isPreview {
		verb = "checking"
	}
	err = file.forEachMap(func(m mapLine, entries keySource) error {
		if m.Map != p.From {
			return skipKeys(m, entries)
		}

		m.Map = p.Map
		entries = p.omitted.omit(Cluster{Progress: p.Progress}.withProgress(verb, m, entries))
		if err := p.selectKeys(ctx, entries).forEachBatch(func(batch []entry) error { return p.put(ctx, batch) }); err != nil {
			return err
		}
		return errMapDone
	})
	if err == nil {
		return errBackupChanged
	}
	if !errors.Is(err, errMapDone) {
		return err
	}

	p.restored.OmittedCaches = p.omitted.databases()
	return p.checkCopied()
}

// selectKeys returns the selected entries that have no pages. Reading them restores the selected collections that do.
func (p *partialPass) selectKeys(ctx context.Context, entries keySource) keySource {
	return func(yield func(entry) error) error {
		return entries(func(e entry) error {
			if redisformat.IsInternal(e.Key) {
				return p.copyPage(ctx, e)
			}

			for _, s := range p.searches {
				s.add(&e, p.IgnoreAge)
			}
			if !p.Selection.has(e.Key) || !e.isSelfContained() {
				return nil // Roots with pages are handled by selectCollections.
			}
			if !p.admit(&e) {
				return nil
			}
			return yield(e)
		})
	}
}

// admit counts e as skipped if it has expired or has a lease, and reports whether it can be restored.
func (p *partialPass) admit(e *entry) bool {
	switch {
	case e.hasExpired(p.IgnoreAge):
		p.restored.SkippedExpired++
	case e.hasLease():
		p.restored.SkippedLeased++
	default:
		return true
	}
	return false
}

// decide reports whether to write a key, and counts it if not.
func (p *partialPass) decide(key string, live liveState) (write bool, _ error) {
	switch {
	case live == liveIdentical:
		p.restored.Identical++
		return false, nil
	case live == liveMissing || p.Conflicts == Overwrite:
		return true, nil
	}
	return false, p.keep(key)
}

// errConflict reports a conflict that the preview did not see.
func errConflict() error {
	return problem.Errorf(problem.PreconditionFailed, "a client wrote a selected key during the restore, and it was kept: "+
		"--only-missing keeps such keys, and --overwrite replaces them")
}

// keep counts a live key that differs and is left alone.
func (p *partialPass) keep(key string) error {
	if p.Conflicts == RejectConflicts && !p.isPreview {
		return errConflict()
	}
	p.restored.Kept++
	p.addConflict(key)
	return nil
}

// countWritten counts a key that was written, or would be.
func (p *partialPass) countWritten(key string, live liveState) {
	p.restored.Keys++
	if live == liveDifferent {
		p.restored.Overwritten++
		p.addConflict(key)
	}
}

func (p *partialPass) addConflict(key string) {
	if len(p.conflicts) < maxListedConflicts {
		p.conflicts = append(p.conflicts, kv.Quote(key))
	}
}

func (p *partialPass) listConflicts() string {
	list := strings.Join(p.conflicts, ", ")
	if p.restored.Kept+p.restored.Overwritten > len(p.conflicts) {
		list += ", …"
	}
	return list
}

// put restores a batch of entries without pages in one transaction.
func (p *partialPass) put(ctx context.Context, batch []entry) error {
	states, err := p.compare(ctx, batch)
	if err != nil {
		return err
	}

	var t kv.Txn
	var written []int // the index in batch of each operation
	for i, e := range batch {
		write, err := p.decide(e.Key, states[i])
		if err != nil {
			return err
		}
		if !write {
			continue
		}

		put, ok := p.newPut(e, collection.NewID())
		switch {
		case !ok:
			p.restored.SkippedExpired++
		case p.isPreview:
			p.countWritten(e.Key, states[i])
		default:
			p.addWrite(&t, put)
			written = append(written, i)
		}
	}
	if len(written) == 0 {
		return nil
	}

	res, err := p.Txn(ctx, t)
	if err != nil {
		return err
	}
	if !res.Succeeded {
		return errConflict()
	}

	p.restored.Revision = res.Revision
	for op, i := range written {
		if p.Conflicts != OnlyMissing || res.Op(op).Txn.Succeeded {
			p.countWritten(batch[i].Key, states[i])
		} else if err := p.keep(batch[i].Key); err != nil {
			return err
		}
	}
	return nil
}

// addWrite adds put to t, with the condition that protects a value written since the comparison.
func (p *partialPass) addWrite(t *kv.Txn, put kv.Op) {
	switch p.Conflicts {
	case RejectConflicts:
		t.If = append(t.If, kv.Absent(put.Key))
	case OnlyMissing:
		put = kv.Op{Kind: kv.OpTxn, Txn: &kv.Txn{If: []kv.Cond{kv.Absent(put.Key)}, Then: []kv.Op{put}}}
	case Overwrite:
	}
	t.Then = append(t.Then, put)
}

// newPut returns the put for e, unless it has expired. If e is a collection, it gets the given ID. Even one without pages
// needs a new ID, because it would otherwise share its future pages with a renamed original.
func (p PartialRestore) newPut(e entry, id collection.ID) (_ kv.Op, ok bool) {
	put := kv.Op{Kind: kv.OpPut, Key: e.Key, Value: withID(e.Key, e.Value, id)}
	if e.hasDeadline() {
		put.TTL, put.Precise = e.remainingTTL(p.IgnoreAge), true
		return put, put.TTL > 0
	}
	return put, true
}

// withID returns value with another ID if it is the root of a collection or a large string, and otherwise unchanged.
func withID(key, value string, id collection.ID) string {
	if decoded, err := collection.Decode(key, value); err != nil || decoded.Collection == nil {
		return value
	}
	return collection.WithID(key, value, id)
}
