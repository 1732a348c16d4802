package secure

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/sys/wake"
)

// readEvery is how often the files are read. It is much shorter than the time that an operator
// takes from one machine to the next.
const readEvery = 2 * time.Second

// source is a value that is read from files, and again when they change. An error changes
// nothing.
type source[T any] struct {
	files []string
	parse func(texts [][]byte) (T, error)

	value   T
	last    [][]byte
	trouble string // the last error, which is returned once
}

// fixed is a source without files.
func fixed[T any](value T) source[T] {
	return source[T]{parse: func([][]byte) (T, error) { return value, nil }}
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

// readSmall reads a file that cannot be large.
func readSmall(name string) ([]byte, error) {
	if info, err := os.Stat(name); err == nil && info.Size() > maxFile {
		return nil, fmt.Errorf("%s has %d bytes: this is another kind of file", name, info.Size())
	}
	return os.ReadFile(name)
}

func equal(a, b [][]byte) bool {
	for i := range a {
		if !bytes.Equal(a[i], b[i]) {
			return false
		}
	}
	return true
}

// again calls read whenever the files are due, until ctx ends.
func again(ctx context.Context, read func()) {
	for wake.Sleep(ctx, wake.Until(readEvery)) == nil {
		read()
	}
}
