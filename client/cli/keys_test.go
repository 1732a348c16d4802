package cli

import (
	"context"
	"io"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"understudy.example/client/cli/framework"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/httpx"
)

func TestKeys_PutGetAndDelete(t *testing.T) {
	f := newFakeMonitor(t)
	missing := result{problem.ExitFailed, "", "client: key \"other\" not found\n"}
	require.Equal(t, result{problem.ExitOK, "set \"a/b\" at revision 2, replicas: 2\n", ""}, f.run(t, "put", "a/b", "x=y"))
	require.Equal(t, result{problem.ExitOK, "x=y\n", ""}, f.run(t, "get", "a/b"))
	require.JSONEq(t, `{"key":"a/b","value":"x=y","revision":"2"}`, f.run(t, "get", "a/b", "-o", "json").stdout)
	require.JSONEq(t, `{"key":"false","revision":"3","replicas":2}`, f.run(t, "put", "false", "", "-o", "json").stdout)
	f.write(t, kv.Op{Kind: kv.OpPut, Key: "false", Value: "\xff\x00"})
	require.Equal(t, result{problem.ExitOK, "\xff\x00\n", ""}, f.run(t, "get", "false"), "a key may be called false")
	require.JSONEq(t, `{"key":"false","base64":"/wA=","revision":"4"}`, f.run(t, "get", "false", "-o", "json").stdout)
	require.Equal(t, result{problem.ExitOK, "deleted \"a/b\" at revision 5, replicas: 2\n", ""}, f.run(t, "delete", "a/b"))
	require.Equal(t, missing, f.run(t, "get", "other"))
	require.Equal(t, missing, f.run(t, "delete", "other"))
}

// The large value fills a page.
func TestList_PrintsFolders(t *testing.T) {
	f := newFakeMonitor(t)
	f.put(t, "a/1", "", "a/2/x", "", "b", strings.Repeat("v", kv.PageBytes), "c/1", "")

	require.Equal(t, result{problem.ExitOK, "a/\nb\nc/\n", ""}, f.run(t, "list", "--delimiter", "/"))
	require.JSONEq(t, `{"a/1":"","a/2/":{"is_prefix":true}}`, f.run(t, "list", "a/", "--delimiter", "/", "-o", "json").stdout)
}

// A write with an unknown outcome prints an idempotency key, which the same subcommand accepts for a retry.
func TestPut_RetriesWithIdempotencyKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newInMemoryMonitor(t)
		put := []string{"put", "a", "1", "--idempotency-key", "mine"}
		require.Contains(t, f.run(t, put...).stdout, "at revision 2")
		require.Contains(t, f.run(t, put...).stdout, "at revision 2")
		f.data.Fail = func(*kv.Txn) error { return problem.Errorf(problem.OutcomeUnknown, "cut") }
		got := f.run(t, "put", "b", "1", "--timeout", "100ms")
		require.Equal(t, problem.ExitUnavailable, got.code)
		require.Regexp(t, `to retry safely, rerun the command with --idempotency-key us1\.\S+`, got.stderr)
		require.Contains(t, f.run(t, "status", "--idempotency-key", "x").stderr, "unknown flag")
	})
}

func TestWatch_PrintsSnapshotAndChanges(t *testing.T) {
	for form, want := range map[string][]string{
		"table": {
			"2          exists  p/a = 1",
			`4          set     p/a = "a\nb"`,
			"4          set     p/b = (1 bytes)",
			"5          deleted p/a",
		},
		"json": {
			`{"snapshot":true,"reset":true,"complete":true,"revision":"3","changes":[{"key":"p/a","value":"1"}]}`,
			`{"revision":"4","changes":[{"key":"p/a","value":"a\nb"},{"key":"p/b","base64":"/w=="}]}`,
			`{"revision":"5","changes":[{"key":"p/a","deleted":true}]}`,
		},
	} {
		t.Run(form, func(t *testing.T) {
			f := newFakeMonitor(t)
			f.write(t, kv.Op{Kind: kv.OpPut, Key: "p/a", Value: "1"})
			f.write(t, kv.Op{Kind: kv.OpPut, Key: "other", Value: "1"})
			f.onLine = func(lines int) {
				if lines == 1 {
					f.write(t, kv.Op{Kind: kv.OpPut, Key: "p/a", Value: "a\nb"}, kv.Op{Kind: kv.OpPut, Key: "p/b", Value: "\xff"})
					f.write(t, kv.Op{Kind: kv.OpDelete, Key: "p/a"})
				}
			}
			lines, code := f.runUntilLines(t, len(want), "watch", "p/", "-o", form)
			require.Equal(t, problem.ExitOK, code)
			require.Equal(t, want, lines)
		})
	}
}

