package api

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"regexp"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/api/etcdapi"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/understudy"
	"understudy.example/pkg/understudy/understudytest"
)

// TestFakeCluster_MatchesRealCluster runs the same script against real daemons and package understudytest.
func TestFakeCluster_MatchesRealCluster(t *testing.T) {
	t.Parallel()
	var daemons, memory []string
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		lib := c.Clients.Library()
		defer lib.Close()
		daemons = (&script{t: t, faults: realFaults{c}, lib: lib, http: c.HTTP, address: framework.MonitorAddress}).run()
	})
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.Start(etcdapi.Listener(nil))
		defer c.Close()
		client := framework.NewClient(c.Options().Dial)
		defer client.Close()
		memory = (&script{t: t, faults: c, lib: c.Client(), http: client, address: c.Options().Monitors[0]}).run()
	})
	require.Equal(t, strings.Join(daemons, "\n"), strings.Join(memory, "\n"))
}

// scriptFaults is the fault injection API of [understudytest.Cluster].
type scriptFaults interface {
	Failover()
	Hang()
	LoseResponse()
	HangAfterWrite()
	Resume()
}

// realFaults implements scriptFaults with real daemons.
type realFaults struct{ *framework.Cluster }

func (r realFaults) Failover() {
	primary, standby := r.Roles()
	r.Nodes.Crash(primary)
	r.WaitInSync(standby)
}

func (r realFaults) Hang() {
	for _, name := range r.Nodes.Names() {
		r.Nodes.Crash(name)
	}
	time.Sleep(10 * time.Millisecond) // let the connections close
}

func (r realFaults) LoseResponse() {
	primary, _ := r.Roles()
	r.Net.Cut(primary, framework.LibraryHost)
	time.AfterFunc(50*time.Millisecond, func() {
		r.Net.Reset(primary, framework.LibraryHost)
		r.Net.Heal(primary, framework.LibraryHost)
	})
}

func (r realFaults) HangAfterWrite() {
	for _, name := range append(r.Nodes.Names(), framework.MonitorName) {
		r.Net.Cut(name, framework.LibraryHost)
	}
}

func (r realFaults) Resume() {
	r.Net.HealAll()
	for _, name := range r.Nodes.Names() {
		if !r.Nodes.ByName[name].Running() {
			r.Nodes.Start(name)
		}
	}
	r.WaitInSync(r.Nodes.Names()...)
}

// script runs a fixed sequence of requests and records every response.
type script struct {
	t          *testing.T
	faults     scriptFaults
	lib        *understudy.Client
	http       *framework.HTTPClient
	address    string
	transcript []string
}

func (s *script) run() []string {
	ctx, cancel := context.WithCancel(s.t.Context())
	var watched []string
	var wg sync.WaitGroup
	wg.Go(func() {
		for event, err := range s.lib.Watch(ctx, "", understudy.Since(1)) {
			for _, c := range event.Changes {
				watched = append(watched, fmt.Sprintf("watched at %s: %.20s=%.20q %t", event.Revision, c.Key, c.Value, c.Deleted))
			}
			if err != nil {
				watched = append(watched, fmt.Sprint("the watch was canceled by the script: ", ctx.Err() != nil))
			}
		}
	})
	s.data()
	s.limits()
	s.overHTTP()
	s.otherMaps()
	s.expiringKeys()
	s.withFaults()
	time.Sleep(time.Second)
	cancel()
	wg.Wait()
	s.history()
	return append(s.transcript, watched...)
}

// record records a result or an error.
func (s *script) record(result any, err error) {
	if err != nil {
		result = fmt.Sprintf("%s: %v", problem.CodeOf(err), err)
	}
	s.transcript = append(s.transcript, fmt.Sprintf("%+v", result))
}

// recordCode records only the error code, for errors whose text contains names, times or IDs.
func (s *script) recordCode(_ any, err error) { s.record("code "+problem.CodeOf(err), nil) }

func (s *script) put(key string, options ...understudy.PutOption) {
	s.record(s.lib.Put(s.t.Context(), key, []byte("of "+key), options...))
}

