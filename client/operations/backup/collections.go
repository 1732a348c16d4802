package backup

import (
	"errors"
	"fmt"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/redis/collection"
)

// CorruptCollection is a Redis collection that was already unreadable when it was saved. It does not fail [Check], because
// all other keys can still be restored.
type CorruptCollection struct {
	Map    string `json:"map"`
	Key    string `json:"key"` // encoded by [kv.KeyText]
	Reason string `json:"reason"`
}

// CheckCollections returns an error that names each corrupt collection, or nil if there is none.
func (c Contents) CheckCollections() error {
	var errs []error
	for _, corrupt := range c.CorruptCollections {
		errs = append(errs, fmt.Errorf("the Redis collection %q in map %s is unreadable (%s): "+
			"restore that key from an earlier backup with --key and --overwrite", corrupt.Key, corrupt.Map, corrupt.Reason))
	}
	return errors.Join(errs...)
}

// savedCollection is a collection in a backup that has pages, or cannot be decoded.
type savedCollection struct {
	mapName string
	root    entry
	scope   collection.Scope
	pages   map[collection.PageName]bool // those that the root leads to
	err     error                        // why it is unreadable
}

// collectionIndex finds the pages of a map's collections in one pass, because a backup may come from a pipe. A page can
// precede or follow whatever refers to it, so the index retains roots and references, but not the contents of pages.
type collectionIndex struct {
	roots    []entry
	children map[indexedPage][]collection.Ref
}

type indexedPage struct {
	folder redisformat.Folder
	ref    collection.Ref
}

func newCollectionIndex() *collectionIndex {
	return &collectionIndex{children: map[indexedPage][]collection.Ref{}}
}

// isSelfContained reports whether e is a valid string or collection without pages.
func (e *entry) isSelfContained() bool {
	value, err := collection.Decode(e.Key, e.Value)
	return err == nil && (value.Collection == nil || !value.Collection.HasPages())
}

func (x *collectionIndex) add(e entry) {
	if !redisformat.IsInternal(e.Key) {
		if !e.isSelfContained() {
			x.roots = append(x.roots, e)
		}
		return
	}

	// An invalid page counts as missing, which matters only if a root leads to it.
	if scope, name, ok := collection.ParsePageKey(e.Key); ok {
		if page, err := collection.DecodePage(e.Value); err == nil {
			x.children[indexedPage{scope.Folder, page.Ref(scope.ID, name)}] = page.Refs(scope.ID)
		}
	}
}

// report adds the collections to out, once all entries of the map have been added.
func (x *collectionIndex) report(mapName string, out *Contents) {
	for _, root := range x.roots {
		saved := &savedCollection{mapName: mapName, root: root}
		saved.err = x.findPages(saved)
		out.collections = append(out.collections, saved)

		if saved.err != nil {
			corrupt := CorruptCollection{Map: mapName, Key: kv.KeyText(root.Key), Reason: saved.err.Error()}
			out.CorruptCollections = append(out.CorruptCollections, corrupt)
		}
	}
}

// findPages sets the scope and the pages of saved.
func (x *collectionIndex) findPages(saved *savedCollection) error {
	value, err := collection.Decode(saved.root.Key, saved.root.Value)
	if err != nil {
		return err
	}
	saved.scope = collection.Scope{Folder: redisformat.FolderOf(saved.root.Key), ID: value.Collection.ID()}
	saved.pages = map[collection.PageName]bool{}

	for queue := value.Collection.Refs(); len(queue) > 0; queue = queue[1:] {
		ref := queue[0]
		children, ok := x.children[indexedPage{saved.scope.Folder, ref}]
		if !ok || saved.pages[ref.Name] {
			return fmt.Errorf("page %s is missing or corrupt", saved.scope.PageKey(ref.Name))
		}

		saved.pages[ref.Name] = true
		queue = append(queue, children...)
	}
	return nil
}
