// Package uiproxy shows the page of a cluster to a browser on the operator's machine. The browser speaks plain HTTP
// on loopback, and needs neither a certificate nor a password. The proxy forwards the page's requests with the login of
// the command line.
//
// Read proxy.go first: it decides which requests are accepted. forward.go sends them to the cluster, finder.go
// chooses the monitor or node that gets them, and connections.go bounds the connections to the port.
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
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/webui"
)

// maxHeaderBytes bounds the header of a request. It leaves room for the cookies of other programs on this machine,
// which a browser sends to every port.
const maxHeaderBytes = 64 << 10

// Options configures [Run]. All fields are required.
type Options struct {
	// Listener accepts the browser's connections. It must be on loopback. Run closes it.
	Listener net.Listener
	// Monitors has the host:port of at least one monitor or node. The proxy learns the others from the cluster.
	Monitors []string
	// Transport reaches the cluster, and logs in.
	Transport http.RoundTripper
	// Timeout bounds each search for a monitor or node that answers.
	Timeout time.Duration
	// Ready is called once with the URL of the page, which has the token. If it returns an error, Run returns that.
	Ready func(url string) error
	// Notify is called with a sentence when the page begins to come from another process, or from none.
	Notify func(string)
}

// proxy answers the requests of the browser.
//
// It offers the operator's rights on a port that every local program and every web page in a local browser can reach.
// The cluster cannot tell these apart from the command line, so all checks are here:
//
//   - Every path begins with a random token, which lasts as long as the process. The page uses relative URLs, so each
//     of its requests has the token. A cookie would not do: browsers send it to all ports of 127.0.0.1, also to the
//     servers of other users. Every answer forbids the browser to put the URL into a Referer.
//   - Host must be loopback, with any port, because ssh -L may change the port. The check of a monitor's own port then
//     refuses changes that pages of other sites ask for. Both checks hold even if the token has become known.
//   - Only the requests that the page makes are forwarded, with only the header fields that it needs. So the token
//     cannot add a user, reach a path of the members, or name another sender.
//
// The files of the page come from this program. So they load while the cluster does not answer, and a monitor of an
// older release cannot send a page whose URLs lack the token.
type proxy struct {
	token   string
	guard   *access.Guard
	handler http.Handler // It gets the requests that have passed the checks, with the token still in their path.
	conns   *connections
	finder  *finder
	cluster *http.Client
}

// Run serves the page until ctx ends, and then returns nil. It fails only if [Options.Ready] or the listener does, and
// goes on while the cluster does not answer.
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

	var running sync.WaitGroup
	defer running.Wait()
	defer p.conns.wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	p.finder.update(ctx) // A monitor that fails right after Ready must have named the other processes already.
	if err := o.Ready("http://" + o.Listener.Addr().String() + "/" + p.token + "/"); err != nil {
		return err
	}
	server := &http.Server{
		Handler:        p,
		BaseContext:    func(net.Listener) context.Context { return ctx },
		ConnContext:    web.WithConn,
		ConnState:      p.conns.track,
		ReadTimeout:    web.BodyTimeout, // It also bounds the header, and the wait for the next request.
		WriteTimeout:   web.ResponseTimeout,
		MaxHeaderBytes: maxHeaderBytes,
		ErrorLog:       stdlog.New(io.Discard, "", 0), // Other programs must not write to the operator's terminal.

		DisableGeneralOptionsHandler: true, // "OPTIONS *" would keep its connection without the token.
	}
	running.Go(func() { p.finder.run(ctx) })
	running.Go(func() {
		<-ctx.Done()
		_ = server.Close() // Only the listener can fail to close, and it is not used again.
	})
	err := server.Serve(o.Listener)
	if ctx.Err() != nil {
		return nil
	}
	return fmt.Errorf("accept web UI connections: %w", err)
}

// newMux returns the handler for all requests that the page makes. If the page begins to use another path of the
// cluster, that path needs a line here.
func (p *proxy) newMux() http.Handler {
	// The page gives an order a deadline on this clock, and web.Forward moves it to the clock of the receiver. The
	// receiver's own clock would not do, because the order may go to another process than the question for the time.
	clock := web.NewClock(zerolog.Nop())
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
	mux.HandleFunc("PATCH /v1/maps/{map}/state", p.serveWrite)

	mux.Handle("POST /v1/switchover", guarded)
	mux.Handle("PUT /v1/nodes/{name}/maintenance", guarded)
	mux.Handle("POST /v1/nodes/{name}/kill", guarded)
	mux.Handle("POST /v1/nodes/{name}/freeze", guarded)

	mux.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
		web.WriteError(w, problem.Errorf(problem.Forbidden,
			"%s %s is not a web UI request: send it to a monitor", r.Method, r.URL.EscapedPath()))
	})
	return mux
}

// ServeHTTP implements [http.Handler].
func (p *proxy) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	h := w.Header()
	web.SetSecurityHeaders(h)
	h.Set("Referrer-Policy", "no-referrer")
	h.Set("Cross-Origin-Opener-Policy", "same-origin")
	h.Set("Cache-Control", "no-store")
	h.Set("Content-Security-Policy", "default-src 'none'; frame-ancestors 'none'") // The page's files set their own.
	if err := p.check(r); err != nil {
		h.Set("Connection", "close")
		web.WriteError(w, err)
		return
	}
	p.conns.trust(web.ConnOf(r.Context()))
	if r.URL.Path == "/"+p.token { // Without the slash, the page's relative URLs would lose the token.
		http.Redirect(w, r, r.URL.Path+"/", http.StatusFound)
		return
	}
	p.handler.ServeHTTP(w, r)
}

// check refuses a request that lacks the token, is for another host than loopback, or is a change that a page of
// another site asks for.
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