func TestWatch_ReportsStartupErrors(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newInMemoryMonitor(t)
		f.stream("/v1/events")
		got := f.run(t, "watch", "--timeout", "200ms")
		require.Equal(t, problem.ExitUnavailable, got.code)
		require.Contains(t, got.stderr, "no primary is available")

		got = f.run(t, "watch", strings.Repeat("p", 9000))
		require.Equal(t, problem.ExitUsage, got.code)
		require.Contains(t, got.stderr, "bytes, limit 8192")

		got = f.run(t, "get", "k", "-prefix", "p")
		require.Equal(t, problem.ExitUsage, got.code)
		require.Contains(t, got.stderr, "unknown flag")
	})
}

// A user without grants receives only keep-alives, which must not look like an outage.
func TestWatch_RejectsUserWithoutGrants(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newInMemoryMonitor(t)
		f.stream("/v1/events", []byte(": keep-alive\n\n"))
		f.handlers["GET /v1/maps/default"] = func(w http.ResponseWriter, _ *http.Request) {
			httpx.WriteError(w, problem.Errorf(problem.Forbidden, "user shop has no grant"))
		}

		got := f.run(t, "watch", "--timeout", "1s")
		require.Equal(t, problem.ExitRejected, got.code, got.stderr)
		require.Contains(t, got.stderr, "map default: user shop has no grant")
	})
}

func TestMapFlag_SelectsMap(t *testing.T) {
	f := newFakeMonitor(t)
	f.write(t, kv.Op{Kind: kv.OpPut, Key: "k", Value: "of default"})
	require.Equal(t, result{problem.ExitOK, "set \"k\" at revision 2, replicas: 2\n", ""}, f.run(t, "--map", "orders", "put", "k", "of orders"))
	require.Equal(t, "of orders\n", f.run(t, "--map", "orders", "get", "k").stdout)
	require.Equal(t, "of default\n", f.run(t, "--map", "default", "get", "k").stdout)
	require.Equal(t, "of default\n", f.run(t, "get", "k").stdout)
	f.setReplicas("/v1/maps/orders", 2, 2, `{"k":"of orders"}`)
	require.JSONEq(t, `{"k":"of orders"}`, f.run(t, "--map", "orders", "-get-state", "app2").stdout)
	lines, code := f.runUntilLines(t, 1, "--map", "orders", "watch")
	require.Equal(t, problem.ExitOK, code)
	require.Equal(t, "2          exists  k = of orders", lines[0])

	for _, subcommand := range [][]string{{"put", "k", "v"}, {"watch"}} {
		got := f.run(t, append(subcommand, "--map", "users")...)
		require.Equal(t, problem.ExitRejected, got.code)
		require.Contains(t, got.stderr, `client: there is no map "users": create it with understudy map create users`)
	}
}

func TestMapLookup_IsInterruptible(t *testing.T) {
	f := newFakeMonitor(t)
	ctx, cancel := context.WithCancel(t.Context())
	f.handlers["GET /v1/maps/orders"] = func(_ http.ResponseWriter, r *http.Request) {
		cancel()
		<-r.Context().Done()
	}
	var errs strings.Builder
	code := framework.Process{
		Args: []string{"--monitor", f.address, "--map", "orders", "get", "k", "--timeout", "1h"},
		Env:  func(string) string { return "" }, Stdout: io.Discard, Stderr: &errs,
	}.Run(ctx, Commands())
	require.NotZero(t, code)
	require.Contains(t, errs.String(), "canceled")
}

func TestList_PrintsKeys(t *testing.T) {
	f := newFakeMonitor(t)
	require.Equal(t, result{}, f.run(t, "list"))
	require.Equal(t, result{stdout: "{}\n"}, f.run(t, "list", "-o", "json"))
	f.put(t, "jobs/1", "<a>", "jobs/2\n", "\xff", "jobs0", "", "\xff\xff", "x", "base64:", "y")
	require.Equal(t, result{stdout: "base64:YmFzZTY0Og\njobs/1\nbase64:am9icy8yCg\njobs0\nbase64:__8\n"}, f.run(t, "list"))
	require.Equal(t, "\xff\n", f.run(t, "get", "base64:am9icy8yCg").stdout)
	require.Equal(t, "base64:__8\n", f.run(t, "list", "base64:_w").stdout)
	require.Equal(t, "jobs/1\n", f.run(t, "list", "--revision", "2").stdout)
	require.Empty(t, f.run(t, "list", "--map", "orders").stdout)
	require.Equal(t, result{stdout: "{\n  \"jobs/1\": \"<a>\",\n  \"jobs/2\\n\": {\n    \"base64\": \"/w==\"\n  }\n}\n"},
		f.run(t, "list", "jobs/", "-o", "json"))
}

