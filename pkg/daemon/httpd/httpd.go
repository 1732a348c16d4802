// Package httpd is the HTTP server of a monitor or node. It accepts, limits and drains connections, and
// leaves the answers to a handler.
//
// [Serve] runs the server. It keeps a part of the connections free for the cluster's members, so that
// many clients cannot keep heartbeats and replication out. It passes connections that begin as HTTP/2
// to an [HTTP2]. [VirtualConns] drains the connections to an address that moves to another machine.
package httpd

import (
	"context"
	"errors"
	"fmt"
	stdlog "log"
	"net"
	"net/http"
	"runtime/debug"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/access"
)

const (
	readHeaderTimeout = 5 * time.Second
	idleTimeout       = 2 * time.Minute
	// maxHeaderBytes is the most bytes of a request's header fields. Package net/http adds 4 KiB.
	maxHeaderBytes = 16 << 10
)

// Options are the settings of [Serve].
type Options struct {
	Handler http.Handler
	HTTP2   HTTP2 // may be nil
	// Names are the process's host names, with or without a port, besides its IP addresses.
	// Package access refuses requests for other names.
	Names []string
	Users *access.Users // who may log in on encrypted connections
	Log   zerolog.Logger
	// Grace bounds how long pending requests may take after the context has ended.
	Grace time.Duration
}

// Serve answers HTTP requests on ln until ctx ends, and then gives pending requests the grace
// to finish. It closes ln. It returns nil after a requested stop. Handlers must close hijacked
// connections themselves. Serve checks each request by package access, and limits the
// connections to half of the process's open files.
func Serve(ctx context.Context, ln net.Listener, opts Options) error {
	// Requests may outlive ctx by the grace.
	requests, abandon := context.WithCancel(context.WithoutCancel(ctx))
	defer abandon()
	conns := newConnections(ln, quota.OpenFiles()/2, opts.Log)
	guard := access.NewGuard(opts.Names...)
	if opts.Users != nil {
		guard.Users = opts.Users
	}
	srv := conns.server(crashing(split(guard.Handler(noteUse(opts.Handler)), opts.HTTP2)))
	srv.BaseContext = func(net.Listener) context.Context { return requests }
	srv.ErrorLog = stdlog.New(errorLog{opts.Log}, "", 0)
	ended := make(chan error, 1)
	go func() { ended <- srv.Serve(conns) }() // ends with Shutdown or Close below
	select {
	case err := <-ended:
		stop(srv, opts.HTTP2, 0)
		return err
	case <-ctx.Done():
	}
	stop(srv, opts.HTTP2, opts.Grace)
	if err := <-ended; !errors.Is(err, http.ErrServerClosed) {
		return err
	}
	return nil
}

func stop(srv *http.Server, two HTTP2, grace time.Duration) {
	ctx, cancel := context.WithTimeout(context.Background(), grace)
	defer cancel()
	if two != nil {
		ended := make(chan struct{})
		go func() {
			defer close(ended)
			two.Shutdown(ctx)
		}()
		defer func() { <-ended }()
	}
	if srv.Shutdown(ctx) != nil {
		_ = srv.Close() // the grace is over
	}
}

// crashing makes a panic in a handler end the process. net/http would recover it and continue
// with broken state.
func crashing(h http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		defer func() {
			v := recover()
			if v == nil {
				return
			}
			if err, ok := v.(error); ok && errors.Is(err, http.ErrAbortHandler) {
				panic(v)
			}
			stack := debug.Stack()
			go panic(fmt.Sprintf("%v\n\n%s", v, stack)) // outside of net/http's recover
			select {}                                   // the process ends
		}()
		h.ServeHTTP(w, r)
	})
}

// errorLog writes net/http's errors to the daemon's log.
type errorLog struct{ log zerolog.Logger }

func (e errorLog) Write(line []byte) (int, error) {
	n := len(line)
	for n > 0 && line[n-1] == '\n' {
		n--
	}
	e.log.Warn().Str("error", string(line[:n])).Msg("http connection failed")
	return len(line), nil
}
