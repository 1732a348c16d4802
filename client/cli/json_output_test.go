package cli

import (
	"bufio"
	"context"
	"encoding/json"
	"io"
	"regexp"
	"strings"
	"sync"
	"testing"

	"github.com/spf13/cobra"
	"github.com/stretchr/testify/require"

	"understudy.example/client/cli/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/webui"
)

// sampleArguments holds valid arguments for the commands that need any, or that have several modes. DIR and REDIS are
// placeholders.
var sampleArguments = map[string][]string{
	"":                   {"--version", "-kill-primary", "-get-state standby", "-update -file -"},
	"backup list":        {"DIR"},
	"backup restore":     {"../operations/backup/testdata/format2.jsonl --map default --prefix base64:_w"},
	"backup save":        {"DIR"},
	"backup verify":      {"../operations/backup/testdata/format2.jsonl"},
	"cluster events":     {"", "--follow"},
	"cluster recover":    {"--to app1 --reason test"},
	"config set":         {"paused=true"},
	"delete":             {"k", "k --prefix --yes k"},
	"failover":           {"--to app2", "--dry-run"},
	"get":                {"k", "k --raw"},
	"get-state":          {"primary"},
	"health":             {"", "--prefer-proxy a:1"},
	"increment":          {"k"},
	"lock":               {"k -- true"},
	"map create":         {"shop", "orders --if-not-exists"},
	"map delete":         {"orders --yes orders"},
	"map copy":           {"default staging"},
	"map set":            {"orders --limit 1MiB"},
	"map usage":          {"default"},
	"monitor add":        {"m2 m2:8080"},
	"monitor remove":     {"m2"},
	"node admit":         {"app1"},
	"node freeze":        {"app1"},
	"node kill":          {"app1"},
	"node maintenance":   {"app1 on"},
	"node on-role":       {"app1 -- true"},
	"node remove":        {"app1"},
	"put":                {"k v"},
	"redis cache":        {"", "--db 1 --size 1MiB"},
	"redis check":        {"REDIS"},
	"redis cli":          {"shop"},
	"redis copy":         {"REDIS/0 REDIS/1"},
	"touch":              {"k --ttl 1h"},
	"ttl":                {"k"},
	"update":             {"-file -", "-file - --quiet"},
	"user add":           {"ann --can read", "ann --can read --write-login -"},
	"user grant":         {"ann --can read --map orders"},
	"user refresh-login": {"shop.login"},
	"user remove":        {"ann"},
	"user revoke":        {"ann --map orders"},
	"user rotate":        {"ann", "ann --finish"},
}

// A new command fails this test until it rejects -o json, or prints JSON with its sampleArguments.
func TestCommands_HonorOrRejectJSON(t *testing.T) {
	redisURL := startDevStore(t)
	root := new(framework.Invocation).NewRoot(Commands(), "client", noEnv)
	root.InitDefaultCompletionCmd()

	framework.Walk(root, func(c *cobra.Command) {
		if c.HasSubCommands() && c != root {
			return
		}

		path := strings.TrimSpace(strings.TrimPrefix(c.CommandPath(), "client"))
		samples, ok := sampleArguments[path]
		if !ok {
			samples = []string{""}
		}

		for _, arguments := range samples {
			t.Run(path+" "+arguments, func(t *testing.T) {
				placeholders := strings.NewReplacer("DIR", "'"+t.TempDir()+"'", "REDIS", redisURL)
				requireJSONOrRejection(t, path+" -o json "+placeholders.Replace(arguments))
			})
		}
	})
}

// requireJSONOrRejection runs a command line, and interrupts it at its first output, because some never exit.
func requireJSONOrRejection(t *testing.T, line string) {
	t.Helper()
	f := newPermissiveMonitor(t)
	ctx, interrupt := context.WithCancel(t.Context())
	defer interrupt()

	output, stdout := io.Pipe()
	var stderr strings.Builder
	var code int
	go func() {
		defer stdout.Close()
		code = framework.Process{
			Args:   splitWords(line),
			Env:    func(name string) string { return map[string]string{framework.EnvMonitor: f.address}[name] },
			Stdin:  strings.NewReader("k=2\n"),
			Stdout: stdout,
			Stderr: &stderr,
		}.Run(ctx, Commands())
	}()

	var text strings.Builder
	_, err := io.Copy(interruptingWriter{&text, interrupt}, output)
	require.NoError(t, err)

	if code == problem.ExitUsage {
		require.Regexp(t, ` (-o|--output)\b`, stderr.String())
		require.Empty(t, text.String())
		require.Empty(t, f.requests())
		return
	}

	require.Regexp(t, `^[[{]`, text.String(), stderr.String())
	for decoder := json.NewDecoder(strings.NewReader(text.String())); decoder.More(); {
		require.NoError(t, decoder.Decode(new(any)), text.String())
	}
}

// newPermissiveMonitor returns a monitor at which the request of every command succeeds.
func newPermissiveMonitor(t *testing.T) *fakeMonitor {
	t.Helper()
	f := newCacheFixture(t)
	f.put(t, "k", "1")
	f.setReplicas("/v1", 7, 7, "")

	before := wire.MapStatus{Name: "default", Epoch: 3, Primary: "app1", Serving: true}
	f.onKill(before, wire.MapStatus{Name: "default", Epoch: 4, Primary: "app2", Serving: true})
	f.reportChange(webui.Change{})

	status := clusterOf(before)
	status.Cluster = "c1"
	status.Nodes = []wire.NodeStatus{{Name: "app1", Address: f.address}}
	f.on("GET /v1/status", status)
	f.on("GET /v1/maps", status.Maps)
	f.on("GET "+wire.PathBackup, wire.Inventory{
		Cluster:  "c1",
		Metadata: protocol.BackupMetadata{Settings: protocol.DefaultSettings()},
		Maps:     []wire.MapSource{{Name: "default"}},
	})

	f.on("GET "+wire.PathMapBackup+"/default", wire.Inventory{Maps: []wire.MapSource{{Name: "default"}}})
	f.on("POST "+wire.PathRestore, wire.MapResponse{Map: ordersID})

	f.on(anyOtherCall, "{}")
	return f
}

// startDevStore runs the command dev until the test ends, and returns its Redis URL.
func startDevStore(t *testing.T) string {
	t.Helper()
	output, stdout := io.Pipe()
	defer output.Close()

	var running sync.WaitGroup
	t.Cleanup(running.Wait)
	running.Go(func() {
		defer stdout.Close()
		framework.Process{Args: strings.Fields("dev --listen 127.0.0.1:0"), Env: noEnv, Stdout: stdout, Stderr: io.Discard}.Run(t.Context(), Commands())
	})

	pattern := regexp.MustCompile(`redis://\S+`)
	for lines := bufio.NewScanner(output); lines.Scan(); {
		if url := pattern.FindString(lines.Text()); url != "" {
			return url
		}
	}
	require.FailNow(t, "dev printed no Redis URL")
	return ""
}
