package cli

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

func TestUpdate_AppliesFileAndPrintsState(t *testing.T) {
	f := newFakeMonitor(t)
	file := filepath.Join(t.TempDir(), "changes")
	require.NoError(t, os.WriteFile(file, []byte("# a person\nname=Ada\ncolor=<red>\n"), 0o600))
	got := f.run(t, "-update", "-file", file)
	require.Equal(t, result{problem.ExitOK, "{\n  \"color\": \"<red>\",\n  \"name\": \"Ada\"\n}\n", ""}, got)
	got = run(t, "id=1\n", "--monitor", f.address, "-update", "-file", "-")
	require.Equal(t, result{problem.ExitOK, "{\n  \"color\": \"<red>\",\n  \"id\": \"1\",\n  \"name\": \"Ada\"\n}\n", ""}, got)
}

func TestUpdate_SendsNothingForInvalidFile(t *testing.T) {
	dir := t.TempDir()
	tests := map[string]struct{ file, want string }{
		"no =":        {"name=Ada\nsurname\n", `line 2: "surname" has no "=": expected key=value (nothing was sent)`},
		"a duplicate": {"a=1\na=2\n", `line 2: duplicate key "a", first set on line 1`},
		"empty":       {"# nothing\n", "has no key=value lines"},
	}
	for name, tt := range tests {
		t.Run(name, func(t *testing.T) {
			f := newFakeMonitor(t)
			file := filepath.Join(dir, "changes")
			require.NoError(t, os.WriteFile(file, []byte(tt.file), 0o600))
			got := f.run(t, "-update", "-file", file)
			require.Equal(t, problem.ExitFailed, got.code)
			require.Empty(t, got.stdout)
			require.Contains(t, got.stderr, tt.want)
			require.Contains(t, got.stderr, file)
			require.Equal(t, kv.Empty, f.revision(t))
		})
	}
	f := newFakeMonitor(t)
	got := f.run(t, "-update", "-file", filepath.Join(dir, "missing"))
	require.Equal(t, problem.ExitFailed, got.code)
	require.Contains(t, got.stderr, "no such file")
	require.Equal(t, kv.Empty, f.revision(t))
}

func TestUpdate_AcceptsJSON(t *testing.T) {
	f := newFakeMonitor(t)
	f.put(t, "same", "1", "gone", "2", "other", "3")
	update := func(file string) result { return run(t, file, "--monitor", f.address, "-update", "-file", "-") }
	got := update("\ufeff {\n" + `"same": "1", "gone": null, "empty": "", "base64:_w": { "base64" : "/w==" }}`)
	require.JSONEq(t, `{"same": "1", "other": "3", "empty": "", "base64:_w": {"base64": "/w=="}}`, got.stdout, got.stderr)
	at := f.revision(t)
	require.Equal(t, got, update(got.stdout))
	require.Equal(t, got, update("{}\n"))
	for file, want := range map[string]string{
		`{"a": [1]}`:                         `value of key "a" is nested JSON`,
		`{"a": "1", "base64:YQ": "2"}`:       `duplicate key "a"`,
		`{"": "1"}`:                          "key is empty",
		`{"a": {"b": "c"}}`:                  `value of key "a" is nested JSON`,
		`{"a": {"base64": "_w"}}`:            "not a valid {",
		`{"a": {"base64": null}}`:            "not a valid {",
		`{"a": {"base64": "", "b": "/w=="}}`: "not a valid {",
		`{"a": "1",` + "\n":                  "found end of input at byte 11",
		`{"a": "` + strings.Repeat("v", kv.MaxValue+1) + `"}`: "is 1572865 bytes",
	} {
		got := update(file)
		require.Equal(t, problem.ExitFailed, got.code)
		require.Contains(t, got.stderr, want)
		require.Contains(t, got.stderr, "nothing was sent")
	}
	require.Equal(t, at, f.revision(t))
}

func TestUpdate_ReportsDroppedFields(t *testing.T) {
	f := newFakeMonitor(t)
	got := run(t, `[{"key": "a", "flags": 7, "value": "MQ=="}]`, "--monitor", f.address, "-update", "-file", "-")
	note := "client: imported values without their Consul flags: 1 key, \"a\"\n"
	require.Equal(t, result{problem.ExitOK, "{\n  \"a\": \"1\"\n}\n", note}, got)
}

