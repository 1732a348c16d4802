package redis

import (
	"bufio"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// varyingNumbers matches the times and the client's port, which differ between any two servers.
var varyingNumbers = regexp.MustCompile(`(?m)^\d+\.\d{6}|127\.0\.0\.1:\d+|\(integer\) \d+`)

// monitor returns what redis-cli prints of MONITOR while another runs the commands in input.
func (c cli) monitor(input string) string {
	cmd := exec.CommandContext(patientContext(c.t), "redis-cli", "-u", "redis://"+c.address, "monitor")
	stdout, err := cmd.StdoutPipe()
	require.NoError(c.t, err)
	require.NoError(c.t, cmd.Start())
	defer func() {
		_ = cmd.Process.Kill()
		_ = cmd.Wait()
	}()

	lines := bufio.NewScanner(stdout)
	require.True(c.t, lines.Scan())
	require.Equal(c.t, "OK", lines.Text())
	_, _ = c.output(input+"ECHO end\n", "--pipe") // Its exit status reports the error replies.

	var shown strings.Builder
	for lines.Scan() && !strings.HasSuffix(lines.Text(), `"end"`) {
		shown.WriteString(lines.Text() + "\n")
	}
	return shown.String()
}

func TestDebugging_CLIPrintsWhatItDoesWithRedis(t *testing.T) {
	requireReferenceRedis(t)
	reference := cli{t: t, address: startRedis(t)}
	proxy := cli{t: t, address: startProxy(t, startCluster(t, false)).Address}
	compare := func(output func(cli) string) {
		want := output(reference)
		require.NotEmpty(t, want)
		require.Equal(t, varyingNumbers.ReplaceAllString(want, "N"), varyingNumbers.ReplaceAllString(output(proxy), "N"))
	}

	compare(func(c cli) string {
		return c.monitor(`SET k "a \"b\" \\ \n\r\t\a\b \x00\x7f\xff é"` + "\nGET\nNOSUCH\nSLOWLOG LEN\nCLIENT LIST\nHSET h f v\n")
	})
	compare(func(c cli) string {
		c.run("", "CONFIG", "SET", "slowlog-log-slower-than", "0")
		c.run("", strings.Fields("SADD s "+strings.Repeat("x", 200)+strings.Repeat(" member", 40))...)

		// Redis 8.8 adds a seventh element, which 7.2 lacks.
		entry, _, _ := strings.Cut(c.run("", "--no-raw", "SLOWLOG", "GET", "1"), "\n   7) ")
		return entry
	})
}

func TestDebugging_RedisPyParsesReplies(t *testing.T) {
	const python, program = "/usr/bin/python3", `
import redis, sys
r = redis.Redis.from_url("redis://" + sys.argv[1], client_name="job")
assert r.config_resetstat() and r.config_set("slowlog-log-slower-than", 0)
with r.monitor() as m:
    r.set("k", "v")
    while (seen := m.next_command())["command"] != "SET k v": pass
    assert r.client_info()["addr"] == seen["client_address"] + ":" + seen["client_port"], seen
assert b"SET k v" in [entry["command"] for entry in r.slowlog_get(-1)] and r.slowlog_len() > 0 and r.slowlog_reset()
assert r.info("commandstats")["cmdstat_set"]["calls"] == 1 and r.info("cpu")["used_cpu_user"] >= 0
assert r.info("keyspace") == {"db0": {"keys": r.dbsize(), "expires": 0, "avg_ttl": 0}}
assert "job" in [client["name"] for client in r.client_list()]
assert r.client_kill_filter(_id=r.client_id(), skipme=False) == 1
`
	requireProgram(t, "redis-cli")
	if exec.CommandContext(t.Context(), python, "-c", "import redis").Run() != nil {
		require.Empty(t, os.Getenv("CI"), "python3-redis is not installed")
		t.Skip("python3-redis is not installed")
	}

	proxy := startProxy(t, startCluster(t, false))
	output, err := exec.CommandContext(patientContext(t), python, "-c", program, proxy.Address).CombinedOutput()
	require.NoError(t, err, "%s", output)
}
