package migrate

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"time"

	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/rdb"
)

// fileReader turns the values of a file into the pages that a server would have returned.
type fileReader struct {
	file  *file
	visit func([]*key) error

	batch []*key // whose last pages have not been visited yet
	bytes int    // of all pages that have not
}

// errKeyFailed ends the read of one value.
var errKeyFailed = errors.New("the key has failed")

func (f *file) read(ctx context.Context, names []string, visit func([]*key) error) ([]*key, error) {
	keys, _ := f.describe(ctx, names)
	r := fileReader{file: f, visit: visit}
	for _, k := range keys {
		if k.typeName == typeNone {
			continue
		}
		if err := r.readKey(k, f.batch[k.name]); err != nil && !errors.Is(err, errKeyFailed) {
			return nil, err
		}
	}
	return keys, r.flush()
}

func (r *fileReader) readKey(k *key, stored rdb.Key) error {
	// A stream's groups follow its entries in the file, but must be written before them.
	if stored.IsStream() {
		k.typeName = typeStream
		if _, err := r.readValue(k, stored, rdb.Visitor{Group: func(g rdb.Group) error { return r.addGroup(k, g) }}); err != nil {
			return err
		}
	}

	summary, err := r.readValue(k, stored, rdb.Visitor{
		Begin:   func(t collection.Type) { k.typeName = t.String() },
		Element: func(e rdb.Element) error { return r.addElement(k, e) },
	})
	if err != nil {
		return err
	}

	k.hasFieldTTLs = summary.HasFieldTTLs
	k.maxDeletedID, k.additions = summary.MaxDeletedID.String(), summary.Additions
	if summary.LastID != (collection.StreamID{}) {
		k.lastID = summary.LastID.String()
	}
	k.isComplete = true
	r.endPage(k)
	if r.bytes >= pageBytes {
		return r.flush()
	}
	return nil
}

func (r *fileReader) readValue(k *key, stored rdb.Key, v rdb.Visitor) (rdb.Summary, error) {
	summary, err := r.file.contents.Read(stored, v)
	switch {
	case err != nil:
		return summary, err
	case summary.Module != "":
		k.typeName = summary.Module
		k.fail(UnsupportedType, fmt.Errorf("type %s", summary.Module))
	case summary.IsTooLarge:
		k.fail(TooLarge, errors.New("a value, an element or a consumer group exceeds 64 MiB"))
	default:
		return summary, nil
	}

	k.page = nil
	return summary, errKeyFailed
}

func (r *fileReader) addElement(k *key, from rdb.Element) error {
	e := element(from.Parts)
	k.length++
	switch k.typeName {
	case typeString:
		k.length = int64(e.size())
	case typeSortedSet:
		e = element{strconv.AppendFloat(nil, from.Score, 'g', -1, 64), e[0]}
	case typeStream:
		k.lastEntry = from.ID.String()
		e = slices.Concat(element{[]byte(k.lastEntry)}, e)
	}

	k.page = append(k.page, e)
	r.bytes += e.size() + len(e)*replyOverhead
	if k.typeName == typeString || (len(k.page) < maxPageLength && r.bytes < pageBytes) {
		return nil
	}

	r.endPage(k)
	return r.flushFor(k)
}

func (r *fileReader) endPage(k *key) {
	k.addPage()
	k.position += int64(len(k.page))
	r.batch = append(r.batch, k)
}

func (r *fileReader) flush() error {
	err := r.visit(r.batch)
	for _, k := range r.batch {
		k.page = nil
	}
	r.batch, r.bytes = nil, 0
	return err
}

// flushFor is like [fileReader.flush], but also ends the read of k if that has failed.
func (r *fileReader) flushFor(k *key) error {
	if err := r.flush(); err != nil || k.failure == nil {
		return err
	}
	return errKeyFailed
}

func (r *fileReader) addGroup(k *key, g rdb.Group) error {
	name := []byte(g.Name)
	if err := k.visitGroupPage(consumerGroup{name: name, lastID: []byte(g.LastID.String())}, r.visit); err != nil {
		return err
	}

	for consumers := range slices.Chunk(g.Consumers, maxWriteElements) {
		page := consumerPage{group: name}
		for _, c := range consumers {
			page.names = append(page.names, []byte(c.Name))
		}
		if err := k.visitGroupPage(page, r.visit); err != nil {
			return err
		}
	}

	for deliveries := range slices.Chunk(g.Pending, maxWriteElements) {
		page := pendingPage{group: name}
		for _, d := range deliveries {
			idle := max(0, time.Now().UnixMilli()-d.Time)
			page.entries = append(page.entries, pendingEntry{[]byte(d.ID.String()), []byte(d.Consumer), idle, d.Count})
		}
		if err := k.visitGroupPage(page, r.visit); err != nil {
			return err
		}
	}

	if k.failure != nil {
		return errKeyFailed
	}
	return nil
}
