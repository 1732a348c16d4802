package e2e

import (
	"encoding/base64"
	"encoding/json"
	"fmt"
	"hash/crc32"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// The default map has read-only keys.
func TestClientOutput_RoundTrips(t *testing.T) {
	f := startCluster(t)
	ok := func(args ...string) string {
		t.Helper()
		o := f.client(append(args, "--timeout", requestTimeout.String())...)
		require.Zero(t, o.code, o.stderr)
		return o.stdout
	}
	sum := func(text string) uint32 { return crc32.ChecksumIEEE([]byte(text)) } // avoids huge diffs
	file := func(text string) string {
		name := filepath.Join(t.TempDir(), "state.json")
		require.NoError(t, os.WriteFile(name, []byte(text), 0o600))
		return name
	}
	keys := map[string]any{
		kv.KeyText(strings.Repeat("\xff", kv.MaxKey)): map[string]string{
			"base64": base64.StdEncoding.EncodeToString([]byte(strings.Repeat("\xfe", kv.MaxValue))),
		},
		kv.KeyText("base64:"): `{"base64":"/w=="}`,
		" a=\n\"<\u2028":      "\x00\x7f\r\n\\\ufffd😀",
		"empty":               "",
	}
	for i := range 3000 { // several pages
		keys[fmt.Sprintf("jobs/%04d", i)] = "waiting"
	}
	text, err := json.Marshal(keys)
	require.NoError(t, err)
	ok("-update", "-file", file(string(text)))
	ok("put", "session", "1", "--ttl", "1h")
	state, before := ok("-get-state", "primary"), ok("get", "session", "-o", "json")

	ok("map", "create", "copy")
	require.Equal(t, sum(state), sum(ok("-update", "--map", "copy", "-file", file(state))), "an empty map gets the same keys and values")
	require.Equal(t, sum(state), sum(ok("-update", "-file", file(ok("list", "-o", "json")))), "nothing changes")
	require.Equal(t, before, ok("get", "session", "-o", "json"), "an unchanged key is not written")

	changed := strings.Replace(state, "Robin Sample", "Ada", 1)
	rejected := f.client("update", "-file", file(strings.Replace(changed, "female", "male", 1)))
	require.Equal(t, problem.ExitRejected, rejected.code)
	require.Contains(t, rejected.stderr, `key "gender" cannot be updated, so nothing was`)
	rejected = f.client("delete", "g", "--prefix", "--yes", "g")
	require.Contains(t, rejected.stderr, `key "gender" cannot be updated, so nothing was`)
	require.Equal(t, "gender\nguid\n", ok("list", "g"))
	for range 2 {
		require.Equal(t, sum(changed), sum(ok("-update", "-file", file(changed), "--idempotency-key", "once")), "one key changes")
	}

	require.Equal(t, 3000, strings.Count(ok("list", "jobs/"), "\n"))
	require.Contains(t, ok("delete", "jobs/", "--prefix", "--yes", "jobs/"), "keys: 3000, replicas: 2")
	require.Empty(t, ok("list", "jobs/"))
}
