package backup

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/collection"
	"understudy.example/pkg/kv/redisformat"
)

// collectionRestore is the part of a [PrefixRestore] that restores Redis collections with pages.
//
// Each gets a new ID, because the saved one may still be in use, even under another key. Its pages are adjacent in the
// backup, and [Check] has retained its root, so the root is written with the last page wherever its own line is.
type collectionRestore struct {
	PrefixRestore
	restored *Map
	copies   map[collection.Scope][]*collectionCopy // by their scope in the backup
	skipped  []error                                // one for each selected collection that is unreadable
}

// collectionCopy is the progress of one collection.
type collectionCopy struct {
	saved     *savedCollection
	scope     collection.Scope // in the live map
	pagesLeft int
	unsent    []kv.Op
	bytes     int  // of unsent
	isStaged  bool // an earlier transaction has created the guard
}

// selectCollections prepares the restore of the collections that have the prefix. It counts the outcomes in restored.
func (p PrefixRestore) selectCollections(checked Contents, restored *Map) *collectionRestore {
	r := &collectionRestore{PrefixRestore: p, restored: restored, copies: map[collection.Scope][]*collectionCopy{}}
	for _, saved := range checked.collections {
		switch root := &saved.root; {
		case saved.mapName != p.From || !strings.HasPrefix(root.Key, p.Prefix):
		case root.hasDeadline() && root.remainingTTL(p.IgnoreAge) == 0:
			restored.SkippedExpired++
		case root.Lease != 0 && !root.hasDeadline():
			restored.SkippedLeased++
		case saved.err != nil:
			r.skipped = append(r.skipped, fmt.Errorf("%s: %w", kv.Quote(root.Key), saved.err))
		default:
			r.copies[saved.scope] = append(r.copies[saved.scope], &collectionCopy{
				saved:     saved,
				scope:     collection.Scope{Folder: saved.scope.Folder, ID: collection.NewID()},
				pagesLeft: len(saved.pages),
			})
		}
	}
	return r
}

// filter returns the entries that can be restored singly. Reading them restores the selected collections.
func (r *collectionRestore) filter(ctx context.Context, entries keySource) keySource {
	return func(yield func(entry) error) error {
		return entries(func(e entry) error {
			switch {
			case redisformat.IsInternal(e.Key):
				return r.copyPage(ctx, e)
			case e.isSelfContained():
				return yield(e)
			}
			return nil
		})
	}
}

// copyPage copies e if it is a page of a selected collection.
func (r *collectionRestore) copyPage(ctx context.Context, e entry) error {
	scope, name, ok := collection.ParsePageKey(e.Key)
	if !ok {
		return nil
	}

	for _, c := range r.copies[scope] {
		if !c.saved.pages[name] {
			continue
		}
		c.unsent = append(c.unsent, kv.Op{Kind: kv.OpPut, Key: c.scope.PageKey(name), Value: e.Value})
		c.bytes += e.Size()
		c.pagesLeft--

		var err error
		switch {
		case c.pagesLeft == 0:
			err = r.commit(ctx, c)
		case c.bytes >= batchBytes:
			err = r.send(ctx, c, c.scope.GuardOps()...)
			c.isStaged = true
		}
		if err != nil {
			return fmt.Errorf("collection %s: %w", kv.Quote(c.saved.root.Key), err)
		}
	}
	return nil
}

// commit writes the remaining pages, the owner record and the root.
func (r *collectionRestore) commit(ctx context.Context, c *collectionCopy) error {
	root, ok := r.newPut(c.saved.root, c.scope.ID)
	if !ok {
		r.restored.SkippedExpired++ // Any staged pages are swept once their guard has expired.
		return nil
	}

	owner := kv.Op{Kind: kv.OpPut, Key: c.scope.OwnerKey(), Value: root.Key}
	if err := r.send(ctx, c, kv.Op{Kind: kv.OpDelete, Key: c.scope.GuardKey()}, owner, root); err != nil {
		return err
	}
	r.restored.Keys++
	return nil
}

// send writes the unsent pages and ops in one transaction, unless the pages that were staged may have been deleted.
func (r *collectionRestore) send(ctx context.Context, c *collectionCopy, ops ...kv.Op) error {
	t := kv.Txn{Then: append(c.unsent, ops...)}
	if c.isStaged {
		t.If = []kv.Cond{kv.Exists(c.scope.GuardKey())}
	}
	c.unsent, c.bytes = nil, 0

	res, err := r.Txn(ctx, t)
	if err != nil {
		return err
	}
	if !res.Succeeded {
		return errors.New("its staged pages were discarded, because the restore stalled or the database was flushed")
	}
	r.restored.Revision = res.Revision
	return nil
}

// checkComplete returns an error unless all selected collections were restored. The whole map must have been read.
func (r *collectionRestore) checkComplete() error {
	for _, copies := range r.copies {
		for _, c := range copies {
			if c.pagesLeft > 0 {
				return fmt.Errorf("collection %s was not restored: %w", kv.Quote(c.saved.root.Key), errBackupChanged)
			}
		}
	}

	if len(r.skipped) > 0 {
		return fmt.Errorf("restored %d keys, but skipped these unreadable Redis collections: use an earlier backup for them\n%w",
			r.restored.Keys, errors.Join(r.skipped...))
	}
	return nil
}
