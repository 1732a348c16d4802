package proxysetup

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/host"
	"understudy.example/pkg/sys/proxyunit"
)

const (
	composeURL      = "redis://:" + sharedPassword + "@127.0.0.1:20001"
	mainFile        = "/srv/docker-compose.yml"
	composeOverride = "/srv/docker-compose.override.yml"
	relayPassword   = proxyunit.ConfigRoot + "shop/relay-password"
)

// newComposeHost returns a host with a fake Compose. compose_project_test.go has the tests with the real one.
func newComposeHost(t *testing.T) *proxyHost {
	h := newProxyHost(t)
	h.write(mainFile, `{"services": {"cache": {}, "web": {}}}`)
	h.options.Compose = &ComposeOptions{Dir: "/srv", Service: "cache", Password: "secret", Run: h.fakeCompose}
	return h
}

// fakeCompose prints the main file, which must be JSON, unless the override has a relay. It knows no containers.
func (h *proxyHost) fakeCompose(_ context.Context, _ string, args ...string) (stdout, stderr string, err error) {
	if args[0] == "ps" {
		return "", "", nil
	}
	for _, name := range overrideFiles {
		if text, _ := host.ReadOptional(h.root, "/srv/"+name); relayDocument.MatchString(text) {
			return fmt.Sprintf(`{"services": {"web": {}, "cache": {"entrypoint": ["--relay"], "command": [%q], "volumes": [{"source": %q}]}}}`,
				proxyunit.RelaySocketName, proxyunit.RelayRoot+"shop"), "", nil
		}
	}
	return h.read(mainFile), "", nil
}

// failCompose makes Compose fail after the given number of runs.
func (h *proxyHost) failCompose(after int) {
	h.options.Compose.Run = func(ctx context.Context, stdin string, args ...string) (string, string, error) {
		if args[0] == "compose" {
			after--
		}
		if after < 0 {
			return "hunter2", "its own message", errors.New("exit status 1")
		}
		return h.fakeCompose(ctx, stdin, args...)
	}
}

func TestInstallCompose_KeepsPasswordUntilReplaced(t *testing.T) {
	h := newComposeHost(t)
	h.installs(composeURL)
	require.Contains(t, h.read(composeOverride), `"cache":`)

	for _, o := range []*ComposeOptions{nil, {Dir: "/srv", Service: "cache", Run: h.fakeCompose}} {
		h.options.Compose = o
		h.installs(composeURL)
		require.Equal(t, "secret", h.read(relayPassword))
		require.Contains(t, h.read(dropIn("understudy-proxy@shop.socket", "relay")), "=/run/understudy-proxy/shop/relay.sock\n")
		require.Zero(t, h.restarts)
	}

	h.options.Compose.NoPassword = true
	h.installs(composeURL)
	require.Empty(t, h.read(relayPassword))
	require.Equal(t, 1, h.restarts)
}

func TestInstallCompose_WarnsOfShortPassword(t *testing.T) {
	for length, wantWarning := range map[int]bool{0: false, 15: true, 16: false, 17: false} {
		h := newComposeHost(t)
		h.options.Compose.Password = strings.Repeat("x", length)
		h.options.Compose.NoPassword = length == 0
		h.installs(composeURL)

		require.FileExists(t, h.root+relayPassword)
		require.Equal(t, wantWarning, strings.Contains(h.out.String(), "is shorter"), length)
	}
}

