package proxywatch

import (
	"bufio"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/proxyunit"
	"understudy.example/pkg/transport/wire"
)

// machine is the world of a watcher on the node app1. Tests change it between two checks.
type machine struct {
	*Watcher
	mu        sync.Mutex
	installed map[proxyunit.Instance]proxyunit.Proxy
	users     []protocol.User
	respond   func(w io.Writer) // nil means "connection refused"
	readErr   error
}

func respondWith(status int, run string) func(io.Writer) {
	return func(w io.Writer) { fmt.Fprintf(w, "HTTP/1.1 %d X\r\n%s: %s\r\n\r\n", status, wire.HeaderRun, run) }
}

func (m *machine) dial(context.Context, string, string) (net.Conn, error) {
	respond := locked(m, &m.respond)()
	if respond == nil {
		return nil, errors.New("connection refused")
	}

	client, server := net.Pipe()
	go func() {
		defer server.Close()
		_, _ = http.ReadRequest(bufio.NewReader(server))
		respond(server)
		_, _ = io.Copy(io.Discard, server) // The watcher must close the connection, or this goroutine fails the test.
	}()
	return client, nil
}

func locked[T any](m *machine, field *T) func() T {
	return func() T {
		m.mu.Lock()
		defer m.mu.Unlock()
		return *field
	}
}

// after makes a change, waits for some checks, and returns the state of the first proxy.
func (m *machine) after(checks time.Duration, change func()) wire.ProxyState {
	m.mu.Lock()
	change()
	m.mu.Unlock()

	time.Sleep(checks * Interval)
	if statuses := m.Statuses(); len(statuses) > 0 {
		return statuses[0].State
	}
	return ""
}

func noChange() {}

func withMachine(t *testing.T, test func(t *testing.T, m *machine)) {
	synctest.Test(t, func(t *testing.T) {
		m := &machine{
			installed: map[proxyunit.Instance]proxyunit.Proxy{"shop": {Address: "127.0.0.1:1", IsEnabled: true}},
			respond:   respondWith(http.StatusOK, "first"),
		}
		m.Watcher = New(Options{
			IsDeleted: func(protocol.MapID) bool { return false },
			Node:      "app1", BootID: "boot", Dial: m.dial,
			Installed: locked(m, &m.installed), Users: locked(m, &m.users), Read: locked(m, &m.readErr),
		})
		go m.Run(t.Context())

		time.Sleep(Interval / 2)
		require.Equal(t, []wire.ProxyStatus{{Name: "shop", State: wire.ProxyServing}}, m.Statuses())
		test(t, m)
	})
}

func TestWatcher_ReportsThirdFailure(t *testing.T) {
	for name, test := range map[string]struct {
		respond func(io.Writer)
		want    wire.ProxyState
	}{
		"stopped":     {nil, wire.ProxyUnresponsive},
		"failing":     {respondWith(http.StatusServiceUnavailable, "first"), wire.ProxyFailing},
		"redirect":    {respondWith(http.StatusFound, "first"), wire.ProxyFailing},
		"garbage":     {func(w io.Writer) { fmt.Fprint(w, "\x1b[2J-ERR\r\n") }, wire.ProxyUnresponsive},
		"huge header": {respondWith(http.StatusOK, strings.Repeat("x", 2*maxHeaderBytes)), wire.ProxyUnresponsive},
	} {
		t.Run(name, func(t *testing.T) {
			withMachine(t, func(t *testing.T, m *machine) {
				require.Equal(t, wire.ProxyServing, m.after(maxFailures-1, func() { m.respond = test.respond }))
				require.Equal(t, test.want, m.after(1, noChange))
				require.Equal(t, wire.ProxyServing, m.after(1, func() { m.respond = respondWith(http.StatusOK, "first") }))
			})
		})
	}
}

func TestWatcher_TimesOutOnHungProxy(t *testing.T) {
	withMachine(t, func(t *testing.T, m *machine) {
		require.Equal(t, wire.ProxyServing, m.after(maxFailures, func() { m.respond = func(io.Writer) {} }))
		require.Equal(t, wire.ProxyUnresponsive, m.after(1, noChange))
	})
}

func TestWatcher_ReadsNoBody(t *testing.T) {
	withMachine(t, func(t *testing.T, m *machine) {
		endless := func(w io.Writer) {
			respondWith(http.StatusOK, "first")(w)
			for err := error(nil); err == nil; {
				_, err = w.Write(make([]byte, 1<<10))
			}
		}
		require.Equal(t, wire.ProxyServing, m.after(2*maxFailures, func() { m.respond = endless }))
	})
}

func TestWatcher_OutageNeitherRaisesNorEndsFault(t *testing.T) {
	withMachine(t, func(t *testing.T, m *machine) {
		m.after(maxFailures-1, func() { m.respond = nil })
		require.Equal(t, wire.ProxyUnchecked, m.after(10, func() { m.readErr = errors.New("no primary") }))
		require.Equal(t, wire.ProxyUnchecked, m.after(maxFailures-1, func() { m.readErr = nil }))
		require.Equal(t, wire.ProxyUnresponsive, m.after(1, noChange))
		require.Equal(t, wire.ProxyUnresponsive, m.after(10, func() { m.readErr = errors.New("no primary") }))
	})
}

func TestWatcher_ReportsRestartsUntilStable(t *testing.T) {
	withMachine(t, func(t *testing.T, m *machine) {
		restart := func() { m.respond = respondWith(http.StatusOK, time.Now().String()) }
		for range maxRestarts - 1 {
			require.Equal(t, wire.ProxyServing, m.after(stableTime/Interval, restart))
		}
		require.Equal(t, wire.ProxyRestarting, m.after(stableTime/Interval, restart))
		require.Equal(t, wire.ProxyServing, m.after(1, noChange))
	})
}

