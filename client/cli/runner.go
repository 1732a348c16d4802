package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net/url"
	"sync"
	"time"

	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/show"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/reach"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/understudy"
)

const pathNodes = "/v1/nodes"

// runner executes one command. Each command is a method, and this file contains their shared helpers. login and
// monitors are nil if the command's route is [noLogin].
type runner struct {
	Process
	args     *arguments
	login    *secure.Login
	monitors *admin.Client
}

// operandPath returns the URL path of the node, map, user or monitor given by the operand, under the collection path
// root.
func (r runner) operandPath(root string) string { return root + "/" + url.PathEscape(r.args.operand) }

// printResult returns a command that fetches a value from the monitors and prints it with format or as JSON.
func printResult[T any](
	read func(*admin.Client, context.Context) (T, error),
	format func(io.Writer, T) error,
) func(runner, context.Context) error {
	return func(r runner, ctx context.Context) error {
		v, err := read(r.monitors, ctx)
		switch {
		case err != nil:
			return err
		case r.args.json:
			return show.JSON(r.Stdout, v)
		}
		return format(r.Stdout, v)
	}
}

// sendRequest sends an admin request and prints the response, either as JSON or as formatted by format.
func sendRequest[T any](ctx context.Context, r runner, method, path string, req any, format func(T) string) error {
	response, err := admin.Send[T](ctx, r.monitors, method, path, req)
	switch {
	case err != nil:
		return err
	case r.args.json:
		return show.JSON(r.Stdout, response)
	}
	_, err = fmt.Fprintln(r.Stdout, format(response))
	return err
}

// libraryOptions returns the Go library's connection options.
func (r runner) libraryOptions() understudy.Options {
	o := understudy.Options{Monitors: r.args.monitors}
	if r.login != nil { // a nil pointer would make the interface non-nil
		o.Login = r.login
	}
	return o
}

// openLibrary returns a Go library client whose requests wait up to --timeout for a primary. The caller must close it.
func (r runner) openLibrary() (*understudy.Client, error) {
	o := r.libraryOptions()
	o.RequestTimeout = r.args.timeout
	return understudy.Open(o)
}

// withMap calls fn with a client for the map given by --map, or for the default map.
func (r runner) withMap(ctx context.Context, fn func(*understudy.Client) error) error {
	c, err := r.openLibrary()
	if err != nil {
		return err
	}
	defer c.Close()
	return r.useMap(ctx, c, fn)
}

// useMap is like withMap for an open client. It reports the cause of a delay, and adds a remedy to connection errors.
func (r runner) useMap(ctx context.Context, c *understudy.Client, fn func(*understudy.Client) error) (err error) {
	if r.args.mapName != "" {
		stop := r.explainDelay(ctx, c)
		c, err = c.Map(ctx, r.args.mapName)
		stop()
	}
	if err == nil {
		defer r.explainDelay(ctx, c)()
		err = fn(c)
	}

	if cause, ok := errors.AsType[*reach.Error](err); ok && !cause.IsPermanent() {
		return fmt.Errorf("%w: %s", err, cmp.Or(r.args.advice, admin.DefaultAdvice))
	}
	return err
}

// noticeInterval is how often the cause of a delay is looked for. Most failovers are over before the first check.
const noticeInterval = 600 * time.Millisecond

// explainDelay prints why c has not had its first response, as soon as that is known. The caller must call stop.
func (r runner) explainDelay(ctx context.Context, c *understudy.Client) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var wg sync.WaitGroup
	wg.Go(func() {
		for wake.Sleep(ctx, noticeInterval) == nil && c.Revision() == 0 {
			if err := c.ConnectionError(); err != nil {
				r.notify(fmt.Sprintf("%v; retrying for up to %s", err, r.args.timeout))
				return
			}
		}
	})

	return func() {
		cancel()
		wg.Wait()
	}
}

// ignoreInterrupt returns err, or nil after Ctrl-C, which is how watch and cluster events --follow normally exit.
func ignoreInterrupt(ctx context.Context, err error) error {
	if ctx.Err() != nil {
		return nil
	}
	return err
}

// readInput reads up to limit bytes. Unlike a plain read from a terminal or a pipe, it returns after Ctrl-C. The read
// itself cannot be canceled, and ends with the process.
func readInput(ctx context.Context, in io.Reader, limit int64) ([]byte, error) {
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
