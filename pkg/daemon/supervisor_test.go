package daemon

import (
	"context"
	"net"
	"path/filepath"
	"slices"
	"strconv"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/memnet"
)

const watchdog = 30 * time.Second

// supervised runs play while a supervisor watches a process that answers on its port while answers
// is true. said has the seconds at which it got each message.
func supervised(t *testing.T, play func(responses *atomic.Bool, said map[string][]int)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		world := memnet.New(1)
		defer world.Close()
		host := world.Host("a")
		ln, err := host.Listen(t.Context(), "a:80")
		require.NoError(t, err)
		var responses atomic.Bool
		go func() {
			for {
				conn, err := ln.Accept()
				if err != nil {
					return
				}
				go func() {
					defer conn.Close()
					_, _ = conn.Read(make([]byte, 1000))
					if !responses.Load() {
						time.Sleep(time.Hour)
					}
					_, _ = conn.Write([]byte("HTTP/1.1 503 Service Unavailable\r\n\r\n"))
				}()
			}
		}()
		began, said := time.Now(), map[string][]int{}
		s := Supervisor{Watchdog: watchdog, Notify: func(message string) error {
			said[message] = append(said[message], int(time.Since(began).Seconds()))
			return nil
		}}
		ctx, stop := context.WithCancel(t.Context())
		ended := make(chan error, 1)
		n := Network{DialNew: func(ctx context.Context, network, address string) (net.Conn, error) {
			return host.Dial(ctx, network, address)
		}}
		responses.Store(true)
		go func() { ended <- s.Run(ctx, n, ln.Addr().String(), zerolog.Nop()) }()
		play(&responses, said)
		require.Equal(t, []int{0}, said["READY=1"])
		stop()
		require.NoError(t, <-ended)
		require.NoError(t, ln.Close())
		time.Sleep(2 * time.Hour)
	})
}

// longest returns the longest time between two messages, in seconds.
func longest(at []int) int {
	most := 0
	for i := range at[1:] {
		most = max(most, at[i+1]-at[i])
	}
	return most
}

func TestAProcessThatAnswersIsNotEnded(t *testing.T) {
	supervised(t, func(_ *atomic.Bool, said map[string][]int) {
		time.Sleep(time.Hour)
		synctest.Wait()
		require.LessOrEqual(t, longest(said["WATCHDOG=1"]), 5)
		require.Greater(t, slices.Max(said["WATCHDOG=1"]), 3590)
	})
}

func TestAHungProcessIsEnded(t *testing.T) {
	supervised(t, func(responses *atomic.Bool, said map[string][]int) {
		time.Sleep(time.Minute + time.Second)
		responses.Store(false)
		time.Sleep(time.Minute)
		synctest.Wait()
		require.LessOrEqual(t, slices.Max(said["WATCHDOG=1"]), 61)
	})
}

// An answer may take a while: the machine has too much to do.
func TestASlowProcessIsNotEnded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		began, last, most := time.Now(), time.Duration(0), time.Duration(0)
		s := Supervisor{Watchdog: watchdog, Notify: func(string) error {
			now := time.Since(began)
			most, last = max(most, now-last), now
			return nil
		}}
		ctx, stop := context.WithTimeout(t.Context(), time.Hour)
		defer stop()
		n := Network{DialNew: func(context.Context, string, string) (net.Conn, error) {
			near, far := net.Pipe()
			go func() {
				_, _ = far.Read(make([]byte, 1000))
				time.Sleep(watchdog/2 - time.Second)
				_, _ = far.Write([]byte("HTTP/1.1 200 OK\r\n\r\n"))
				_ = far.Close()
			}()
			return near, nil
		}}
		require.NoError(t, s.Run(ctx, n, "a:80", zerolog.Nop()))
		require.Less(t, most, watchdog*2/3+time.Second)
		time.Sleep(time.Minute)
	})
}

// A firewall may keep the process from its own port. A restart would not change that.
func TestAProcessThatNeverReachedItselfIsNotEnded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		said := 0
		s := Supervisor{Watchdog: watchdog, Notify: func(string) error { said++; return nil }}
		ctx, stop := context.WithTimeout(t.Context(), time.Hour)
		defer stop()
		n := Network{DialNew: func(ctx context.Context, _, _ string) (net.Conn, error) {
			<-ctx.Done()
			return nil, ctx.Err()
		}}
		require.NoError(t, s.Run(ctx, n, "a:80", zerolog.Nop()))
		require.Greater(t, said, 3600/int((watchdog*2/3).Seconds()))
	})
}

func TestSupervisorOfTheEnvironment(t *testing.T) {
	socket := filepath.Join(t.TempDir(), "notify")
	ln, err := net.ListenUnixgram("unixgram", &net.UnixAddr{Name: socket, Net: "unixgram"})
	require.NoError(t, err)
	defer ln.Close()
	env := map[string]string{"NOTIFY_SOCKET": socket, "WATCHDOG_USEC": "30000000"}
	get := func(name string) string { return env[name] }
	s := supervisorFromEnv(get)
	require.Equal(t, watchdog, s.Watchdog)
	require.NoError(t, s.Notify("READY=1"))
	text := make([]byte, 100)
	n, err := ln.Read(text)
	require.NoError(t, err)
	require.Equal(t, "READY=1", string(text[:n]))

	env["WATCHDOG_PID"] = strconv.Itoa(1 << 30)
	require.Zero(t, supervisorFromEnv(get).Watchdog, "it is for another process")
	delete(env, "NOTIFY_SOCKET")
	require.Nil(t, supervisorFromEnv(get).Notify)
	require.NoError(t, Supervisor{}.Run(t.Context(), Network{}, "", zerolog.Nop()))
}
