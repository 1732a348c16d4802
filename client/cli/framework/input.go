package framework

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"slices"
	"syscall"

	"understudy.example/client/internal/safepath"
	"understudy.example/pkg/sys/textfile"
	"understudy.example/pkg/transport/secure"
)

// ReadInput reads up to limit bytes. Unlike a plain read from a terminal or a pipe, it returns after Ctrl-C. The read
// itself cannot be canceled, and ends with the process.
func ReadInput(ctx context.Context, in io.Reader, limit int64) ([]byte, error) {
	var data []byte
	done := make(chan error, 1)
	go func() {
		var err error
		data, err = io.ReadAll(io.LimitReader(in, limit))
		done <- err
	}()

	select {
	case err := <-done:
		return data, err
	case <-ctx.Done():
		return nil, context.Cause(ctx)
	}
}

// maxPasswordFileBytes exceeds the length of any valid password.
const maxPasswordFileBytes = 1024

// ReadPasswordFile returns the text of the named file, or of standard input if name is "-".
func ReadPasswordFile(ctx context.Context, s Session, name string) (string, error) {
	in := s.Stdin
	if name != "-" {
		f, err := safepath.Open(name)
		if err != nil {
			return "", err
		}
		defer f.Close()
		in = f
	}

	data, err := ReadInput(ctx, in, maxPasswordFileBytes)
	if err != nil {
		return "", err
	}
	text, err := textfile.Decode(data)
	if err != nil {
		return "", fmt.Errorf("%s, %w", name, err)
	}
	return string(text), nil
}

// ErrNotRegular is wrapped by the error of [ReadLoginFile] for the operator's own pipe or device.
var ErrNotRegular = errors.New("is not a regular file")

// ReadLoginFile reads a login that will be written elsewhere. Both results describe the same file, even if another account
// can replace it with a link.
func ReadLoginFile(name string) (*secure.LoginFile, fs.FileInfo, error) {
	f, err := safepath.OpenFile(name, os.O_RDONLY|syscall.O_NONBLOCK, 0)
	if err != nil {
		return nil, nil, err
	}
	defer f.Close()

	info, err := f.Stat()
	switch {
	case err != nil:
		return nil, nil, err
	case info.IsDir(): // Unlike a pipe, this may be another account's.
		return nil, nil, fmt.Errorf("%s is not a regular file, but a directory", name)
	case !info.Mode().IsRegular():
		return nil, nil, fmt.Errorf("%s %w", name, ErrNotRegular)
	}

	text, err := safepath.ReadAll(f)
	if err != nil {
		return nil, nil, err
	}

	login, err := secure.ParseLoginFile(text)
	if err != nil {
		return nil, nil, fmt.Errorf("%s is not a valid login file: %w", name, err)
	}
	return login, info, nil
}

// Interruptible returns a reader of src whose Read returns when ctx is done, so that Ctrl-C aborts a restore from a
// stalled pipe.
func Interruptible(ctx context.Context, src io.Reader) io.Reader {
	return &interruptibleReader{ctx: ctx, src: src}
}

// interruptibleReader implements [Interruptible].
//
// Reads of standard input cannot be canceled, so each read runs in a goroutine, which leaks until process exit if it is
// interrupted. The goroutine uses a private buffer because it must not write to the caller's after Read returns.
type interruptibleReader struct {
	ctx    context.Context
	src    io.Reader
	buffer []byte // reused across reads; nil while a goroutine owns it
}

func (i *interruptibleReader) Read(b []byte) (int, error) {
	buffer := slices.Grow(i.buffer[:0], len(b))[:len(b)]
	i.buffer = nil

	done := make(chan error, 1)
	go func() {
		n, err := i.src.Read(buffer)
		buffer = buffer[:n]
		done <- err
	}()

	select {
	case err := <-done:
		i.buffer = buffer
		return copy(b, buffer), err
	case <-i.ctx.Done():
		return 0, errors.New("interrupted")
	}
}
