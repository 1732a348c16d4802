package migrate

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"hash/maphash"
	"io"
	"maps"
	"os"
	"slices"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/rdb"
)

// File is an open RDB file, which the caller must close.
type File struct{ *os.File }

// maxIndexedKeys limits the names that [file.findMissing] holds at a time, in 8 bytes each.
const maxIndexedKeys = 4 << 20

// file is an RDB file that has been checked. It remembers only the keys of one batch, so each pass reads it again.
type file struct {
	contents *rdb.File
	sections map[int]section // by database
	openedAt int64           // in Unix milliseconds
	expired  int64           // keys that had expired by then, which it hides

	selected int
	batch    map[string]rdb.Key
}

// section is the part of a file that has the keys of one database. It can have those of others in between.
type section struct {
	first, last rdb.Key
	keys        int64
}

func (stored File) open(ctx context.Context, o Options) (source, error) {
	f, err := checkFile(ctx, stored.File, o.Progress)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", stored.Name(), err)
	}
	return f, nil
}

// checkFile reads all of stored, so that no fault in it can end a copy that has begun.
func checkFile(ctx context.Context, stored *os.File, progress func(string)) (*file, error) {
	info, err := stored.Stat()
	if err != nil {
		return nil, err
	}
	if !info.Mode().IsRegular() {
		return nil, errors.New("not a regular file: an RDB file is read several times, so it cannot be a pipe or a directory")
	}

	f := &file{sections: map[int]section{}, openedAt: time.Now().UnixMilli()}
	options := rdb.Options{MaxBytes: maxValueBytes + collection.MaxElement, Now: f.openedAt}
	input := &watchedInput{ctx: ctx, input: stored, onRead: func(offset int64) {
		progress(fmt.Sprintf("reading the file: %s of %s", protocol.FormatSize(offset), protocol.FormatSize(info.Size())))
	}}

	f.contents, err = rdb.Open(input, info.Size(), options, f.addKey)
	input.onRead = func(int64) {}
	if errors.Is(err, rdb.ErrNotRDB) || errors.Is(err, rdb.ErrAppendOnly) {
		return nil, explainFormat(stored, err)
	}
	return f, err
}

// watchedInput makes a long read visible, and lets ctx end it.
type watchedInput struct {
	ctx    context.Context
	input  io.ReaderAt
	onRead func(offset int64)
}

func (w *watchedInput) ReadAt(b []byte, offset int64) (int, error) {
	if w.ctx.Err() != nil {
		return 0, errInterrupted
	}
	w.onRead(offset)
	return w.input.ReadAt(b, offset)
}

// explainFormat returns what to do with a file that the reader has rejected with err.
func explainFormat(input io.ReaderAt, err error) error {
	head := make([]byte, 64)
	n, _ := input.ReadAt(head, 0) // A short file only matches less.
	beginsWith := func(prefixes ...string) bool {
		return slices.ContainsFunc(prefixes, func(prefix string) bool { return bytes.HasPrefix(head[:n], []byte(prefix)) })
	}

	switch {
	case n == 0:
		return errors.New("the file is empty")
	case errors.Is(err, rdb.ErrAppendOnly), beginsWith("*", "#TS:", "file "):
		return errors.New("this belongs to an append-only file (AOF): start Redis from that, and copy from its URL or run SAVE")
	case beginsWith(`{"type":"understudy-backup"`, "age-encryption.org/"):
		return errors.New("this is a backup of Understudy, or is encrypted: run understudy backup restore, or decrypt it")
	case beginsWith("\x1f\x8b"):
		return errors.New("the file is compressed: unpack it with gunzip or, for a backup, run understudy backup restore")
	case beginsWith("\x28\xb5\x2f\xfd", "\xfd7zXZ", "BZh", "PK", "\x04\x22\x4d\x18"):
		return errors.New("the file is compressed: unpack it first")
	}
	return fmt.Errorf("%w, because it does not begin with REDIS or VALKEY", err)
}

