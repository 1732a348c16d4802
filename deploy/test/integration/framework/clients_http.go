package framework

import (
	"cmp"
	"context"
	"encoding/json"
	"io"
	"maps"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/webui"
)

// HTTPClient sends the test's requests from a dedicated host.
type HTTPClient struct {
	HTTP     *http.Client
	Monitors []string // addresses
	// Aliases maps listen addresses to advertised addresses. It is set before the processes start.
	Aliases map[string]string

	mu      sync.Mutex
	hosts   map[string]string        // host of each process, if it differs from the process name
	pending map[*PendingRequest]bool // requests awaiting a response
}

// PendingRequest is an in-flight request.
type PendingRequest struct {
	Method, URL string
	StartedAt   time.Time
}

// NewClient returns a client that connects with dial.
func NewClient(dial secure.Dial) *HTTPClient {
	return &HTTPClient{hosts: map[string]string{}, pending: map[*PendingRequest]bool{}, HTTP: &http.Client{
		Transport:     &http.Transport{DialContext: dial, DisableCompression: true, MaxIdleConnsPerHost: 64},
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}}
}

// Close closes the idle connections.
func (c *HTTPClient) Close() { c.HTTP.CloseIdleConnections() }

// Host returns the host on which a node or monitor runs.
func (c *HTTPClient) Host(name string) string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return cmp.Or(c.hosts[name], name)
}

// move records that name now runs on host. It forgets requests pending at the previous host, which may be powered off.
func (c *HTTPClient) move(name, host string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.hosts[name] = host
	maps.DeleteFunc(c.pending, func(p *PendingRequest, _ bool) bool { return strings.HasPrefix(p.URL, name+":") })
}

// hasMoved reports whether move was ever called for name.
func (c *HTTPClient) hasMoved(name string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.hosts[name] != ""
}

// Resolve replaces the process name in a URL or address with its current host. Tests refer to processes by name, and
// only the client tracks their location.
func (c *HTTPClient) Resolve(url string) string {
	name, rest, _ := strings.Cut(url, ":")
	return c.Host(name) + ":" + rest
}

// advertised returns the advertised address of the process that listens at address.
func (c *HTTPClient) advertised(address string) string {
	return cmp.Or(c.Aliases[c.Resolve(address)], c.Resolve(address))
}

// Response is an HTTP response, or the error if none was received.
type Response struct {
	Status int
	Header http.Header
	Body   []byte
	Err    error
}

// NoResponse is the pseudo error code for a request that received no response.
const NoResponse problem.Code = "none"

// Code returns the error code, or "" on success.
func (r Response) Code() problem.Code {
	switch {
	case r.Err != nil:
		return NoResponse
	case r.Status < http.StatusMultipleChoices:
		return ""
	}
	return httpx.ParseError(r.Status, r.Header, r.Body).Code
}

// RequestTimeout exceeds the cluster's request timeout, so that every request receives a response.
const RequestTimeout = 15 * time.Second

// Send sends a request to url, which has no scheme. header alternates names and values.
func (c *HTTPClient) Send(method, url, body string, header ...string) Response {
	return c.SendWithin(RequestTimeout, method, url, body, header...)
}

// SendWithin is like [HTTPClient.Send], with another timeout than [RequestTimeout].
func (c *HTTPClient) SendWithin(timeout time.Duration, method, url, body string, header ...string) Response {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	defer c.trackRequest(method, url)()
	req, err := http.NewRequestWithContext(ctx, method, "http://"+c.Resolve(url), strings.NewReader(body))
	if err != nil {
		return Response{Err: err}
	}
	for i := 0; i+1 < len(header); i += 2 {
		req.Header.Set(header[i], header[i+1])
	}
	res, err := c.HTTP.Do(req)
	if err != nil {
		return Response{Err: err}
	}
	defer res.Body.Close()
	text, err := io.ReadAll(res.Body)
	return Response{Status: res.StatusCode, Header: res.Header, Body: text, Err: err}
}

