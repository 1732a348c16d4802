package backup

import (
	"bufio"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"hash"
	"io"

	"understudy.example/pkg/kv"
)

// writer produces the backup format described in format.go. It applies the reader's validation to the header, maps and
// entries, so that invalid data fails the backup rather than the restore.
type writer struct {
	out  *bufio.Writer
	hash hash.Hash
	enc  *json.Encoder // writes to out and to hash
}

// newWriter writes the header and its sum.
func newWriter(dst io.Writer, h header) (*writer, error) {
	w := &writer{out: bufio.NewWriterSize(dst, kv.PageBytes), hash: sha256.New()}
	w.enc = json.NewEncoder(io.MultiWriter(w.out, w.hash))
	w.enc.SetEscapeHTML(false)
	h.Type = typeHeader
	h.Format = formatVersion
	if err := errors.Join(h.check(), w.enc.Encode(h)); err != nil {
		return nil, err
	}
	return w, w.writeSum()
}

// writeMap writes a map line and its entries, with a sum after each of the two. It never writes an invalid line,
// so writeMissing may be called after any error other than an output error.
func (w *writer) writeMap(m mapLine, entries keySource) error {
	m.Type = typeMap
	if err := m.check(); err != nil {
		return err
	}
	if err := w.enc.Encode(m); err != nil {
		return err
	}
	if err := w.writeSum(); err != nil {
		return err
	}
	n := 0
	err := entries(func(e entry) error {
		n++
		if n > m.Keys {
			return nil // reported below
		}
		if err := e.Check(m.Revision); err != nil {
			return err
		}
		return w.enc.Encode(newKeyLine(m.Map, &e))
	})
	switch {
	case err != nil:
		return err
	case n != m.Keys:
		return fmt.Errorf("read %d keys, expected %d", n, m.Keys)
	}
	return w.writeSum()
}

// writeMissing terminates a map that could not be saved. A previous output error is returned again.
func (w *writer) writeMissing(m Missing) error {
	if err := w.enc.Encode(missingLine{Type: typeMissing, Map: m.Map, Reason: m.Reason}); err != nil {
		return err
	}
	return w.writeSum()
}

// writeSum writes a sum line and flushes the output.
func (w *writer) writeSum() error {
	if _, err := io.WriteString(io.MultiWriter(w.out, w.hash), sumLine(w.hash)); err != nil {
		return err
	}
	return w.out.Flush()
}