func TestInstallCompose_LeavesNothingOnFailure(t *testing.T) {
	for wantText, fault := range map[string]func(*proxyHost){
		"needs Docker Compose":         func(h *proxyHost) { h.failCompose(0) },
		"its own message":              func(h *proxyHost) { h.failCompose(1) },
		"does not load with the relay": func(h *proxyHost) { h.failCompose(2) },
		"skips or overrides the relay": func(h *proxyHost) {
			h.options.Compose.Run = func(context.Context, string, ...string) (string, string, error) { return h.read(mainFile), "", nil }
		},
		"is a subdirectory": func(h *proxyHost) {
			h.options.Compose.Dir = "/srv/app"
			h.write("/srv/app/.env", "A=1")
		},
		"among [cache web]":     func(h *proxyHost) { h.options.Compose.Service = "redis" },
		"--compose-no-password": func(h *proxyHost) { h.options.Compose.Password = "" },
		"unknown format":        func(h *proxyHost) { h.write(mainFile, "password: hunter2") },
		"host's network":        func(h *proxyHost) { h.write(mainFile, `{"services": {"cache": {"network_mode": "host"}}}`) },
		"SocketGroup=shop":      func(h *proxyHost) { h.socketGroup = "shop" },
		"failed to start":       func(h *proxyHost) { h.startErr = errors.New("failed") },
	} {
		h := newComposeHost(t)
		fault(h)
		_, err := Install(t.Context(), h, h.options, &h.out)

		require.ErrorContains(t, err, wantText)
		require.NotContains(t, err.Error()+h.out.String(), "hunter2")
		require.NoDirExists(t, h.root+"/etc")
		require.NoFileExists(t, h.root+composeOverride)
	}
}

func TestInstallCompose_OnlyAppendsToOverride(t *testing.T) {
	const own = "# mine\r\nservices: {web: {}}"
	for _, name := range overrideFiles {
		h := newComposeHost(t)
		file := "/srv/" + name
		h.write(file, own)
		before, err := os.Stat(h.root + file)
		require.NoError(t, err)

		h.failCompose(2)
		h.fails("does not load")
		require.Equal(t, own, h.read(file))

		h.options.Compose.Run = h.fakeCompose
		for range 2 {
			h.installs(composeURL)
			require.Equal(t, own+withRelay("", "cache", proxyunit.RelayRoot+"shop"), h.read(file))
		}
		after, err := os.Stat(h.root + file)
		require.NoError(t, err)
		require.True(t, os.SameFile(before, after))
		require.Equal(t, before.Mode(), after.Mode())

		h.options.Compose.Service = "web"
		h.fails("give each Redis service its own name")
	}
}

func TestWithRelay_ReplacesOnlyOwnDocument(t *testing.T) {
	text := withRelay(withRelay("", "redis", proxyunit.RelayRoot+"first"), "redis-cache", proxyunit.RelayRoot+"second")
	text = strings.ReplaceAll(text, "relay.sock", "relay.sock, --listen=:6380")

	require.Equal(t, strings.Replace(text, "first", "new", 1), withRelay(text, "redis", proxyunit.RelayRoot+"new"))
	require.Equal(t, strings.Replace(text, "second", "new", 1), withRelay(text, "redis-cache", proxyunit.RelayRoot+"new"))
}

// Another account plants an entry, before the installer starts or after its checks.
func TestInstallCompose_FollowsNoLinks(t *testing.T) {
	const victim, precious = "/private/file", "a-precious-secret-of-root"
	for _, entry := range []struct {
		kind  string
		plant func(target, name string) error
	}{
		{"symbolic link", os.Symlink},
		{"hard link", os.Link},
		// This comes last, because an installer without the check would hang in it.
		{"not a regular file", func(_, name string) error { return syscall.Mkfifo(name, 0o600) }},
	} {
		for _, file := range []string{composeOverride, "/srv/passwords"} {
			for _, isLate := range []bool{false, true} {
				h := newComposeHost(t)
				h.write(victim, precious)
				h.write("/srv/passwords", sharedPassword)
				h.options.Flags = map[string]string{"local-password-file": "/srv/passwords"}
				require.NoError(t, os.Chmod(h.root+"/srv", 0o777))

				attack := func() error { return errors.Join(os.RemoveAll(h.root+file), entry.plant(h.root+victim, h.root+file)) }
				if isLate {
					h.options.CheckLogin = func(context.Context, string) error { return attack() }
				} else {
					require.NoError(t, attack())
				}

				h.fails(entry.kind)
				require.Equal(t, precious, h.read(victim))
				require.NoDirExists(t, h.root+"/etc")
			}
		}
	}
}

func TestInstallCompose_AloneForgetsRelay(t *testing.T) {
	const file = proxyunit.StateRoot + "shop/relay-state"
	h := newComposeHost(t)
	h.installs(composeURL)
	h.write(file, "unused")

	compose := h.options.Compose
	h.options.Compose = nil
	h.installs(composeURL)
	require.FileExists(t, h.root+file)

	h.options.Compose = compose
	h.installs(composeURL)
	require.NoFileExists(t, h.root+file)
}

