package httpd

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/access"
)

func TestListener_EvictsIdleConnections(t *testing.T) {
	withFixture(t, fixtureOptions{connections: 16}, func(f *fixture) {
		steady := f.connect("a")
		require.Equal(t, 200, steady.roundTrip("GET /"))
		for i := range 100 {
			c := f.connect("a")
			if i%2 == 0 {
				require.Equal(t, 200, c.roundTrip("GET /livez"))
			}
			time.Sleep(time.Millisecond)
		}
		require.Equal(t, 200, steady.roundTrip("GET /"), "a client keeps its connection")
		require.Equal(t, 8, f.connCount(quota.Address, "a"))
	})
}

func TestListener_ProtectsNewConnections(t *testing.T) {
	withFixture(t, fixtureOptions{connections: 16}, func(f *fixture) {
		for range 8 {
			require.Equal(t, 200, f.connect("a").roundTrip("GET /"))
			time.Sleep(time.Millisecond)
		}
		first := f.connect("a")
		time.Sleep(time.Millisecond)
		second := f.connect("a")
		require.Equal(t, 200, first.roundTrip("GET /"))
		require.Equal(t, 200, second.roundTrip("GET /"))
	})
}

// The pool fills up as each caller takes half of the remainder.
func TestListener_EvictsFromLargerCallersFirst(t *testing.T) {
	withFixture(t, fixtureOptions{connections: 16}, func(f *fixture) {
		small := f.connect("small")
		require.Equal(t, 200, small.roundTrip("GET /"))
		for i := range 80 {
			require.Equal(t, 200, f.connect(fmt.Sprint("large", i/10)).roundTrip("GET /"))
		}
		require.Equal(t, 200, small.roundTrip("GET /"))
	})
}

// Without encryption, members and health checks may share an address with a client that has exhausted its quota.
func TestListener_BusyClientDoesNotBlockOthers(t *testing.T) {
	withFixture(t, fixtureOptions{connections: 8}, func(f *fixture) {
		for range 4 {
			require.Zero(t, f.connect("a").roundTrip("GET /?slow"))
		}
		status, header, body := f.connect("a").send("GET /").readResponse()
		require.Equal(t, 503, status)
		require.Equal(t, "1", header.Get("Retry-After"))
		require.Contains(t, body, "a: 4 connections in use, limit 4")
		require.Equal(t, 503, f.connect("a").roundTrip("GET /", memberHeader))
		for i := range 100 { // These bodies are never sent.
			f.connect("a").send([]string{"POST /", "POST /livez"}[i%2], "Content-Length: 100")
		}
		require.Equal(t, 200, f.connect("a").roundTrip("GET /livez"), "a supervisor must not consider the process dead")
		require.Equal(t, 200, f.connect("a").roundTrip("GET /internal/heartbeat", memberHeader))
		require.Equal(t, 200, f.connect("b").roundTrip("GET /"))
	})
}

func TestListener_IsolatesUsers(t *testing.T) {
	withFixture(t, fixtureOptions{connections: 8, encrypted: true}, func(f *fixture) {
		for i := range 3 {
			f.connect(fmt.Sprint("a", i)).send("GET /v1/state?slow", f.logins["ann"])
		}
		last := f.connect("a")
		require.Equal(t, 200, last.roundTrip("GET /v1/state", f.logins["ann"]))
		last.send("GET /v1/state?slow", f.logins["ann"])
		require.Equal(t, 503, f.connect("a").roundTrip("GET /v1/state", f.logins["ann"]))
		require.Equal(t, 200, f.connect("a").roundTrip("GET /livez", f.logins["ann"]))
		require.Equal(t, 200, f.connect("a").roundTrip("GET /v1/state", f.logins["ben"]))
	})
}

func TestListener_ConnectionIsAnonymousUntilLogin(t *testing.T) {
	withFixture(t, fixtureOptions{connections: 8, encrypted: true}, func(f *fixture) {
		c := f.connect("a")
		require.Equal(t, 1, f.connCount(quota.Anonymous, "a"), "before the handshake")
		require.Equal(t, 200, c.roundTrip("POST /v3/auth/authenticate"))
		require.Equal(t, 200, c.roundTrip("GET /health"))
		require.Equal(t, 401, c.roundTrip("GET /v1/state", f.logins["ann"]+"x"))
		require.Equal(t, 401, c.roundTrip("GET /v1/watch"))
		require.Equal(t, 1, f.connCount(quota.Anonymous, "a"))
		require.Equal(t, 403, c.roundTrip("POST /v1/switchover", f.logins["ann"]))
		require.Equal(t, 1, f.connCount(quota.User, "ann"))
		require.Equal(t, 200, c.roundTrip("POST /v3/auth/authenticate"))
		require.Equal(t, 1, f.connCount(quota.Anonymous, "a"), "a user cannot send slow logins that are never displaced")
	})
}

