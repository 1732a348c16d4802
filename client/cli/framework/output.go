package framework

import (
	"fmt"
	"io"
	"os"
	"time"

	"understudy.example/client/internal/show"
)

// PrintResult prints v with format, or as JSON.
func PrintResult[T any](s Session, v T, format func(io.Writer, T) error) error {
	if s.JSON {
		return show.JSON(s.Stdout, v)
	}
	return format(s.Stdout, v)
}

// makePrivate removes group and other permissions from the file that standard output is redirected to, if any. Shells
// usually create it world-readable.
func makePrivate(stdout io.Writer) error {
	f, ok := stdout.(*os.File)
	if !ok {
		return nil
	}

	info, err := f.Stat()
	if err != nil || !info.Mode().IsRegular() || info.Mode()&0o077 == 0 {
		return err
	}
	if err := f.Chmod(info.Mode().Perm() &^ 0o077); err != nil {
		return fmt.Errorf("cannot make the output file private, so no secret was written: %w", err)
	}
	return nil
}

// LogProgress returns a function that prints its text every five seconds, so a short copy prints nothing.
func LogProgress(s Session) func(string) {
	last := time.Now()
	return func(text string) {
		if time.Since(last) >= 5*time.Second {
			last = time.Now()
			s.Notify(text)
		}
	}
}
