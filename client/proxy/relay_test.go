package proxy

import (
	"cmp"
	"context"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/internal/admin"
	"understudy.example/client/relay"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/proxyunit"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/understudy/understudytest"
)

const (
	relayAddress       = "host:6379"
	relaySocketAddress = "host:1"
	proxyAddress       = "host:7379"
	urlPassword        = "the-password-of-the-url"
)

// relayFixture runs a relay and its proxy in virtual time.
type relayFixture struct {
	t       *testing.T
	network *memnet.Net
	host    *memnet.Host
	ctx     context.Context
	running sync.WaitGroup

	stateDir  string
	stopProxy func()
	stopRelay func() time.Duration // returns how long that took
}

func withRelay(t *testing.T, test func(f *relayFixture)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		network := memnet.New(1)
		defer network.Close()
		ctx, cancel := context.WithCancel(t.Context())
		f := &relayFixture{t: t, network: network, host: network.Host("host"), ctx: ctx, stateDir: t.TempDir()}
		defer f.running.Wait()
		defer cancel()

		r := relay.Relay{Dial: func(ctx context.Context, from string) (net.Conn, error) {
			return network.Host(cmp.Or(from, "host")).Dial(ctx, "tcp", relaySocketAddress)
		}}
		ln := f.listen(relayAddress)
		relayCtx, signal := context.WithCancel(ctx)
		var relayRunning sync.WaitGroup
		relayRunning.Go(func() { r.Run(relayCtx, ln) })

		f.stopRelay = func() time.Duration {
			start := time.Now()
			signal()
			relayRunning.Wait()
			return time.Since(start)
		}
		defer f.stopRelay()
		test(f)
	})
}

func (f *relayFixture) listen(address string) net.Listener {
	ln, err := f.host.Listen(f.ctx, address)
	require.NoError(f.t, err)
	return ln
}

func (f *relayFixture) startProxy(relayPasswords ...string) {
	cluster := understudytest.NewCluster(f.t).Options()
	sockets := &Sockets{
		Clients: []Socket{{Listener: f.listen(proxyAddress), Address: proxyAddress, Passwords: []string{urlPassword}}},
		Relay:   &Socket{Listener: f.listen(relaySocketAddress), Passwords: relayPasswords},
	}
	o := Options{Addresses: cluster.Monitors, Login: openLogin(cluster.Dial), Map: protocol.DefaultMapName, Memory: MinMemory, OpenFiles: 1024}
	o.StateDir = f.stateDir
	sockets.settings.LoginFile = filepath.Join(f.stateDir, "login")

	ctx, cancel := context.WithCancel(f.ctx)
	stopped := make(chan struct{})
	f.running.Go(func() {
		defer close(stopped)
		require.NoError(f.t, Run(ctx, sockets, o))
	})
	f.stopProxy = func() {
		cancel()
		<-stopped
	}
}

func (f *relayFixture) send(address, text string) net.Conn {
	conn, err := f.host.Dial(f.ctx, "tcp", address)
	require.NoError(f.t, err)
	_, err = io.WriteString(conn, text)
	require.NoError(f.t, err)
	return conn
}

// readToEnd returns what conn receives until the other side closes it.
func readToEnd(conn net.Conn) string {
	defer conn.Close()
	text, _ := io.ReadAll(conn)
	return string(text)
}

func (f *relayFixture) do(address string, commands ...string) string {
	return readToEnd(f.send(address, strings.Join(commands, "\r\n")+"\r\nQUIT\r\n"))
}

func TestRelay_HasItsOwnPassword(t *testing.T) {
	withRelay(t, func(f *relayFixture) {
		f.startProxy("a :b")
		require.Regexp(f.t, `^-NOAUTH.*\n-WRONGPASS.*\n\+OK\s+:1`, f.do(relayAddress, "INCR n", "AUTH "+urlPassword, `AUTH "a :b"`, "INCR n"))
		require.Regexp(f.t, `^-WRONGPASS.*\n\+OK\s+:2`, f.do(proxyAddress, `AUTH "a :b"`, "AUTH "+urlPassword, "INCR n"))
	})
}

// The installer waits until the proxy accepts or rejects a password, which may be any that Redis allows.
func TestRelay_ShowsInstallerWhichPasswordsWork(t *testing.T) {
	withRelay(t, func(f *relayFixture) {
		f.startProxy("plain", " padded ", "é :")
		for password, want := range map[string]bool{"plain": true, " padded ": true, "é :": true, "plain ": false, "padded": false} {
			isAccepted, err := admin.ProxyAccepts(f.ctx, f.host.Dial, relaySocketAddress, password)
			require.NoError(f.t, err)
			require.Equal(f.t, want, isAccepted, "%q", password)
		}
	})
}

