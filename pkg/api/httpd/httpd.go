// Package httpd is the HTTP server of monitors, nodes and local proxies. It accepts, limits and drains connections, and
// delegates requests to a handler.
//
// Start with [Serve], which lists the middleware chain. listener.go charges each connection to its caller's account and
// evicts connections to admit new ones. requests.go charges requests, and connection.go enforces per-connection limits.
// protocols.go hands HTTP/2 and Redis connections to a [Protocol].
//
// The package may import the rest of pkg, except the library and the test helpers.
package httpd

import (
	"context"
	"errors"
	"fmt"
	stdlog "log"
	"net"
	"net/http"
	"runtime/debug"
	"sync"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/sys/logs"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/httpx"
)

const (
	readHeaderTimeout = 5 * time.Second
	idleTimeout       = 2 * time.Minute
	// maxHeaderBytes limits the size of a request's header. Package net/http allows an extra 4 KiB. A URL can hold
	// the longest key with every byte escaped, or three in base64. Headers are not charged to a quota, so allow no more.
	maxHeaderBytes = 32 << 10
	// maxHeaderFields limits the number of header fields. Thousands of short fields would take 20 times their size in
	// memory.
	maxHeaderFields = 100
)

// Options configures [Serve].
type Options struct {
	Handler http.Handler
	HTTP2   Protocol      // may be nil
	Redis   RedisProtocol // if nil, Redis clients get an error that names the local proxy
	// HostNames lists the process's host names, with optional ports. Package access rejects requests for any other host,
	// except IP addresses.
	HostNames []string
	AnyHost   bool          // see [access.Guard]
	Users     *access.Users // users who may authenticate; may be nil
	MustLogIn bool          // plaintext connections must authenticate too
	Ledger    *quota.Ledger // per-caller quotas; nil means unlimited
	// OnOverload, if not nil, is called for each client request rejected for exceeding its quota.
	OnOverload func(*http.Request)
	Log        zerolog.Logger
	// GracePeriod is how long in-flight requests may run after the context is done.
	GracePeriod time.Duration
}

// Serve serves HTTP on ln until ctx is done, then gives in-flight requests opts.GracePeriod to finish. It closes ln, and
// returns nil if it stopped because of ctx. Handlers must close hijacked connections themselves.
//
// A request passes through this chain:
//
//	beginRequest      sets common response headers and finally releases the request's charge
//	surviveHalfClose  keeps the request running if the client half-closes
//	crashOnPanic      turns a panic in a later step into a crash
//	splitProtocols    hands a connection to opts.HTTP2 or opts.Redis
//	access.Guard      authenticates and authorizes the caller
//	admitRequest      charges the connection and the request to the caller
//	opts.Handler      responds
func Serve(ctx context.Context, ln net.Listener, opts Options) error {
	// Request contexts must outlive ctx, because requests continue during the grace period.
	requests, cancelRequests := context.WithCancel(context.WithoutCancel(ctx))
	defer cancelRequests()
	conns := newListener(ln, opts)
	srv := newServer(opts)
	srv.BaseContext = func(net.Listener) context.Context { return requests }
	srv.ErrorLog = stdlog.New(logs.Writer{Log: opts.Log, Message: "http connection failed"}, "", 0)
	done := make(chan error, 1)
	go func() { done <- srv.Serve(conns) }() // Returns once shutdown is called below.
	select {
	case err := <-done:
		shutdown(srv, 0, opts.HTTP2, opts.Redis)
		return err
	case <-ctx.Done():
	}
	shutdown(srv, opts.GracePeriod, opts.HTTP2, opts.Redis)
	if err := <-done; !errors.Is(err, http.ErrServerClosed) {
		return err
	}
	return nil
}

// newServer returns the server for a [listener]'s connections.
func newServer(opts Options) *http.Server {
	guard := access.NewGuard(opts.HostNames...)
	guard.Admit = admitRequest
	guard.AnyHost = opts.AnyHost
	if opts.Users != nil {
		guard.Users = opts.Users
	}
	h := crashOnPanic(splitProtocols(guard.Handler(opts.Handler), opts.HTTP2, opts.Redis))
	return &http.Server{
		Handler:           beginRequest(surviveHalfClose(h)),
		ConnState:         trackState,
		ConnContext:       withConnection,
		ReadHeaderTimeout: readHeaderTimeout,
		ReadTimeout:       httpx.BodyTimeout, // [httpx.BodyReader] extends it for large bodies.
		IdleTimeout:       idleTimeout,
		MaxHeaderBytes:    maxHeaderBytes,
		// The factor of two lets admitRequest explain the limit to clients that only slightly exceed it.
		MaxHeaderValueCount: 2 * maxHeaderFields,

		DisableGeneralOptionsHandler: true, // It would bypass the middleware.
	}
}

// shutdown stops all servers concurrently and closes any connections that remain after grace. A protocol may be nil.
func shutdown(srv *http.Server, grace time.Duration, protocols ...Protocol) {
	ctx, cancel := context.WithTimeout(context.Background(), grace)
	defer cancel()

	var others sync.WaitGroup
	defer others.Wait()
	for _, protocol := range protocols {
		if protocol != nil {
			others.Go(func() { protocol.Shutdown(ctx) })
		}
	}

	if srv.Shutdown(ctx) != nil {
		_ = srv.Close() // The grace period has expired.
	}
}

// crashOnPanic makes a panic in h crash the process. Package net/http would recover it and leave the process running
// with partially updated state. [http.ErrAbortHandler] keeps its usual meaning.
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
			// Package net/http cannot recover a panic on another goroutine. Block here until the crash.
			go panic(fmt.Sprintf("%v\n\n%s", v, stack))
			select {}
		}()
		h.ServeHTTP(w, r)
	})
}
