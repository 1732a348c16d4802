package setup

import (
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/sys/proxyunit"
	"understudy.example/pkg/testkit/testsize"
)

const plainProject = "services:\n  web: {image: php}\n  cache: {image: redis, ports: ['6379:6379']}\n  queue: {image: redis}\n"

// newRealComposeHost returns a host whose project has the given files, and is read by the real Compose. That needs no
// Docker engine.
func newRealComposeHost(t *testing.T, files map[string]string) *proxyHost {
	testsize.FullOnly(t)
	if _, err := exec.LookPath("docker-compose"); err != nil {
		require.Empty(t, os.Getenv("CI"), "docker-compose is missing")
		t.Skip("needs docker-compose 2.26 or later")
	}

	h := newProxyHost(t)
	for name, text := range files {
		h.write("/srv/"+name, text)
	}
	h.options.Compose = &ComposeOptions{Dir: "/srv", Service: "cache", NoPassword: true, Run: RunCompose}

	// This stands in for Docker's CLI, and hides the host's variables.
	h.write("/bin/docker", "#!/bin/sh\nshift; exec env -i PATH=\"$PATH\" HOME=\"$PWD\" docker-compose \"$@\"\n")
	require.NoError(t, os.Chmod(h.root+"/bin/docker", 0o700))
	t.Setenv("PATH", h.root+"/bin:"+os.Getenv("PATH"))
	t.Chdir(h.root + "/srv")
	return h
}

func TestRealCompose_JudgesResolvedProject(t *testing.T) {
	withCommand := func(command string) string {
		return "x-command: &command " + command + "\nservices: {cache: {image: redis, command: *command, environment: {SET: x, EMPTY: ''}}}"
	}
	for name, c := range map[string]struct{ main, other, env, warning, failure string }{
		"plain":            {main: plainProject},
		"included":         {main: "include: [other.yaml]", other: plainProject},
		"inactive profile": {main: "services: {web: {image: php}, cache: {image: redis, profiles: [store]}}"},
		"skipped override": {main: plainProject, env: "COMPOSE_FILE=compose.yaml", warning: "Append :compose.override.yaml"},

		"password":             {main: withCommand("--requirepass ${P:-x}"), warning: "--requirepass"},
		"empty password":       {main: withCommand(`[--requirepass, "${P:-}", --save, "1"]`)},
		"shell password":       {main: withCommand(`[sh, -c, 'redis-server --requirepass "$$SET"']`), warning: "--requirepass"},
		"empty shell password": {main: withCommand(`[sh, -c, 'redis-server --requirepass "$$EMPTY"']`)},
		"default port":         {main: withCommand("--port ${P:-6379}")},
		"other port":           {main: withCommand("--port ${P:-6379} --tls-port 6379"), env: "P=6380", warning: "--port"},

		"missing variable": {main: withCommand("${P:?fill me in}"), failure: "fill me in"},
		"invalid":          {main: "services: {cache: {imgae: redis}}", failure: "imgae"},
		"misspelled":       {main: "include: [other.yaml]", other: "services: {redis: {image: redis}}", failure: "among [redis]"},
		"host network":     {main: "include: [other.yaml]", other: "services: {cache: {image: redis, network_mode: host}}", failure: "other hosts"},
	} {
		t.Run(name, func(t *testing.T) {
			h := newRealComposeHost(t, map[string]string{"compose.yaml": c.main, "other.yaml": c.other, ".env": c.env})
			if c.failure != "" {
				h.fails(c.failure)
				require.NoFileExists(t, "compose.override.yaml")
				return
			}

			h.installs(composeURL)
			require.Contains(t, h.out.String(), c.warning)
			require.Equal(t, c.warning != "", strings.Contains(h.out.String(), "warning: "), h.out.String())
		})
	}
}

// Two services switch, and then go back as the guide says.
func TestRealCompose_GuideRestoresOverride(t *testing.T) {
	guide, err := os.ReadFile("../../../docs/compose.md")
	require.NoError(t, err)
	wayBack := regexp.MustCompile("sed -zi [^`]+").FindString(string(guide))

	const settings = "# mine\nservices:\n    web: {environment: {SETTING: mine}}\n    cache: {ports: ['7000:6379']}"
	for name, own := range map[string]string{
		"none": "", "no final line break": settings, "blank lines": settings + "\n\n",
		"CRLF": strings.ReplaceAll(settings+"\n", "\n", "\r\n"), "document markers": "---\n" + settings + "\n...\n",
	} {
		t.Run(name, func(t *testing.T) {
			const override = "/srv/compose.override.yaml"
			h := newRealComposeHost(t, map[string]string{"compose.yaml": plainProject})
			if own != "" {
				h.write(override, own)
			}
			h.installs(composeURL)
			h.write(override, withRelay(h.read(override), "queue", proxyunit.RelayRoot+"jobs"))
			h.installs(composeURL)

			project, err := h.options.Compose.load(t.Context())
			require.NoError(t, err)
			require.True(t, project.Services["cache"].relaysTo(proxyunit.RelayRoot+"shop"))
			require.True(t, project.Services["queue"].relaysTo(proxyunit.RelayRoot+"jobs"))
			require.Equal(t, own != "", project.Services["web"].Environment["SETTING"] == "mine")

			for _, service := range []string{"cache", "queue"} {
				out, err := exec.CommandContext(t.Context(), "sh", "-ec", strings.ReplaceAll(wayBack, "redis", service)).CombinedOutput()
				require.NoError(t, err, string(out))
			}
			require.Equal(t, own, h.read(override))
			require.Equal(t, own != "", exists(h.root, override))
		})
	}
}
