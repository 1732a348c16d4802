package proxysetup

import (
	"cmp"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/host"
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
	h.options.Compose = &ComposeOptions{Dir: "/srv", Service: "cache", NoPassword: true, Run: RunDocker}

	// This stands in for Docker's CLI, lists the containers in the file ps, and hides the host's variables.
	h.write("/srv/ps", files["ps"])
	h.write("/bin/docker", `#!/bin/sh
[ "$1" = compose ] || exec cat ps
shift; exec env -i PATH="$PATH" HOME="$PWD" docker-compose "$@"
`)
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

func TestRealCompose_AppendsToLastFile(t *testing.T) {
	container := func(project, dir, files string) string {
		return fmt.Sprintf(`{"Project": %q, "Dir": %q, "Files": %q}`+"\n", project, dir, files)
	}
	const override, settings = "compose.override.yaml", "services: {web: {environment: {SITE: any}}}"
	live := container("srv", "/srv", "/srv/compose.yaml,/srv/live.yaml")
	plain := container("srv", "/srv", "/srv/compose.yaml")
	staging := container("staging", "/srv", "/srv/compose.yaml,/srv/test.yaml")
	below := container("deploy", "/srv/deploy", "/srv/deploy/live.yaml")

	for name, c := range map[string]struct {
		main, env, ps, override string
		want, failure           string // want lists the files that get the relay
	}{
		"default":                      {ps: plain, want: override},
		"with override":                {ps: container("srv", "/srv", "/srv/compose.yaml,/srv/"+override), override: settings, want: override},
		"override skipped":             {ps: plain, override: settings, want: "compose.yaml"},
		"variable":                     {env: "LAST=live\nexport COMPOSE_FILE=\"compose.yaml:${LAST}.yaml\"", want: "live.yaml"},
		"only main listed":             {env: "COMPOSE_FILE=compose.yaml", ps: plain, want: "compose.yaml"},
		"separator":                    {env: "COMPOSE_PATH_SEPARATOR=,\nCOMPOSE_FILE=compose.yaml,live.yaml", want: "live.yaml"},
		"label":                        {ps: live, want: "live.yaml"},
		"no default file":              {main: "base.yaml", ps: container("shop", "/srv", "/srv/base.yaml,/srv/live.yaml"), want: "live.yaml"},
		"through a link":               {ps: strings.ReplaceAll(live, "/srv", "/current"), want: "live.yaml"},
		"both differ":                  {env: "COMPOSE_FILE=compose.yaml:test.yaml", ps: live, want: "live.yaml test.yaml"},
		"another directory":            {ps: strings.ReplaceAll(live, "/srv", "/bin"), want: override},
		"beside staging":               {ps: staging + live, want: "live.yaml"},
		"only staging runs":            {env: "COMPOSE_FILE=compose.yaml:live.yaml", ps: staging, want: "live.yaml"},
		"unknown project":              {ps: staging, failure: "set COMPOSE_PROJECT_NAME"},
		"subdirectory":                 {ps: below, failure: "set COMPOSE_FILE"},
		"subdirectory, through a link": {ps: plain + strings.ReplaceAll(below, "/srv", "/current"), failure: "set COMPOSE_FILE"},
		"subdirectory, but listed":     {env: "COMPOSE_FILE=compose.yaml:live.yaml", ps: below, want: "live.yaml"},
		"similar name":                 {ps: strings.ReplaceAll(live, "/srv", "/srv2"), want: override},
		"missing file":                 {ps: container("srv", "/srv", "/srv/compose.yaml,-"), failure: "does not exist"},
	} {
		t.Run(name, func(t *testing.T) {
			h := newRealComposeHost(t, map[string]string{
				cmp.Or(c.main, "compose.yaml"): plainProject, "live.yaml": settings, "test.yaml": settings, ".env": c.env, "ps": c.ps,
			})
			require.NoError(t, os.Symlink("srv", h.root+"/current"))
			if c.override != "" {
				h.write("/srv/"+override, c.override)
			}

			if c.failure != "" {
				h.fails(c.failure)
			} else {
				h.installs(composeURL)
				h.installs(composeURL)
			}

			var got []string
			for _, file := range []string{override, "base.yaml", "compose.yaml", "live.yaml", "test.yaml"} {
				for range relayServices(h.read("/srv/"+file), proxyunit.RelayRoot+"shop") {
					got = append(got, file)
				}
			}
			require.Equal(t, c.want, strings.Join(got, " "))
		})
	}
}

// Two services switch, and then go back as the guide says.
func TestRealCompose_GuideRestoresOverride(t *testing.T) {
	guide, err := os.ReadFile("../../../docs/replace-redis.md")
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

			project, err := h.options.Compose.load(t.Context(), nil)
			require.NoError(t, err)
			require.True(t, project.Services["cache"].relaysTo(proxyunit.RelayRoot+"shop"))
			require.True(t, project.Services["queue"].relaysTo(proxyunit.RelayRoot+"jobs"))
			require.Equal(t, own != "", project.Services["web"].Environment["SETTING"] == "mine")

			for _, service := range []string{"cache", "queue"} {
				out, err := exec.CommandContext(t.Context(), "sh", "-ec", strings.ReplaceAll(wayBack, "redis", service)).CombinedOutput()
				require.NoError(t, err, string(out))
			}
			require.Equal(t, own, h.read(override))
			require.Equal(t, own != "", host.Exists(h.root, override))
		})
	}
}
