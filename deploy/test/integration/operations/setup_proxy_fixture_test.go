package operations

import (
	"cmp"
	"context"
	"net"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
	"sync"
	"testing"
	"time"

	redigo "github.com/gomodule/redigo/redis"
	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/host"
	"understudy.example/client/operations/proxysetup"
	"understudy.example/client/proxy"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/systemd"
	"understudy.example/pkg/transport/secure"
)

const (
	shopUnit     = "understudy-proxy@shop.service"
	shopSocket   = "understudy-proxy@shop.socket"
	shopLogin    = "etc/understudy-proxy/shop/login"
	shopPassword = "var/lib/understudy-proxy/shop/local-password"
)

// proxyMachine extends a machine's fake systemd to run the proxy shop. All such machines have the same hostname.
type proxyMachine struct{ *setupMachine }

func newProxyMachine(m *setupMachine) proxyMachine {
	m.write("usr/lib/systemd/system/understudy-proxy@.service", "")
	return proxyMachine{m}
}

func withProxyMachines(t *testing.T, scenario func(t *testing.T, small, one, two proxyMachine)) {
	t.Helper()
	framework.SkipInShortSuite(t)
	t.Parallel()
	withSetupEnv(t, func(t *testing.T, s *setupEnv) {
		s.hasBootIDs = true
		small, one, two, _ := s.threeMachines()
		scenario(t, newProxyMachine(small), newProxyMachine(one), newProxyMachine(two))
	})
}

// cloneAt boots a copy of the machine's disk at another address. Its proxy's units are enabled.
func (m proxyMachine) cloneAt(ip string) proxyMachine {
	clone := proxyMachine{m.withDiskAt(ip)}
	clone.write(bootIDFile, ip)
	clone.enabled[shopUnit] = true
	clone.enabled[shopSocket] = true
	return clone
}

// killBefore runs command, and kills it just before it runs its step-th program. It reports whether command finished first.
func (m proxyMachine) killBefore(step int, command func()) (finished bool) {
	m.commandHook = func(string) error {
		step--
		if step == 0 {
			runtime.Goexit()
		}
		return nil
	}

	var wg sync.WaitGroup
	wg.Go(command)
	wg.Wait()
	m.commandHook = nil
	return step > 0
}

func (proxyMachine) Hostname() (string, error) { return "debian", nil }

// routable replaces the loopback address, which the in-memory network lacks.
func (m proxyMachine) routable(address string) string {
	return strings.Replace(address, "127.0.0.1", m.ip, 1)
}

func (m proxyMachine) Dial(ctx context.Context, network, address string) (net.Conn, error) {
	return framework.WithoutClosingAlerts(m.host.Dial)(ctx, network, m.routable(address))
}

func (m proxyMachine) proxyAddress() string {
	dropIn := m.read("etc/systemd/system/understudy-proxy@shop.socket.d/listen.conf")
	return cmp.Or(regexp.MustCompile(`127\S+`).FindString(dropIn), proxy.DefaultAddress)
}

func (m proxyMachine) Run(ctx context.Context, program string, args ...string) (string, error) {
	before := m.processes[shopUnit]
	out, err := m.setupMachine.Run(ctx, program, args...)
	if placeholder := m.processes[shopUnit]; placeholder != before {
		require.NoError(m.env.t, placeholder.Stop())
		m.startProxy()
	}

	if args[0] == "show" {
		out = m.proxyAddress() + " (Stream)"
	}
	return out, err
}

func (m proxyMachine) startProxy() {
	t := m.env.t
	login, err := secure.NewLogin(secure.Credentials{LoginFile: filepath.Join(m.root, shopLogin)}, m.Dial, zerolog.Nop())
	require.NoError(t, err)
	if m.read(shopPassword) == "" {
		m.write(shopPassword, login.File().Proxy.Password+"\n")
	}

	ln, err := m.Listen(t.Context(), m.routable(m.proxyAddress()))
	require.NoError(t, err)
	sockets := &proxy.Sockets{
		Clients:      []proxy.Socket{{Listener: ln, Address: m.proxyAddress(), Passwords: strings.Fields(m.read(shopPassword))}},
		PasswordFile: filepath.Join(m.root, shopPassword),
	}
	o := proxy.Options{
		Login:     login,
		Addresses: login.File().Addresses(),
		Map:       cmp.Or(login.File().Map, protocol.DefaultMapName),
		Memory:    proxy.DefaultMemory,
		OpenFiles: 1 << 20,
		Log:       m.env.logs.Logger(),
	}
	o.Supervisor.BootID = systemd.Root(m.root).BootID()
	m.processes[shopUnit] = framework.StartProcess(func(ctx context.Context) error {
		defer sockets.Close()
		return proxy.Run(ctx, sockets, o)
	})
}

// install installs the proxy shop, by name unless o has a login.
func (m proxyMachine) install(ctx context.Context, o proxysetup.Options) (redisURL, output string, err error) {
	if o.Login == nil {
		o.Name = "shop"
	}
	o.CheckFlags = func(_, _ []string) error { return nil }
	o.CheckLogin = func(context.Context, string) error { return nil }

	var out strings.Builder
	redisURL, err = proxysetup.Install(ctx, m, o, &out)
	return redisURL, out.String(), err
}

func (m proxyMachine) mustInstall(o proxysetup.Options) (redisURL string) {
	m.env.t.Helper()
	redisURL, _, err := m.install(m.env.t.Context(), o)
	require.NoError(m.env.t, err)
	saved := host.EnvFile(m.read("etc/understudy-proxy/shop/redis.env"))
	require.Equal(m.env.t, redisURL, saved.Get("REDIS_URL"))
	require.True(m.env.t, strings.HasSuffix(redisURL, saved.Get("REDIS_ADDRESS")), saved)
	return redisURL
}

// requireInstallFails asserts that the installer fails without changing the machine.
func (m proxyMachine) requireInstallFails(wantText string) {
	m.env.t.Helper()
	before, starts := m.snapshot(), m.starts
	_, _, err := m.install(m.env.t.Context(), proxysetup.Options{})
	require.ErrorContains(m.env.t, err, wantText)
	require.Equal(m.env.t, before, m.snapshot())
	require.Equal(m.env.t, starts, m.starts)
}

// requireVisit increments a counter through redisURL, and asserts its new value.
func (m proxyMachine) requireVisit(redisURL string, want int) {
	t := m.env.t
	t.Helper()
	conn, err := redigo.DialURL(redisURL, redigo.DialContextFunc(m.Dial), redigo.DialReadTimeout(time.Minute))
	require.NoError(t, err)
	defer conn.Close()

	got, err := redigo.Int(conn.Do("INCR", "visits"))
	require.NoError(t, err)
	require.Equal(t, want, got)
}
