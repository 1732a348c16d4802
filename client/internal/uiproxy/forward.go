package uiproxy

import (
	"context"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/web"
)

const (
	// maxAttempts is how often a request is tried. Two would not be enough: the search that ends after the first
	// failure may have begun before it, and may name the same process again.
	maxAttempts = 3
	// requestTimeout bounds a request with all its attempts, except a stream of events. The page gives up sooner.
	requestTimeout = time.Minute
)

// Only these header fields pass the proxy. The cluster must not get a sender, a login or an upgrade that the browser
// names. The browser must not get a cookie, a redirection, or a demand for a password that would not be used.
var (
	requestFields  = []string{"Content-Type", "If-Match", "If-None-Match", "Prefer", web.HeaderLastEventID}
	responseFields = []string{"Content-Type", "Content-Length", "Etag"}
)

// keepOnly deletes all fields from h that are not among names.
func keepOnly(h http.Header, names []string) {
	maps.DeleteFunc(h, func(name string, _ []string) bool { return !slices.Contains(names, name) })
}

// responseFilter leaves only the [responseFields] in the answers of a transport.
type responseFilter struct{ next http.RoundTripper }

// RoundTrip implements [http.RoundTripper].
func (a responseFilter) RoundTrip(r *http.Request) (*http.Response, error) {
	res, err := a.next.RoundTrip(r)
	if err == nil {
		keepOnly(res.Header, responseFields)
	}
	return res, err
}

// serveEvents forwards the stream of events. It breaks off when the finder chooses another process. The page then
// connects again, and asks for the events after the last one that it has.
func (p *proxy) serveEvents(w http.ResponseWriter, r *http.Request) {
	p.forward(r.Context(), w, r, nil)
}

func (p *proxy) serveRead(w http.ResponseWriter, r *http.Request) {
	ctx, cancel := context.WithTimeout(r.Context(), requestTimeout)
	defer cancel()
	p.forward(ctx, w, r, nil)
}

// serveWrite forwards an order, or a write of keys. Because the context has a deadline, [web.Forward] first asks the
// receiver for its clock. A process that has died or hangs does not answer that, so the write is not sent to it, and
// can go to another one.
func (p *proxy) serveWrite(w http.ResponseWriter, r *http.Request) {
	body, err := web.ReadBody(w, r, kv.MaxTxn, nil)
	if err != nil {
		web.WriteError(w, err)
		return
	}
	ctx, cancel := context.WithTimeout(r.Context(), requestTimeout)
	defer cancel()
	p.forward(ctx, w, r, body)
}

// forward sends a request to the current source, and after an error to the one that the finder chooses next. That is
// safe for orders too. If one may have arrived, [web.Forward] answers with outcome_unknown and returns no error.
func (p *proxy) forward(ctx context.Context, w http.ResponseWriter, r *http.Request, body []byte) {
	var err error
	from := p.finder.current()
	for attempt := range maxAttempts {
		if attempt > 0 || from.err != nil {
			from = p.finder.replacement(ctx, from)
		}
		err = from.err
		if err != nil {
			break
		}
		if err = p.forwardTo(ctx, w, r, body, from); err == nil {
			return
		}
	}
	// Nothing was carried out. The code unauthenticated would make the browser ask for a password.
	code := problem.NoLeader
	if problem.CodeOf(err) == problem.Unauthenticated {
		code = problem.Forbidden
	}
	web.WriteError(w, problem.Errorf(code, "%v", err))
}

// forwardTo makes one attempt. After an error, nothing has been written to w.
func (p *proxy) forwardTo(ctx context.Context, w http.ResponseWriter, r *http.Request, body []byte, to *source) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	// A read must not go on waiting for a process that hangs. A write does wait, because only that process can say
	// what has become of it.
	if r.Method == http.MethodGet || r.Method == http.MethodHead {
		defer context.AfterFunc(to.chosen, cancel)()
	}
	out := &http.Request{
		Method:        r.Method,
		URL:           &url.URL{Path: r.URL.Path, RawPath: r.URL.RawPath, RawQuery: r.URL.RawQuery},
		Header:        r.Header.Clone(),
		Body:          web.BufferedBody(body),
		ContentLength: int64(len(body)),
	}
	keepOnly(out.Header, requestFields)
	return web.Forward(p.cluster, w, out.WithContext(ctx), to.address, web.ClockTimeout)
}
