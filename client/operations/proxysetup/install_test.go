package proxysetup

import (
	"cmp"
	"context"
	"errors"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/host"
	"understudy.example/pkg/sys/proxyunit"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/secure"
)

const (
	sharedPassword  = "the-shared-password"
	shopURL         = "redis://:" + sharedPassword + "@127.0.0.1:20001"
	shopService     = "understudy-proxy@shop.service"
	shopSocket      = "understudy-proxy@shop.socket"
	shopTranslation = "/run/understudy-settings" + proxyunit.ConfigRoot + "shop/proxy.env"
)

// proxyHost simulates systemd and one proxy service.
type proxyHost struct {
	host.Local
	t       *testing.T
	root    string
	server  *httptest.Server
	options Options
	out     strings.Builder

	active    map[string]bool
	enabled   map[string]bool
	restarts  int
	startErr  error // fails the service's next start
	listenErr error

	afterCommand func(command string) // may be nil
	startedFlags string               // the proxy.env with which the service last started

	socketGroup string
}

func newProxyHost(t *testing.T) *proxyHost {
	h := &proxyHost{t: t, root: t.TempDir(), listenErr: errors.ErrUnsupported}
	h.active, h.enabled = map[string]bool{}, map[string]bool{}
	h.write("/run/systemd/system/unit", "")
	h.write("/lib/systemd/system/"+host.ProxyTemplate, "")
	h.server = httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
	t.Cleanup(h.server.Close)

	h.options.Login = newLogin(t, "m1:8080")
	h.options.CheckLogin = func(context.Context, string) error { return nil }
	h.options.CheckFlags = func(_, _ []string) error { return nil }
	return h
}

func newLogin(t *testing.T, monitor string) *secure.LoginFile {
	authorities, err := secure.ParseSecret("secret", []byte(secure.GenerateSecret()))
	require.NoError(t, err)
	password, _ := access.NewPassword("shop")
	return &secure.LoginFile{
		User: "shop", Password: password, Monitors: []string{monitor}, Authority: authorities[0].PEM(),
		Proxy: secure.LocalProxy{Port: 20001, Password: sharedPassword},
	}
}

func (h *proxyHost) Root() string { return h.root }

func (*proxyHost) IsRoot() bool { return true }

func (h *proxyHost) Listen(context.Context, string) (net.Listener, error) { return nil, h.listenErr }

func (h *proxyHost) Dial(ctx context.Context, _, _ string) (net.Conn, error) {
	return h.Local.Dial(ctx, "tcp", h.server.Listener.Addr().String())
}

func (h *proxyHost) Run(_ context.Context, _ string, args ...string) (out string, err error) {
	if h.afterCommand != nil {
		defer h.afterCommand(strings.Join(args, " "))
	}

	unit := args[len(args)-1]
	switch args[0] {
	case "show":
		if args[3] == "SocketGroup" {
			return h.socketGroup, nil
		}
		address := regexp.MustCompile(`127\S+`).FindString(h.read(dropIn(unit, "listen")))
		return cmp.Or(address, "127.0.0.1:7379") + " (Stream)", nil
	case "is-active":
		if !h.active[unit] {
			return "", errors.New("inactive")
		}
	case "is-enabled":
		if !h.enabled[unit] {
			return "", errors.New("disabled")
		}
	case "enable", "disable":
		h.enabled[unit] = args[0] == "enable"
		h.enabled[strings.Replace(unit, ".service", ".socket", 1)] = h.enabled[unit] // The service names it in Also=.
	case "stop":
		delete(h.active, unit)
	case "start", "restart":
		if h.active[unit] && args[0] == "start" {
			break
		}
		if h.active[unit] {
			h.restarts++
			delete(h.active, strings.Replace(unit, ".socket", ".service", 1))
		}
		h.active[unit] = true
		if unit == shopService {
			h.startService()
			err, h.startErr = h.startErr, nil
		}
	}
	return "", err
}

func (h *proxyHost) startService() {
	h.active[shopService] = true
	h.startedFlags = h.read(proxyunit.ConfigRoot + "shop/proxy.env")
	h.write(shopTranslation, h.startedFlags)
	h.write(proxyunit.StateRoot+"shop/local-password", sharedPassword)
}

// connect simulates a client, whose connection makes the socket start the service.
func (h *proxyHost) connect() {
	if h.active[shopSocket] && !h.active[shopService] {
		h.startService()
	}
}

func (h *proxyHost) read(name string) string {
	text, _ := os.ReadFile(h.root + name)
	return string(text)
}

func (h *proxyHost) write(name, text string) {
	require.NoError(h.t, os.MkdirAll(filepath.Dir(h.root+name), 0o700))
	require.NoError(h.t, os.WriteFile(h.root+name, []byte(text), 0o600))
}

func (h *proxyHost) installs(wantURL string) {
	h.t.Helper()
	url, err := Install(h.t.Context(), h, h.options, &h.out)
	require.NoError(h.t, err)
	require.Equal(h.t, wantURL, url)
}