func TestListener_SlowLoginsDoNotBlockOthers(t *testing.T) {
	for _, addresses := range []int{1, 40} {
		withFixture(t, fixtureOptions{connections: 8, encrypted: true}, func(f *fixture) {
			user := f.connect("a")
			require.Equal(t, 200, user.roundTrip("GET /v1/state", f.logins["ann"]))
			next, member := 0, f.connect("member")
			attack := func(n int) {
				for range n {
					next++
					c := f.connect(fmt.Sprint("anonymous", next%addresses))
					if next%4 == 0 { // The others do not even start the handshake.
						c.send("POST /v3/auth/authenticate", "Transfer-Encoding: chunked")
					}
				}
			}
			attack(40)
			replacement := f.connect("b")
			attack(map[int]int{1: 40, 40: 6}[addresses])
			require.EqualValues(t, 8+1, f.ledger.Used(quota.Connections))
			require.Equal(t, 200, replacement.roundTrip("GET /v1/state", f.logins["ben"]))
			require.Equal(t, 200, member.roundTrip("GET /livez"), "the host of a member is displaced last")
			require.Equal(t, 200, user.roundTrip("GET /v1/state", f.logins["ann"]))
			require.Equal(t, 200, f.dialWith(f.keys("node").Dial).roundTrip("GET /internal/heartbeat", memberHeader))
		})
	}
}

// Many clients on one machine connect concurrently, as they do after a failover.
func TestListener_ManyClientsFromOneAddress(t *testing.T) {
	clients := testsize.Choose(t, 30, 1000)
	withFixture(t, fixtureOptions{connections: 2 * int64(clients), encrypted: true}, func(f *fixture) {
		all := make([]*client, clients)
		for i := range all {
			all[i] = f.connect("a")
		}
		statuses := make(chan int, clients)
		for _, c := range all {
			go func() {
				_, _ = io.WriteString(c, "GET /v1/watch HTTP/1.1\r\nHost: localhost\r\n"+f.logins["ann"]+"\r\n\r\n")
				statuses <- c.readStatus()
			}()
		}
		for range all {
			require.Equal(t, 200, <-statuses)
		}
		require.Equal(t, clients, f.connCount(quota.User, "ann"))
	})
}

func TestListener_ForwardedRequestsDoNotStarveHeartbeats(t *testing.T) {
	withFixture(t, fixtureOptions{connections: 8, encrypted: true}, func(f *fixture) {
		dial, forAnn := f.keys("node").Dial, access.HeaderUser+": ann"
		pooled := f.dialWith(dial)
		require.Equal(t, 1, f.connCount(quota.Member, "node"), "after the handshake")
		require.Equal(t, 200, pooled.roundTrip("GET /v1/status", memberHeader, forAnn))
		for range 4 {
			f.dialWith(dial).send("GET /v1/events?slow", memberHeader, forAnn)
		}
		require.Equal(t, 503, f.dialWith(dial).roundTrip("GET /v1/events", memberHeader, forAnn))
		require.Equal(t, 200, f.dialWith(dial).roundTrip("GET /internal/heartbeat", memberHeader))
		require.Equal(t, 200, pooled.roundTrip("POST /internal/proposal", memberHeader))
	})
}

// A hijacked connection is charged until it is closed.
func TestListener_UpgradedConnectionIsNotIdle(t *testing.T) {
	var upgraded net.Conn
	hijack := func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("Upgrade") != "" {
			upgraded, _, _ = http.NewResponseController(w).Hijack()
		}
	}
	withFixture(t, fixtureOptions{connections: 2, handler: hijack}, func(f *fixture) {
		f.connect("a").send("GET /internal/rpc", memberHeader, "Upgrade: any")
		require.NotNil(t, upgraded)
		require.Equal(t, 503, f.connect("a").roundTrip("GET /"))
		require.NoError(t, upgraded.Close())
		require.Equal(t, 200, f.connect("a").roundTrip("GET /"))
	})
}

// slowCloseListener accepts connections whose Close is delayed, as if its goroutine were preempted.
type slowCloseListener struct{ net.Listener }

func (s slowCloseListener) Accept() (net.Conn, error) {
	conn, err := s.Listener.Accept()
	return slowCloseConn{conn}, err
}

type slowCloseConn struct{ net.Conn }

func (c slowCloseConn) Close() error {
	time.Sleep(100 * time.Millisecond)
	return c.Conn.Close()
}

// Package net/http sends 200 if a handler returns without responding, which a client would mistake for a successful
// write.
func TestListener_NoResponseOnClosingConnection(t *testing.T) {
	for name, scenario := range map[string]func(*client, *connection){
		"request arrives during idle close": func(c *client, httpConn *connection) {
			require.Same(t, httpConn, claimIdle([]*connection{httpConn}))
			c.send("GET /")
		},
		"request in flight": func(c *client, httpConn *connection) {
			c.send("GET /?slow")
			go httpConn.Close()
		},
	} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, fixtureOptions{connections: 8, wrap: func(ln net.Listener) net.Listener { return slowCloseListener{ln} }}, func(f *fixture) {
				c := f.connect("a")
				scenario(c, f.conns.byOwner[quota.Caller{Kind: quota.Address, Name: "a"}][0])
				require.Zero(t, c.readStatus())
				time.Sleep(time.Second) // wait for the delayed closes
			})
		})
	}
}

// Without encryption, a member is indistinguishable from clients on its machine until its first request.
func TestListener_ClientsDoNotEvictNewMemberConnection(t *testing.T) {
	for _, busy := range []int{6, 7, 8} {
		withFixture(t, fixtureOptions{connections: 16}, func(f *fixture) {
			for range busy {
				f.connect("a").send("GET /?slow")
			}
			member := f.connect("a")
			time.Sleep(time.Millisecond)
			f.connect("a").send("GET /?slow")
			require.Equal(t, 200, member.roundTrip("GET /internal/heartbeat", memberHeader), busy)
		})
	}
}