func (s *script) txn(t kv.Txn) {
	res, err := s.lib.Txn(s.t.Context(), t)
	s.record("transaction", err)
	if err == nil {
		s.record([]any{res.Revision, res.Succeeded, res.Replicas, res.Op(0).Count, len(res.Op(0).Entries)}, nil)
	}
}

// recordFirstEvent records the first event of a watch.
func (s *script) recordFirstEvent(lib *understudy.Client, options ...understudy.WatchOption) {
	for event, err := range lib.Watch(s.t.Context(), "a", options...) {
		s.record(event, err)
		return
	}
}

func (s *script) data() {
	ctx := s.t.Context()
	s.record(s.lib.Get(ctx, "a"))
	s.put("a", understudy.IfAbsent())
	s.put("a", understudy.IfAbsent())
	s.put("a", understudy.IfRevision(7))
	s.put("a", understudy.IfRevision(2))
	s.put("b", understudy.IdempotencyKey("once"))
	s.put("b", understudy.IdempotencyKey("once"))
	s.put("c", understudy.IdempotencyKey("once"))
	s.record(s.lib.Update(ctx, map[string]*string{"b": nil, "c": new("1"), "d": new("2")}))
	s.record("deleted", s.lib.Delete(ctx, "b"))
	for _, o := range []understudy.ReadOption{understudy.At(2), understudy.At(99), understudy.Stale(), understudy.Session(3), understudy.Session(99)} {
		s.record(s.lib.Get(ctx, "a", o))
	}
	page, next, err := s.lib.List(ctx, "", "a", 1)
	s.record([]any{page, next}, err)
	for range 2 {
		s.txn(kv.Txn{
			If:   []kv.Cond{kv.Exists("c"), kv.Absent("e")},
			Then: []kv.Op{{Kind: kv.OpDelete, Key: "c", Prev: true}, {Kind: kv.OpPut, Key: "e"}},
			Else: []kv.Op{{Kind: kv.OpRange, End: kv.NoEnd}},
		})
	}
	s.recordFirstEvent(s.lib)
	s.recordFirstEvent(s.lib, understudy.Since(99))
}

func (s *script) limits() {
	for above := range 2 {
		s.put(strings.Repeat("k", kv.MaxKey+above))
		s.record(s.lib.Put(s.t.Context(), "large", make([]byte, kv.MaxValue+above)))
	}
	state, err := s.lib.State(s.t.Context()) // spans several pages
	s.record([]int{len(state), len(state["large"])}, err)
	s.put("short", understudy.TTL(time.Millisecond))
	s.txn(kv.Txn{Then: []kv.Op{{Kind: kv.OpDelete, Key: "k", End: "m"}}})
}

// clusterSpecificFields matches the fields that differ between clusters.
var clusterSpecificFields = regexp.MustCompile(`"(cluster_id|member_id|raft_term)":"\d+"`)

func (s *script) send(method, path, body string, header ...string) {
	resp := s.http.Send(method, s.address+path, body, header...)
	s.record(fmt.Sprint(method, " ", path, ": ", resp.Status, " ", resp.Header.Get("ETag"), " ",
		clusterSpecificFields.ReplaceAllString(string(resp.Body), "")),
		resp.Err)
}

func (s *script) overHTTP() {
	s.send(http.MethodPut, "/v1/kv/h", "1", "If-None-Match", "*")
	s.send(http.MethodPut, "/v1/kv/h", "2", "If-None-Match", "*")
	s.send(http.MethodPatch, "/v1/state", `{"h":null,"i":"1"}`)
	s.send(http.MethodGet, "/v1/kv?limit=2", "")
	s.send(http.MethodGet, "/v1/state?from=standby", "")
	s.send(http.MethodGet, "/health", "")
	s.send(http.MethodGet, "/livez", "")
	s.send(http.MethodGet, "/readyz", "")
	s.send(http.MethodPost, "/v3/lease/grant", `{"ID":7,"TTL":60}`)
	s.send(http.MethodPost, "/v3/kv/put", `{"key":"ag==","lease":7}`)
	time.Sleep(1500 * time.Millisecond)
	s.send(http.MethodPost, "/v3/lease/timetolive", `{"ID":7,"keys":true}`)
	s.send(http.MethodPost, "/v3/lease/keepalive", `{"ID":7}`)
	s.send(http.MethodPost, "/v3/lease/leases", `{}`)
	s.send(http.MethodPost, "/v3/lease/revoke", `{"ID":7}`)
	s.send(http.MethodPost, "/v3/lease/revoke", `{"ID":7}`)
}

