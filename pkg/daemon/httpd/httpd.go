// Package httpd is the HTTP server of a monitor or node. It accepts, limits and drains connections, and leaves the
// answers to a handler.
//
// Read [Serve] first: it shows the way of a request. listener.go charges each connection to the account of its caller,
// and makes room for new ones. requests.go does the same for requests, and connection.go bounds what passes through one
// connection. http2.go passes connections that begin as HTTP/2 to an [HTTP2]. [VirtualConns] drains the connections to
// an address that moves to another machine.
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

	"understudy.example/pkg/sys/logs"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/web"
)

const (
	readHeaderTimeout = 5 * time.Second
	idleTimeout       = 2 * time.Minute
	// maxHeaderBytes bounds the header fields of a request. Package net/http allows 4 KiB more.
	maxHeaderBytes = 16 << 10
	// maxHeaderFields bounds their number. Thousands of short fields would take 20 times their size in memory.
	maxHeaderFields = 100
)

// Options are the settings of [Serve].
type Options struct {
	Handler http.Handler
	HTTP2   HTTP2 // may be nil
	// Names are the process's host names, with or without a port, besides its IP addresses.
	// Package access refuses requests for other names.
	Names  []string
	Users  *access.Users // the users who may log in on encrypted connections; may be nil
	Ledger *quota.Ledger // has the accounts of the callers; nil is no bound
	// Overloaded is called for each request of a client that is refused because its account is full. It may be nil.
	Overloaded func(*http.Request)
	Log        zerolog.Logger
	// Grace bounds how long pending requests may take after the context has ended.
	Grace time.Duration
}

// Serve answers HTTP requests on ln until ctx ends, and then gives pending requests opts.Grace to finish. It closes
// ln, and returns nil if it stopped because of ctx. Handlers must close hijacked connections themselves.
//
// A request passes these steps:
//
//	beginRequest      sets the header fields of all answers, and releases the request's charge in the end
//	surviveHalfClose  keeps it running if the client closes only its sending side
//	applyDrain        ends it or its connection if the virtual address is being released
//	crashOnPanic      turns a panic of the later steps into a crash
//	splitProtocols    passes an HTTP/2 connection to opts.HTTP2
//	access.Guard      finds the caller, and checks its rights
//	admitRequest      charges the connection and the request to that caller
//	opts.Handler      answers
func Serve(ctx context.Context, ln net.Listener, opts Options) error {
	// The context of requests must not end with ctx, because they may go on during the grace period.
	requests, abandon := context.WithCancel(context.WithoutCancel(ctx))
	defer abandon()
	conns := newListener(ln, opts)
	srv := newServer(opts)
	srv.BaseContext = func(net.Listener) context.Context { return requests }
	srv.ErrorLog = stdlog.New(logs.Writer{Log: opts.Log, Message: "http connection failed"}, "", 0)
	ended := make(chan error, 1)
	go func() { ended <- srv.Serve(conns) }() // It ends when shutdown is called below.
	select {
	case err := <-ended:
		shutdown(srv, opts.HTTP2, 0)
		return err
	case <-ctx.Done():
	}
	shutdown(srv, opts.HTTP2, opts.Grace)
	if err := <-ended; !errors.Is(err, http.ErrServerClosed) {
		return err
	}
	return nil
}

// newServer returns the server for the connections of a [listener].
func newServer(opts Options) *http.Server {
	guard := access.NewGuard(opts.Names...)
	guard.Admit = admitRequest
	if opts.Users != nil {
		guard.Users = opts.Users
	}
	h := crashOnPanic(splitProtocols(guard.Handler(opts.Handler), opts.HTTP2))
	return &http.Server{
		Handler:           beginRequest(surviveHalfClose(applyDrain(h))),
		ConnState:         trackState,
		ConnContext:       withConnection,
		ReadHeaderTimeout: readHeaderTimeout,
		ReadTimeout:       web.BodyTimeout, // [web.BodyReader] extends it for large bodies.
		IdleTimeout:       idleTimeout,
		MaxHeaderBytes:    maxHeaderBytes,

		DisableGeneralOptionsHandler: true, // It would bypass all steps.
	}
}

// shutdown stops both servers at the same time, and closes the connections that are left after grace. h2 may be nil.
func shutdown(srv *http.Server, h2 HTTP2, grace time.Duration) {
	ctx, cancel := context.WithTimeout(context.Background(), grace)
	defer cancel()
	if h2 != nil {
		ended := make(chan struct{})
		go func() {
			defer close(ended)
			h2.Shutdown(ctx)
		}()
		defer func() { <-ended }()
	}
	if srv.Shutdown(ctx) != nil {
		_ = srv.Close() // The grace period is over.
	}
}

// crashOnPanic makes a panic in h end the process. Package net/http would recover it, and the process would go on with
// state that is only half changed. [http.ErrAbortHandler] keeps its usual meaning.
func crashOnPanic(h http.Handler) http.Handler {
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
			// Package net/http cannot recover a panic in another goroutine. This one waits for the crash.
			go panic(fmt.Sprintf("%v\n\n%s", v, stack))
			select {}
		}()
		h.ServeHTTP(w, r)
	})
}
