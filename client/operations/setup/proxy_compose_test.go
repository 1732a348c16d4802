package setup

import (
	"errors"
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

const (
	composeURL      = "redis://:" + sharedPassword + "@127.0.0.1:20001"
	mainFile        = "/srv/docker-compose.yml"
	composeOverride = "/srv/docker-compose.override.yml"
	relayPassword   = proxyConfigDir + "shop/relay-password"
)

func newComposeHost(t *testing.T) *proxyHost {
	h := newProxyHost(t)
	h.write(mainFile, "x-base: &base {image: redis}\nservices:\n  cache: {<<: *base}\n  web: {entrypoint: php}\n")
	h.options.Compose = &ComposeOptions{Dir: "/srv", Service: "cache", Password: "secret"}
	return h
}

func TestInstallCompose_KeepsPasswordUntilReplaced(t *testing.T) {
	h := newComposeHost(t)
	h.installs(composeURL)
	require.Contains(t, h.read(composeOverride), `"cache":`)

	for _, o := range []*ComposeOptions{nil, {Dir: "/srv", Service: "cache"}} {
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
		require.Equal(t, wantWarning, strings.Contains(h.out.String(), "warning"), length)
	}
}

func TestInstallCompose_LeavesNothingOnFailure(t *testing.T) {
	for wantText, fault := range map[string]func(*proxyHost){
		"contains no compose.yaml": func(h *proxyHost) { h.options.Compose.Dir = "/" },
		"among [cache web]":        func(h *proxyHost) { h.options.Compose.Service = "redis" },
		"--compose-no-password":    func(h *proxyHost) { h.options.Compose.Password = "" },
		"not a valid Compose file": func(h *proxyHost) { h.write(mainFile, "services: [") },
		"host's network":           func(h *proxyHost) { h.write(mainFile, "services: {cache: {network_mode: host}}") },
		"COMPOSE_FILE in .env":     func(h *proxyHost) { h.write("/srv/.env", "A=1\nCOMPOSE_FILE=docker-compose.yml\n") },
		"SocketGroup=shop":         func(h *proxyHost) { h.socketGroup = "shop" },
		"failed to start":          func(h *proxyHost) { h.startErr = errors.New("failed") },
	} {
		h := newComposeHost(t)
		fault(h)
		h.fails(wantText)

		require.NoDirExists(t, h.root+"/etc")
		require.NoFileExists(t, h.root+composeOverride)
	}
}

func TestInstallCompose_NeverReplacesOverride(t *testing.T) {
	const own = "  web: {ports: ['80:80']}\n"
	for _, name := range []string{"compose.override.yaml", "compose.override.yml", "docker-compose.override.yaml", "docker-compose.override.yml"} {
		h := newComposeHost(t)
		file := "/srv/" + name
		h.write(file, "services:\n"+own)
		_, err := InstallProxy(t.Context(), h, h.options, &h.out)
		require.ErrorContains(t, err, "merge these lines")
		require.NoDirExists(t, h.root+"/etc")

		_, lines, _ := strings.Cut(err.Error(), "\n\n")
		h.write(file, strings.ReplaceAll(lines, "shop", "shop2"))
		h.fails("merge these lines")
		h.write(file, strings.ReplaceAll(lines, "!reset", ""))
		h.fails("merge these lines")
		h.write(file, strings.ReplaceAll(lines, "cache", "queue"))
		h.fails("give each Redis service its own name")
		h.write(file, lines+"    network_mode: ${NET}\n")
		h.fails("would admit other hosts")

		h.write(file, lines+own)
		h.installs(composeURL)
		require.Equal(t, lines+own, h.read(file))
		files, _ := os.ReadDir(h.root + "/srv")
		require.Len(t, files, 2)
	}
}

func TestInstallCompose_WarnsOfWhatItCannotKnow(t *testing.T) {
	for project, want := range map[string]string{
		"include: [redis.yml]":                                       "were not followed",
		"services: {cache: {extends: base}, web: !reset null}":       "were not followed",
		"services: {cache: {command: redis-server --requirepass x}}": "has --requirepass",
		"services: {cache: {command: '${P:+--requirepass} $P'}}":     "has --requirepass",
		"services: {cache: {command: [--port, 6380]}}":               "has --port",
	} {
		h := newComposeHost(t)
		h.options.Compose = &ComposeOptions{Dir: "/srv", Service: "cache", NoPassword: true}
		h.write(mainFile, project)
		h.installs(composeURL)
		require.Contains(t, h.out.String(), want)
	}
}