// AdminWithStall sends an admin request with a deadline, as package client does. It calls stall between reading the
// monitor's clock and sending the request, and times out after one second.
func (c *HTTPClient) AdminWithStall(stall func(), method, url, body string) Response {
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, method, "http://"+c.Resolve(url), strings.NewReader(body))
	if err == nil {
		err = httpx.SetDeadline(ctx, c.HTTP, req)
	}
	stall()
	if err != nil {
		return Response{Err: err}
	}
	res, err := c.HTTP.Do(req)
	if err != nil {
		return Response{Err: err}
	}
	return Response{Status: res.StatusCode, Header: res.Header, Err: res.Body.Close()}
}

// trackRequest marks a request as pending until the returned function is called.
func (c *HTTPClient) trackRequest(method, url string) (responded func()) {
	p := &PendingRequest{Method: method, URL: url, StartedAt: time.Now()}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.pending[p] = true
	return func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		delete(c.pending, p)
	}
}

// PendingBefore returns the pending requests that were sent before the given time.
func (c *HTTPClient) PendingBefore(before time.Time) (all []PendingRequest) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for p := range c.pending {
		if p.StartedAt.Before(before) {
			all = append(all, *p)
		}
	}
	return all
}

// Put writes a key through the monitor or node at the given address.
func (c *HTTPClient) Put(addr, key, value string) Response {
	return c.Send(http.MethodPut, addr+"/v1/kv/"+key, value)
}

// Get reads a key of the default map through addr.
func (c *HTTPClient) Get(addr, key string) Response {
	return c.Send(http.MethodGet, addr+"/v1/kv/"+key, "")
}

// State is a map's contents and revision.
type State struct {
	Values   map[string]string
	revision string
}

// Replica reads a node's local replica with stale consistency.
func (c *HTTPClient) Replica(name string) (State, error) {
	resp := c.Send(http.MethodGet, NodeAt(name)+"/v1/state", "", wire.HeaderConsistency, wire.Stale)
	if resp.Err != nil || resp.Code() != "" {
		return State{}, resp.Failure()
	}
	s := State{revision: resp.Header.Get(wire.HeaderRevision)}
	return s, json.Unmarshal(resp.Body, &s.Values)
}

// Failure returns the error of a request that has failed.
func (r Response) Failure() error {
	if r.Err != nil {
		return r.Err
	}
	return httpx.ParseError(r.Status, r.Header, r.Body)
}

// Cluster returns the cluster status from the first monitor that claims leadership, or the zero value if none does.
func (c *HTTPClient) Cluster() wire.Cluster {
	var out wire.Cluster
	for _, addr := range c.Monitors {
		out = c.ClusterAt(addr)
		if len(c.Monitors) == 1 || slices.ContainsFunc(out.Monitors, func(m wire.MonitorStatus) bool { return m.Leader && m.Address == c.advertised(addr) }) {
			return out
		}
	}
	return wire.Cluster{}
}

// ClusterAt returns the cluster status from one monitor, or the zero value if it does not respond.
func (c *HTTPClient) ClusterAt(addr string) wire.Cluster {
	var out wire.Cluster
	if resp := c.SendWithin(100*time.Millisecond, http.MethodGet, addr+"/v1/status", ""); resp.Code() == "" {
		_ = json.Unmarshal(resp.Body, &out) // on error, return the zero value
	}
	return out
}

// Heartbeat probes a node for its current state.
func (c *HTTPClient) Heartbeat(name string) (wire.Heartbeat, error) {
	var hb wire.Heartbeat
	resp := c.SendWithin(time.Second, http.MethodGet, NodeAt(name)+wire.PathProbe, "")
	if resp.Err != nil || resp.Code() != "" {
		return hb, resp.Failure()
	}
	return hb, json.Unmarshal(resp.Body, &hb)
}

// WebUIStatus fetches the data that a process's web UI displays.
func (c *HTTPClient) WebUIStatus(addr string) (v webui.View, ok bool) {
	resp := c.SendWithin(time.Second, http.MethodGet, addr+webui.PathView, "")
	return v, resp.Err == nil && resp.Code() == "" && json.Unmarshal(resp.Body, &v) == nil
}