func TestInput_RecognizesEtcdSnapshot(t *testing.T) {
	f := newFakeMonitor(t)
	snapshot := strings.Repeat("\x00", 8) + "\x04" + strings.Repeat("\x00", 7) + "\xed\xda\x0c\xed\x02\x00\x00\x00"
	for _, subcommand := range []string{"-update -file - --monitor " + f.address, "backup verify -"} {
		got := run(t, snapshot, strings.Fields(subcommand)...)
		require.Equal(t, problem.ExitFailed, got.code)
		require.Contains(t, got.stderr, "an etcd snapshot")
		require.Contains(t, got.stderr, "etcdctl make-mirror")
	}
}

func TestReadUpdate_LimitsJSONSize(t *testing.T) {
	file := func(last int) string {
		return fmt.Sprintf(`{"a":"%[1]s","b":"%[1]s","c":"%[2]s"}`, strings.Repeat("v", kv.MaxValue), strings.Repeat("v", last))
	}
	maxSize := 4<<20 - 2*kv.MaxValue - 3*(1+80) - 20 // 20 bytes of request overhead
	got, err := readUpdate(t.Context(), "-", "", strings.NewReader(file(maxSize)))
	require.NoError(t, err)
	require.NoError(t, got.Txn.Check())
	_, err = readUpdate(t.Context(), "-", "", strings.NewReader(file(maxSize+1)))
	require.ErrorContains(t, err, "accepts JSON with up to 4 MiB")
	_, err = readUpdate(t.Context(), "-", "", io.MultiReader(strings.NewReader(`{"`), endlessReader{}))
	require.ErrorContains(t, err, "accepts JSON with up to 4 MiB")
}

func TestReadUpdate_RejectsEmptyAndEndlessInput(t *testing.T) {
	for _, empty := range []string{"", "\n\n", "# nothing\n", "\ufeff"} {
		_, err := readUpdate(t.Context(), "-", "", strings.NewReader(empty))
		require.ErrorContains(t, err, "the file has no key=value lines")
	}
	_, err := readUpdate(t.Context(), "-", "", io.MultiReader(strings.NewReader("a=1\n"), endlessReader{}))
	require.ErrorContains(t, err, "the file is larger than 8 MiB")
}

func TestReadUpdate_ReadsFilesAndStdin(t *testing.T) {
	dir := t.TempDir()
	good := filepath.Join(dir, "good")
	require.NoError(t, os.WriteFile(good, []byte("name=Ada\n"), 0o600))
	got, err := readUpdate(t.Context(), good, "", nil)
	require.NoError(t, err)
	require.Equal(t, []kv.Op{{Kind: kv.OpPut, Key: "name", Value: "Ada"}}, got.Txn.Then)

	for _, key := range []string{"{user}.id", `{"a"}`, `{"id": 1, "of": {"a": "}\""}}.name`, "#\n" + `{"a`} {
		got, err = readUpdate(t.Context(), "-", "", strings.NewReader(key+"=1"))
		require.NoError(t, err)
		require.Equal(t, []kv.Op{{Kind: kv.OpPut, Key: strings.TrimPrefix(key, "#\n"), Value: "1"}}, got.Txn.Then)
	}
	for _, broken := range []string{`{"a": "b=c`, `{"a": "}=`, `{"a": "\"}=`, `{"a"="b"}`, `{"a": "b"}` + "\nc=d"} {
		_, err = readUpdate(t.Context(), "-", "", strings.NewReader(broken))
		require.ErrorContains(t, err, "invalid JSON", broken)
	}

	_, err = readUpdate(t.Context(), "-", "", failingReader{})
	require.EqualError(t, err, "standard input: broken pipe")

	_, err = readUpdate(t.Context(), "-", "", strings.NewReader("id"))
	require.EqualError(t, err, `standard input: line 1: "id" has no "=": expected key=value`)
	_, err = readUpdate(t.Context(), filepath.Join(dir, "missing"), "", nil)
	require.ErrorIs(t, err, os.ErrNotExist)
	_, err = readUpdate(t.Context(), dir, "", nil)
	require.ErrorContains(t, err, "is a directory: specify a file of key=value lines")
}

func TestReadUpdate_RejectsLargeFile(t *testing.T) {
	large := filepath.Join(t.TempDir(), "large")
	require.NoError(t, os.WriteFile(large, nil, 0o600))
	require.NoError(t, os.Truncate(large, 8<<20+1)) // sparse
	_, err := readUpdate(t.Context(), large, "", nil)
	require.ErrorContains(t, err, "the file is larger than 8 MiB")
	require.ErrorContains(t, err, large)
}

type endlessReader struct{}

func (endlessReader) Read(b []byte) (int, error) { return len(b), nil }

type failingReader struct{}

func (failingReader) Read([]byte) (int, error) { return 0, errors.New("broken pipe") }
