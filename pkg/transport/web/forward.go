package web

import (
	"context"
	"errors"
	"io"
	stdlog "log"
	"net"
	"net/http"
	"net/http/httputil"
	"time"

	"understudy.example/pkg/problem"
)

const (
	// ForwardTimeout bounds the wait for the answer to a forwarded request. It is longer than an
	// order may take.
	ForwardTimeout = 12 * time.Second
	// clockTimeout bounds the question for the clock of the process that gets an order.
	clockTimeout = time.Second
)

// Forward sends a request on to the process at an address, which decides about it, and that
// process's answer to w. An order that came by [Clock.Guard] gets a deadline there too.
//
// After an error nothing was answered, and the request can be sent to another process. An order that
// the process may have received is answered with outcome_unknown instead.
func Forward(client *http.Client, w http.ResponseWriter, r *http.Request, address string) error {
	reads := r.Method == http.MethodGet || r.Method == http.MethodHead
	r = r.Clone(r.Context())
	r.URL.Scheme, r.URL.Host = "http", address
	if body, ok := r.Body.(whole); ok { // it is sent again if a kept connection turns out to be broken
		r.Body, r.GetBody = body.again(), func() (io.ReadCloser, error) { return body.again(), nil }
	}
	if !reads {
		_, order := r.Context().Deadline()
		ctx, cancel := context.WithTimeout(r.Context(), ForwardTimeout)
		defer cancel()
		r = r.WithContext(ctx)
		if order {
			ask, cancel := context.WithTimeout(ctx, clockTimeout)
			defer cancel()
			if err := SetDeadline(ask, client, r); err != nil {
				return err
			}
		}
	}
	var failed error
	proxy := httputil.ReverseProxy{
		Transport: client.Transport, ErrorLog: stdlog.New(io.Discard, "", 0), // of clients that are gone
		Rewrite: func(p *httputil.ProxyRequest) {
			for _, name := range []string{"Origin", "Authorization", "Cookie"} { // checked here already
				p.Out.Header.Del(name)
			}
		},
		ErrorHandler: func(_ http.ResponseWriter, _ *http.Request, err error) { failed = err },
	}
	proxy.ServeHTTP(bounded{w}, r)
	if dial, ok := errors.AsType[*net.OpError](failed); failed == nil || reads || ok && dial.Op == "dial" {
		return failed
	}
	WriteError(w, problem.Errorf(problem.OutcomeUnknown, "the connection to the monitor at %s broke before it answered: %v", address, failed))
	return nil
}

// bounded bounds each write to a client that may read nothing any more.
type bounded struct{ http.ResponseWriter }

// Write implements [io.Writer].
func (b bounded) Write(data []byte) (int, error) {
	return Answer(b.ResponseWriter, -1).Write(data)
}

// Unwrap is for [http.ResponseController].
func (b bounded) Unwrap() http.ResponseWriter { return b.ResponseWriter }
