// Package uiproxy serves a cluster's web UI to a browser on the operator's machine. The browser uses plain HTTP on
// loopback and needs no certificate or password; the proxy forwards its requests with the command line's credentials.
//
// Start with proxy.go, which authorizes requests. forward.go sends them to the cluster, finder.go selects the monitor
// or node, and connections.go limits the number of connections.
//
// The package may import pkg and the CLI's other packages, except cli.
package uiproxy

import (
	"context"
	"crypto/rand"
	"crypto/subtle"
	"fmt"
	"io"
	stdlog "log"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"strings"
	"sync"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/webui"
)

// maxHeaderBytes limits request headers. It allows for the cookies of other local applications, which browsers send to
// every port.
const maxHeaderBytes = 64 << 10

// Options configures [Run]. All fields are required.
type Options struct {
	// Listener accepts the browser's connections. It must be on loopback. Run closes it.
	Listener net.Listener
	// Monitors lists the host:port of at least one monitor or node. The others are discovered from the cluster.
	Monitors []string
	// Transport makes authenticated requests to the cluster.
	Transport http.RoundTripper
	// Timeout bounds each search for a responsive monitor or node.
	Timeout time.Duration
	// Ready is called once with the web UI's URL, which includes the token. Run returns any error from it.
	Ready func(url string) error
	// Notify is called with a message when the backend changes or becomes unavailable.
	Notify func(string)
}

// proxy handles the browser's requests.
//
// It exposes the operator's permissions on a port that any local process, and any page in a local browser, can reach.
// The cluster cannot distinguish these from the command line, so the proxy performs all checks:
//
//   - Every path starts with a random per-process token. The web UI uses relative URLs, so all its requests include it.
//     A cookie would leak, because browsers send it to every port of 127.0.0.1, including other users' servers. Every
//     response forbids sending the URL as a Referer.
//   - Host must be a loopback address, on any port because ssh -L may remap it. The monitors' cross-origin check then
//     rejects changes requested by other sites. Both checks hold even if the token leaks.
//   - Only the requests and headers that the web UI needs are forwarded, so the token cannot be used to add a user,
//     reach member-only endpoints or spoof a sender.
//
// Static files are served from this binary. They therefore load while the cluster is unreachable, and an older monitor
// cannot supply a UI whose URLs omit the token.
type proxy struct {
	token   string
	guard   *access.Guard
	handler http.Handler // receives authorized requests, with the token still in the path
	conns   *connections
	finder  *finder
	cluster *http.Client
}

// Run serves the web UI until ctx is done, then returns nil. It fails only if [Options.Ready] or the listener fails,
// and keeps running while the cluster is unreachable.
func Run(ctx context.Context, o Options) error {
	defer o.Listener.Close()

	cluster := &http.Client{Transport: responseFilter{o.Transport}}
	p := &proxy{
		token:   rand.Text(),
		guard:   access.NewGuard(),
		conns:   new(connections),
		finder:  newFinder(cluster, o),
		cluster: cluster,
	}
	p.handler = http.StripPrefix("/"+p.token, p.newMux())

	var wg sync.WaitGroup
	defer wg.Wait()
	defer p.conns.wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	p.finder.update(ctx) // discover the other processes first, in case the monitor fails right after Ready
	if err := o.Ready("http://" + o.Listener.Addr().String() + "/" + p.token + "/"); err != nil {
		return err
	}

	server := &http.Server{
		Handler:        p,
		BaseContext:    func(net.Listener) context.Context { return ctx },
		ConnContext:    httpx.WithConn,
		ConnState:      p.conns.track,
		ReadTimeout:    httpx.BodyTimeout, // also bounds header reads and idle connections
		WriteTimeout:   httpx.ResponseTimeout,
		MaxHeaderBytes: maxHeaderBytes,
		ErrorLog:       stdlog.New(io.Discard, "", 0), // other processes must not write to the operator's terminal

		DisableGeneralOptionsHandler: true, // "OPTIONS *" would keep a connection open without the token
	}

	wg.Go(func() { p.finder.run(ctx) })
	wg.Go(func() {
		<-ctx.Done()
		_ = server.Close() // only the listener can fail to close, and it is not reused
	})

	err := server.Serve(o.Listener)
	if ctx.Err() != nil {
		return nil
	}
	return fmt.Errorf("accept web UI connections: %w", err)
}

