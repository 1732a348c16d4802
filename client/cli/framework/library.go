package framework

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"sync"
	"time"

	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/show"
	"understudy.example/client/operations/backup"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/addrlist"
	"understudy.example/pkg/transport/rpc"
	"understudy.example/pkg/understudy"
)

// LibraryOptions returns the Go library's connection options.
func (s Session) LibraryOptions() understudy.Options {
	o := understudy.Options{Monitors: s.Addresses}
	if s.Login != nil { // a nil pointer would make the interface non-nil
		o.Login = s.Login
	}
	return o
}

// OpenLibrary returns a Go library client whose requests wait up to --timeout for a primary. The caller must close it.
func (s Session) OpenLibrary() (*understudy.Client, error) {
	o := s.LibraryOptions()
	o.RequestTimeout = s.Timeout
	return understudy.Open(o)
}

// OpenForBackup returns the connections that a backup or restore needs, and a function that closes them.
func (s Session) OpenForBackup(progress *show.Progress) (backup.Cluster, func(), error) {
	c, err := s.OpenLibrary()
	if err != nil {
		return backup.Cluster{}, nil, err
	}

	return backup.Cluster{
		Primary:  c.Service,
		Progress: progress.Show,
		Standby:  rpc.ClientOptions{Dial: s.Login.Dial, Authorization: s.Login.Authorization},
		Request: func(ctx context.Context, method, path string, req, response any) error {
			body, err := admin.Send[json.RawMessage](ctx, s.Monitors, method, path, req)
			if err != nil {
				return err
			}
			return json.Unmarshal(body, response)
		},
	}, func() { c.Close() }, nil
}

// WithMap calls fn with a client for the map name, or for the default map if name is empty.
func (s Session) WithMap(ctx context.Context, name string, fn func(*understudy.Client) error) error {
	c, err := s.OpenLibrary()
	if err != nil {
		return err
	}
	defer c.Close()

	err = s.UseMap(ctx, c, name, fn)
	if problem.CodeOf(err) == problem.NotFound {
		s.suggestMap(ctx, name, true)
	}
	return err
}

// UseMap is like WithMap for an open client. It reports the cause of a delay, and adds a remedy to connection errors.
func (s Session) UseMap(ctx context.Context, c *understudy.Client, name string, fn func(*understudy.Client) error) error {
	if name != "" {
		stop := s.explainDelay(ctx, c)
		named, err := c.Map(ctx, name)
		stop()
		if err != nil {
			return s.withAdvice(err)
		}
		c = named
	}

	defer s.explainDelay(ctx, c)()
	return s.withAdvice(fn(c))
}

// withAdvice adds a remedy to err if it is a connection error that may be temporary.
func (s Session) withAdvice(err error) error {
	if cause, ok := errors.AsType[*addrlist.Error](err); ok && !cause.IsPermanent() {
		return fmt.Errorf("%w: %s", err, cmp.Or(s.advice, admin.DefaultAdvice))
	}
	return err
}

// noticeInterval is how often the cause of a delay is looked for. Most failovers are over before the first check.
const noticeInterval = 600 * time.Millisecond

// explainDelay prints why c has not had its first response, as soon as that is known. The caller must call stop.
func (s Session) explainDelay(ctx context.Context, c *understudy.Client) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var wg sync.WaitGroup
	wg.Go(func() {
		for wake.Sleep(ctx, noticeInterval) == nil && c.Revision() == 0 {
			if err := c.ConnectionError(); err != nil {
				s.Notify(fmt.Sprintf("%v; retrying for up to %s", err, s.Timeout))
				return
			}
		}
	})

	return func() {
		cancel()
		wg.Wait()
	}
}
