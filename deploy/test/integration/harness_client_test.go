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
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

// client sends the test's requests from a dedicated host.
type client struct {
	http     *http.Client
	monitors []string // addresses
	// aliases maps listen addresses to advertised addresses. It is set before the processes start.
	aliases map[string]string

	mu      sync.Mutex
	hosts   map[string]string // host of each process, if it differs from the process name
	pending map[*pending]bool // requests awaiting a response
}

// pending is an in-flight request.
type pending struct {
	method, url string
	began       time.Time
}

func newClient(dial secure.Dial) *client {
	return &client{hosts: map[string]string{}, pending: map[*pending]bool{}, http: &http.Client{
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
	maps.DeleteFunc(c.pending, func(p *pending, _ bool) bool { return strings.HasPrefix(p.url, name+":") })
}

// hasMoved reports whether move was ever called for name.
func (c *client) hasMoved(name string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.hosts[name] != ""
}

// at replaces the process name in a URL or address with its current host. Tests refer to processes by name, and only
// the client tracks their location.
func (c *client) at(url string) string {
	name, rest, _ := strings.Cut(url, ":")
	return c.host(name) + ":" + rest
}

// advertised returns the advertised address of the process that listens at address.
func (c *client) advertised(address string) string {
	return cmp.Or(c.aliases[c.at(address)], c.at(address))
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
	return web.ParseError(r.status, r.header, r.body).Code
}

// requestTimeout exceeds the cluster's request timeout, so that every request receives a response.
const requestTimeout = 15 * time.Second

func (c *client) send(method, url, body string, header ...string) response {
	return c.sendWithin(requestTimeout, method, url, body, header...)
}

func (c *client) sendWithin(limit time.Duration, method, url, body string, header ...string) response {
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	defer cancel()
	defer c.trackRequest(method, url)()
	req, err := http.NewRequestWithContext(ctx, method, "http://"+c.at(url), strings.NewReader(body))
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

// adminWithHang sends an admin request with a deadline, as package client does. It calls hang between reading the
// monitor's clock and sending the request, and times out after one second.
func (c *client) adminWithHang(hang func(), method, url, body string) response {
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, method, "http://"+c.at(url), strings.NewReader(body))
	if err == nil {
		err = web.SetDeadline(ctx, c.http, req)
	}
	hang()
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
	p := &pending{method: method, url: url, began: time.Now()}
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
func (c *client) pendingBefore(before time.Time) (all []pending) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for p := range c.pending {
		if p.began.Before(before) {
			all = append(all, *p)
		}
	}
	return all
}

// put writes a key through the monitor or node at the given address.
func (c *client) put(at, key, value string) response {
	return c.send(http.MethodPut, at+"/v1/kv/"+key, value)
}

func (c *client) get(at, key string) response {
	return c.send(http.MethodGet, at+"/v1/kv/"+key, "")
}

// state is a map's contents and revision.
type state struct {
	values   map[string]string
	revision string
}

// replica reads a node's local replica with stale consistency.
func (c *client) replica(name string) (state, error) {
	a := c.send(http.MethodGet, address(name)+"/v1/state", "", wire.HeaderConsistency, wire.Stale)
	if a.err != nil || a.code() != "" {
		return state{}, a.failure()
	}
	s := state{revision: a.header.Get(wire.HeaderRevision)}
	return s, json.Unmarshal(a.body, &s.values)
}

func (r response) failure() error {
	if r.err != nil {
		return r.err
	}
	return web.ParseError(r.status, r.header, r.body)
}

// cluster returns the cluster status from the first monitor that claims leadership, or the zero value if none does.
func (c *client) cluster() wire.Cluster {
	var out wire.Cluster
	for _, at := range c.monitors {
		out = c.clusterAt(at)
		if len(c.monitors) == 1 || slices.ContainsFunc(out.Monitors, func(m wire.MonitorStatus) bool { return m.Leader && m.Address == c.advertised(at) }) {
			return out
		}
	}
	return wire.Cluster{}
}

// clusterAt returns the cluster status from one monitor, or the zero value if it does not respond.
func (c *client) clusterAt(at string) wire.Cluster {
	var out wire.Cluster
	if a := c.sendWithin(100*time.Millisecond, http.MethodGet, at+"/v1/cluster", ""); a.code() == "" {
		_ = json.Unmarshal(a.body, &out) // on error, return the zero value
	}
	return out
}

// heartbeat probes a node for its current state.
func (c *client) heartbeat(name string) (wire.Heartbeat, error) {
	var hb wire.Heartbeat
	a := c.sendWithin(time.Second, http.MethodGet, address(name)+wire.PathProbe, "")
	if a.err != nil || a.code() != "" {
		return hb, a.failure()
	}
	return hb, json.Unmarshal(a.body, &hb)
}
