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

func TestIdleConnectionsGiveWay(t *testing.T) {
	playPort(t, portOptions{connections: 16}, func(p *port) {
		steady := p.connects("a")
		require.Equal(t, 200, steady.asks("GET /"))
		for i := range 100 {
			c := p.connects("a")
			if i%2 == 0 {
				require.Equal(t, 200, c.asks("GET /livez"))
			}
			time.Sleep(time.Millisecond)
		}
		require.Equal(t, 200, steady.asks("GET /"), "a client keeps its connection")
		require.Equal(t, 8, p.held(quota.Address, "a"))
	})
}

func TestANewConnectionHasTimeForItsFirstCall(t *testing.T) {
	playPort(t, portOptions{connections: 16}, func(p *port) {
		for range 8 {
			require.Equal(t, 200, p.connects("a").asks("GET /"))
			time.Sleep(time.Millisecond)
		}
		first := p.connects("a")
		time.Sleep(time.Millisecond)
		second := p.connects("a")
		require.Equal(t, 200, first.asks("GET /"))
		require.Equal(t, 200, second.asks("GET /"))
	})
}

// Callers that each take half of what is left fill the pool.
func TestIdleConnectionsOfLargerCallersGiveWay(t *testing.T) {
	playPort(t, portOptions{connections: 16}, func(p *port) {
		small := p.connects("small")
		require.Equal(t, 200, small.asks("GET /"))
		for i := range 80 {
			require.Equal(t, 200, p.connects(fmt.Sprint("large", i/10)).asks("GET /"))
		}
		require.Equal(t, 200, small.asks("GET /"))
	})
}

// Without encryption, members and health checks may come from the machine of a client whose account is full.
func TestCallsUnderWayLeaveRoomForOthers(t *testing.T) {
	playPort(t, portOptions{connections: 8}, func(p *port) {
		for range 4 {
			require.Zero(t, p.connects("a").asks("GET /?slow"))
		}
		status, header, body := p.connects("a").sends("GET /").respond()
		require.Equal(t, 503, status)
		require.Equal(t, "1", header.Get("Retry-After"))
		require.Contains(t, body, "a: 4 connections in use, limit 4")
		require.Equal(t, 503, p.connects("a").asks("GET /", asMember))
		for i := range 100 { // These bodies never come.
			p.connects("a").sends([]string{"POST /", "POST /livez"}[i%2], "Content-Length: 100")
		}
		require.Equal(t, 200, p.connects("a").asks("GET /livez"), "a supervisor must not take it for dead")
		require.Equal(t, 200, p.connects("a").asks("GET /internal/heartbeat", asMember))
		require.Equal(t, 200, p.connects("b").asks("GET /"))
	})
}

func TestOneUserLeavesConnectionsToOthers(t *testing.T) {
	playPort(t, portOptions{connections: 8, encrypted: true}, func(p *port) {
		for i := range 3 {
			p.connects(fmt.Sprint("a", i)).sends("GET /v1/state?slow", p.logins["ann"])
		}
		last := p.connects("a")
		require.Equal(t, 200, last.asks("GET /v1/state", p.logins["ann"]))
		last.sends("GET /v1/state?slow", p.logins["ann"])
		require.Equal(t, 503, p.connects("a").asks("GET /v1/state", p.logins["ann"]))
		require.Equal(t, 200, p.connects("a").asks("GET /livez", p.logins["ann"]))
		require.Equal(t, 200, p.connects("a").asks("GET /v1/state", p.logins["ben"]))
	})
}

func TestOnlyALoginEndsBeingAStranger(t *testing.T) {
	playPort(t, portOptions{connections: 8, encrypted: true}, func(p *port) {
		c := p.connects("a")
		require.Equal(t, 1, p.held(quota.Anonymous, "a"), "before the handshake")
		require.Equal(t, 200, c.asks("POST /v3/auth/authenticate"))
		require.Equal(t, 200, c.asks("GET /health"))
		require.Equal(t, 401, c.asks("GET /v1/state", p.logins["ann"]+"x"))
		require.Equal(t, 401, c.asks("GET /v1/watch"))
		require.Equal(t, 1, p.held(quota.Anonymous, "a"))
		require.Equal(t, 403, c.asks("POST /v1/switchover", p.logins["ann"]))
		require.Equal(t, 1, p.held(quota.User, "ann"))
		require.Equal(t, 200, c.asks("POST /v3/auth/authenticate"))
		require.Equal(t, 1, p.held(quota.Anonymous, "a"), "a user cannot send slow logins that are never displaced")
	})
}