func (s *script) otherMaps() {
	ctx := s.t.Context()
	s.recordCode(s.lib.Map(ctx, "orders"))
	for _, name := range []string{"orders", "orders", "no name", "restore-progress"} {
		s.record(s.http.Send(http.MethodPost, s.address+"/v1/maps", `{"name":"`+name+`"}`).Status, nil)
	}
	orders, err := s.lib.Map(ctx, "orders")
	require.NoError(s.t, err)
	s.record(orders.Put(ctx, "a", []byte("order")))
	s.recordFirstEvent(orders)
	s.send(http.MethodGet, "/v1/maps/orders/state", "")
	s.send(http.MethodDelete, "/v1/maps/default?yes=default", "")
	s.send(http.MethodDelete, "/v1/maps/orders", "")
	s.record(s.http.Send(http.MethodDelete, s.address+"/v1/maps/orders?yes=orders", "").Status, nil)
	time.Sleep(time.Second)
	s.recordCode(orders.Get(ctx, "a"))
	s.send(http.MethodGet, "/v1/maps/orders/state", "")
}

// awaitExpiry records the time until key expires, rounded to seconds.
func (s *script) awaitExpiry(key string) {
	start := time.Now()
	s.record(s.lib.Get(s.t.Context(), key))
	for event, err := range s.lib.Watch(s.t.Context(), key, understudy.Since(s.lib.Revision())) {
		s.record([]any{event, time.Since(start).Round(time.Second)}, err)
		return
	}
}

func (s *script) expiringKeys() {
	s.put("session", understudy.TTL(2*time.Second))
	s.awaitExpiry("session")
	s.put("lock", understudy.TTL(2*time.Second), understudy.IfAbsent())
	s.awaitExpiry("lock")
	s.put("session", understudy.TTL(2*time.Second))
	time.Sleep(1500 * time.Millisecond)
	s.faults.Failover()
	s.awaitExpiry("session")
	s.faults.Resume()
}

func (s *script) withFaults() {
	timeoutCtx := func() context.Context {
		ctx, cancel := context.WithTimeout(s.t.Context(), 2*time.Second)
		s.t.Cleanup(cancel)
		return ctx
	}
	s.faults.LoseResponse()
	s.put("lost", understudy.IfAbsent())

	s.faults.HangAfterWrite()
	_, err := s.lib.Put(timeoutCtx(), "unknown", []byte("of unknown"), understudy.IfAbsent())
	s.record(errors.Is(err, understudy.ErrOutcomeUnknown), nil)
	s.faults.Resume()
	s.put("unknown", understudy.IfAbsent(), understudy.IdempotencyKey(understudy.RetryKey(err)))

	s.put("session", understudy.TTL(2*time.Second))
	s.faults.Hang()
	s.recordCode(s.lib.Get(timeoutCtx(), "a"))
	s.recordCode(s.lib.Get(timeoutCtx(), "a", understudy.Stale()))
	s.recordCode(s.lib.Put(timeoutCtx(), "refused", nil))
	s.faults.Resume()
	s.record(s.lib.State(s.t.Context()))
	s.record("deleted", s.lib.Delete(s.t.Context(), "session"))
}

func (s *script) history() {
	s.txn(kv.Txn{Then: []kv.Op{{Kind: kv.OpCompact, At: 3}}})
	s.record(s.lib.Get(s.t.Context(), "a", understudy.At(2)))
	s.recordFirstEvent(s.lib, understudy.Since(1))
}
