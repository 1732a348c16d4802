package integration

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

// readStream returns the data received from url within the given duration.
func readStream(c *cluster, url string, timeout time.Duration) []byte {
	req, err := http.NewRequestWithContext(c.t.Context(), http.MethodGet, "http://"+url, http.NoBody)
	require.NoError(c.t, err)
	res, err := c.http.http.Do(req)
	require.NoError(c.t, err)
	defer res.Body.Close()
	require.Equal(c.t, http.StatusOK, res.StatusCode, url)
	defer time.AfterFunc(timeout, func() { res.Body.Close() }).Stop()
	text, _ := io.ReadAll(res.Body) // closing the stream causes an error
	return text
}

func TestJSON_NumbersAreExactAsFloats(t *testing.T) {
	t.Parallel()
	o := twoNodes()
	o.monitor = func(o *monitor.Options) { o.Hook.URL = "http://hook:80/" }
	withCluster(t, o, func(t *testing.T, c *cluster) {
		hooked := make(chan []byte, 10)
		ln, err := c.net.Host("hook").Listen(t.Context(), "hook:80")
		require.NoError(t, err)
		hook := &http.Server{Handler: http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			event, _ := io.ReadAll(r.Body)
			hooked <- event
		})}
		go func() { _ = hook.Serve(ln) }()
		defer hook.Close()

		requireExact(t, "a new map", c.admin(http.MethodPost, wire.PathMaps, `{"name":"gone"}`).body)
		requireExact(t, "a deleted map", c.admin(http.MethodDelete, wire.PathMaps+"/gone?yes=gone", "").body)
		c.createMap("orders")
		c.waitMaps("all replicas", fullyReplicated)
		bc := c.backupClient()
		bc.do("orders", kv.Op{Kind: kv.OpGrant, Lease: kv.MaxLeaseID, TTL: time.Hour})
		bc.do("orders", kv.Op{Kind: kv.OpPut, Key: "k", Lease: kv.MaxLeaseID})
		switched := c.admin(http.MethodPost, "/v1/switchover", `{"map":"orders"}`)
		require.Empty(t, switched.code(), "%s", switched.body)
		requireExact(t, "a switchover", switched.body)
		requireExact(t, "a hook's event", <-hooked)

		for _, path := range []string{
			"/v1/status", "/v1/history", "/v1/explain", wire.PathMaps, wire.PathMaps + "/orders", wire.PathRebuild, wire.PathBackup, wire.PathClock,
			wire.PathEvents + "?since=1", webui.PathView, "/v1/maps/orders/kv", "/v1/maps/orders/watch",
		} {
			requireExact(t, path, readStream(c, monitorAddress+path, time.Second))
		}
		for _, path := range []string{"/status", wire.PathProbe, wire.PathMaps + "/orders"} {
			requireExact(t, path, readStream(c, address("app1")+path, time.Second))
		}
		file, _ := bc.save("")
		requireExact(t, "a backup", file)
		require.Empty(t, c.logs.matching(regexp.MustCompile(`=\d{16,}\b`)), "the logs")
	})
}

func TestMaps_AreListedInConsistentOrder(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		for _, name := range []string{"users", "carts", "orders", "a", "mail"} {
			c.createMap(name)
		}
		c.waitMaps("all replicas", fullyReplicated)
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
			for line := range strings.Lines(string(readStream(c, addr+wire.PathEvents, time.Second))) {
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
			require.NoError(t, json.Unmarshal(readStream(c, url, time.Second), &got))
			if strings.HasSuffix(url, "/v1/status") {
				inOrder("a node of "+url, got.Nodes[0])
			}
			if len(got.Reports) > 0 {
				got.listing = got.Reports[0]
			}
			inOrder(url, got.listing)
		}
		for _, path := range []string{"/v1/status", "/v1/explain", wire.PathRebuild, webui.PathView} {
			checkLists(monitorAddress + path)
		}
		checkLists(address("app1") + "/status")
		events(monitorAddress)
		c.crashFirstMonitor()
		time.Sleep(5 * time.Second) // until the node falls back to its local state
		checkLists(address("app1") + webui.PathView)
		events(address("app1"))
	})
}
