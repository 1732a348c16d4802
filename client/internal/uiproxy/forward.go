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
	"understudy.example/pkg/transport/httpx"
)

const (
	// maxAttempts is the number of attempts per request. Two would not suffice: the search that completes after the
	// first failure may have started before it and may select the same process.
	maxAttempts = 3
	// requestTimeout bounds a request including retries, except for event streams. The web UI times out sooner.
	requestTimeout = time.Minute
)

// Allowlists of forwarded headers. The cluster must not receive a sender identity, credentials or a protocol upgrade
// from the browser. The browser must not receive cookies, redirects, or a challenge for a password that would be
// ignored.
var (
	requestHeaders  = []string{"Content-Type", "If-Match", "If-None-Match", httpx.HeaderLastEventID}
	responseHeaders = []string{"Content-Type", "Content-Length", "Etag"}
)

// filterHeaders deletes all headers from h that are not in names.
func filterHeaders(h http.Header, names []string) {
	maps.DeleteFunc(h, func(name string, _ []string) bool { return !slices.Contains(names, name) })
}

// responseFilter is a transport that strips response headers not in [responseHeaders].
type responseFilter struct{ next http.RoundTripper }

// RoundTrip implements [http.RoundTripper].
func (f responseFilter) RoundTrip(r *http.Request) (*http.Response, error) {
	res, err := f.next.RoundTrip(r)
	if err == nil {
		filterHeaders(res.Header, responseHeaders)
	}
	return res, err
}

// serveEvents proxies the event stream, and aborts it when the finder switches sources. The web UI then reconnects and
// resumes from its last event.
func (p *proxy) serveEvents(w http.ResponseWriter, r *http.Request) {
	p.forward(r.Context(), w, r, nil)
}

func (p *proxy) serveRead(w http.ResponseWriter, r *http.Request) {
	ctx, cancel := context.WithTimeout(r.Context(), requestTimeout)
	defer cancel()
	p.forward(ctx, w, r, nil)
}

// serveWrite proxies an admin request or a key write. Because the context has a deadline, [httpx.Forward] first queries
// the receiver's clock. A dead or hung process fails that query, so the write is never sent to it and can be retried
// elsewhere.
func (p *proxy) serveWrite(w http.ResponseWriter, r *http.Request) {
	body, err := httpx.ReadBody(w, r, kv.MaxTxn, nil)
	if err != nil {
		httpx.WriteError(w, err)
		return
	}
	ctx, cancel := context.WithTimeout(r.Context(), requestTimeout)
	defer cancel()
	p.forward(ctx, w, r, body)
}

// forward sends a request to the current source and, on error, to the finder's next choice. This is safe even for admin
// requests: if one may have been delivered, [httpx.Forward] responds with outcome_unknown and returns nil.
func (p *proxy) forward(ctx context.Context, w http.ResponseWriter, r *http.Request, body []byte) {
	var err error
	src := p.finder.current()
	for attempt := range maxAttempts {
		if attempt > 0 || src.err != nil {
			src = p.finder.replacement(ctx, src)
		}
		err = src.err
		if err != nil {
			break
		}
		if err = p.forwardTo(ctx, w, r, body, src); err == nil {
			return
		}
	}
	// Nothing was applied. Avoid the code unauthenticated, which would make the browser prompt for a password.
	code := problem.NoLeader
	if problem.CodeOf(err) == problem.Unauthenticated {
		code = problem.Forbidden
	}
	httpx.WriteError(w, problem.Errorf(code, "%v", err))
}

// forwardTo makes one attempt. If it returns an error, nothing has been written to w.
func (p *proxy) forwardTo(ctx context.Context, w http.ResponseWriter, r *http.Request, body []byte, src *source) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	// A read must not keep waiting for a hung process. A write must, because only that process knows its outcome.
	if r.Method == http.MethodGet || r.Method == http.MethodHead {
		defer context.AfterFunc(src.ctx, cancel)()
	}
	out := &http.Request{
		Method:        r.Method,
		URL:           &url.URL{Path: r.URL.Path, RawPath: r.URL.RawPath, RawQuery: r.URL.RawQuery},
		Header:        r.Header.Clone(),
		Body:          httpx.BufferedBody(body),
		ContentLength: int64(len(body)),
	}
	filterHeaders(out.Header, requestHeaders)
	return httpx.Forward(p.cluster, w, out.WithContext(ctx), src.address, httpx.ClockTimeout)
}