func TestDelete_ByPrefix(t *testing.T) {
	f := newFakeMonitor(t)
	f.put(t, "jobs", "", "jobs/1", "", "jobs/\xff", "", "jobs0", "", "\xff\x00", "", "-prefix", "")
	require.Equal(t, result{stdout: "deleted the prefix \"jobs/\" at revision 8, keys: 2, replicas: 2\n"},
		f.run(t, "delete", "--prefix", "jobs/", "--yes", "jobs/"))
	require.Contains(t, f.run(t, "delete", "jobs/", "--prefix", "--yes", "jobs/").stdout, "keys: 0")
	require.JSONEq(t, `{"prefix":"base64:_w","deleted":1,"revision":"9","replicas":2}`,
		f.run(t, "delete", "-o", "json", "--prefix", "base64:_w", "--yes", "base64:_w").stdout)
	require.Contains(t, f.run(t, "delete", "--", "-prefix").stdout, `deleted "-prefix"`)
	require.Equal(t, "jobs\njobs0\n", f.run(t, "list").stdout)
	require.Contains(t, f.run(t, "delete", "--prefix", "", "--yes", "default").stdout, "keys: 2")
}

func TestDelete_EmptyPrefixRequiresMapName(t *testing.T) {
	for name, flags := range map[string][]string{"default": {"--yes="}, "orders": {"--map", "orders", "--yes", "default"}} {
		f := newFakeMonitor(t)
		got := f.run(t, append([]string{"delete", "", "--prefix"}, flags...)...)
		require.Equal(t, problem.ExitUsage, got.code)
		require.Contains(t, got.stderr, "deletes all keys of map "+name+": confirm with --yes "+name)
		require.Empty(t, f.requests())
	}
}

func TestDelete_ByPrefixRequiresConfirmation(t *testing.T) {
	for line, want := range map[string]string{
		"delete --prefix a":                        `confirm with --yes "a"`,
		"delete --prefix a/b --yes a":              `confirm with --yes "a/b"`,
		"delete --prefix base64: --yes base64:":    "key is empty",
		"delete k --prefix a --yes a":              "usage:",
		"delete k --yes k":                         "--yes requires --prefix",
		"delete --prefix":                          "usage:",
		"get k -prefix a":                          "unknown flag",
		"list " + strings.Repeat("p", kv.MaxKey+1): "too long: 8193 bytes",
	} {
		_, err := parseLine(line)
		require.ErrorContains(t, err, want, line)
	}
	_, err := parseLine("list " + strings.Repeat("p", kv.MaxKey))
	require.NoError(t, err)
}

func TestPut_AppliesOnlyIfConditionHolds(t *testing.T) {
	f := newFakeMonitor(t)
	require.Zero(t, f.run(t, "put", "k", "first", "--if-absent").code)
	require.Zero(t, f.run(t, "put", "k", "second", "--if-revision", "2").code)

	for flags, want := range map[string]string{
		"--if-absent":                 `key "k" already exists`,
		"--if-revision 2":             `key "k" is not at revision 2`,
		"--if-revision 0":             "--if-absent for a new key",
		"--if-revision 3 --if-absent": "requires a new key",
	} {
		got := f.run(t, strings.Fields("put k third "+flags)...)
		require.NotZero(t, got.code)
		require.Contains(t, got.stderr, want)
	}
	require.Equal(t, "second\n", f.run(t, "get", "k").stdout)
}

func TestList_LimitsKeysAndPrintsTable(t *testing.T) {
	f := newFakeMonitor(t)
	f.run(t, "put", "a", "two\nlines")
	f.run(t, "put", "dir/b", "plain")

	for limit, want := range map[string]string{"1": "a\n", "2": "a\ndir/b\n", "3": "a\ndir/b\n"} {
		require.Equal(t, want, f.run(t, "list", "--limit", limit).stdout)
	}
	require.Equal(t, problem.ExitUsage, f.run(t, "list", "--limit", "0").code)
	require.JSONEq(t, `{"a":"two\nlines"}`, f.run(t, "list", "--limit", "1", "-o", "json").stdout)

	require.Equal(t, `KEY    VALUE
a      "two\nlines"
dir/b  plain
`, f.run(t, "list", "-o", "table").stdout)
}
