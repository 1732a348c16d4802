package e2e

import (
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/build"
	"understudy.example/deploy/internal/cluster"
	"understudy.example/pkg/testkit/testsize"
)

// Every flag of 0.2.0, with a value that parses. Never remove one: add its new name to the table in pkg/daemon.
const (
	commonFlags020 = "advertise=h:1 allow-kill=true data=d host=h insecure=true listen=none log-format=json log-level=info " +
		"memory=1GiB name=n secret-file=f tls-cert=f tls-key=f "
	nodeFlags020 = commonFlags020 + "all-maps-bytes=1MiB follower=true fsync=none hand-off=1s history-bytes=1MiB " +
		"max-bytes=1 monitors=h:2 priority=1 profile=f snapshot-bytes=1 virtual-address=10.0.0.100"
	monitorFlags020 = commonFlags020 + "bucket-key-file=f heartbeat-expiry=1s heartbeat-interval=100ms hold=1s " +
		"hook-command=true min-copies=1 peers=n=h:1 reads=primary replace-after=1m retries=1 retry-interval=1s " +
		"test-bucket=u topology=star want-copies=2 webhook=u webhook-secret-file=f"
)

// The daemons parse all settings and log the renamed ones. They then exit, because some values are invalid.
func TestDaemons_AcceptV020Flags(t *testing.T) {
	build.DependOnSources(t)
	for _, c := range []struct {
		binary, settings, exit string
		flags, variables       []string
	}{
		{
			binaries.Monitor, monitorFlags020, "bucket",
			[]string{
				`"former":"--want-copies","current":"--replication-factor"`,
				`"former":"--min-copies","current":"--min-replicas"`,
				`"former":"--hold","current":"--request-timeout"`,
			},
			[]string{`"UNDERSTUDY_REPLICATION_FACTOR"`, `"UNDERSTUDY_MIN_REPLICAS"`, `"UNDERSTUDY_REQUEST_TIMEOUT"`},
		},
		{
			binaries.Appnode, nodeFlags020, "read the profile",
			[]string{`"former":"--follower","current":"--async"`, `"former":"--virtual-address","current":"--vip"`},
			[]string{`"current":"UNDERSTUDY_ASYNC"`, `"current":"UNDERSTUDY_VIP"`},
		},
	} {
		var args, env []string
		for setting := range strings.FieldsSeq(c.settings) {
			name, value, _ := strings.Cut(setting, "=")
			args = append(args, "-"+setting)
			env = append(env, "UNDERSTUDY_"+strings.ToUpper(strings.ReplaceAll(name, "-", "_"))+"="+value)
		}
		check := func(args, env, renamed []string) {
			cmd := exec.CommandContext(t.Context(), c.binary, args...)
			cmd.Dir, cmd.Env = t.TempDir(), env
			out, err := cmd.CombinedOutput()
			require.Error(t, err)
			lines := strings.Split(strings.TrimSpace(string(out)), "\n")
			require.Len(t, lines, len(renamed)+1, "%s", out)
			require.Contains(t, lines[len(renamed)], c.exit)
			require.NotRegexp(t, "unknown flag|invalid value for --", string(out))
			for _, text := range renamed {
				require.Contains(t, string(out), text)
			}
		}
		check(args, []string{}, c.flags)
		check(nil, env, c.variables)
	}
}

// The nodes use the setting names that 0.2.0 wrote, and that init and join still write. The settings stay unchanged
// across the upgrade and the downgrade.
func TestDowngrade_KeepsVIPAndAsyncStandby(t *testing.T) {
	testsize.FullOnly(t)
	old, err := build020(t.Context())
	if errors.Is(err, build.ErrNoHistory) {
		t.Skipf("version 0.2.0 cannot be built: %v", err)
	}
	require.NoError(t, err)
	l := newLANCluster(t, false, func(_ *fixture, o *cluster.Options) { o.Binaries = old })
	if l.awaitServing().Primary != "app1" {
		l.switchOver("app1")
	}
	for _, release := range []cluster.Binaries{old, binaries, old} {
		restart := func(name string, b cluster.Binaries) {
			require.NoError(t, errors.Join(l.Install(name, b), l.Terminate(name)))
			l.start(name)
		}
		restart("m1", release)
		restart("app2", withNodeEnv(t, release, "UNDERSTUDY_FOLLOWER=true"))
		l.awaitAsyncCaughtUp("app2")
		restart("app1", withNodeEnv(t, release, "UNDERSTUDY_VIRTUAL_ADDRESS="+l.address.String()))
		require.Equal(t, "app1", l.holder())
		require.NoError(t, l.write(t.Context(), &http.Transport{TLSClientConfig: l.tls, DisableKeepAlives: true}))
		heartbeat, err := l.Heartbeat(t.Context(), "app2")
		require.NoError(t, err)
		require.True(t, heartbeat.Async)
	}
}

// withNodeEnv returns b with a node that runs with one more environment variable.
func withNodeEnv(t *testing.T, b cluster.Binaries, entry string) cluster.Binaries {
	t.Helper()
	script := fmt.Sprintf("#!/bin/sh\nexec env %s %q \"$@\"\n", entry, b.Appnode)
	b.Appnode = filepath.Join(t.TempDir(), "appnode")
	require.NoError(t, os.WriteFile(b.Appnode, []byte(script), 0o700))
	return b
}
