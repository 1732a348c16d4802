package container

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"path/filepath"
	"sync"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/internal/ledger"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
)

// composeCluster is a cluster in containers, accessed from their host.
type composeCluster struct {
	host
	published map[string]string // addresses by name
	dial      secure.Dial
	ledgers   []*ledger.Ledger
}

func connect(h host, m1, app1, app2 string) *composeCluster {
	keys, err := secure.Open(secure.Options{
		SecretFile: filepath.Join(h.dir, "secrets/secret"),
		Self:       access.Peer{Role: access.RoleClient, Name: "root"},
		Dial:       new(net.Dialer).DialContext,
	})
	require.NoError(h.t, err)
	c := &composeCluster{host: h, published: map[string]string{"m1": m1, "app1": app1, "app2": app2}, dial: keys.Dial}
	c.primary()
	return c
}

// get returns the response body and reports whether the status was 200.
func (c *composeCluster) get(name, path string) ([]byte, bool) {
	request, err := http.NewRequestWithContext(c.t.Context(), http.MethodGet, "http://"+c.published[name]+path, nil)
	require.NoError(c.t, err)
	client := http.Client{Timeout: 15 * time.Second, Transport: &http.Transport{DialContext: c.dial, DisableKeepAlives: true}}
	response, err := client.Do(request)
	if err != nil {
		return []byte(err.Error()), false
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	return body, err == nil && response.StatusCode == http.StatusOK
}

func (c *composeCluster) probe(name, path string) bool {
	_, ok := c.get(name, path)
	return ok
}

func (c *composeCluster) await(what string, done func() bool) {
	c.t.Helper()
	// A partitioned node retains its name for a minute.
	require.Eventually(c.t, done, 2*time.Minute, 100*time.Millisecond, what)
}

// primary waits until all three processes are healthy and returns the primary's name.
func (c *composeCluster) primary() (name string) {
	c.t.Helper()
	c.await("a primary, a standby in sync and a monitor", func() bool {
		name = "app1"
		if !c.probe(name, "/primary") {
			name = "app2"
		}
		return c.probe(name, "/primary") && c.probe(other(name), "/standby") && c.probe("m1", "/health")
	})
	return name
}

func other(node string) string { return map[string]string{"app1": "app2", "app2": "app1"}[node] }

// container returns a service's container name.
func container(service string) string { return "understudy-" + service }

func (c *composeCluster) ip(service string) string {
	return c.sh("podman inspect -f '{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}' " + container(service))
}

// underLoad runs fault while clients read and write through a surviving process. No request may fail. fault may call
// served to wait for more acknowledged writes.
func (c *composeCluster) underLoad(what, addr string, fault func(served func())) {
	c.t.Helper()
	l := ledger.New(ledger.Options{
		Target: "http://" + c.published[addr], Dial: c.dial,
		Writers: 3, Interval: 20 * time.Millisecond, Prefix: fmt.Sprintf("load%d/", len(c.ledgers)),
	})
	c.ledgers = append(c.ledgers, l)
	served := func() {
		before := l.Counts().Acknowledged
		c.await(what+": writes continue", func() bool { return l.Counts().Acknowledged > before+30 })
	}
	ctx, stop := context.WithCancel(c.t.Context())
	defer stop()
	var writers sync.WaitGroup
	writers.Go(func() { l.Run(ctx) })
	served()
	fault(served)
	c.primary()
	served()
	stop()
	writers.Wait()
	counts := l.Counts()
	c.t.Logf("%s: %d writes, longest pause %d ms", what, counts.Acknowledged, counts.LongestGap.Milliseconds())
	require.Zero(c.t, counts.Rejected+counts.Unknown, "%s: requests failed: %+v", what, counts)
	c.requireNoLostWrites()
}

// requireNoLostWrites checks the map against every response that clients have received.
func (c *composeCluster) requireNoLostWrites() {
	c.t.Helper()
	var items []wire.Item
	for node, after := c.primary(), ""; ; {
		body, ok := c.get(node, "/v1/kv?limit=1000&after="+url.QueryEscape(after))
		require.True(c.t, ok, "%s", body)
		var page wire.Page
		require.NoError(c.t, json.Unmarshal(body, &page))
		items = append(items, page.Items...)
		after = page.Next
		if after == "" {
			break
		}
	}
	for _, l := range c.ledgers {
		l.Check(items)
		require.Empty(c.t, l.Violations())
	}
}
