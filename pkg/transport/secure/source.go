package secure

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/sys/textfile"
	"understudy.example/pkg/sys/wake"
)

// pollInterval is how often the files are reloaded. It is much shorter than the time an operator needs to move from one
// machine to the next.
const pollInterval = 2 * time.Second

// fileSource holds a value that is parsed from files and reparsed when their contents change. After an error, it
// retains the last valid value. It is not safe for concurrent use.
type fileSource[T any] struct {
	files []string
	parse func(texts [][]byte) (T, error) // receives the contents of each file

	value     T
	lastTexts [][]byte // the contents from which value was parsed
	lastErr   string   // error text of the last read; empty if it succeeded
}

// constantSource returns a source without files. Its value is set by the first read.
func constantSource[T any](value T) fileSource[T] {
	return fileSource[T]{parse: func([][]byte) (T, error) { return value, nil }}
}

// read reads the files and reports whether the value changed. It suppresses consecutive identical errors, so that
// polling does not flood the log.
func (s *fileSource[T]) read() (changed bool, err error) {
	texts := make([][]byte, len(s.files))
	for i, name := range s.files {
		text, readErr := readLimited(name)
		texts[i] = text
		err = errors.Join(err, readErr)
	}
	if err == nil && s.lastTexts != nil && slices.EqualFunc(texts, s.lastTexts, bytes.Equal) {
		s.lastErr = ""
		return false, nil
	}
	var value T
	if err == nil {
		value, err = s.decodeAndParse(texts)
	}
	if err != nil {
		if err.Error() == s.lastErr {
			return false, nil
		}
		s.lastErr = err.Error()
		return false, err
	}
	s.value, s.lastTexts, s.lastErr = value, texts, ""
	return true, nil
}

// decodeAndParse blames an invalid encoding only if the files cannot be used. It may be confined to a comment.
func (s *fileSource[T]) decodeAndParse(files [][]byte) (T, error) {
	var encodingErr error
	texts := make([][]byte, len(files))
	for i, data := range files {
		var err error
		if texts[i], err = textfile.Decode(data); err != nil {
			encodingErr = fmt.Errorf("%s, %w", s.files[i], err)
		}
	}

	value, err := s.parse(texts)
	if err != nil {
		return value, cmp.Or(encodingErr, err)
	}
	return value, nil
}

// reload is like read, but logs any error. The source must already have a value.
func (s *fileSource[T]) reload(log zerolog.Logger) (changed bool) {
	for _, name := range s.files {
		if info, err := os.Stat(name); err == nil && !info.Mode().IsRegular() {
			return false // A pipe can be read only once, and a second read could block forever.
		}
	}
	changed, err := s.read()
	if err != nil {
		log.Error().Err(err).Msg("failed to reload file, keeping previous contents")
	}
	return changed
}

// readLimited reads a file of at most maxFileSize bytes.
func readLimited(name string) ([]byte, error) {
	if info, err := os.Stat(name); err == nil && info.Size() > maxFileSize {
		return nil, fmt.Errorf("%s is too large (%d bytes): check that it is the right file", name, info.Size())
	}
	return os.ReadFile(name)
}

// poll calls read every pollInterval until ctx is done.
func poll(ctx context.Context, read func()) {
	for wake.Sleep(ctx, wake.Until(pollInterval)) == nil {
		read()
	}
}
