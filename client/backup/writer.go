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

// writer writes a backup, and refuses what a reader would.
type writer struct {
	out   *bufio.Writer
	hash  hash.Hash
	lines *json.Encoder // to both
}

func newWriter(to io.Writer, h head) (*writer, error) {
	w := &writer{out: bufio.NewWriterSize(to, kv.PageBytes), hash: sha256.New()}
	w.lines = json.NewEncoder(io.MultiWriter(w.out, w.hash))
	w.lines.SetEscapeHTML(false)
	h.Type, h.Format = typeHead, format
	if err := errors.Join(h.check(), w.lines.Encode(h)); err != nil {
		return nil, err
	}
	return w, w.sum()
}

func (w *writer) writeMap(m mapLine, all keys) error {
	m.Type = typeMap
	if err := errors.Join(m.check(), w.lines.Encode(m)); err != nil {
		return err
	}
	if err := w.sum(); err != nil {
		return err
	}
	n := 0
	err := all(func(e kv.Saved) error {
		n++
		return errors.Join(e.Check(m.Revision), w.lines.Encode(lineOf(m.Map, &e)))
	})
	switch {
	case err != nil:
		return err
	case n != m.Keys:
		return fmt.Errorf("%d keys were read, and the map has %d", n, m.Keys)
	}
	return w.sum()
}

func (w *writer) sum() error {
	if _, err := io.WriteString(io.MultiWriter(w.out, w.hash), sumLine(w.hash)); err != nil {
		return err
	}
	return w.out.Flush()
}
