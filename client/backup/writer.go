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

// writer writes a backup in the format that format.go describes. It checks the header, the maps and the entries as a
// reader does, so that invalid data fails the backup and not the restore.
type writer struct {
	out   *bufio.Writer
	hash  hash.Hash
	lines *json.Encoder // writes to out and to hash
}

// newWriter writes the header and its sum.
func newWriter(to io.Writer, h header) (*writer, error) {
	w := &writer{out: bufio.NewWriterSize(to, kv.PageBytes), hash: sha256.New()}
	w.lines = json.NewEncoder(io.MultiWriter(w.out, w.hash))
	w.lines.SetEscapeHTML(false)
	h.Type = typeHeader
	h.Format = formatVersion
	if err := errors.Join(h.check(), w.lines.Encode(h)); err != nil {
		return nil, err
	}
	return w, w.writeSum()
}

// writeMap writes a map line and the entries of all, each followed by a sum. It writes no line that is invalid, so
// writeMissing can follow any error but one of the output.
func (w *writer) writeMap(m mapLine, all keySource) error {
	m.Type = typeMap
	if err := m.check(); err != nil {
		return err
	}
	if err := w.lines.Encode(m); err != nil {
		return err
	}
	if err := w.writeSum(); err != nil {
		return err
	}
	n := 0
	err := all(func(e kv.BackupEntry) error {
		n++
		if n > m.Keys {
			return nil // This is reported below.
		}
		if err := e.Check(m.Revision); err != nil {
			return err
		}
		return w.lines.Encode(newKeyLine(m.Map, &e))
	})
	switch {
	case err != nil:
		return err
	case n != m.Keys:
		return fmt.Errorf("read %d keys, expected %d", n, m.Keys)
	}
	return w.writeSum()
}

// writeMissing ends a map that could not be saved. If the output has failed before, it returns that error again.
func (w *writer) writeMissing(m Missing) error {
	if err := w.lines.Encode(missingLine{Type: typeMissing, Map: m.Map, Reason: m.Reason}); err != nil {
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
