package collection

import (
	"errors"
	"fmt"
	"strings"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
)

// ErrCorrupt reports a root or a page that is malformed, or a page that is missing.
var ErrCorrupt = errors.New("corrupt Redis value")

// Getter returns the value of a stored key at a revision, or "" if there is none. Revision 0 is the current one.
type Getter func(key string, at kv.Revision) (string, error)

// Reader reads one version of a Redis value for display. Unlike the views, it needs no cache and returns its errors.
// The data may be untrusted. It is not safe for concurrent use.
type Reader struct {
	value    Value
	folder   redisformat.Folder
	revision kv.Revision
	get      Getter

	pagesRead int
	bytesRead int
}

// NewReader returns a reader for the value that key had at revision. The error wraps [ErrVersion] or [ErrCorrupt].
func NewReader(key, value string, revision kv.Revision, get Getter) (*Reader, error) {
	decoded, err := Decode(key, value)
	switch {
	case errors.Is(err, ErrVersion):
		return nil, err
	case err != nil:
		return nil, corruptionError(err.Error())
	}
	return &Reader{value: decoded, folder: pageFolder(key), revision: revision, get: get}, nil
}

func corruptionError(detail string) error {
	return fmt.Errorf("%w (%s): delete the key, or restore it from a backup", ErrCorrupt, detail)
}

// IsString reports whether the value is read with [Reader.Text] rather than [Reader.Preview].
func (r *Reader) IsString() bool { return r.value.Type() == TypeString }

// Text returns up to limit bytes of a string, and reads only the pages that contain them.
func (r *Reader) Text(limit int) (Excerpt, error) {
	c := r.value.Collection
	if c == nil {
		return newExcerpt(r.value.Text, 0, limit), nil
	}

	var text strings.Builder
	leaf := &c.main.root
	for i := 0; i < leaf.partCount() && text.Len() <= limit; i++ {
		page, err := r.readPage(leaf.ref(c.id, i))
		if err != nil {
			return Excerpt{}, err
		}

		// A key would count toward the page's size but not toward limit, which then would not bound the reads.
		part := page.node.entries[0]
		if part.key != "" {
			return Excerpt{}, corruptionError("page of a string has a key")
		}
		text.WriteString(part.value)
	}

	unread := LargeString{c}.Size() - text.Len()
	return newExcerpt(text.String(), unread, limit), nil
}

// readPage returns the page that ref describes.
//
// Pages never change, so the current state is as good as the root's revision, which a busy map soon compacts. That
// revision is needed only for a page that has been deleted since.
func (r *Reader) readPage(ref Ref) (*Page, error) {
	key := Scope{Folder: r.folder, ID: ref.ID}.PageKey(ref.Name)
	value, err := r.get(key, 0)
	if err == nil && value == "" {
		value, err = r.get(key, r.revision)
	}
	if err != nil {
		return nil, fmt.Errorf("read a page of the value: %w", err)
	}
	r.pagesRead++
	r.bytesRead += len(value)

	page, err := DecodePage(value)
	if err != nil || !ref.Matches(page) {
		return nil, corruptionError("missing or malformed page")
	}
	return page, nil
}
