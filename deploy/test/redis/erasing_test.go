package redis

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/markdown"
)

// A backup encodes collections in base64, and a large one's elements are in pages under internal keys.
func TestErasing_GuideFindsKeysThatContainText(t *testing.T) {
	requireProgram(t, "redis-cli")
	requireProgram(t, "python3")
	const text = "Zoë <zoe@example.com>"

	c := startPair(t)
	proxy := cli{t: t, address: startProxy(t, c, "--map", "shop").Address}
	proxy.run("", "SET", "plain", "to "+text)
	proxy.run("", "SET", "binary", "\xff"+text)
	proxy.run("", "SET", "user:"+text, "1")
	proxy.run("", "SET", "token:\xff"+text, "1")
	proxy.run("", "SET", "other", "Zoë")
	proxy.run("", "-n", "1", "RPUSH", "queue", text)
	for _, hash := range []string{"customers", "suppliers"} {
		args := []string{"HSET", hash}
		for i := range 5000 {
			args = append(args, fmt.Sprint("id:", i), fmt.Sprintf("person%d@example.com", i))
		}
		proxy.run("", args...)
	}
	proxy.run("", "HSET", "customers", "id:2500", text)

	binaries, err := buildOnce()
	require.NoError(t, err)
	bin := t.TempDir()
	require.NoError(t, os.Symlink(binaries.Client, filepath.Join(bin, "understudy")))
	guide, err := os.ReadFile("../../../docs/erasing-data.md")
	require.NoError(t, err)

	search := exec.CommandContext(patientContext(t), "sh", "-c", markdown.Containing(t, string(guide), "backup save -")[0])
	search.Env = []string{"PATH=" + bin + ":" + os.Getenv("PATH"), "UNDERSTUDY_MONITOR=" + c.MonitorURL()}
	search.Stdin = strings.NewReader(text + "\n")
	var stderr strings.Builder
	search.Stderr = &stderr
	output, err := search.Output()
	require.NoError(t, err)
	require.Contains(t, stderr.String(), "saved map shop")

	want := []string{"binary", "customers", "plain", "token:\ufffd" + text, "understudy-redis/db1/key/queue", "user:" + text}
	require.Equal(t, want, strings.Split(strings.TrimSpace(string(output)), "\n"))
}
