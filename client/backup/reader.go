package backup

import (
	"bufio"
	"bytes"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"hash"
	"io"

	"understudy.example/pkg/kv"
)

// reader reads a backup. It keeps one line in memory.
type reader struct {
	head
	in      *bufio.Reader
	hash    hash.Hash
	line    []byte
	number  int // of the line
	decoder keyDecoder
}

// newReader reads the head.
func newReader(from io.Reader) (*reader, error) {
	r := &reader{in: bufio.NewReaderSize(from, kv.PageBytes), hash: sha256.New()}
	begin := []byte(`{"type":"` + typeHead + `"`)
	if first, _ := r.in.Peek(len(begin)); !bytes.HasPrefix(begin, first) { // next reports an error
		return nil, errors.New("this is not a backup: name a file that client -backup has written, and unpack it if it is compressed")
	}
	var made struct { // the other fields may be different in a later format
		Format  int
		Release string
	}
	if err := r.decode(&made); err != nil {
		return nil, err
	}
	if made.Format > format {
		return nil, fmt.Errorf("the backup has format %d, and this release reads format %d: restore it with release %.40q or later", made.Format, format, made.Release)
	}
	if err := json.Unmarshal(r.line, &r.head); err != nil {
		return nil, r.damaged(err)
	}
	if err := r.check(); err != nil {
		return nil, r.damaged(err)
	}
	return r, r.sum()
}

func (r *reader) damaged(why error) error {
	if why == nil {
		return nil
	}
	return fmt.Errorf("the backup was changed or is damaged (line %d: %w): use another copy or an earlier backup", r.number, why)
}

// next reads a line with its end.
func (r *reader) next() error {
	r.line = r.line[:0]
	r.number++
	for {
		part, err := r.in.ReadSlice('\n')
		r.line = append(r.line, part...)
		switch {
		case len(r.line) > maxLine:
			return r.damaged(fmt.Errorf("it has more than %d bytes", maxLine))
		case err == nil:
			r.hash.Write(r.line)
			return nil
		case errors.Is(err, io.EOF):
			return fmt.Errorf("the backup is cut off in line %d: use a complete copy or an earlier backup", r.number)
		case !errors.Is(err, bufio.ErrBufferFull):
			return fmt.Errorf("read the backup: %w", err)
		}
	}
}

func (r *reader) decode(to any) error {
	if err := r.next(); err != nil {
		return err
	}
	return r.damaged(json.Unmarshal(r.line, to))
}

func (r *reader) sum() error {
	want := sumLine(r.hash)
	if err := r.next(); err != nil || string(r.line) == want {
		return err
	}
	return r.damaged(errors.New("the checksum does not match the lines before"))
}

// each calls fn for each map. fn must call all once, or read the same lines. What it has got is sound only
// if each returns nil.
func (r *reader) each(fn func(m mapLine, all keys) error) error {
	for _, name := range r.Maps {
		var m mapLine
		if err := r.decode(&m); err != nil {
			return err
		}
		if m.Type != typeMap || m.Map != name {
			return r.damaged(fmt.Errorf("map %s should begin here", name))
		}
		if err := m.check(); err != nil {
			return r.damaged(err)
		}
		if err := r.sum(); err != nil { // a restore raises an epoch by the revision, and cannot undo that
			return err
		}
		if err := fn(m, func(take func(kv.Saved) error) error { return r.keys(m, take) }); err != nil {
			return err
		}
	}
	switch _, err := r.in.ReadByte(); {
	case err == nil:
		return r.damaged(errors.New("more follows the last line"))
	case !errors.Is(err, io.EOF):
		return fmt.Errorf("read the backup: %w", err)
	}
	return nil
}

func (r *reader) keys(m mapLine, take func(kv.Saved) error) error {
	var l keyLine
	last := ""
	for range m.Keys {
		if err := r.next(); err != nil {
			return err
		}
		if err := r.decoder.decode(r.line, &l); err != nil {
			return r.damaged(err)
		}
		e, err := l.entry(m)
		if err == nil && e.Key <= last {
			err = fmt.Errorf("key %s comes after key %s", kv.Quote(e.Key), kv.Quote(last))
		}
		if last = e.Key; err != nil {
			return r.damaged(err)
		}
		if err := take(e); err != nil {
			return err
		}
	}
	return r.sum()
}

func skip(_ mapLine, all keys) error { return all(func(kv.Saved) error { return nil }) }

// Check reads a whole backup, and returns what is wrong with it.
func Check(from io.Reader) error {
	r, err := newReader(from)
	if err != nil {
		return err
	}
	return r.each(skip)
}

// Intact reports whether a backup is complete and has the right checksums. It does not decode the keys, so
// it is several times faster than [Check]. A restore checks the keys in any case.
func Intact(from io.Reader) bool {
	r, err := newReader(from)
	if err != nil {
		return false
	}
	return r.each(func(m mapLine, _ keys) error {
		for range m.Keys {
			if err := r.next(); err != nil {
				return err
			}
		}
		return r.sum()
	}) == nil
}
