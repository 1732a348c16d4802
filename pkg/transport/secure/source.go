package secure

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/sys/wake"
)

// pollInterval is how often the files are read. It is much shorter than the time that an operator takes to get from
// one machine to the next.
const pollInterval = 2 * time.Second

// fileSource is a value that is parsed from files, and parsed again when their content changes. After an error it
// keeps the last good value. It is not safe for concurrent use.
type fileSource[T any] struct {
	files []string
	parse func(texts [][]byte) (T, error) // gets the content of each file

	value     T
	lastTexts [][]byte // the contents from which value was parsed
	lastErr   string   // the text of the last read's error; empty if it had none
}

// constantSource returns a source without files. Its value is set by the first read.
func constantSource[T any](value T) fileSource[T] {
	return fileSource[T]{parse: func([][]byte) (T, error) { return value, nil }}
}

// read reads the files, and reports whether there is a new value. It does not return the same error twice in a row, so
// that polling does not fill the log.
func (s *fileSource[T]) read() (changed bool, err error) {
	texts := make([][]byte, len(s.files))
	for i, name := range s.files {
		text, readErr := readSmall(name)
		texts[i] = text
		err = errors.Join(err, readErr)
	}
	if err == nil && s.lastTexts != nil && slices.EqualFunc(texts, s.lastTexts, bytes.Equal) {
		s.lastErr = ""
		return false, nil
	}
	var value T
	if err == nil {
		value, err = s.parse(texts)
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

// reread is like read for a source that already has a value, but logs the error.
func (s *fileSource[T]) reread(log zerolog.Logger) (changed bool) {
	for _, name := range s.files {
		if info, err := os.Stat(name); err == nil && !info.Mode().IsRegular() {
			return false // A pipe delivers its text only once, and a second read could block for ever.
		}
	}
	changed, err := s.read()
	if err != nil {
		log.Error().Err(err).Msg("failed to reload file, keeping previous contents")
	}
	return changed
}

// readSmall reads a file, unless it is larger than maxFileSize.
func readSmall(name string) ([]byte, error) {
	if info, err := os.Stat(name); err == nil && info.Size() > maxFileSize {
		return nil, fmt.Errorf("%s is too large (%d bytes): check that it is the right file", name, info.Size())
	}
	return os.ReadFile(name)
}

// poll calls read every pollInterval until ctx ends.
func poll(ctx context.Context, read func()) {
	for wake.Sleep(ctx, wake.Until(pollInterval)) == nil {
		read()
	}
}
