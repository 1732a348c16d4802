package api

import (
	"encoding/json"
	"io"
	"net/http"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	monitor "understudy.example/monitor/server"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/webui"
)

var (
	jsonString = regexp.MustCompile(`"(\\.|[^"\\])*"`)
	jsonWhole  = regexp.MustCompile(`[^.\d]\d{16,}`)
)

// requireExact asserts that every integer in text is exactly representable as a float64.
func requireExact(t *testing.T, what string, text []byte) {
	t.Helper()
	require.Contains(t, string(text), "{", what)
	for _, found := range jsonWhole.FindAll(jsonString.ReplaceAll(text, nil), -1) {
		n, err := strconv.ParseUint(string(found[1:]), 10, 64)
		require.True(t, err == nil && n <= protocol.MaxSafeInteger, "%s contains the inexact number %s", what, found[1:])
	}
}

func TestJSON_NumbersAreExactAsFloats(t *testing.T) {
	t.Parallel()
	o := framework.TwoNodes()
	o.Monitor = func(o *monitor.Options) { o.Hook.URL = "http://hook:80/" }
	framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
		hooked := make(chan []byte, 10)
		ln, err := c.Net.Host("hook").Listen(t.Context(), "hook:80")
		require.NoError(t, err)
		hook := &http.Server{Handler: http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			event, _ := io.ReadAll(r.Body)
			hooked <- event
		})}
		go func() { _ = hook.Serve(ln) }()
		defer hook.Close()

		requireExact(t, "a new map", c.Admin.Send(http.MethodPost, wire.PathMaps, `{"name":"gone"}`).Body)
		requireExact(t, "a deleted map", c.Admin.Send(http.MethodDelete, wire.PathMaps+"/gone?yes=gone", "").Body)
		c.Admin.CreateMap("orders")
		c.WaitMaps("all replicas", framework.FullyReplicated)
		bc := c.Clients.Backup()
		bc.Do("orders", kv.Op{Kind: kv.OpGrant, Lease: kv.MaxLeaseID, TTL: time.Hour})
		bc.Do("orders", kv.Op{Kind: kv.OpPut, Key: "k", Lease: kv.MaxLeaseID})
		switched := c.Admin.Send(http.MethodPost, "/v1/switchover", `{"map":"orders"}`)
		require.Empty(t, switched.Code(), "%s", switched.Body)
		requireExact(t, "a switchover", switched.Body)
		requireExact(t, "a hook's event", <-hooked)

		for _, path := range []string{
			"/v1/status", "/v1/history", "/v1/explain", wire.PathMaps, wire.PathMaps + "/orders", wire.PathRebuild, wire.PathBackup, wire.PathClock,
			wire.PathEvents + "?since=1", webui.PathView, "/v1/maps/orders/kv", "/v1/maps/orders/watch",
		} {
			requireExact(t, path, c.Clients.ReadStream(framework.MonitorAddress+path, time.Second))
		}
		for _, path := range []string{"/status", wire.PathProbe, wire.PathMaps + "/orders"} {
			requireExact(t, path, c.Clients.ReadStream(framework.NodeAt("app1")+path, time.Second))
		}
		file, _ := bc.MustSave("")
		requireExact(t, "a backup", file)
		require.Empty(t, c.Logs.Matching(regexp.MustCompile(`=\d{16,}\b`)), "the logs")
	})
}

func TestMaps_AreListedInConsistentOrder(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		for _, name := range []string{"users", "carts", "orders", "a", "mail"} {
			c.Admin.CreateMap(name)
		}
		c.WaitMaps("all replicas", framework.FullyReplicated)
		time.Sleep(time.Second) // until every node's heartbeat includes the last map
		want := []string{"default", "a", "carts", "mail", "orders", "users"}
		type listing struct{ Maps []struct{ Name string } }
		inOrder := func(what string, l listing) {
			var names []string
			for _, m := range l.Maps {
				names = append(names, m.Name)
			}
			require.Equal(t, want, names, what)
		}
		events := func(addr string) {
			var names []string
			for line := range strings.Lines(string(c.Clients.ReadStream(addr+wire.PathEvents, time.Second))) {
				var e wire.PrimaryEvent
				if json.Unmarshal([]byte(strings.TrimPrefix(line, "data:")), &e) == nil && e.Address != "" {
					names = append(names, e.MapName)
				}
			}
			require.Equal(t, want, names, "the events of %s", addr)
		}
		checkLists := func(url string) {
			var got struct {
				listing
				Nodes, Reports []listing
			}
			require.NoError(t, json.Unmarshal(c.Clients.ReadStream(url, time.Second), &got))
			if strings.HasSuffix(url, "/v1/status") {
				inOrder("a node of "+url, got.Nodes[0])
			}
			if len(got.Reports) > 0 {
				got.listing = got.Reports[0]
			}
			inOrder(url, got.listing)
		}
		for _, path := range []string{"/v1/status", "/v1/explain", wire.PathRebuild, webui.PathView} {
			checkLists(framework.MonitorAddress + path)
		}
		checkLists(framework.NodeAt("app1") + "/status")
		events(framework.MonitorAddress)
		c.Monitors.CrashFirst()
		time.Sleep(5 * time.Second) // until the node falls back to its local state
		checkLists(framework.NodeAt("app1") + webui.PathView)
		events(framework.NodeAt("app1"))
	})
}