func TestSlowLoginsKeepNoOtherOut(t *testing.T) {
	for _, addresses := range []int{1, 40} {
		playPort(t, portOptions{connections: 8, encrypted: true}, func(p *port) {
			user := p.connects("a")
			require.Equal(t, 200, user.asks("GET /v1/state", p.logins["ann"]))
			next, member := 0, p.connects("member")
			attack := func(n int) {
				for range n {
					next++
					c := p.connects(fmt.Sprint("stranger", next%addresses))
					if next%4 == 0 { // The others do not even begin their handshake.
						c.sends("POST /v3/auth/authenticate", "Transfer-Encoding: chunked")
					}
				}
			}
			attack(40)
			replacement := p.connects("b")
			attack(map[int]int{1: 40, 40: 6}[addresses])
			require.EqualValues(t, 8+1, p.ledger.Used(quota.Connections))
			require.Equal(t, 200, replacement.asks("GET /v1/state", p.logins["ben"]))
			require.Equal(t, 200, member.asks("GET /livez"), "the host of a member is displaced last")
			require.Equal(t, 200, user.asks("GET /v1/state", p.logins["ann"]))
			require.Equal(t, 200, p.dials(p.keys("node").Dial).asks("GET /internal/heartbeat", asMember))
		})
	}
}

// Many clients of one machine connect at the same time, as after a failover.
func TestManyClientsOfOneMachine(t *testing.T) {
	clients := testsize.Choose(30, 1000)
	playPort(t, portOptions{connections: 2 * int64(clients), encrypted: true}, func(p *port) {
		all := make([]*client, clients)
		for i := range all {
			all[i] = p.connects("a")
		}
		statuses := make(chan int, clients)
		for _, c := range all {
			go func() {
				_, _ = io.WriteString(c, "GET /v1/watch HTTP/1.1\r\nHost: localhost\r\n"+p.logins["ann"]+"\r\n\r\n")
				statuses <- c.gets()
			}()
		}
		for range all {
			require.Equal(t, 200, <-statuses)
		}
		require.Equal(t, clients, p.held(quota.User, "ann"))
	})
}

func TestForwardedRequestsDoNotCrowdOutHeartbeats(t *testing.T) {
	playPort(t, portOptions{connections: 8, encrypted: true}, func(p *port) {
		dial, forAnn := p.keys("node").Dial, access.HeaderUser+": ann"
		pooled := p.dials(dial)
		require.Equal(t, 1, p.held(quota.Member, "node"), "after the handshake")
		require.Equal(t, 200, pooled.asks("GET /v1/cluster", asMember, forAnn))
		for range 4 {
			p.dials(dial).sends("GET /v1/events?slow", asMember, forAnn)
		}
		require.Equal(t, 503, p.dials(dial).asks("GET /v1/events", asMember, forAnn))
		require.Equal(t, 200, p.dials(dial).asks("GET /internal/heartbeat", asMember))
		require.Equal(t, 200, pooled.asks("POST /internal/proposal", asMember))
	})
}

// What a handler has taken over counts until it is closed.
func TestAnUpgradedConnectionIsNotIdle(t *testing.T) {
	var upgraded net.Conn
	hijack := func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("Upgrade") != "" {
			upgraded, _, _ = http.NewResponseController(w).Hijack()
		}
	}
	playPort(t, portOptions{connections: 2, handler: hijack}, func(p *port) {
		p.connects("a").sends("GET /internal/rpc", asMember, "Upgrade: any")
		require.NotNil(t, upgraded)
		require.Equal(t, 503, p.connects("a").asks("GET /"))
		require.NoError(t, upgraded.Close())
		require.Equal(t, 200, p.connects("a").asks("GET /"))
	})
}

// slowClosing accepts connections whose Close begins late, as when its goroutine is interrupted.
type slowClosing struct{ net.Listener }

func (s slowClosing) Accept() (net.Conn, error) {
	conn, err := s.Listener.Accept()
	return slowClose{conn}, err
}

type slowClose struct{ net.Conn }

func (c slowClose) Close() error {
	time.Sleep(100 * time.Millisecond)
	return c.Conn.Close()
}

// Package net/http answers 200 for a handler that returns without an answer. A client would take
// that for the success of its write.
func TestARequestOnAClosingConnectionGetsNoAnswer(t *testing.T) {
	for name, play := range map[string]func(*client, *connection){
		"it arrives while an idle connection is closed": func(c *client, served *connection) {
			require.Same(t, served, claimIdle([]*connection{served}))
			c.sends("GET /")
		},
		"it is pending": func(c *client, served *connection) {
			c.sends("GET /?slow")
			go served.Close()
		},
	} {
		t.Run(name, func(t *testing.T) {
			playPort(t, portOptions{connections: 8, wrap: func(ln net.Listener) net.Listener { return slowClosing{ln} }}, func(p *port) {
				c := p.connects("a")
				play(c, p.conns.byOwner[quota.Caller{Kind: quota.Address, Name: "a"}][0])
				require.Zero(t, c.gets())
				time.Sleep(time.Second) // for the slow closes
			})
		})
	}
}

// Without encryption, a member looks like the clients of its machine until its first request.
func TestClientsOfItsMachineDoNotCloseTheNewConnectionOfAMember(t *testing.T) {
	for _, busy := range []int{6, 7, 8} {
		playPort(t, portOptions{connections: 16}, func(p *port) {
			for range busy {
				p.connects("a").sends("GET /?slow")
			}
			member := p.connects("a")
			time.Sleep(time.Millisecond)
			p.connects("a").sends("GET /?slow")
			require.Equal(t, 200, member.asks("GET /internal/heartbeat", asMember), busy)
		})
	}
}
