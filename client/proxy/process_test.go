package proxy

import (
	"bufio"
	"context"
	"io"
	"net"
	"os"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/daemon"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/logs"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/understudy/understudytest"
)

// testProcess is a running proxy whose local password is "password".
type testProcess struct {
	t    *testing.T
	dial openLogin
	stop context.CancelFunc
	done chan error // receives the result of Run
}

// startProcess starts a cluster and a proxy, and supplies the required fields of o.
func startProcess(t *testing.T, o Options) *testProcess {
	network := memnet.New(1)
	t.Cleanup(network.Close)
	host := network.Host("app")
	ln, err := host.Listen(t.Context(), "app:7379")
	require.NoError(t, err)
	sockets := &Sockets{Clients: []Socket{{Listener: ln, Address: "app:7379", Passwords: []string{"password"}}}}

	cluster := understudytest.NewCluster(t)
	o.Addresses = cluster.Options().Monitors
	o.Login = openLogin(cluster.Options().Dial)
	o.Map = protocol.DefaultMapName
	o.Memory = MinMemory
	o.OpenFiles = 1024

	ctx, stop := context.WithCancel(t.Context())
	p := &testProcess{t: t, dial: host.Dial, stop: stop, done: make(chan error, 1)}
	go func() { p.done <- Run(ctx, sockets, o) }()
	return p
}

// connect opens a connection, and returns a function that sends an inline command and reads a reply of one line.
func (p *testProcess) connect() func(command string) string {
	conn, err := p.dial(p.t.Context(), "tcp", "app:7379")
	require.NoError(p.t, err)
	p.t.Cleanup(func() { _ = conn.Close() })
	in := bufio.NewReader(conn)

	return func(command string) string {
		_, err := io.WriteString(conn, command+"\r\n")
		require.NoError(p.t, err)
		reply, err := in.ReadString('\n')
		require.NoError(p.t, err)
		return strings.TrimSpace(reply)
	}
}

func TestRun_LogsSampleOfFailedRedisLogins(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log strings.Builder
		p := startProcess(t, Options{Log: zerolog.New(zerolog.SyncWriter(&log))})

		for range logs.Burst + 3 {
			require.Contains(t, p.connect()("Auth my-guess"), "-WRONGPASS")
		}
		p.stop()
		require.NoError(t, <-p.done)

		require.Equal(t, logs.Burst, strings.Count(log.String(), `"message":"login failed"`))
		require.Contains(t, log.String(), `"dropped":3`)
		require.NotContains(t, log.String(), "my-guess")
	})
}

func TestRun_ServesDuringShutdownDelay(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := startProcess(t, Options{ShutdownDelay: time.Minute})
		early := p.connect()
		require.Equal(t, "+OK", early("AUTH password"))

		p.stop()
		start := time.Now()
		time.Sleep(59 * time.Second)

		late := p.connect()
		require.Equal(t, "+OK", late("AUTH password"))
		require.Equal(t, "+OK", late("SET lock me"))
		require.Equal(t, ":1", early("DEL lock"))

		require.NoError(t, <-p.done)
		require.Less(t, time.Since(start), time.Minute+time.Second)
	})
}

func TestRun_SkipsShutdownDelayOnSignal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		signals := make(chan os.Signal)
		p := startProcess(t, Options{ShutdownDelay: time.Minute, SkipDelay: signals})

		p.stop()
		start := time.Now()
		signals <- os.Interrupt

		require.NoError(t, <-p.done)
		require.Less(t, time.Since(start), time.Second)
	})
}

func TestRun_FeedsWatchdogWithoutCluster(t *testing.T) {
	for _, address := range []string{anyPort, socketPath(t)} {
		ctx, stop := context.WithCancel(t.Context())
		var messages []string
		notify := func(message string) error {
			messages = append(messages, message)
			if len(messages) == 2 {
				stop()
			}
			return nil
		}

		var log strings.Builder
		err := Run(ctx, mustListen(t, Settings{Listen: []string{address}}), Options{
			Addresses:  []string{"127.0.0.1:1"},
			Login:      openLogin(new(net.Dialer).DialContext),
			Map:        protocol.DefaultMapName,
			Memory:     MinMemory,
			OpenFiles:  1024,
			Log:        zerolog.New(zerolog.SyncWriter(&log)),
			Supervisor: daemon.Supervisor{Notify: notify, Watchdog: time.Hour},
		})

		require.NoError(t, err)
		require.Equal(t, []string{"READY=1", "WATCHDOG=1"}, messages)
		require.NotContains(t, log.String(), "self-probe failed")
	}
}