func TestRelay_ReloadsPasswords(t *testing.T) {
	withRelay(t, func(f *relayFixture) {
		f.startProxy("old")
		acceptedAfter := func(earlier, latest string) (accepted []string) {
			require.NoError(f.t, os.WriteFile(filepath.Join(f.stateDir, proxyunit.EarlierRelayPasswordsName), []byte(earlier), 0o600))
			require.NoError(f.t, os.WriteFile(filepath.Join(f.stateDir, proxyunit.RelayPasswordName), []byte(latest), 0o600))
			time.Sleep(3 * ReloadInterval)

			for _, password := range []string{"", "old", "a new one"} {
				if strings.HasPrefix(f.do(relayAddress, `AUTH "`+password+`"`), "+OK") {
					accepted = append(accepted, password)
				}
			}
			return accepted
		}

		require.Equal(f.t, []string{"old", "a new one"}, acceptedAfter("old\n", "a new one"))
		require.Equal(f.t, []string{"a new one"}, acceptedAfter("", "a new one"))
		require.Equal(f.t, []string{"a new one"}, acceptedAfter("old\n", ""), "only a restart may open the socket")
		require.Equal(f.t, []string{"a new one"}, acceptedAfter("\n", "old"))
	})
}

func TestRelay_ServesOnlyRedis(t *testing.T) {
	withRelay(t, func(f *relayFixture) {
		f.startProxy()
		f.do(relayAddress, "SET k secret")

		for _, request := range []string{"GET /v1/kv/k", "DELETE /v1/kv/k", "GET /metrics"} {
			require.Contains(f.t, f.do(relayAddress, request+" HTTP/1.1", "Host: redis", "", "DEL k"), "serves only Redis clients")
		}
		require.Regexp(f.t, "^HTTP/1.1 4", f.do(relayAddress, "PRI * HTTP/2.0", "", "SM", ""))
		require.Contains(f.t, f.do(relayAddress, "GET k"), "secret")
		require.Contains(f.t, f.do(proxyAddress, "GET k"), "NOAUTH")
	})
}

func TestRelay_GivesNoJobToDeadWorker(t *testing.T) {
	withRelay(t, func(f *relayFixture) {
		f.startProxy()
		worker := f.send(relayAddress, "BLPOP jobs 0\r\n")
		time.Sleep(time.Second)
		require.NoError(f.t, worker.Close())
		time.Sleep(time.Second)

		f.do(relayAddress, "RPUSH jobs mail")
		time.Sleep(time.Second)
		require.Contains(f.t, f.do(relayAddress, "LPOP jobs"), "mail")
	})
}

func TestRelay_WaitsForSocket(t *testing.T) {
	for delay, want := range map[time.Duration]string{relay.DialTimeout - time.Second: "+OK\r\n", relay.DialTimeout + time.Second: ""} {
		withRelay(t, func(f *relayFixture) {
			client := f.send(relayAddress, "QUIT\r\n")
			time.Sleep(delay)
			f.startProxy()
			require.Equal(f.t, want, readToEnd(client))
		})
	}
}

// The application connects only after the signal, and stays for a while.
func TestRelay_StopsAfterItsClients(t *testing.T) {
	const arrival = relay.IdleTime - time.Second
	for stay, want := range map[string]time.Duration{"10": arrival + 10*time.Second + relay.IdleTime, "100": relay.MaxStopTime} {
		withRelay(t, func(f *relayFixture) {
			f.startProxy()
			f.running.Go(func() {
				time.Sleep(arrival)
				f.do(relayAddress, "BLPOP jobs "+stay)
			})
			require.InEpsilon(f.t, want, f.stopRelay(), 0.01)
		})
	}
}

// namedListener is an inherited socket that accepts nothing.
type namedListener struct {
	net.Listener
	path string
}

func (l namedListener) Addr() net.Addr { return &net.UnixAddr{Net: "unix", Name: l.path} }
func (namedListener) Close() error     { return nil }

func TestRelay_NeverDropsPassword(t *testing.T) {
	dir := t.TempDir()
	socket := namedListener{path: filepath.Join(dir, proxyunit.RelaySocketName)}
	require.NoError(t, os.WriteFile(socket.path, nil, 0o600))
	settings := Settings{Listen: []string{"127.0.0.1:0"}, LoginFile: filepath.Join(dir, "login"), NoPassword: true}

	_, err := Listen(t.Context(), settings, []net.Listener{socket})
	require.ErrorIs(t, err, os.ErrNotExist)

	listenWith := func(text string) (*Sockets, error) {
		require.NoError(t, os.WriteFile(filepath.Join(dir, proxyunit.RelayPasswordName), []byte(text), 0o600))
		return Listen(t.Context(), settings, []net.Listener{socket})
	}
	longest := strings.Repeat("x", maxPasswordBytes)
	for _, text := range []string{"\n", "a\nb", longest + "x"} {
		_, err := listenWith(text)
		require.ErrorContains(t, err, "must be one line")
	}
	for text, want := range map[string][]string{"": nil, "a b\r\n": {"a b"}, longest: {longest}} {
		sockets, err := listenWith(text)
		require.NoError(t, err)
		sockets.Close()
		require.Equal(t, want, sockets.Relay.Passwords)
		require.Len(t, sockets.Clients, 1)
	}
}
