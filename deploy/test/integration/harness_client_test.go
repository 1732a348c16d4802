package integration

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
)

// client sends the test's requests from a dedicated host.
type client struct {
	http     *http.Client
	monitors []string // addresses
	// aliases maps listen addresses to advertised addresses. It is set before the processes start.
	aliases map[string]string

	mu      sync.Mutex
	hosts   map[string]string        // host of each process, if it differs from the process name
	pending map[*pendingRequest]bool // requests awaiting a response
}

// pendingRequest is an in-flight request.
type pendingRequest struct {
	method, url string
	startedAt   time.Time
}

func newClient(dial secure.Dial) *client {
	return &client{hosts: map[string]string{}, pending: map[*pendingRequest]bool{}, http: &http.Client{
		Transport:     &http.Transport{DialContext: dial, DisableCompression: true, MaxIdleConnsPerHost: 64},
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}}
}

func (c *client) close() { c.http.CloseIdleConnections() }

// host returns the host on which a node or monitor runs.
func (c *client) host(name string) string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return cmp.Or(c.hosts[name], name)
}

// move records that name now runs on host. It forgets requests pending at the previous host, which may be powered off.
func (c *client) move(name, host string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.hosts[name] = host
	maps.DeleteFunc(c.pending, func(p *pendingRequest, _ bool) bool { return strings.HasPrefix(p.url, name+":") })
}

// hasMoved reports whether move was ever called for name.
func (c *client) hasMoved(name string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.hosts[name] != ""
}

// resolve replaces the process name in a URL or address with its current host. Tests refer to processes by name, and
// only the client tracks their location.
func (c *client) resolve(url string) string {
	name, rest, _ := strings.Cut(url, ":")
	return c.host(name) + ":" + rest
}

// advertised returns the advertised address of the process that listens at address.
func (c *client) advertised(address string) string {
	return cmp.Or(c.aliases[c.resolve(address)], c.resolve(address))
}

// response is an HTTP response, or the error if none was received.
type response struct {
	status int
	header http.Header
	body   []byte
	err    error
}

// noResponse is the pseudo error code for a request that received no response.
const noResponse problem.Code = "none"

// code returns the error code, or "" on success.
func (r response) code() problem.Code {
	switch {
	case r.err != nil:
		return noResponse
	case r.status < http.StatusMultipleChoices:
		return ""
	}
	return httpx.ParseError(r.status, r.header, r.body).Code
}

// requestTimeout exceeds the cluster's request timeout, so that every request receives a response.
const requestTimeout = 15 * time.Second

func (c *client) send(method, url, body string, header ...string) response {
	return c.sendWithin(requestTimeout, method, url, body, header...)
}

func (c *client) sendWithin(timeout time.Duration, method, url, body string, header ...string) response {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	defer c.trackRequest(method, url)()
	req, err := http.NewRequestWithContext(ctx, method, "http://"+c.resolve(url), strings.NewReader(body))
	if err != nil {
		return response{err: err}
	}
	for i := 0; i+1 < len(header); i += 2 {
		req.Header.Set(header[i], header[i+1])
	}
	res, err := c.http.Do(req)
	if err != nil {
		return response{err: err}
	}
	defer res.Body.Close()
	text, err := io.ReadAll(res.Body)
	return response{status: res.StatusCode, header: res.Header, body: text, err: err}
}

// adminWithStall sends an admin request with a deadline, as package client does. It calls stall between reading the
// monitor's clock and sending the request, and times out after one second.
func (c *client) adminWithStall(stall func(), method, url, body string) response {
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, method, "http://"+c.resolve(url), strings.NewReader(body))
	if err == nil {
		err = httpx.SetDeadline(ctx, c.http, req)
	}
	stall()
	if err != nil {
		return response{err: err}
	}
	res, err := c.http.Do(req)
	if err != nil {
		return response{err: err}
	}
	return response{status: res.StatusCode, header: res.Header, err: res.Body.Close()}
}

// trackRequest marks a request as pending until the returned function is called.
func (c *client) trackRequest(method, url string) (responded func()) {
	p := &pendingRequest{method: method, url: url, startedAt: time.Now()}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.pending[p] = true
	return func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		delete(c.pending, p)
	}
}

// pendingBefore returns the pending requests that were sent before the given time.
func (c *client) pendingBefore(before time.Time) (all []pendingRequest) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for p := range c.pending {
		if p.startedAt.Before(before) {
			all = append(all, *p)
		}
	}
	return all
}

// put writes a key through the monitor or node at the given address.
func (c *client) put(addr, key, value string) response {
	return c.send(http.MethodPut, addr+"/v1/kv/"+key, value)
}

func (c *client) get(addr, key string) response {
	return c.send(http.MethodGet, addr+"/v1/kv/"+key, "")
}

// state is a map's contents and revision.
type state struct {
	values   map[string]string
	revision string
}

// replica reads a node's local replica with stale consistency.
func (c *client) replica(name string) (state, error) {
	resp := c.send(http.MethodGet, address(name)+"/v1/state", "", wire.HeaderConsistency, wire.Stale)
	if resp.err != nil || resp.code() != "" {
		return state{}, resp.failure()
	}
	s := state{revision: resp.header.Get(wire.HeaderRevision)}
	return s, json.Unmarshal(resp.body, &s.values)
}

func (r response) failure() error {
	if r.err != nil {
		return r.err
	}
	return httpx.ParseError(r.status, r.header, r.body)
}

// cluster returns the cluster status from the first monitor that claims leadership, or the zero value if none does.
func (c *client) cluster() wire.Cluster {
	var out wire.Cluster
	for _, addr := range c.monitors {
		out = c.clusterAt(addr)
		if len(c.monitors) == 1 || slices.ContainsFunc(out.Monitors, func(m wire.MonitorStatus) bool { return m.Leader && m.Address == c.advertised(addr) }) {
			return out
		}
	}
	return wire.Cluster{}
}

// clusterAt returns the cluster status from one monitor, or the zero value if it does not respond.
func (c *client) clusterAt(addr string) wire.Cluster {
	var out wire.Cluster
	if resp := c.sendWithin(100*time.Millisecond, http.MethodGet, addr+"/v1/status", ""); resp.code() == "" {
		_ = json.Unmarshal(resp.body, &out) // on error, return the zero value
	}
	return out
}

// heartbeat probes a node for its current state.
func (c *client) heartbeat(name string) (wire.Heartbeat, error) {
	var hb wire.Heartbeat
	resp := c.sendWithin(time.Second, http.MethodGet, address(name)+wire.PathProbe, "")
	if resp.err != nil || resp.code() != "" {
		return hb, resp.failure()
	}
	return hb, json.Unmarshal(resp.body, &hb)
}
