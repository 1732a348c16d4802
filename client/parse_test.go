package main

import (
	"io"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
)

func TestUsageErrors(t *testing.T) {
	tests := map[string]struct {
		args []string
		want string
	}{
		"nothing":                 {nil, "an action is missing: for example -status; -help lists more"},
		"two actions":             {[]string{"-status", "-get", "k"}, "-get and -status are several actions: use one at a time"},
		"both spellings":          {[]string{"-get-state", "primary", "-get_state", "standby"}, "are several actions"},
		"a switch turned off":     {[]string{"-status=false"}, "an action is missing"},
		"an unknown flag":         {[]string{"-get-stat", "primary"}, "unknown flag -get-stat: did you mean -get-state? (-help lists all)"},
		"a unexpected argument":   {[]string{"-update", "f"}, `unexpected argument "f"`},
		"no operand":              {[]string{"-get-state"}, "-get-state needs a value: primary|standby|NAME"},
		"update without a file":   {[]string{"-update"}, "write -update -file FILE"},
		"a file without update":   {[]string{"-file", "f"}, "-file belongs to -update: write -update -file f"},
		"a file with another":     {[]string{"-status", "-file", "f"}, "-file belongs to -update, and the action is -status"},
		"an empty name":           {[]string{"-get-state", ""}, "-get-state needs the name of a node"},
		"an empty name to kill":   {[]string{"-kill", ""}, "-kill needs the name of a node"},
		"an empty key":            {[]string{"-get", ""}, "-get: the key is empty"},
		"an empty key to delete":  {[]string{"-delete", ""}, "-delete: the key is empty"},
		"put without =":           {[]string{"-put", "name"}, `-put: "name" has no "=": write key=value`},
		"a form":                  {[]string{"-status", "-o", "yaml"}, `-o "yaml" is not known: use json or table`},
		"no time":                 {[]string{"-status", "-timeout", "0s"}, "-timeout 0s is not positive"},
		"a monitor with a scheme": {[]string{"-status", "-monitor", "http://127.0.0.1:8080"}, `-monitor: "http://127.0.0.1:8080" is not of the form host:port`},
		"a monitor without port":  {[]string{"-status", "-monitor", "127.0.0.1:8080,localhost"}, `-monitor: "localhost" is not of the form host:port`},
		"a monitor without host":  {[]string{"-status", "-monitor", ":8080"}, "is not of the form host:port"},
	}
	for name, tt := range tests {
		t.Run(name, func(t *testing.T) {
			got := run(t, "", tt.args...)
			require.Equal(t, problem.ExitUsage, got.code)
			require.Empty(t, got.out)
			require.Contains(t, got.errors, "client: ")
			require.Contains(t, got.errors, tt.want)
			require.Equal(t, 1, strings.Count(got.errors, "\n"), "one sentence: %s", got.errors)
		})
	}
}

func TestMonitorsComeFromTheEnvironmentToo(t *testing.T) {
	env := func(name string) string { return map[string]string{envMonitor: "h1:1, h2:2"}[name] }
	args, err := parseArgs([]string{"-status"}, env, io.Discard)
	require.NoError(t, err)
	require.Equal(t, []string{"h1:1", "h2:2"}, args.monitors)

	args, err = parseArgs([]string{"-status", "-monitor", "h3:3"}, env, io.Discard)
	require.NoError(t, err)
	require.Equal(t, []string{"h3:3"}, args.monitors)

	args, err = parseArgs([]string{"-status"}, func(string) string { return "" }, io.Discard)
	require.NoError(t, err)
	require.Equal(t, []string{defaultMonitor}, args.monitors)

	env = func(name string) string { return map[string]string{envMonitor: "nonsense"}[name] }
	_, err = parseArgs([]string{"-status"}, env, io.Discard)
	require.ErrorContains(t, err, `UNDERSTUDY_MONITOR: "nonsense" is not of the form host:port`)
}

func TestTheActionNeedsNoDash(t *testing.T) {
	for words, dashes := range map[string]string{
		"status":                        "-status",
		"get status":                    "-get status",
		"get get -map maps":             "-get get -map maps",
		"put a=b -ttl 5s":               "-put a=b -ttl 5s",
		"get_state standby":             "-get-state standby",
		"-o json -map status get k":     "-o json -map status -get k",
		"--timeout=1s -force set hold=": "--timeout=1s -force -set hold=",
	} {
		got, err := parsed(words)
		want, wantErr := parsed(dashes)
		require.Equal(t, wantErr, err, words)
		require.Equal(t, want, got, words)
	}
	for _, c := range actions {
		_, got := parsed(c.name)
		_, want := parsed("-" + c.name)
		require.Equal(t, want, got, c.name)
	}
}

func TestOtherWordsNeedTheirDash(t *testing.T) {
	for line, want := range map[string]string{
		"stauts":         "did you mean -status?",
		"status maps":    `unexpected argument "maps"`,
		"failover force": `unexpected argument "force": did you mean -force?`,
		"force failover": `unexpected argument "force": did you mean -force?`,
		"get":            "-get needs a value: KEY",
		"-- status":      `unexpected argument "status"`,
	} {
		_, err := parsed(line)
		require.ErrorContains(t, err, want, line)
	}
	require.Contains(t, run(t, "", "").errors, `unexpected argument ""`)
}

func TestPutTakesTwoWords(t *testing.T) {
	for line, want := range map[string]string{
		"put a 1":                 "a=1",
		"-put a b=c -ttl 5s":      "a=b=c",
		"-map put --put put help": "put=help",
		"put a -5":                "a=-5",
		"put a=-x":                "a=-x",
	} {
		args, err := parsed(line)
		require.NoError(t, err, line)
		require.Equal(t, want, args.operand)
	}
	args, err := parseArgs([]string{"put", "a", ""}, func(string) string { return "" }, io.Discard)
	require.NoError(t, err)
	require.Equal(t, "a=", args.operand)

	for line, want := range map[string]string{
		"put a=b c":     `unexpected argument "c"`,
		"put a b c":     `unexpected argument "c"`,
		"put a -ttl 5s": `"a" has no "="`,
		"put -ttl 5s":   `unexpected argument "5s"`,
		"put a -tll":    "unknown flag -tll",
		"put a --":      `"a" has no "="`,
	} {
		_, err := parsed(line)
		require.ErrorContains(t, err, want, line)
	}
}
