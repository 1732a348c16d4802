package backup

import (
	"context"
	"errors"
	"fmt"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/collection"
)

// collectionCopy is the progress of a [PartialRestore] with one Redis collection that has pages.
//
// It gets a new ID, because the saved one may still be in use, even under another key. Its pages are adjacent in the
// backup, and [Check] has retained its root, so the root is written with the last page wherever its own line is.
type collectionCopy struct {
	saved     *savedCollection
	live      liveState
	scope     collection.Scope // in the live map
	pagesLeft int
	unsent    []kv.Op
	bytes     int  // of unsent
	isStaged  bool // an earlier transaction has created the guard
}

// selectCollections decides which collections with pages to copy.
func (p *partialPass) selectCollections(ctx context.Context, checked Contents) error {
	p.copies = map[collection.Scope][]*collectionCopy{}
	for _, saved := range checked.collections {
		if saved.mapName != p.From || !p.Selection.has(saved.root.Key) {
			continue
		}
		if err := p.selectCollection(ctx, saved); err != nil {
			return fmt.Errorf("collection %s: %w", kv.Quote(saved.root.Key), err)
		}
	}
	return nil
}

func (p *partialPass) selectCollection(ctx context.Context, saved *savedCollection) error {
	key := saved.root.Key
	if !p.admit(&saved.root) {
		return nil
	}
	if saved.err != nil {
		p.unreadable = append(p.unreadable, fmt.Errorf("%s: %w", kv.Quote(key), saved.err))
		return nil
	}

	live, err := p.compareCollection(ctx, saved)
	if err != nil {
		return err
	}

	// The comparison does not read the pages, so Overwrite rewrites even an identical root, in case one of them is corrupt.
	if p.Conflicts != Overwrite {
		if write, err := p.decide(key, live); !write {
			return err
		}
	}
	if p.isPreview {
		p.countWritten(key, live)
		return nil
	}

	p.copies[saved.scope] = append(p.copies[saved.scope], &collectionCopy{
		saved:     saved,
		live:      live,
		scope:     collection.Scope{Folder: saved.scope.Folder, ID: collection.NewID()},
		pagesLeft: len(saved.pages),
	})
	return nil
}

// copyPage copies e if it is a page of a selected collection.
func (p *partialPass) copyPage(ctx context.Context, e entry) error {
	scope, name, ok := collection.ParsePageKey(e.Key)
	if !ok {
		return nil
	}

	for _, c := range p.copies[scope] {
		if !c.saved.pages[name] {
			continue
		}
		c.unsent = append(c.unsent, kv.Op{Kind: kv.OpPut, Key: c.scope.PageKey(name), Value: e.Value})
		c.bytes += e.Size()
		c.pagesLeft--

		var err error
		switch {
		case c.pagesLeft == 0:
			err = p.commit(ctx, c)
		case c.bytes >= batchBytes:
			_, err = p.send(ctx, c, append(c.unsent, c.scope.GuardOps()...)...)
			c.isStaged = true
		}
		if err != nil {
			return fmt.Errorf("collection %s: %w", kv.Quote(c.saved.root.Key), err)
		}
	}
	return nil
}

// commit writes the remaining pages, the owner record and the root. If it writes nothing, any staged pages are swept once
// their guard has expired.
func (p *partialPass) commit(ctx context.Context, c *collectionCopy) error {
	root, ok := p.newPut(c.saved.root, c.scope.ID)
	if !ok {
		p.restored.SkippedExpired++
		return nil
	}

	owner := kv.Op{Kind: kv.OpPut, Key: c.scope.OwnerKey(), Value: root.Key}
	last := &kv.Txn{Then: append(c.unsent, kv.Op{Kind: kv.OpDelete, Key: c.scope.GuardKey()}, owner, root)}
	if p.Conflicts != Overwrite {
		last.If = []kv.Cond{kv.Absent(root.Key)}
	}

	res, err := p.send(ctx, c, kv.Op{Kind: kv.OpTxn, Txn: last})
	if err != nil {
		return err
	}
	if !res.Op(0).Txn.Succeeded {
		return p.keep(root.Key)
	}
	p.countWritten(root.Key, c.live)
	return nil
}

// send executes ops, which must include the unsent pages, unless the pages that were staged may have been deleted.
func (p *partialPass) send(ctx context.Context, c *collectionCopy, ops ...kv.Op) (*kv.TxnResult, error) {
	t := kv.Txn{Then: ops}
	if c.isStaged {
		t.If = []kv.Cond{kv.Exists(c.scope.GuardKey())}
	}
	c.unsent, c.bytes = nil, 0

	res, err := p.Txn(ctx, t)
	if err != nil {
		return nil, err
	}
	if !res.Succeeded {
		return nil, errors.New("its staged pages were discarded, because the restore stalled or the database was flushed")
	}
	p.restored.Revision = res.Revision
	return res, nil
}

// checkCopied returns an error unless all pages of the selected collections were found. The whole map must have been read.
func (p *partialPass) checkCopied() error {
	for _, copies := range p.copies {
		for _, c := range copies {
			if c.pagesLeft > 0 {
				return fmt.Errorf("collection %s was not restored: %w", kv.Quote(c.saved.root.Key), errBackupChanged)
			}
		}
	}
	return nil
}

// unreadableError reports the selected collections that are corrupt in the backup.
func (p *partialPass) unreadableError() error {
	verb := "restored"
	if p.DryRun {
		verb = "would have restored"
	}
	return fmt.Errorf("%s %d keys, but skipped these unreadable Redis collections: use an earlier backup for them\n%w",
		verb, p.restored.Keys, errors.Join(p.unreadable...))
}
