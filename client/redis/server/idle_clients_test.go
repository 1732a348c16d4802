package server_test

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/transport/access"
)

// connectWithLimit connects a client that is admitted only if that leaves at most limit connections.
func connectWithLimit(f *redistest.Fixture, peer access.Peer, limit int64) *redistest.Client {
	return f.ConnectAdmitted(peer, func(context.Context) error {
		if f.Server.Activity().Connected > limit {
			return errors.New("too many connections")
		}
		return nil
	})
}

// isAdmitted reports whether another client can log in, with a limit of connections.
func isAdmitted(f *redistest.Fixture, limit int64) bool {
	defer synctest.Wait()
	return connectWithLimit(f, access.Peer{MustLogIn: true}, limit).Do("AUTH "+redistest.Password) == "OK"
}

func isClosed(c *redistest.Client) bool { return c.Conn.SetDeadline(time.Time{}) != nil }

func TestDisplacement_ClosesIdlestClientAfterOneMinute(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		older, idlest := f.Connect(), f.Connect()
		idlest.Do("PING")
		time.Sleep(time.Millisecond)
		older.Do("PING")

		time.Sleep(time.Minute - time.Millisecond)
		require.False(f.T, isAdmitted(f, 2))

		time.Sleep(time.Second)
		require.True(f.T, isAdmitted(f, 2))
		require.True(f.T, isClosed(idlest))
		require.False(f.T, isClosed(older))
		require.Contains(f.T, f.Log(), "may leak connections")
	})
}

func TestDisplacement_NeedsLogin(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		idle := f.Connect()
		time.Sleep(time.Hour)

		connectWithLimit(f, access.Peer{MustLogIn: true}, 1).Do("AUTH wrong", "HELLO 3 AUTH default wrong", "HELLO 3", "GET k")
		require.False(f.T, isClosed(idle))
	})
}

func TestDisplacement_IsBoundedIfItDoesNotHelp(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		for range 10 {
			f.Connect()
		}
		time.Sleep(time.Hour)

		require.False(f.T, isAdmitted(f, 0))
		require.EqualValues(f.T, 6, f.Server.Activity().Connected)
	})
}

func TestIdleClient_IsSparedByState(t *testing.T) {
	send := func(commands ...string) func(*redistest.Fixture, *redistest.Client) {
		return func(_ *redistest.Fixture, c *redistest.Client) { c.DoAsync(commands...) }
	}
	tests := []struct {
		name                  string
		prepare               func(*redistest.Fixture, *redistest.Client)
		isDisplaced, timesOut bool
	}{
		{"plain", send("GET k"), true, true},
		{"after a transaction", send("WATCH k", "MULTI", "EXEC"), true, true},
		{"after tracking", send("CLIENT TRACKING ON", "CLIENT TRACKING OFF"), true, true},
		{"subscribed", send("SUBSCRIBE news"), false, false},
		{"monitoring", send("MONITOR"), false, false},
		{"blocked", send("BLPOP jobs 0"), false, false},
		{"in a transaction", send("MULTI"), false, true},
		{"watching", send("WATCH k"), false, true},
		{"tracking", send("CLIENT TRACKING ON"), false, true},
		{"target of a redirection", func(f *redistest.Fixture, _ *redistest.Client) {
			f.Connect().Do("CLIENT TRACKING ON REDIRECT 1")
		}, false, true},
		{"waiting out an outage", func(f *redistest.Fixture, c *redistest.Client) {
			f.StartOutage(time.Hour)
			c.DoAsync("SET k v")
		}, false, false},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			start := func(f *redistest.Fixture) *redistest.Client {
				c := f.Connect()
				synctest.Wait()
				tt.prepare(f, c)
				time.Sleep(2 * time.Minute)
				return c
			}

			redistest.Run(t, func(f *redistest.Fixture) {
				c := start(f)
				require.Equal(f.T, tt.isDisplaced, isAdmitted(f, f.Server.Activity().Connected))
				require.Equal(f.T, tt.isDisplaced, isClosed(c))
			})
			redistest.Run(t, func(f *redistest.Fixture) {
				c := start(f)
				f.Connect().Do("CONFIG SET timeout 10")
				time.Sleep(2 * time.Second)
				require.Equal(f.T, tt.timesOut, isClosed(c))
			})
		})
	}
}

func TestIdleTimeout_CountsFromLastCommand(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		c.Do("CONFIG SET timeout 10")
		for range 3 {
			time.Sleep(10 * time.Second)
			require.Equal(f.T, "PONG", c.Do("PING"))
		}
		time.Sleep(11*time.Second + time.Millisecond)
		require.True(f.T, isClosed(c))

		c = f.Connect()
		c.Do("CONFIG SET timeout 0")
		time.Sleep(time.Hour)
		require.False(f.T, isClosed(c))
	})
}

func TestIdleTimeout_SparesUnreadReply(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		c.Do("CONFIG SET timeout 1")
		c.Send("ECHO late\r\n")
		time.Sleep(5 * time.Second)
		require.Equal(f.T, `"late"`, c.Read())
	})
}