func (f *file) hasExpired(k rdb.Key) bool { return k.ExpiresAt != 0 && k.ExpiresAt <= f.openedAt }

func (f *file) addKey(k rdb.Key) error {
	if f.hasExpired(k) {
		f.expired++
		return nil
	}

	s, isKnown := f.sections[k.Database]
	if !isKnown {
		if len(f.sections) == maxProbedDatabases {
			return fmt.Errorf("the file has more than %d databases", maxProbedDatabases)
		}
		s.first = k
	}
	s.last = k
	s.keys++
	f.sections[k.Database] = s
	return nil
}

// onlyDatabase returns the database of a file whose target selects one.
func (f *file) onlyDatabase() (int, error) {
	switch numbers := slices.Sorted(maps.Keys(f.sections)); len(numbers) {
	case 0:
		return 0, nil
	case 1:
		return numbers[0], nil
	default:
		return 0, fmt.Errorf("the target selects one database, but the file has %d: remove the /N from the URL", len(numbers))
	}
}

func (*file) close()                  {}
func (f *file) libraries() int        { return f.contents.Libraries }
func (f *file) selectedDatabase() int { return f.selected }

func (f *file) selectDatabase(_ context.Context, number int) error {
	f.selected = number
	return nil
}

func (f *file) databases(context.Context) (map[int]int64, error) {
	sizes := map[int]int64{}
	for number, s := range f.sections {
		sizes[number] = s.keys
	}
	return sizes, nil
}

// eachKey visits the keys of the selected database.
func (f *file) eachKey(visit func(rdb.Key) error) error {
	s, exists := f.sections[f.selected]
	if !exists {
		return nil
	}

	return f.contents.Scan(s.first, s.last, func(k rdb.Key) error {
		if k.Database != f.selected || f.hasExpired(k) {
			return nil
		}
		return visit(k)
	})
}

func (f *file) scan(_ context.Context, visit func(names []string) error) error {
	f.batch = map[string]rdb.Key{}
	var names []string
	nameBytes := 0

	err := f.eachKey(func(k rdb.Key) error {
		f.batch[k.Name] = k
		names = append(names, k.Name)
		if nameBytes += len(k.Name); len(names) < scanCount && nameBytes < pageBytes {
			return nil
		}

		err := visit(names)
		clear(f.batch)
		names, nameBytes = nil, 0
		return err
	})
	if err != nil {
		return err
	}
	return visit(names)
}

// describe leaves the type of a key that exists empty, because only its value has that.
func (f *file) describe(_ context.Context, names []string) ([]*key, error) {
	now := time.Now()
	keys := make([]*key, len(names))
	for i, name := range names {
		keys[i] = &key{name: name, ttl: -1, describedAt: now}
		if expiresAt := f.batch[name].ExpiresAt; expiresAt != 0 {
			keys[i].ttl = max(0, expiresAt-now.UnixMilli())
		}
		if keys[i].ttl == 0 {
			keys[i].typeName = typeNone
		}
	}
	return keys, nil
}

// findMissing compares hashes of the names. If those exceed its memory, it handles one part of them in each pass.
func (f *file) findMissing(_ context.Context, list func(batchFunc) error, visit batchFunc) error {
	seed := maphash.MakeSeed()
	parts := uint64(f.sections[f.selected].keys/maxIndexedKeys + 1)

	var hashes []uint64
	for part := range parts {
		hashes = hashes[:0]
		err := f.eachKey(func(k rdb.Key) error {
			if hash := maphash.String(seed, k.Name); hash%parts == part {
				hashes = append(hashes, hash)
			}
			return nil
		})
		if err != nil {
			return err
		}
		slices.Sort(hashes)

		err = list(func(ctx context.Context, names []string) error {
			return visit(ctx, slices.DeleteFunc(names, func(name string) bool {
				hash := maphash.String(seed, name)
				_, found := slices.BinarySearch(hashes, hash)
				return found || hash%parts != part
			}))
		})
		if err != nil {
			return err
		}
	}
	return nil
}
