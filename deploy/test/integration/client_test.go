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

// client sends the tests' own requests from a host of its own.
type client struct {
	http     *http.Client
	monitors []string // addresses
	// aliases has the addresses that processes advertise, by those at which they listen. It is set before they start.
	aliases map[string]string

	mu      sync.Mutex
	hosts   map[string]string // where a name runs, if not on the host of that name
	pending map[*pending]bool // the requests that are not answered yet
}

// pending is a request that is under way.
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

// host returns the host that a node or a monitor runs on.
func (c *client) host(name string) string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return cmp.Or(c.hosts[name], name)
}

// move notes where a name runs from now on. The machine that it ran on may be off: what was
// sent there need not be answered.
func (c *client) move(name, host string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.hosts[name] = host
	maps.DeleteFunc(c.pending, func(p *pending, _ bool) bool { return strings.HasPrefix(p.url, name+":") })
}

// hasMoved reports whether move was ever called for a name.
func (c *client) hasMoved(name string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.hosts[name] != ""
}

// at returns a URL or an address with the host that its name runs on. Tests name
// processes; only this client knows where they are.
func (c *client) at(url string) string {
	name, rest, _ := strings.Cut(url, ":")
	return c.host(name) + ":" + rest
}

// advertised returns the address at which other processes know the one at an address.
func (c *client) advertised(address string) string {
	return cmp.Or(c.aliases[c.at(address)], c.at(address))
}

// response is what came back, or the error that stands for no answer.
type response struct {
	status int
	header http.Header
	body   []byte
	err    error
}

// noResponse stands for the code of an answer that did not come.
const noResponse problem.Code = "none"

// code returns the problem's code, "" for a success.
func (a response) code() problem.Code {
	switch {
	case a.err != nil:
		return noResponse
	case a.status < http.StatusMultipleChoices:
		return ""
	}
	return web.ParseError(a.status, a.header, a.body).Code
}

// requestTimeout is longer than the hold: every request is answered.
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

// adminWithHang gives a monitor an order as package client does, with a deadline. Between
// the monitor's clock and the order itself, hang is called. The sender gives up after a
// second.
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

// trackRequest notes that a request is under way, until the returned function is called.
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

// pendingBefore returns the requests that were sent before a moment and are not answered.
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

// put writes a key through an address, the monitor's or a node's.
func (c *client) put(at, key, value string) response {
	return c.send(http.MethodPut, at+"/v1/kv/"+key, value)
}

func (c *client) get(at, key string) response {
	return c.send(http.MethodGet, at+"/v1/kv/"+key, "")
}

// state is a whole map and its revision.
type state struct {
	values   map[string]string
	revision string
}

// replica reads a node's own copy, as it is.
func (c *client) replica(name string) (state, error) {
	a := c.send(http.MethodGet, address(name)+"/v1/state", "", wire.HeaderConsistency, wire.Stale)
	if a.err != nil || a.code() != "" {
		return state{}, a.failure()
	}
	s := state{revision: a.header.Get(wire.HeaderRevision)}
	return s, json.Unmarshal(a.body, &s.values)
}

func (a response) failure() error {
	if a.err != nil {
		return a.err
	}
	return web.ParseError(a.status, a.header, a.body)
}

// cluster asks the monitors for the cluster, until one names itself the leader; the
// zero value if none does.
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

// clusterAt asks one monitor for the cluster; the zero value if it does not answer.
func (c *client) clusterAt(at string) wire.Cluster {
	var out wire.Cluster
	if a := c.sendWithin(100*time.Millisecond, http.MethodGet, at+"/v1/cluster", ""); a.code() == "" {
		_ = json.Unmarshal(a.body, &out) // the zero value is an answer as well
	}
	return out
}

// heartbeat asks a node what it is.
func (c *client) heartbeat(name string) (wire.Heartbeat, error) {
	var hb wire.Heartbeat
	a := c.sendWithin(time.Second, http.MethodGet, address(name)+wire.PathProbe, "")
	if a.err != nil || a.code() != "" {
		return hb, a.failure()
	}
	return hb, json.Unmarshal(a.body, &hb)
}
