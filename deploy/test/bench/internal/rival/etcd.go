package rival

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"path/filepath"
	"strconv"
	"strings"
	"sync/atomic"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/deploy/test/bench/internal/call"
	"understudy.example/deploy/test/bench/internal/rawhttp"
	"understudy.example/pkg/transport/wire"
)

const etcdMembers = 3

// fastEtcdFlags holds the lowest timeouts that etcd accepts and documents for this kind of network.
var fastEtcdFlags = []string{"--heartbeat-interval", "10", "--election-timeout", "100"}

// etcd is an etcd cluster, accessed through its JSON gateway.
type etcd struct {
	processes
	clients []string // client addresses
	opened  atomic.Int64
}

func startEtcd(ctx context.Context, dir string, flags ...string) (*etcd, error) {
	path, err := findBinary("etcd", "etcd-server")
	if err != nil {
		return nil, err
	}
	addresses, err := cluster.FreeAddresses(ctx, 2*etcdMembers)
	if err != nil {
		return nil, err
	}
	e := &etcd{processes: newProcesses(), clients: addresses[:etcdMembers]}
	peers := addresses[etcdMembers:]
	var members []string
	for i, p := range peers {
		members = append(members, memberName(i)+"=http://"+p)
	}
	for i := range etcdMembers {
		name, clientURL, peer := memberName(i), "http://"+e.clients[i], "http://"+peers[i]
		e.add(name, dir, path, append([]string{
			"--name", name, "--data-dir", filepath.Join(dir, name), "--log-level", "error",
			"--listen-client-urls", clientURL, "--advertise-client-urls", clientURL,
			"--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer,
			"--initial-cluster", strings.Join(members, ","), "--initial-cluster-state", "new",
		}, flags...)...)
	}
	return e, e.startAll()
}

func memberName(i int) string { return "etcd" + strconv.Itoa(i+1) }

// status is a member's status response. 64-bit integers are encoded as strings.
type status struct {
	Header struct {
		Member string `json:"member_id"`
	} `json:"header"`
	Leader  string `json:"leader"`
	Term    string `json:"raftTerm"`
	Applied string `json:"raftAppliedIndex"`
}

// post calls a member's JSON gateway.
func post(ctx context.Context, address, path string, in, out any) error {
	conn, err := rawhttp.Dial(ctx, address)
	if err != nil {
		return err
	}
	defer conn.Close()
	body, err := json.Marshal(in)
	if err != nil {
		return err
	}
	res, err := conn.Do(rawhttp.Request{Method: http.MethodPost, Path: path, Body: body}, requestTimeout)
	if err != nil {
		return err
	}
	if res.Status != http.StatusOK {
		return fmt.Errorf("%s %s returned %d: %s", address, path, res.Status, res.Body)
	}
	return json.Unmarshal(res.Body, out)
}

// Primary returns the member that claims leadership in the highest term.
func (e *etcd) Primary(ctx context.Context) (name, address string, err error) {
	latest := -1
	for i, client := range e.clients {
		var s status
		if err := post(ctx, client, "/v3/maintenance/status", struct{}{}, &s); err != nil || s.Leader != s.Header.Member {
			continue
		}
		if term, err := strconv.Atoi(s.Term); err == nil && term > latest {
			latest, name, address = term, memberName(i), client
		}
	}
	if latest < 0 {
		return "", "", errors.New("no member claims leadership")
	}
	return name, address, nil
}

// WaitReady waits until all members agree on the leader.
func (e *etcd) WaitReady(ctx context.Context) error {
	return await(ctx, func(ctx context.Context) error {
		leaders := map[string]bool{}
		for _, client := range e.clients {
			var s status
			if err := post(ctx, client, "/v3/maintenance/status", struct{}{}, &s); err != nil {
				return err
			}
			leaders[s.Leader] = true
		}
		if len(leaders) != 1 || leaders[""] || leaders["0"] {
			return errors.New("the members do not agree on a leader")
		}
		return nil
	})
}

