package daemon

import (
	"io"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rs/zerolog"
	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/sys/envfile"
	"understudy.example/pkg/sys/spool"
	"understudy.example/pkg/sys/systemd"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
)

const (
	nodeLink     = "/etc/systemd/system/multi-user.target.wants/understudy-node.service"
	nodeProgram  = "/usr/bin/understudy-node"
	nodeSettings = "/etc/understudy/node.env"
	nodeSecret   = "/etc/understudy/secret"
)

// packagedNode is a machine with the package's files, whose node runs the restart check.
type packagedNode struct {
	Options
	t    *testing.T
	root systemd.Root
	// warnings counts the lines that were logged.
	warnings atomic.Int32
}

func (n *packagedNode) write(name, text string) {
	require.NoError(n.t, os.MkdirAll(filepath.Dir(n.root.Path(name)), 0o755))
	require.NoError(n.t, os.WriteFile(n.root.Path(name), []byte(text), 0o755))
}

func (n *packagedNode) remove(name string) { require.NoError(n.t, os.RemoveAll(n.root.Path(name))) }

func (n *packagedNode) install() {
	n.remove("/etc/systemd")
	n.write(nodeLink, "")
	n.write(nodeProgram, "")
	n.write("/etc/passwd", "root:x:0:0\nunderstudy:x:999:999\n")
	n.write(nodeSecret, secure.GenerateSecret())
	n.write(nodeSettings, "UNDERSTUDY_FROM_A_LATER_VERSION=1\nUNDERSTUDY_SECRET_FILE="+n.root.Path(nodeSecret)+"\n")
}

func (n *packagedNode) afterChecks(count time.Duration) *wire.RestartFault {
	synctest.Sleep(count * restartInterval)
	return n.RestartFault()
}

// commonOptions is a daemon without flags of its own.
type commonOptions struct{ Options }

func (o commonOptions) Validate() error { return o.Options.Validate("node") }

var checkCommonSetting = settingCheck(func(args []string, out *spool.Writer) (o commonOptions, err error) {
	_, err = o.Parse(Command{Kind: "node"}, args, out)
	return o, err
}, "nobody")

func parseCommonFlags(args []string) (*pflag.FlagSet, error) {
	out := spool.New(io.Discard)
	defer out.Close()
	var o Options
	_, err := o.Parse(Command{Kind: "node"}, args, out)
	return o.flags, err
}

func withPackagedNode(t *testing.T, test func(n *packagedNode)) {
	synctest.Test(t, func(t *testing.T) {
		n := &packagedNode{t: t, root: systemd.Root(t.TempDir())}
		n.install()
		n.write("/proc/self/cgroup", "0::/system.slice/understudy-node.service\n")
		flags, err := parseCommonFlags(nil)
		require.NoError(t, err)

		n.Log = zerolog.New(io.Discard).Hook(zerolog.HookFunc(func(*zerolog.Event, zerolog.Level, string) { n.warnings.Add(1) }))
		n.restart = newRestartCheck(n.root, "node", flags)
		n.restart.program = n.root.Path(nodeProgram)
		n.restart.parse = parseCommonFlags
		n.restart.checkSetting = checkCommonSetting
		go func() { _ = n.CheckRestart(t.Context()) }()

		require.Nil(t, n.afterChecks(3))
		require.Zero(t, n.warnings.Load())
		test(n)
	})
}

func TestRestartCheck_ReportsFaultUntilFixed(t *testing.T) {
	for name, test := range map[string]struct {
		want   wire.RestartFaultKind
		damage func(n *packagedNode)
	}{
		"disabled":         {wire.RestartDisabled, func(n *packagedNode) { n.remove(nodeLink) }},
		"no program":       {wire.RestartPackage, func(n *packagedNode) { n.remove(nodeProgram) }},
		"no account":       {wire.RestartPackage, func(n *packagedNode) { n.write("/etc/passwd", "root:x:0:0\n") }},
		"no settings":      {wire.RestartSettings, func(n *packagedNode) { n.remove(nodeSettings) }},
		"invalid settings": {wire.RestartSettings, func(n *packagedNode) { n.write(nodeSettings, "UNDERSTUDY_MEMORY=1,5GiB") }},
		"missing key":      {wire.RestartFile, func(n *packagedNode) { n.write(nodeSettings, "UNDERSTUDY_TLS_KEY="+n.root.Path("/key")) }},
		"pasted key":       {wire.RestartSettings, func(n *packagedNode) { n.write(nodeSettings, "UNDERSTUDY_TLS_KEY=hunter2") }},
		"no secret":        {wire.RestartFile, func(n *packagedNode) { n.remove(nodeSecret) }},
		"invalid secret":   {wire.RestartFile, func(n *packagedNode) { n.write(nodeSecret, "typo") }},
	} {
		t.Run(name, func(t *testing.T) {
			withPackagedNode(t, func(n *packagedNode) {
				test.damage(n)
				require.Nil(n.t, n.afterChecks(1), "one check is not enough")
				require.Equal(n.t, test.want, n.afterChecks(1).Kind)
				require.NotNil(n.t, n.afterChecks(5))
				require.EqualValues(n.t, 1, n.warnings.Load())

				n.install()
				require.Nil(n.t, n.afterChecks(1))
			})
		})
	}
}

func TestRestartCheck_AcceptsValidChanges(t *testing.T) {
	withPackagedNode(t, func(n *packagedNode) {
		n.write(nodeSecret, secure.GenerateSecret()+"\n"+secure.GenerateSecret())
		n.write(nodeSettings, "UNDERSTUDY_MEMORY='2GiB'\nUNDERSTUDY_TLS_KEY=\nUNDERSTUDY_SECRET_FILE="+n.root.Path(nodeSecret))
		require.Nil(n.t, n.afterChecks(3))
	})
}

func TestRestartCheck_IsOffOutsidePackage(t *testing.T) {
	o := Options{restart: newRestartCheck(systemd.Root(t.TempDir()), "node", nil)}
	require.NoError(t, o.CheckRestart(t.Context()))
	require.Nil(t, o.RestartFault())
}

// None of these lines had any effect before export was honored, so none may keep the node from starting.
func TestUnusableSettings_AreReportedUntilNextStart(t *testing.T) {
	withPackagedNode(t, func(n *packagedNode) {
		n.write(nodeSettings, `export UNDERSTUDY_NAME=app1
export UNDERSTUDY_MEMORY=lots
export UNDERSTUDY_SECRET_FILE=/missing
UNDERSTUDY_MEMROY=1GiB
UNDERSTUDY_LOGIN=/for/the/hook
export HTTPS_PROXY=proxy:3128
`)
		require.NoError(n.t, envfile.Prepare(n.root, nodeSettings, checkCommonSetting, io.Discard))
		require.Nil(n.t, n.afterChecks(3))
		require.Equal(n.t, &wire.UnusableSettings{File: nodeSettings, Lines: []int{2, 3, 4}}, n.UnusableSettings())

		n.write(nodeSettings, "export UNDERSTUDY_NAME=app1\n")
		require.NoError(n.t, envfile.Prepare(n.root, nodeSettings, checkCommonSetting, io.Discard))
		require.Nil(n.t, n.afterChecks(1))
		require.Nil(n.t, n.UnusableSettings())
	})
}