func (h *proxyHost) fails(wantText string) {
	h.t.Helper()
	_, err := Install(h.t.Context(), h, h.options, &h.out)
	require.ErrorContains(h.t, err, wantText)
}

func TestInstallProxy_RestartsOnlyForNewSettings(t *testing.T) {
	h := newProxyHost(t)
	h.options.Flags = map[string]string{"timeout": "2m0s"}
	h.installs(shopURL)

	h.listenErr = syscall.EADDRINUSE // by the service itself
	h.options.Login.Password, _ = access.NewPassword("shop")
	h.installs(shopURL)
	require.Contains(t, h.read(proxyunit.ConfigRoot+"shop/login"), h.options.Login.Password)
	require.Zero(t, h.restarts)

	h.options.Flags = map[string]string{"map": "orders"}
	h.installs(shopURL)
	require.Equal(t, 1, h.restarts)

	h.options.Flags = map[string]string{"map": "other"}
	h.options.Listen = []string{"0.0.0.0:20001"}
	h.startErr = errors.New("failed")
	h.fails("failed to start")
	require.Equal(t, "PROXY_FLAGS=--timeout=2m0s --map=orders\n", h.read(proxyunit.ConfigRoot+"shop/proxy.env"))
	require.Len(t, h.active, 2)

	h.options.Login = newLogin(t, "staging:8080")
	h.fails("another user or cluster")
}

func TestInstallProxy_KeepsRunningProxyInRollback(t *testing.T) {
	h := newProxyHost(t)
	h.options.Flags = map[string]string{"map": "orders"}
	h.installs(shopURL)

	urlFile := h.root + proxyunit.ConfigRoot + "shop/redis.env"
	require.NoError(t, os.Remove(urlFile))
	require.NoError(t, os.Mkdir(urlFile, 0o700))
	h.fails("redis.env")

	require.Contains(t, h.out.String(), "rolled back")
	require.Zero(t, h.restarts)
	require.Equal(t, "PROXY_FLAGS=--map=orders\n", h.read(shopTranslation))
}

// A client connects while chgrp or systemctl runs, and the operator interrupts the command.
func TestInstallProxy_RollsBackServiceThatClientStarts(t *testing.T) {
	for _, firstArguments := range []string{proxyunit.Group, "daemon-reload", "enable " + shopService} {
		h := newProxyHost(t)
		h.options.Flags = map[string]string{"map": "orders"}
		h.installs(shopURL)
		delete(h.active, shopService)

		ctx, cancel := context.WithCancel(t.Context())
		h.options.Flags = map[string]string{"map": "other"}
		h.afterCommand = func(command string) {
			hasNewFlags := strings.Contains(h.read(proxyunit.ConfigRoot+"shop/proxy.env"), "other")
			if hasNewFlags && strings.HasPrefix(command, firstArguments) {
				cancel()
			}
			if ctx.Err() != nil {
				h.connect()
			}
		}

		_, err := Install(ctx, h, h.options, &h.out)
		cancel()
		require.Error(t, err, firstArguments)
		require.True(t, h.active[shopService], firstArguments)
		require.Equal(t, "PROXY_FLAGS=--map=orders\n", h.startedFlags, firstArguments)
	}
}

func TestInstallProxy_KeepsSocketEnabledInRollback(t *testing.T) {
	h := newProxyHost(t)
	h.installs(shopURL)
	h.active[shopService], h.enabled[shopService] = false, false

	h.startErr = errors.New("failed")
	h.fails("failed to start")

	require.Equal(t, map[string]bool{shopSocket: true, shopService: false}, h.enabled)
}

func TestInstallProxy_LeavesNothingOnFailure(t *testing.T) {
	for wantText, fault := range map[string]func(*proxyHost){
		"127.0.0.1:20001 is in use": func(h *proxyHost) { h.listenErr = syscall.EADDRINUSE },
		"failed to start":           func(h *proxyHost) { h.startErr = errors.New("failed") },
		"understudy-proxy@shop.service failed": func(h *proxyHost) {
			h.startErr = errors.New("failed")
			h.afterCommand = func(string) { h.connect() }
		},
		"revoked": func(h *proxyHost) {
			h.options.CheckLogin = func(context.Context, string) error { return errors.New("revoked") }
		},
	} {
		h := newProxyHost(t)
		fault(h)
		h.fails(wantText)

		require.NoDirExists(t, h.root+"/etc")
		require.NoFileExists(t, h.root+shopTranslation)
		require.NoFileExists(t, h.root+proxyunit.StateRoot+"shop/local-password")
		require.Empty(t, h.active)
	}
}

func TestInstallProxy_KeepsManualService(t *testing.T) {
	h := newProxyHost(t)
	h.write(proxyunit.ConfigRoot+"web/login", string(h.options.Login.Text()))
	h.write(proxyunit.ConfigRoot+"web/proxy.env", `PROXY_FLAGS="--timeout 1m --local-password-file /etc/password"`+"\n")
	h.write("/etc/password", "my/own@$password\n")
	h.options.Flags = map[string]string{"timeout": "2m0s"}

	h.installs("redis://:my%2Fown%40%24password@127.0.0.1:7379")
	require.Regexp(t, "keeps its port 7379.*\n.*keeps the local password", h.out.String())
	require.Equal(t, "PROXY_FLAGS=--local-password-file /etc/password --timeout=2m0s\n", h.read(proxyunit.ConfigRoot+"web/proxy.env"))
}

