package httpd

import (
	"net"
	"net/http"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/memnet"
)

// slowClosing accepts connections whose Close begins late, as when its goroutine is interrupted.
type slowClosing struct{ net.Listener }

func (l slowClosing) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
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
			require.Same(t, served, takeIdle(served.all.open))
			c.sends("/", outside)
		},
		"it is pending": func(c *client, served *connection) {
			c.sends("/", outside)
			time.Sleep(10 * time.Millisecond)
			go served.Close()
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				p := &port{t: t, net: memnet.New(1)}
				ln, err := p.net.Host("server").Listen(t.Context(), "server:80")
				require.NoError(t, err)
				conns := newConnections(slowClosing{ln}, 8, zerolog.Nop())
				server := conns.server(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() }))
				go func() { _ = server.Serve(conns) }()
				c := p.connects()
				time.Sleep(10 * time.Millisecond)
				conns.mu.Lock()
				served, _ := idleOf(conns.open)
				conns.mu.Unlock()
				play(c, served)
				status := c.gets()
				require.NoError(t, ln.Close())
				time.Sleep(time.Second) // for the slow closes
				require.Zero(t, status)
			})
		})
	}
}
