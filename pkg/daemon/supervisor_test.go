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
	"understudy.example/pkg/testkit/testenv"
)

const watchdog = 30 * time.Second

// withSupervisor calls play while a Supervisor probes a server that responds only while responses is true. said records
// the times, in seconds, at which each notification was sent.
func withSupervisor(t *testing.T, test func(responsive *atomic.Bool, sent map[string][]int)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		fakeNet := memnet.New(1)
		defer fakeNet.Close()
		host := fakeNet.Host("a")
		ln, err := host.Listen(t.Context(), "a:80")
		require.NoError(t, err)
		var responsive atomic.Bool
		go func() {
			for {
				conn, err := ln.Accept()
				if err != nil {
					return
				}
				go func() {
					defer conn.Close()
					_, _ = conn.Read(make([]byte, 1000))
					if !responsive.Load() {
						time.Sleep(time.Hour)
					}
					_, _ = conn.Write([]byte("HTTP/1.1 503 Service Unavailable\r\n\r\n"))
				}()
			}
		}()
		start, sent := time.Now(), map[string][]int{}
		s := Supervisor{Watchdog: watchdog, Notify: func(message string) error {
			sent[message] = append(sent[message], int(time.Since(start).Seconds()))
			return nil
		}}
		ctx, stop := context.WithCancel(t.Context())
		done := make(chan error, 1)
		n := Network{DialNew: func(ctx context.Context, network, address string) (net.Conn, error) {
			return host.Dial(ctx, network, address)
		}}
		responsive.Store(true)
		go func() { done <- s.Run(ctx, n, ln.Addr().String(), "/readyz", zerolog.Nop()) }()
		test(&responsive, sent)
		require.Equal(t, []int{0}, sent["READY=1"])
		stop()
		require.NoError(t, <-done)
		require.NoError(t, ln.Close())
		time.Sleep(2 * time.Hour)
	})
}

// longestGap returns the longest gap between two notifications, in seconds.
func longestGap(at []int) int {
	maxGap := 0
	for i := range at[1:] {
		maxGap = max(maxGap, at[i+1]-at[i])
	}
	return maxGap
}

func TestSupervisor_NotifiesWhileResponsive(t *testing.T) {
	withSupervisor(t, func(_ *atomic.Bool, sent map[string][]int) {
		synctest.Sleep(time.Hour)
		require.LessOrEqual(t, longestGap(sent["WATCHDOG=1"]), 5)
		require.Greater(t, slices.Max(sent["WATCHDOG=1"]), 3590)
	})
}

func TestSupervisor_StopsNotifyingWhenHung(t *testing.T) {
	withSupervisor(t, func(responsive *atomic.Bool, sent map[string][]int) {
		time.Sleep(time.Minute + time.Second)
		responsive.Store(false)
		synctest.Sleep(time.Minute)
		require.LessOrEqual(t, slices.Max(sent["WATCHDOG=1"]), 61)
	})
}

// Responses may be slow on an overloaded machine.
func TestSupervisor_ToleratesSlowResponses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		start, last, maxGap := time.Now(), time.Duration(0), time.Duration(0)
		s := Supervisor{Watchdog: watchdog, Notify: func(string) error {
			now := time.Since(start)
			maxGap, last = max(maxGap, now-last), now
			return nil
		}}
		ctx, stop := context.WithTimeout(t.Context(), time.Hour)
		defer stop()
		n := Network{DialNew: func(context.Context, string, string) (net.Conn, error) {
			client, server := net.Pipe()
			go func() {
				_, _ = server.Read(make([]byte, 1000))
				time.Sleep(watchdog/2 - time.Second)
				_, _ = server.Write([]byte("HTTP/1.1 200 OK\r\n\r\n"))
				_ = server.Close()
			}()
			return client, nil
		}}
		require.NoError(t, s.Run(ctx, n, "a:80", "/readyz", zerolog.Nop()))
		require.Less(t, maxGap, watchdog*2/3+time.Second)
		time.Sleep(time.Minute)
	})
}

// A firewall may block the process from its own port, and a restart would not fix that.
func TestSupervisor_NotifiesIfNeverReachable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		sent := 0
		s := Supervisor{Watchdog: watchdog, Notify: func(string) error { sent++; return nil }}
		ctx, stop := context.WithTimeout(t.Context(), time.Hour)
		defer stop()
		n := Network{DialNew: func(ctx context.Context, _, _ string) (net.Conn, error) {
			<-ctx.Done()
			return nil, ctx.Err()
		}}
		require.NoError(t, s.Run(ctx, n, "a:80", "/readyz", zerolog.Nop()))
		require.Greater(t, sent, 3600/int((watchdog*2/3).Seconds()))
	})
}

func TestSupervisorFromEnv(t *testing.T) {
	socket := filepath.Join(testenv.SocketDir(t), "notify")
	ln, err := net.ListenUnixgram("unixgram", &net.UnixAddr{Name: socket, Net: "unixgram"})
	require.NoError(t, err)
	defer ln.Close()

	t.Setenv("NOTIFY_SOCKET", socket)
	t.Setenv("WATCHDOG_USEC", "30000000")
	t.Setenv("WATCHDOG_PID", "")
	s := SupervisorFromEnv()
	require.Equal(t, watchdog, s.Watchdog)
	require.NoError(t, s.Notify("READY=1"))
	text := make([]byte, 100)
	n, err := ln.Read(text)
	require.NoError(t, err)
	require.Equal(t, "READY=1", string(text[:n]))

	t.Setenv("WATCHDOG_PID", strconv.Itoa(1<<30))
	require.Zero(t, SupervisorFromEnv().Watchdog, "it is for another process")
	t.Setenv("NOTIFY_SOCKET", "")
	require.Nil(t, SupervisorFromEnv().Notify)
	require.NoError(t, Supervisor{}.Run(t.Context(), Network{}, "", "/readyz", zerolog.Nop()))
}
