package secure

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"os"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/sys/wake"
)

// source is a value that is read from files, and again when they change. An error changes
// nothing.
type source[T any] struct {
	files []string
	parse func(texts [][]byte) (T, error)

	value   T
	last    [][]byte
	trouble string // the last error, which is returned once
}

// read reads the files. It returns true if there is a new value, and an error only if it is
// another one than the last time.
func (s *source[T]) read() (changed bool, err error) {
	texts := make([][]byte, len(s.files))
	for i, name := range s.files {
		text, failed := readSmall(name)
		texts[i], err = text, errors.Join(err, failed)
	}
	if err == nil && s.last != nil && equal(texts, s.last) {
		s.trouble = ""
		return false, nil
	}
	var value T
	if err == nil {
		value, err = s.parse(texts)
	}
	if err != nil {
		if err.Error() == s.trouble {
			return false, nil
		}
		s.trouble = err.Error()
		return false, err
	}
	s.value, s.last, s.trouble = value, texts, ""
	return true, nil
}

// reread is read for a source that has a value. It logs the error.
func (s *source[T]) reread(log zerolog.Logger) (changed bool) {
	for _, name := range s.files {
		if info, err := os.Stat(name); err == nil && !info.Mode().IsRegular() {
			return false // a pipe has its text once: a second read could wait for ever
		}
	}
	changed, err := s.read()
	if err != nil {
		log.Error().Err(err).Msg("a changed file cannot be used: going on with what was read before")
	}
	return changed
}

// readEvery is how often the files are read. It is much shorter than the time that an operator
// takes from one machine to the next.
const readEvery = 2 * time.Second

// again calls read whenever the files are due, until ctx ends.
func again(ctx context.Context, read func()) {
	for wake.Sleep(ctx, wake.Until(readEvery)) == nil {
		read()
	}
}

// fixed is a source without files.
func fixed[T any](value T) source[T] {
	return source[T]{parse: func([][]byte) (T, error) { return value, nil }}
}

func equal(a, b [][]byte) bool {
	for i := range a {
		if !bytes.Equal(a[i], b[i]) {
			return false
		}
	}
	return true
}

// secretFile is the source of the authorities.
func secretFile(name string) source[[]*Authority] {
	return source[[]*Authority]{files: []string{name}, parse: func(texts [][]byte) ([]*Authority, error) { return parse(name, texts[0]) }}
}

// certificateFiles is the source of an operator's own certificate; nil if there is none.
func certificateFiles(cert, key string) source[*tls.Certificate] {
	s := fixed[*tls.Certificate](nil)
	if cert != "" {
		s.files = []string{cert, key}
		s.parse = func(texts [][]byte) (*tls.Certificate, error) {
			pair, err := tls.X509KeyPair(texts[0], texts[1])
			if err != nil {
				return nil, fmt.Errorf("%s and %s are no certificate with its key: %w", cert, key, err)
			}
			return &pair, nil
		}
	}
	return s
}
