package failover

import (
	"bufio"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/client/proxy"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/understudy"
)

// rerouteLimit is how soon after a takeover every client must be served.
const rerouteLimit = 3 * time.Second

// partialFault disables a machine, whose monitor nevertheless keeps its clients' event streams alive.
type partialFault struct {
	name string
	// inject affects victims, which lists the machine's node and then its monitor, if it has one.
	inject func(c *framework.Cluster, victims []string)
	// forwarders returns the victims that can still reach the new primary.
	forwarders func(victims []string) []string
}

func partialFaults() []partialFault {
	none := func([]string) []string { return nil }

	return []partialFault{
		{"disk hangs", hangDisks, slices.Clone[[]string]},
		{"only clients reach it", cutFromCluster, none},
		{"only clients reach its monitor", func(c *framework.Cluster, victims []string) {
			cutFromCluster(c, victims)
			c.Nodes.PowerOff(victims[0])
		}, none},
		{"monitor still reaches the other node", func(c *framework.Cluster, victims []string) {
			cutFromCluster(c, victims)
			for _, monitor := range victims[1:] {
				c.Net.HealBoth(monitor, "app2")
			}
		}, func(victims []string) []string { return victims[1:] }},
	}
}

func hangDisks(c *framework.Cluster, victims []string) {
	c.Disks.Stall(victims[0])
	for _, monitor := range victims[1:] {
		c.LogDisks[monitor].Latency.Store(int64(framework.HungLatency))
	}
}

func cutFromCluster(c *framework.Cluster, victims []string) {
	for _, other := range slices.Concat(c.Nodes.Names(), c.Monitors.Names(), []string{framework.BucketHost}) {
		if slices.Contains(victims, other) {
			continue
		}
		for _, victim := range victims {
			c.Net.CutBoth(victim, other)
		}
	}
}

// The clients have a login for one map, and get their routes from the machine that fails. Each has its own proxy or
// library, so that those which only listen cannot benefit from the requests of the others.
func TestStaleRoute_ClientsFindPrimary(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()

	layouts := map[string]framework.Options{
		"one monitor":    {Nodes: 2, Secret: true},
		"three monitors": {Nodes: 2, Monitors: 3, Secret: true},
		"bucket":         {Nodes: 2, Monitors: 2, Witness: true, Secret: true},
	}
	for layout, options := range layouts {
		for _, fault := range partialFaults() {
			for _, v := range allVictims() {
				if v.isLeader && options.Monitors == 0 {
					continue // Nothing takes over without the only monitor.
				}

				t.Run(fmt.Sprintf("%s/%s/%s", layout, fault.name, v), func(t *testing.T) {
					t.Parallel()
					framework.WithCluster(t, options, func(t *testing.T, c *framework.Cluster) { runPartialFault(t, c, fault, v) })
				})
			}
		}
	}
}

func runPartialFault(t *testing.T, c *framework.Cluster, fault partialFault, v victim) {
	c.Network.SetLANLatency()
	c.Admin.CreateMap("shop")
	c.WaitMaps("the maps are in sync", framework.FullyReplicated)
	victims, survivor := placeShop(c, v)
	login := c.Admin.LoginFile("shop", "shop")

	clients := &waitingClients{Cluster: c, login: login, servedAt: map[string]time.Time{}}
	clients.addresses = addressesFrom(c, victims[len(victims)-1])
	clients.reorderLogin()
	clients.startListeners(fault.forwarders(victims))
	startWriters := clients.connectWriters(fault.forwarders(victims))
	producer := clients.proxyAt("producer", []string{framework.NodeAt(survivor)}).Redis()
	time.Sleep(7 * time.Second) // The map becomes idle.

	c.Logs.LogAction("the fault begins")
	fault.inject(c, victims)
	startWriters()
	c.Eventually("the survivor serves alone", func() bool {
		var status wire.MapStatus
		resp := c.HTTP.Send(http.MethodGet, framework.NodeAt(survivor)+wire.PathMaps+"/shop", "")
		return json.Unmarshal(resp.Body, &status) == nil && slices.Equal(status.InSync, []string{survivor})
	})
	takeover := time.Now()

	producer.Send([]string{"LPUSH", "jobs", "job"}, []string{"PUBLISH", "news", "hello"})
	require.Empty(t, c.HTTP.Send(http.MethodPut, framework.NodeAt(survivor)+"/v1/maps/shop/kv/watched", "new").Code())
	time.Sleep(time.Until(takeover.Add(rerouteLimit)))
	clients.requireServed(takeover)
}

// placeShop chooses the processes of the machine that will fail, and moves the primary of the map shop as v requires.
func placeShop(c *framework.Cluster, v victim) (victims []string, survivor string) {
	victims, survivor = []string{"app1"}, "app2"
	switch {
	case v.isLeader:
		victims = append(victims, c.Monitors.Leader())
	case c.Opts.Monitors > 1:
		victims = append(victims, c.Monitors.Followers()[0])
	}

	primary := survivor
	if v.isPrimary {
		primary = victims[0]
	}
	for _, name := range []string{"default", "shop"} {
		if c.AllMaps()[name].Primary != primary {
			c.Admin.MustSend(http.MethodPost, "/v1/switchover", fmt.Sprintf(`{"map":%q,"to":%q}`, name, primary))
		}
		c.WaitMaps("the maps are in sync", framework.FullyReplicated)
	}
	return victims, survivor
}

