package cli

import (
	"context"
	"io"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/cli/framework"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/wire"
)

// pipe runs a command line with the given standard input.
func (f *fakeMonitor) pipe(t *testing.T, stdin, line string) result {
	t.Helper()
	return run(t, stdin, append([]string{"--monitor", f.address}, strings.Fields(line)...)...)
}

func TestUpdate_StoresValueOfEachFormat(t *testing.T) {
	for _, c := range []struct{ flags, input, value, note string }{
		{input: "a = Bob ", value: "Bob "},
		{input: "a\t=b = c", value: "b = c"},
		{input: "a= Bob", value: " Bob"},
		{input: "# it's: x\na=http://host/#top", value: "http://host/#top"},
		{input: `a="Bob"`, value: `"Bob"`, note: "--format env"},
		{input: "a=1 # one", value: "1 # one", note: "--format env"},
		{flags: "--format lines", input: "a=1\nexport b=2", value: "1"},
		{input: "a=export b=2\nexport=3", value: "export b=2"},
		{input: `a=http\://x`, value: `http\://x`, note: "--format properties"},
		{flags: "--format lines", input: `a="Bob"`, value: `"Bob"`},
		{flags: "--format env", input: `export a="Bob" # name`, value: "Bob"},
		{flags: "--format properties", input: `a: \u0042ob`, value: "Bob"},
		{flags: "--format json", input: `{"a": true}`, value: "true"},
		{input: `{"a": -1.50E+3}`, value: "-1.50E+3"},
		{input: `{"a": 123456789012345678901234567890}`, value: "123456789012345678901234567890"},
	} {
		f := newFakeMonitor(t)

		got := f.pipe(t, c.input, "-update -file - --quiet "+c.flags)

		require.Zero(t, got.code, got.stderr)
		require.Empty(t, got.stdout)
		require.Contains(t, got.stderr, c.note)
		require.Equal(t, c.note != "", strings.Contains(got.stderr, "--format"), got.stderr)
		require.Equal(t, c.value, f.run(t, "get", "a", "--raw").stdout)
	}
}

func TestInput_ErrorNamesRemedy(t *testing.T) {
	f := newFakeMonitor(t)
	before := f.revision(t)

	for _, c := range []struct{ line, input, want string }{
		{"-update -file -", `{"a": {"b": 1}}`, "put KEY < FILE"},
		{"-update -file -", "a=1\n\n export b=2", `line 3: "export" would become part of the key: pass --format env`},
		{"-update -file -", `{"a": [1]}`, "put KEY < FILE"},
		{"-update -file -", `[1, 2]`, "put KEY < FILE"},
		{"-update -file -", "# shop\ndb:\n  port: 1\n", "put KEY < FILE"},
		{"-update -file -", "[server]\n; the name\nname = \"shop\"\n", "put KEY < FILE"},
		{"-update -file -", "name = \"shop\"\n[server]\nport = 1\n", "put KEY < FILE"},
		{"-update -file -", ";;;\nport = 1\n", "put KEY < FILE"},
		{"-update -file -", "!includedir /etc/mysql/conf.d/\n", "put KEY < FILE"},
		{"-update -file -", "a=\"two\nlines\"\n", "--format env"},
		{"-update -file -", "key=\"-----BEGIN\nProc-Type: 4\n-----END\"\n", "--format env"},
		{"-update -file -", "! shop\nname: shop\n", "--format properties"},
		{"-update -file -", `{"a": 01}`, "invalid JSON"},
		{"-update -file - --format json", "", "invalid JSON"},
		{"-update -file - --format json", "a=1", "invalid JSON"},
		{"-update -file - --format yaml", "a=1", "env, properties, json or lines"},
		{"-update -file - --quiet -o json", "a=1", "remove -o"},
		{"-kill-primary --quiet", "", "require -update"},
		{"-update f", "", "-update -file f"},
		{"update f", "", "-update -file f"},
		{"switchover app2", "", "switchover --to app2"},
		{"set a 1", "", `did you mean "put"`},
		{"get a --raw -o json", "", "remove -o"},
		{"put a", strings.Repeat("x", kv.MaxValue+1), "1.5 MiB"},
	} {
		got := f.pipe(t, c.input, c.line)
		require.NotZero(t, got.code, c.line)
		require.Contains(t, got.stderr, c.want)
	}
	require.Equal(t, before, f.revision(t))
}

func TestPut_ReadsStandardInput(t *testing.T) {
	f := newFakeMonitor(t)
	for _, line := range []string{"put a", "put a -"} {
		for _, value := range []string{strings.Repeat("x", kv.MaxValue), "\x00\xff\r\n\n", "-"} {
			require.Zero(t, f.pipe(t, value, line).code)
			require.Equal(t, value, f.run(t, "get", "a", "--raw").stdout)
		}
	}

	require.Equal(t, problem.ExitUsage, f.pipe(t, "", "put a").code)
	require.Equal(t, "-\n", f.run(t, "get", "a").stdout)

	require.Zero(t, f.pipe(t, "", "put a -").code)
	require.Equal(t, "\n", f.run(t, "get", "a").stdout)
}

func TestReadInput_ReturnsOnInterrupt(t *testing.T) {
	in, out := io.Pipe()
	defer out.Close()
	ctx, cancel := context.WithCancel(t.Context())
	cancel()

	_, err := framework.ReadInput(ctx, in, 1)
	require.ErrorIs(t, err, context.Canceled)
}

func TestVersion_MatchesFlag(t *testing.T) {
	require.Equal(t, run(t, "", "--version"), run(t, "", "version"))
}

func TestNodeList_PrintsNodes(t *testing.T) {
	f := newFakeMonitor(t)
	f.on("GET "+wire.PathClusterStatus, wire.Cluster{Leader: "m1", Nodes: []wire.NodeStatus{{Name: "app1", Address: "one:8080"}}})

	require.Regexp(t, `^NODE .*\napp1 .* one:8080\n$`, f.run(t, "node", "list").stdout)
	require.Regexp(t, `^\[\s*\{\s*"name": "app1"`, f.run(t, "node", "list", "-o", "json").stdout)
}
