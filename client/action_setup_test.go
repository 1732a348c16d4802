package main

import (
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/setup"
	"understudy.example/pkg/transport/secure"
)

// machineAt is this machine with another root directory.
type machineAt struct {
	setup.Local
	root   string
	isRoot bool
}

func (m machineAt) Root() string { return m.root }
func (m machineAt) IsRoot() bool { return m.isRoot }

func machineWith(t *testing.T, files map[string]string) machineAt {
	t.Helper()
	m := machineAt{root: t.TempDir(), isRoot: true}
	for name, text := range files {
		require.NoError(t, os.MkdirAll(filepath.Dir(filepath.Join(m.root, name)), 0o700))
		require.NoError(t, os.WriteFile(filepath.Join(m.root, name), []byte(text), 0o600))
	}
	return m
}

func TestSetup_ChecksOptions(t *testing.T) {
	args, err := parsed("join -replace -name n")
	require.NoError(t, err)
	require.Equal(t, setup.Options{Name: "n", Replace: true}, args.setup)
	for line, want := range map[string]string{
		"join -monitor a:1":                 "it takes no -monitor",
		"join -primary-is-stopped":          "needs -replace",
		"join -virtual-address 10.0.0.100":  "-virtual-address belongs to -init",
		"init -token-file f":                "needs -replace",
		"token T":                           `unexpected argument "T"`,
		"init -listen 127.0.0.1":            "no address at which other machines can reach",
		"init -listen 0.0.0.0:8080":         "no address at which other machines can reach",
		"init -listen :1023":                "a port from 1024",
		"init -listen small:8080":           "not of the form IP",
		"init -virtual-address 10.0.0.9/24": "is no virtual address",
	} {
		_, err := parsed(line)
		require.ErrorContains(t, err, want, line)
	}
}

func TestSetupNeedsATokenRootAndThePackage(t *testing.T) {
	token := setup.Token{Secret: []string{secure.NewLine()}, Monitors: []string{"10.0.0.3:8080"}}.Text() + "\n"
	m := machineWith(t, map[string]string{"run/systemd/system/x": ""})
	for _, tt := range []struct {
		line, stdin string
		isRoot      bool
		want        string
	}{
		{"join", "", true, "needs the token"},
		{"init -replace", token[:40], true, "cut off or damaged"},
		{"join", token, false, "with sudo"},
		{"join", token, true, "install the package first"},
		{"token", "", true, "belongs to no cluster"},
	} {
		var errs strings.Builder
		m.isRoot = tt.isRoot
		code := Process{
			Args: strings.Fields(tt.line), Env: func(string) string { return "" }, Machine: m,
			Stdin: strings.NewReader(tt.stdin), Stdout: io.Discard, Stderr: &errs,
		}.Run(t.Context())
		require.NotZero(t, code)
		require.Contains(t, errs.String(), tt.want)
	}
}

func TestTheMachineSuppliesWhatIsNotGiven(t *testing.T) {
	m := machineWith(t, map[string]string{
		"etc/understudy/monitor.env":            "#UNDERSTUDY_LISTEN=127.0.0.1:8080\n",
		"etc/understudy/node.env":               "UNDERSTUDY_NAME=one\nUNDERSTUDY_LISTEN=:81\nUNDERSTUDY_MONITORS=old:1\nUNDERSTUDY_SECRET_FILE=/s\n",
		"var/lib/understudy/node/monitors.json": `{"monitors": ["new:1"]}`,
	})
	for line, want := range map[string]string{
		"status":                          "127.0.0.1:81,new:1,old:1 /s",
		"get k":                           "new:1,old:1,127.0.0.1:81 /s",
		"pause":                           "new:1,old:1 /s",
		"ca":                              "new:1,old:1 /s",
		"pause -monitor a:1":              "a:1 /s",
		"pause -monitor 127.0.0.1:8080":   "127.0.0.1:8080 ",
		"pause -secret-file=":             "new:1,old:1 ",
		"pause -secret-file f":            "new:1,old:1 f",
		"pause -user u -password-file pw": "new:1,old:1 ",
	} {
		args, err := parsed(line)
		require.NoError(t, err)
		require.NoError(t, args.useMachine(m, func(string) string { return "" }))
		require.Equal(t, want, strings.Join(args.monitors, ",")+" "+strings.TrimPrefix(args.secretFile, m.root), line)
	}
}

func TestStatusOnTheMachineOfAStoppedMonitor(t *testing.T) {
	m := machineWith(t, map[string]string{
		"etc/understudy/monitor.env": "UNDERSTUDY_LISTEN=127.0.0.1:1\n",
		"etc/understudy/node.env":    "UNDERSTUDY_VIRTUAL_ADDRESS=10.0.0.100@eth0\n",
	})
	noEnv := func(string) string { return "" }
	args, err := parsed("status")
	require.NoError(t, err)
	require.NoError(t, args.useMachine(m, noEnv))
	require.Equal(t, []string{"127.0.0.1:1", "10.0.0.100:8080"}, args.monitors)

	var errs strings.Builder
	Process{Args: []string{"explain", "-timeout", "20ms"}, Env: noEnv, Machine: m, Stdout: io.Discard, Stderr: &errs}.Run(t.Context())
	require.Contains(t, errs.String(), "systemctl status understudy-monitor")
	require.NotContains(t, errs.String(), "deploy/local")
}

func TestTheOptionsOfABucket(t *testing.T) {
	args, err := parsed("init -bucket https://s/b/p -bucket-key-file key")
	require.NoError(t, err)
	require.Equal(t, setup.Options{BucketURL: "https://s/b/p", BucketKeyFile: "key"}, args.setup)
	for line, want := range map[string]string{
		"init -bucket https://s/b":                         "-bucket needs -bucket-key-file",
		"init -bucket-key-file key":                        "-bucket-key-file needs -bucket",
		"init -bucket= -bucket-key-file=":                  "a value is empty",
		"init -bucket http://s/b -bucket-key-file key":     "must begin with https",
		"init -bucket s3://b -bucket-key-file key":         "is no URL of a bucket",
		"init -bucket https://id:k@s/b -bucket-key-file k": "put the key in a file",
		"join -bucket https://s/b":                         "belong to -init",
	} {
		_, err := parsed(line)
		require.ErrorContains(t, err, want, line)
	}
}