// pair is a key and its value, both base64-encoded in JSON.
type pair struct {
	Key   []byte `json:"key"`
	Value []byte `json:"value,omitempty"`
}

// keyRange is the key range [Key, End).
type keyRange struct {
	Key []byte `json:"key"`
	End []byte `json:"range_end,omitempty"`
}

// rangeResponse is the response to a range request.
type rangeResponse struct {
	Pairs []pair `json:"kvs"`
}

// Items reads the keys with the given prefix linearizably.
func (e *etcd) Items(ctx context.Context, prefix string) ([]wire.Item, error) {
	_, address, err := e.Primary(ctx)
	if err != nil {
		return nil, err
	}
	end := []byte(prefix)
	end[len(end)-1]++
	var res rangeResponse
	if err := post(ctx, address, "/v3/kv/range", keyRange{[]byte(prefix), end}, &res); err != nil {
		return nil, err
	}
	values := map[string]string{}
	for _, p := range res.Pairs {
		values[string(p.Key)] = string(p.Value)
	}
	return items(values), nil
}

// Remove deletes the range from the first key through the last.
func (e *etcd) Remove(ctx context.Context, keys []string) error {
	if len(keys) == 0 {
		return nil
	}
	_, address, err := e.Primary(ctx)
	if err != nil {
		return err
	}
	return post(ctx, address, "/v3/kv/deleterange", keyRange{[]byte(keys[0]), []byte(keys[len(keys)-1] + "\x00")}, &struct{}{})
}

// Open returns a client that sticks to one member until a request fails. Clients are spread across the members.
func (e *etcd) Open() call.Caller { return &etcdCaller{etcd: e, member: int(e.opened.Add(1))} }

type etcdCaller struct {
	etcd   *etcd
	member int
	conn   *rawhttp.Client // nil if not connected
}

// Close closes the connection; the next request goes to the next member.
func (c *etcdCaller) Close() {
	if c.conn != nil {
		_ = c.conn.Close()
		c.conn = nil
	}
	c.member++
}

// Call puts or gets a key.
func (c *etcdCaller) Call(ctx context.Context, req call.Request) call.Response {
	if c.conn == nil {
		dial, cancel := context.WithTimeout(ctx, requestTimeout)
		conn, err := rawhttp.Dial(dial, c.etcd.clients[c.member%etcdMembers])
		cancel()
		if err != nil {
			c.member++
			return call.Response{Code: call.NoConnection, Detail: err.Error()}
		}
		c.conn = conn
	}
	path, in := "/v3/kv/put", any(pair{[]byte(req.Key), req.Body})
	if req.Method == http.MethodGet {
		path, in = "/v3/kv/range", keyRange{Key: []byte(req.Key)}
	}
	body, err := json.Marshal(in)
	if err != nil {
		return call.Response{Code: call.NoConnection, Detail: err.Error()}
	}
	res, err := c.conn.Do(rawhttp.Request{Method: http.MethodPost, Path: path, Body: body}, requestTimeout)
	switch {
	case err != nil:
		c.Close()
		return call.Response{Code: call.NoResponse, Detail: err.Error(), MaybeApplied: true}
	case res.Status != http.StatusOK:
		resp := call.Response{
			Status: res.Status, Code: "http_" + strconv.Itoa(res.Status), Detail: string(res.Body), MaybeApplied: true,
		}
		c.Close()
		return resp
	case req.Method != http.MethodGet:
		return call.Response{Status: http.StatusOK, MaybeApplied: true}
	}
	return parseRange(res.Body)
}

// parseRange converts a single-key range response to a call.Response.
func parseRange(body []byte) call.Response {
	var res rangeResponse
	if err := json.Unmarshal(body, &res); err != nil {
		return call.Response{Code: call.NoResponse, Detail: "read response: " + err.Error()}
	}
	if len(res.Pairs) == 0 {
		return call.Response{Status: http.StatusNotFound, Code: "not_found"}
	}
	return call.Response{Status: http.StatusOK, Body: res.Pairs[0].Value}
}
