package main

import (
	"os"
	"regexp"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/testsize"
)

func TestSourceVersion_ReleaseRequiresCleanTaggedCommit(t *testing.T) {
	testsize.FullOnly(t)
	requireProgram(t, "git", "git")
	requireProgram(t, "dpkg", "dpkg")
	t.Setenv("GIT_CONFIG_GLOBAL", os.DevNull)
	o := options{root: t.TempDir()}
	git := func(args ...string) {
		run(t, o.root, "git", append([]string{"-c", "user.name=a", "-c", "user.email=a@example.org"}, args...)...)
	}
	commit := func(at string) {
		t.Setenv("GIT_COMMITTER_DATE", at)
		git("commit", "--allow-empty", "-m", "a")
	}
	previous := lastRelease
	// follows checks the current version, and that dpkg treats it as an upgrade from the previous one.
	requireUpgrade := func(pattern string) {
		t.Helper()
		version, err := o.sourceVersion(t.Context())
		require.NoError(t, err)
		require.Regexp(t, "^"+pattern+"$", version)
		require.LessOrEqual(t, len(version), protocol.MaxReleaseLength)
		run(t, "", "dpkg", "--compare-versions", previous, "lt", version)
		previous = version
	}
	dev := regexp.QuoteMeta(lastRelease + "+dev")

	requireUpgrade(dev)
	git("init")
	commit("2030-01-02T23:04:05Z")
	git("tag", "v99.0.0-try")
	requireUpgrade(dev + `\.20300102\.230405\.g[0-9a-f]{7}`)
	commit("2030-01-03T00:00:01Z")
	requireUpgrade(dev + `\.20300103\.000001\.g[0-9a-f]{7}`)
	git("tag", "90.9.0")
	requireUpgrade(`90\.9\.0`)
	require.NoError(t, tree(o.root).write("new.go", "", 0o600))
	requireUpgrade(`90\.9\.0\+dev\.20300103\.000001\.g[0-9a-f]{7}\.dirty`)
	git("add", "new.go")
	commit("2030-01-04T00:00:00Z")
	requireUpgrade(`90\.9\.0\+dev\.20300104\.000000\.g[0-9a-f]{7}`)
	run(t, "", "dpkg", "--compare-versions", previous, "lt", "90.9.1~rc1")
	git("tag", "-a", "-m", "a", "v90.10.0")
	requireUpgrade(`90\.10\.0`)
	commit("2030-01-05T00:00:00Z")
	requireUpgrade(`90\.10\.0\+dev\..*`)
}