func TestWatcher_FollowsInstallation(t *testing.T) {
	withMachine(t, func(t *testing.T, m *machine) {
		install := func(p proxyunit.Proxy) func() {
			return func() { m.installed = map[proxyunit.Instance]proxyunit.Proxy{"shop": p} }
		}
		write := []protocol.Grant{{Permission: protocol.PermWrite}}
		m.after(0, func() {
			m.users = []protocol.User{
				{Name: "shop.app1", Grants: write}, {Name: "blog.app2", Grants: write}, {Name: "audit.app1"},
			}
		})

		require.Equal(t, wire.ProxyDisabled, m.after(1, install(proxyunit.Proxy{Address: "[::1]:1"})))
		require.Empty(t, m.after(maxFailures, install(proxyunit.Proxy{Address: "/run/shop.sock"})), "it is not watched")
		require.Equal(t, wire.ProxyUnchecked, m.after(2*maxFailures, install(proxyunit.Proxy{})), "its address is unknown")

		// A proxy would take any other BootID than its own for proof that it runs on a clone.
		forOthers := wire.ProxyHost{MemberBootID: "boot"}
		require.Equal(t, wire.ProxyHost{Node: "app1", BootID: "boot", MemberBootID: "boot"}, m.Host("shop.app1"))
		require.Equal(t, forOthers, m.Host("shop.app2"))
		require.Equal(t, forOthers, m.Host("shop"))

		require.Empty(t, m.after(maxFailures-1, func() { m.installed = nil }))
		require.Equal(t, wire.ProxyMissing, m.after(1, noChange))
		require.Len(t, m.Statuses(), 1)
		require.Equal(t, forOthers, m.Host("shop.app1"))
	})
}

func TestWatcher_KnowsProxyWhoseUnitsHaveAnotherName(t *testing.T) {
	withMachine(t, func(t *testing.T, m *machine) {
		m.after(maxFailures, func() {
			m.installed = map[proxyunit.Instance]proxyunit.Proxy{proxyunit.InstanceFor("example.com"): m.installed["shop"]}
			m.users = []protocol.User{{Name: "example.com.app1", Grants: []protocol.Grant{{Permission: protocol.PermWrite}}}}
		})
		require.Equal(t, []wire.ProxyStatus{{Name: "example.com", State: wire.ProxyServing}}, m.Statuses())
		require.NotZero(t, m.Host("example.com.app1"))

		m.after(maxFailures, func() { m.installed = nil })
		require.Equal(t, []wire.ProxyStatus{{Name: "example.com", State: wire.ProxyMissing}}, m.Statuses())
	})
}

func TestWatcher_LimitsProxies(t *testing.T) {
	withMachine(t, func(t *testing.T, m *machine) {
		for _, count := range []int{wire.MaxProxies - 1, wire.MaxProxies, wire.MaxProxies + 1} {
			installed := map[proxyunit.Instance]proxyunit.Proxy{}
			for i := range count {
				installed[proxyunit.InstanceFor(fmt.Sprint("app", i))] = proxyunit.Proxy{Address: "127.0.0.1:1"}
			}

			m.after(1, func() { m.installed = installed })
			require.Len(t, m.Statuses(), min(count, wire.MaxProxies))
		}
	})
}

func TestWatcher_AcceptsOnlyKnownUse(t *testing.T) {
	for use, want := range map[string]wire.ProxyState{
		"unused": wire.ProxyUnused, "rejecting": wire.ProxyRejecting, "missing": wire.ProxyServing, "<b>": wire.ProxyServing,
	} {
		withMachine(t, func(t *testing.T, m *machine) {
			respond := func(w io.Writer) { fmt.Fprintf(w, "HTTP/1.1 200 OK\r\n%s: %s\r\n\r\n", wire.HeaderUse, use) }
			require.Equal(t, want, m.after(1, func() { m.respond = respond }))
			require.Equal(t, wire.ProxyServing, m.after(1, func() { m.respond = respondWith(http.StatusOK, "first") }))
		})
	}
}

func TestHost_ClaimsOnlyOwnLongNames(t *testing.T) {
	const node, sibling = "prod-europe-west3-customer-portal-server-01", "prod-europe-west3-customer-portal-server-02"
	const shortenedBefore = "customer-portal-stagin.prod-europe-west3-custo-%.8x"

	for _, name := range []string{"shop", "twenty-letter-name-1", "customer-portal-staging", "shop.example.com"} {
		for _, machine := range []string{node[:42], node, node + ".example.com"} {
			var users []protocol.User
			w := New(Options{
				Node: machine, BootID: "boot",
				Users: func() []protocol.User { return users },
				Installed: func() map[proxyunit.Instance]proxyunit.Proxy {
					return map[proxyunit.Instance]proxyunit.Proxy{proxyunit.InstanceFor(name): {}}
				},
			})
			require.Equal(t, machine, w.Host(proxyunit.User(name, machine)).Node, name)
			require.Empty(t, w.Host(proxyunit.User(name, sibling)).Node, name)
			require.Empty(t, w.Host(proxyunit.User(name+"2", machine)).Node, name)

			if name == "customer-portal-staging" {
				old := fmt.Sprintf(shortenedBefore, sha256.Sum256([]byte(name+"."+machine)))
				users = []protocol.User{{Name: old, Grants: []protocol.Grant{{Map: name}}}}
				require.Equal(t, machine, w.Host(old).Node)
			}
		}
	}
}
