package main

import (
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// dpkgRoot is an installation root for the real dpkg. Maintainer scripts find it in DPKG_ROOT.
type dpkgRoot struct {
	t   *testing.T
	dir string
}

func newDpkgRoot(t *testing.T) dpkgRoot {
	t.Helper()
	r := dpkgRoot{t, t.TempDir()}
	require.NoError(t, tree(r.dir).write("var/lib/dpkg/status", "", 0o644))
	for _, program := range []string{"useradd", "groupadd", "systemctl"} { // The real commands would modify this machine.
		require.NoError(t, tree(r.dir).write("stubs/"+program, "#!/bin/sh\n", 0o755))
	}
	return r
}

// dpkg runs dpkg and returns its output. Any prompt fails the test, because there is no input and no default choice.
func (r dpkgRoot) dpkg(args ...string) string {
	r.t.Helper()
	text, err := r.tryDpkg(args...)
	require.NoError(r.t, err, "dpkg %v: %s", args, text)
	return text
}

func (r dpkgRoot) tryDpkg(args ...string) (string, error) {
	cmd := exec.CommandContext(r.t.Context(), "dpkg", append([]string{
		"--root", r.dir, "--log", os.DevNull, "--force-script-chrootless,not-root,bad-path,depends,unsafe-io",
		"--refuse-confold,confnew,confdef,confmiss",
	}, args...)...)
	cmd.Env = []string{"PATH=" + filepath.Join(r.dir, "stubs") + ":" + os.Getenv("PATH")}
	text, err := cmd.CombinedOutput()
	return string(text), err
}

// settings returns the files in /etc/understudy, and checks that they are not world-readable.
func (r dpkgRoot) settings() map[string]string {
	r.t.Helper()
	files, err := filepath.Glob(filepath.Join(r.dir, "etc/understudy/*"))
	require.NoError(r.t, err)
	all := map[string]string{}
	for _, file := range files {
		info, err := os.Stat(file)
		require.NoError(r.t, err)
		require.Equal(r.t, fs.FileMode(0o640), info.Mode(), file)
		all[info.Name()] = unpacked{}.read(r.t, file)
	}
	return all
}

func (r dpkgRoot) edit(name, text string) {
	r.t.Helper()
	require.NoError(r.t, tree(r.dir).write("etc/understudy/"+name, text, 0o640))
}

// pack builds a Debian package with the given version from the files in dir.
func pack(t *testing.T, dir, version string) string {
	t.Helper()
	control := "Package: understudy\nVersion: " + version + "\nArchitecture: all\nMaintainer: test\nDescription: test\n"
	require.NoError(t, tree(dir).write("DEBIAN/control", control, 0o644))
	require.NoError(t, os.Chmod(filepath.Join(dir, "DEBIAN"), 0o755))
	file := filepath.Join(t.TempDir(), "understudy.deb")
	run(t, "", "dpkg-deb", "--root-owner-group", "-Znone", "--build", dir, file)
	return file
}

// upgrades tests upgrading and downgrading between the Debian package extracted in u and a later version. It modifies
// u.
func (u unpacked) upgrades(t *testing.T) {
	require.NoError(t, os.RemoveAll(filepath.Join(u.dir, "usr/bin"))) // Unpacking the binaries takes seconds.
	templates := map[string]string{}
	for _, name := range []string{"monitor.env", "node.env", "backup.env"} {
		templates[name] = u.read(t, "usr/share/understudy/"+name)
	}
	current := pack(t, u.dir, "1.2.3")
	for name, text := range templates {
		require.NoError(t, tree(u.dir).write("usr/share/understudy/"+name, text+"#UNDERSTUDY_NEW=\n", 0o644))
	}
	next := pack(t, u.dir, "1.3.0")

	t.Run("edited files", func(t *testing.T) {
		r := newDpkgRoot(t)
		r.dpkg("--install", current)
		r.edit("node.env", "UNDERSTUDY_NAME=app1\n") // monitor.env is left unmodified.
		r.edit("secret", "secret")
		want := r.settings()
		for i, step := range [][]string{
			{"--install", current},
			{"--install", next},
			{"--install", current},
			{"--remove", "understudy"},
			{"--install", current},
		} {
			require.NotContains(t, r.dpkg(step...), "understudy init", "step %d", i)
			require.Equal(t, want, r.settings(), "step %d", i)
		}
		r.dpkg("--purge", "understudy")
		require.Equal(t, map[string]string{"secret": "secret"}, r.settings())
	})
	t.Run("older data", func(t *testing.T) {
		for file, content := range map[string]string{
			"var/lib/understudy/node/identity.json":  "{\n  \"format\": %d,\n",
			"var/lib/understudy/monitor/registry.db": "\x00\xffMonitor{\"format\":%d,",
		} {
			r := newDpkgRoot(t)
			r.dpkg("--install", current)
			require.NoError(t, tree(r.dir).write(file, fmt.Sprintf(content, 1), 0o600))

			text, err := r.tryDpkg("--install", next)
			require.Error(t, err)
			require.Contains(t, text, "docs/upgrading.md#migrate-from-030")
			require.Regexp(t, `(?s)ok installed.*Version: 1\.2\.3`, r.dpkg("--status", "understudy"))

			require.NoError(t, tree(r.dir).write(file, fmt.Sprintf(content, 2), 0o600))
			r.dpkg("--install", next)
		}
	})
	t.Run("feature level", func(t *testing.T) {
		const node, monitor = "var/lib/understudy/node/", "var/lib/understudy/monitor/"
		const identity, snapshot = `  "maps": {`, `{"build":{"release":"0.5.0","feature_level":1},"epoch":1,"generations":{}`
		for name, test := range map[string]struct {
			files       map[string]string
			statusLevel int
			isAccepted  bool
		}{
			"only a proxy":         {nil, 0, true},
			"unused monitor":       {map[string]string{monitor + "registry.db": `{"init":`}, 0, true},
			"unfinalized node":     {map[string]string{node + "identity.json": identity}, 0, false},
			"unfinalized spare":    {map[string]string{node + "identity.json": `"cluster":`}, 0, false},
			"node that missed it":  {map[string]string{node + "identity.json": identity}, 1, true},
			"finalized node":       {map[string]string{node + "identity.json": identity, node + "level.json": ""}, 0, true},
			"unfinalized log":      {map[string]string{monitor + "registry.db": `{"promote":`}, 0, false},
			"finalized log":        {map[string]string{monitor + "registry.db": `{"promote": {"raise_level":1}`}, 0, true},
			"unfinalized snapshot": {map[string]string{monitor + "snapshots/1/state.bin": snapshot}, 0, false},
			"finalized snapshot":   {map[string]string{monitor + "snapshots/1/state.bin": snapshot + `,"feature_level":1`}, 0, true},
		} {
			r := newDpkgRoot(t)
			status := fmt.Sprintf("#!/bin/sh\necho '\"serving\": true, \"feature_level\": 1\n  \"feature_level\": %d'\n", test.statusLevel)
			require.NoError(t, tree(r.dir).write("stubs/understudy", status, 0o755))
			for file, content := range test.files {
				require.NoError(t, tree(r.dir).write(file, content, 0o600))
			}

			text, err := r.tryDpkg("--install", next)
			require.Equal(t, test.isAccepted, err == nil, "%s: %s", name, text)
			require.Equal(t, !test.isAccepted, strings.Contains(text, "understudy cluster finish-upgrade"), name)
		}
	})
	t.Run("virtual IP", func(t *testing.T) {
		const settings, dropIn = "etc/understudy/node.env", "etc/systemd/system/understudy-node.service.d/local.conf"
		for _, test := range []struct {
			file, content string
			isAccepted    bool
		}{
			{settings, "UNDERSTUDY_VIP=10.0.0.100\n", false},
			{settings, " UNDERSTUDY_VIP = 'fd00::100@eth0'\n", false},
			{settings, "#UNDERSTUDY_VIP=10.0.0.100\nUNDERSTUDY_VIP=\"\"\nUNDERSTUDY_NAME=db-vip\n", true},
			{dropIn, "Environment=\"UNDERSTUDY_VIP=10.0.0.100\"\n", false},
			{dropIn, "ExecStart=/usr/bin/understudy-node --vip=10.0.0.100\n", false},
			{dropIn, "# Lets understudy-node use --vip.\n", true},
			{"proc/42/environ", "LANG=C\x00UNDERSTUDY_VIP=10.0.0.100\x00", false},
			{"proc/42/cmdline", "understudy-node\x00-vip\x0010.0.0.100\x00", false},
		} {
			r := newDpkgRoot(t)
			r.dpkg("--install", current)
			require.NoError(t, tree(r.dir).write("stubs/systemctl", "#!/bin/sh\necho 42\n", 0o755)) // the node's PID
			require.NoError(t, tree(r.dir).write(test.file, test.content, 0o640))

			text, err := r.tryDpkg("--install", next)
			require.Equal(t, test.isAccepted, err == nil, "%q: %s", test.content, text)
			if !test.isAccepted {
				require.Contains(t, text, "keepalived, as described in docs/upgrading.md#replace-the-virtual-ip")
				require.Regexp(t, `(?s)ok installed.*Version: 1\.2\.3`, r.dpkg("--status", "understudy"))
			}
		}
	})
	t.Run("missing files", func(t *testing.T) {
		r := newDpkgRoot(t)
		require.Regexp(t, "understudy init.*understudy join'", r.dpkg("--install", current))
		require.Equal(t, templates, r.settings())
		require.NoError(t, os.Remove(filepath.Join(r.dir, "etc/understudy/node.env")))
		r.dpkg("--install", current)
		require.Equal(t, templates, r.settings())
		r.dpkg("--purge", "understudy")
		require.NoDirExists(t, filepath.Join(r.dir, "etc/understudy"))
	})
}