// composePasswords returns the earlier passwords and the latest, as the proxy would read them.
func (h *proxyHost) composePasswords() string {
	return h.read(relayPassword+".earlier") + h.read(relayPassword)
}

// followRelayPasswords makes the fake proxy accept only the passwords in its files.
func (h *proxyHost) followRelayPasswords() {
	h.server.Config.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, password, hasPassword := r.BasicAuth()
		if hasPassword && password != sharedPassword && !slices.Contains(strings.Split(h.composePasswords(), "\n"), password) {
			w.WriteHeader(http.StatusUnauthorized)
		}
	})
}

func (h *proxyHost) rotateCompose(password string) error {
	url, err := RotatePassword(h.t.Context(), h, "shop", NewPasswords{Compose: password}, &h.out)
	require.Empty(h.t, url)
	return err
}

func TestRotateCompose_KeepsEarlierPasswordsUntilFinished(t *testing.T) {
	h := newComposeHost(t)
	h.followRelayPasswords()
	h.installs(composeURL)

	// A mistyped password can be corrected, and each step can be repeated.
	for _, password := range []string{"new one", "typo", "new one", "new one"} {
		require.NoError(t, h.rotateCompose(password))
	}
	require.Equal(t, "secret\ntypo\nnew one", h.composePasswords())

	h.installs(composeURL)
	require.Equal(t, "secret\ntypo\nnew one", h.composePasswords(), "the original command was repeated")

	for range 2 {
		require.NoError(t, FinishRotation(t.Context(), h, "shop", &h.out))
		require.Equal(t, "new one", h.composePasswords())
	}

	h.options.Compose.Password = "third"
	h.installs(composeURL)
	require.Equal(t, "new one\nthird", h.composePasswords())
	require.Zero(t, h.restarts)
	require.NotContains(t, h.out.String(), "new one")
}

func TestRotateCompose_NeedsProjectWithPassword(t *testing.T) {
	h := newProxyHost(t)
	h.installs(composeURL)
	require.ErrorContains(t, h.rotateCompose("new"), "has no Compose project")

	h = newComposeHost(t)
	h.options.Compose.Password = ""
	h.options.Compose.NoPassword = true
	h.installs(composeURL)
	require.ErrorContains(t, h.rotateCompose("new"), "accepts any")
	require.Empty(t, h.composePasswords())
}

// Each earlier password takes 256 bytes of a file of at most 4,096.
func TestRotateCompose_LimitsEarlierPasswords(t *testing.T) {
	password := func(i int) string { return fmt.Sprintf("%0255d", i) }
	h := newComposeHost(t)
	h.options.Compose.Password = password(0)
	h.installs(composeURL)
	for i := 1; i <= 16; i++ {
		require.NoError(t, h.rotateCompose(password(i)))
	}

	before := h.composePasswords()
	require.ErrorContains(t, h.rotateCompose(password(17)), "--finish")
	require.Equal(t, before, h.composePasswords())
}

// observedHost calls observe before each command, and so after each write of a password file.
type observedHost struct {
	*proxyHost
	observe func()
}

func (h observedHost) Run(ctx context.Context, name string, args ...string) (string, error) {
	h.observe()
	return h.proxyHost.Run(ctx, name, args...)
}

// The operator begins a rotation, and returns to the password that the project still sends. Both commands may be killed.
func TestRotateCompose_KeepsPasswordValidAtEachStep(t *testing.T) {
	h := newComposeHost(t)
	h.installs(composeURL)

	observed := observedHost{h, func() {
		require.Contains(t, strings.Split(h.composePasswords(), "\n"), "secret")
		if info, err := os.Stat(h.root + relayPassword + ".earlier"); err == nil {
			require.EqualValues(t, 0o640, info.Mode(), "the proxy does not start unless it can read the file")
		}
	}}
	for _, password := range []string{"typo", "secret"} {
		_, err := RotatePassword(t.Context(), observed, "shop", NewPasswords{Compose: password}, &h.out)
		require.NoError(t, err)
	}
	require.Equal(t, "typo\nsecret", h.composePasswords())
}