// newMux routes all requests that the web UI makes. Any new cluster endpoint that the UI uses must be added here.
func (p *proxy) newMux() http.Handler {
	// The web UI sets admin request deadlines on this clock, and httpx.Forward translates them to the receiver's.
	// Exposing the receiver's clock would not work, because the request and the clock query may go to different
	// processes.
	clock := httpx.NewClock(zerolog.Nop())
	guarded := clock.Guard(http.HandlerFunc(p.serveWrite))

	mux := http.NewServeMux()
	mux.HandleFunc("GET /{$}", webui.ServeIndex)
	mux.HandleFunc("GET /page/", webui.ServeFile)
	mux.Handle("GET "+wire.PathClock, clock)

	mux.HandleFunc("GET "+wire.PathEvents, p.serveEvents)
	mux.HandleFunc("GET "+webui.PathView, p.serveRead)
	mux.HandleFunc("GET "+webui.PathData, p.serveRead)
	mux.HandleFunc("GET /v1/maps/{map}/kv/{key...}", p.serveRead)

	mux.HandleFunc("PUT /v1/maps/{map}/kv/{key...}", p.serveWrite)
	mux.HandleFunc("DELETE /v1/maps/{map}/kv/{key...}", p.serveWrite)

	mux.Handle("POST /v1/switchover", guarded)
	mux.Handle("PUT /v1/nodes/{name}/maintenance", guarded)
	mux.Handle("POST /v1/nodes/{name}/kill", guarded)
	mux.Handle("POST /v1/nodes/{name}/freeze", guarded)

	mux.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
		httpx.WriteError(w, problem.Errorf(problem.Forbidden,
			"%s %s is not a web UI request: send it to a monitor", r.Method, r.URL.EscapedPath()))
	})
	return mux
}

// ServeHTTP implements [http.Handler].
func (p *proxy) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	h := w.Header()
	httpx.SetSecurityHeaders(h)
	h.Set("Referrer-Policy", "no-referrer")
	h.Set("Cross-Origin-Opener-Policy", "same-origin")
	h.Set("Cache-Control", "no-store")
	h.Set("Content-Security-Policy", "default-src 'none'; frame-ancestors 'none'") // static files set their own
	if err := p.check(r); err != nil {
		h.Set("Connection", "close")
		httpx.WriteError(w, err)
		return
	}
	p.conns.trust(httpx.ConnFromContext(r.Context()))
	if r.URL.Path == "/"+p.token { // without the slash, relative URLs would lose the token
		http.Redirect(w, r, r.URL.Path+"/", http.StatusFound)
		return
	}
	p.handler.ServeHTTP(w, r)
}

// check rejects requests with a missing token or a non-loopback Host, and cross-site mutations.
func (p *proxy) check(r *http.Request) error {
	token, _, _ := strings.Cut(strings.TrimPrefix(r.URL.EscapedPath(), "/"), "/")
	if subtle.ConstantTimeCompare([]byte(token), []byte(p.token)) != 1 {
		return problem.Errorf(problem.Forbidden,
			"missing or expired token: open the full URL printed by understudy cluster ui")
	}
	host := (&url.URL{Host: r.Host}).Hostname()
	if ip, _ := netip.ParseAddr(host); !ip.IsLoopback() && !strings.EqualFold(host, "localhost") {
		return problem.Errorf(problem.Forbidden,
			"%q is not a loopback host: use 127.0.0.1 or localhost, with ssh -L from another machine", host)
	}
	return p.guard.Check(r)
}