func TestInstanceName_IsValidInAccount(t *testing.T) {
	names := map[proxyunit.Instance]bool{}
	for _, user := range []string{"a-b", "a.b", strings.Repeat("a", 21), strings.Repeat("a", 22)} {
		require.Regexp(t, `^[\w-]{1,20}$`, proxyunit.InstanceFor(user))
		names[proxyunit.InstanceFor(user)] = true
	}
	require.Len(t, names, 4)
}

func TestInstallProxy_ChecksFlagsFirst(t *testing.T) {
	const env = `PROXY_FLAGS=--local-password-file "/a b"` + "\n"
	h := newProxyHost(t)
	h.installs("redis://:" + sharedPassword + "@127.0.0.1:20001")
	h.write(proxyunit.ConfigRoot+"shop/proxy.env", env)

	h.write("/proc/sys/net/ipv4/ip_unprivileged_port_start", "1024\n")
	h.listenErr = syscall.EADDRINUSE
	for address, want := range map[string]string{":1023": "unprivileged", ":1024": "in use", ":1025": "in use"} {
		h.options.Flags = map[string]string{"health-listen": address}
		h.fails(want)
	}

	h.options.Flags = map[string]string{"no-password": "true"}
	h.options.CheckFlags = func(args, addresses []string) error {
		require.Equal(t, []string{"--local-password-file", "/a b", "--no-password=true"}, args)
		require.Equal(t, []string{"127.0.0.1:20001"}, addresses)
		return errors.New("conflict")
	}
	h.fails("conflict")

	require.Zero(t, h.restarts)
	require.Equal(t, env, h.read(proxyunit.ConfigRoot+"shop/proxy.env"))
}

func TestSplitArgs_RemovesQuotes(t *testing.T) {
	for _, text := range []string{`-f "/ada's file"`, `-f \"/ada's file\"`, `-f  /ada"'"'s file'`} {
		args, err := splitArgs(text)
		require.NoError(t, err, text)
		require.Equal(t, []string{"-f", "/ada's file"}, args, text)
	}

	_, err := splitArgs(`-f "/file`)
	require.Error(t, err)
}

func TestInstallProxy_ChecksFlagsOnlyForRestart(t *testing.T) {
	h := newProxyHost(t)
	h.installs(shopURL)

	h.options.CheckFlags = func(_, _ []string) error { return errors.New("conflict") }
	h.installs(shopURL)

	h.options.Login.Map = "another"
	h.fails("conflict")
	require.Zero(t, h.restarts)
}

func TestInstallProxy_RejectsMoveToForeignAddress(t *testing.T) {
	h := newProxyHost(t)
	h.installs("redis://:" + sharedPassword + "@127.0.0.1:20001")

	h.listenErr = syscall.EADDRNOTAVAIL
	h.options.Listen = []string{"203.0.113.1:20001"}
	h.fails("not an address of this host")
	require.Zero(t, h.restarts)

	h.options.Listen = []string{"127.0.0.1:20001", "203.0.113.1:20001"}
	h.installs("redis://:" + sharedPassword + "@127.0.0.1:20001")
}

// A rotation keeps only the last password when it finishes, so that must be the one in the URL.
func TestInstallProxy_PrintsLastPassword(t *testing.T) {
	const file, other = proxyunit.StateRoot + "web/local-password", "another-local-password"
	h := newProxyHost(t)
	h.write(proxyunit.ConfigRoot+"web/login", string(h.options.Login.Text()))

	h.write(file, other)
	h.installs("redis://:" + sharedPassword + "@127.0.0.1:7379")
	require.Equal(t, other+"\n"+sharedPassword+"\n", h.read(file))

	// A rotation is replacing the login file's password.
	h.write(file, sharedPassword+"\n\n"+other)
	h.installs("redis://:" + other + "@127.0.0.1:7379")
	require.Equal(t, sharedPassword+"\n\n"+other, h.read(file))
}

func TestRedisEnv_HasPartsOfURL(t *testing.T) {
	for redisURL, want := range map[string]string{
		"redis://:a%24%2Bb@127.0.0.1:7379": "REDIS_ADDRESS=127.0.0.1:7379\nREDIS_PASSWORD=\"a\\$+b\"\n",
		"redis://[::1]:7379":               "REDIS_ADDRESS=[::1]:7379\nREDIS_PASSWORD=\n",
		"unix:///run/shop.sock":            "REDIS_ADDRESS=/run/shop.sock\nREDIS_PASSWORD=\n",
	} {
		text, err := redisEnv(redisURL)
		require.NoError(t, err)
		require.Equal(t, "REDIS_URL="+redisURL+"\n"+want, text)
	}
}