// addressesFrom returns the addresses of all processes, rotated to begin with the named one.
func addressesFrom(c *framework.Cluster, name string) []string {
	all := c.Addresses()
	i := slices.IndexFunc(all, func(address string) bool { return strings.HasPrefix(address, name+":") })
	return slices.Concat(all[i:], all[:i])
}

// waitingClients are clients of the map shop that each wait for one response.
type waitingClients struct {
	*framework.Cluster
	login     string
	addresses []string

	mu       sync.Mutex           // guards servedAt
	servedAt map[string]time.Time // by client; zero until it gets the expected response
}

// reorderLogin makes the login file list w.addresses.
func (w *waitingClients) reorderLogin() {
	login, err := secure.NewLogin(secure.Credentials{LoginFile: w.login}, w.Net.Host(framework.LibraryHost).Dial, zerolog.Nop())
	require.NoError(w.T, err)

	file := *login.File()
	file.Monitors, file.Nodes = w.addresses, nil
	require.NoError(w.T, os.WriteFile(w.login, file.Text(), 0o600))
}

func (w *waitingClients) proxyAt(host string, addresses []string) framework.LocalProxy {
	return w.Clients.StartProxyOn(host, w.login, "shop", func(o *proxy.Options) { o.Addresses = addresses })
}

func (w *waitingClients) libraryOn(host string) *understudy.Client {
	lib, err := understudy.Open(understudy.Options{LoginFile: w.login, Dial: w.Net.Host(host).Dial})
	require.NoError(w.T, err)
	w.T.Cleanup(func() { lib.Close() })

	_, err = lib.Put(w.T.Context(), host, nil)
	require.NoError(w.T, err)
	return lib
}

// await runs a client in the background. wait reports whether it got the expected response.
func (w *waitingClients) await(name string, wait func() bool) {
	w.setServed(name, time.Time{})
	go func() {
		if wait() {
			w.setServed(name, time.Now())
		}
	}()
}

func (w *waitingClients) setServed(name string, at time.Time) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.servedAt[name] = at
}

// startListeners starts the clients that send no request during the fault.
func (w *waitingClients) startListeners(forwarders []string) {
	worker := w.proxyAt("worker", w.addresses).Redis()
	w.await("blocked worker", func() bool { return worker.Do("BRPOP", "jobs", "0") == "jobs job" })

	subscriber := w.proxyAt("subscriber", w.addresses).Redis()
	require.Equal(w.T, "subscribe news 1", subscriber.Do("SUBSCRIBE", "news"))
	w.await("subscriber", func() bool { return subscriber.Read() == "message news hello" })

	watcher := w.libraryOn("watcher")
	w.await("library watch", func() bool {
		for event, err := range watcher.Watch(w.T.Context(), "watched") {
			if err != nil || len(event.Changes) > 0 {
				return err == nil
			}
		}
		return false
	})

	for _, name := range forwarders {
		w.await("watch through "+name, func() bool { return w.watchThrough(addressesFrom(w.Cluster, name)[0]) })
	}
}

// watchThrough reports whether an HTTP watch at address delivers the watched key.
func (w *waitingClients) watchThrough(address string) bool {
	req, err := httpx.NewRequest(w.T.Context(), http.MethodGet, address, "/v1/maps/shop/watch?prefix=watched", nil)
	if err != nil {
		return false
	}
	resp, err := w.HTTP.HTTP.Do(req)
	if err != nil {
		return false
	}
	defer resp.Body.Close()

	for lines := bufio.NewScanner(resp.Body); lines.Scan(); {
		if strings.Contains(lines.Text(), `"watched"`) {
			return resp.StatusCode == http.StatusOK
		}
	}
	return false
}

// connectWriters connects the clients that write during the fault, and returns a function that sends their requests.
func (w *waitingClients) connectWriters(forwarders []string) (start func()) {
	page := w.proxyAt("page", w.addresses).Redis()
	require.Equal(w.T, "1", page.Do("INCR", "visits"))
	lib := w.libraryOn("writer")

	return func() {
		w.await("Redis write", func() bool { return page.Do("INCR", "visits") == "2" })
		w.await("library write", func() bool {
			_, err := lib.Put(w.T.Context(), "written", nil)
			return err == nil
		})
		for _, name := range forwarders {
			url := addressesFrom(w.Cluster, name)[0] + "/v1/maps/shop/kv/" + name
			w.await("write through "+name, func() bool { return w.HTTP.Send(http.MethodPut, url, "v").Code() == "" })
		}
	}
}

func (w *waitingClients) requireServed(takeover time.Time) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for name, at := range w.servedAt {
		if at.IsZero() {
			w.T.Errorf("%s was not served", name)
		} else {
			w.T.Logf("%s: served %d ms after the takeover", name, at.Sub(takeover).Milliseconds())
		}
	}
}
