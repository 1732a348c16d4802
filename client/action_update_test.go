package main

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

func TestUpdate(t *testing.T) {
	f := newFake(t)
	file := filepath.Join(t.TempDir(), "changes")
	require.NoError(t, os.WriteFile(file, []byte("# a person\nname=Ada\ncolor=<red>\n"), 0o600))
	got := f.run(t, "-update", "-file", file)
	require.Equal(t, result{problem.ExitDone, "{\n  \"color\": \"<red>\",\n  \"name\": \"Ada\"\n}\n", ""}, got)
	got = run(t, "id=1\n", "-monitor", f.address, "-update", "-file", "-")
	require.Equal(t, result{problem.ExitDone, "{\n  \"color\": \"<red>\",\n  \"id\": \"1\",\n  \"name\": \"Ada\"\n}\n", ""}, got)
}

func TestUpdateSendsNothingOfABadFile(t *testing.T) {
	dir := t.TempDir()
	tests := map[string]struct{ file, want string }{
		"no =":        {"name=Ada\nsurname\n", `line 2: "surname" has no "=": write key=value (nothing was sent)`},
		"a duplicate": {"a=1\na=2\n", `line 2: the key "a" is already on line 1`},
		"empty":       {"# nothing\n", "has no key=value lines"},
	}
	for name, tt := range tests {
		t.Run(name, func(t *testing.T) {
			f := newFake(t)
			file := filepath.Join(dir, "changes")
			require.NoError(t, os.WriteFile(file, []byte(tt.file), 0o600))
			got := f.run(t, "-update", "-file", file)
			require.Equal(t, problem.ExitFailed, got.code)
			require.Empty(t, got.out)
			require.Contains(t, got.errors, tt.want)
			require.Contains(t, got.errors, file)
			require.Equal(t, kv.Empty, f.revision(t))
		})
	}
	f := newFake(t)
	got := f.run(t, "-update", "-file", filepath.Join(dir, "missing"))
	require.Equal(t, problem.ExitFailed, got.code)
	require.Contains(t, got.errors, "no such file")
	require.Equal(t, kv.Empty, f.revision(t))
}

func TestUpdateFromJSON(t *testing.T) {
	f := newFake(t)
	f.put(t, "same", "1", "gone", "2", "other", "3")
	update := func(file string) result { return run(t, file, "-monitor", f.address, "-update", "-file", "-") }
	got := update("\ufeff {\n" + `"same": "1", "gone": null, "empty": "", "base64:_w": { "base64" : "/w==" }}`)
	require.JSONEq(t, `{"same": "1", "other": "3", "empty": "", "base64:_w": {"base64": "/w=="}}`, got.out, got.errors)
	at := f.revision(t)
	require.Equal(t, got, update(got.out))
	require.Equal(t, got, update("{}\n"))
	for file, want := range map[string]string{
		`{"a": 1}`:                           `the value of key "a" is a number`,
		`{"a": "1", "base64:YQ": "2"}`:       `key "a" is given twice`,
		`{"": "1"}`:                          "the key is empty",
		`{"a": {"b": "c"}}`:                  `the value of key "a" is an object, but not {"base64"`,
		`{"a": {"base64": "_w"}}`:            "with bytes in base64",
		`{"a": {"base64": null}}`:            "with bytes in base64",
		`{"a": {"base64": "", "b": "/w=="}}`: "with bytes in base64",
		`{"a": "1",` + "\n":                  "the end stands at byte 11",
		`{"a": "` + strings.Repeat("v", kv.MaxValue+1) + `"}`: "has 1572865 bytes",
	} {
		got := update(file)
		require.Equal(t, problem.ExitFailed, got.code)
		require.Contains(t, got.errors, want)
		require.Contains(t, got.errors, "nothing was sent")
	}
	require.Equal(t, at, f.revision(t))
}

func TestTheLimitOfJSON(t *testing.T) {
	file := func(last int) string {
		return fmt.Sprintf(`{"a":"%[1]s","b":"%[1]s","c":"%[2]s"}`, strings.Repeat("v", kv.MaxValue), strings.Repeat("v", last))
	}
	most := 4<<20 - 2*kv.MaxValue - 3*(1+80) - 20 // the request itself takes the last 20
	got, err := readUpdate("-", strings.NewReader(file(most)))
	require.NoError(t, err)
	require.NoError(t, got.Check())
	_, err = readUpdate("-", strings.NewReader(file(most+1)))
	require.ErrorIs(t, err, errStateTooLarge)
	_, err = stateTxn(endless{})
	require.ErrorIs(t, err, errStateTooLarge)
}

func TestParse(t *testing.T) {
	tests := map[string]struct {
		file string
		want map[string]string
	}{
		"one line":             {"name=Ada", map[string]string{"name": "Ada"}},
		"comments and blanks":  {"# a person\n\n \t\nname=Ada\n  # more\nid=1\n", map[string]string{"name": "Ada", "id": "1"}},
		"the first = splits":   {"formula=a=b=c\n", map[string]string{"formula": "a=b=c"}},
		"an empty value":       {"name=\n", map[string]string{"name": ""}},
		"values keep spaces":   {"name= Ada  \n", map[string]string{"name": " Ada  "}},
		"a # within a value":   {"color=#fff\n", map[string]string{"color": "#fff"}},
		"a key with spaces":    {"first name=Ada\n", map[string]string{"first name": "Ada"}},
		"carriage returns":     {"name=Ada\r\nid=1\r\n\r\n", map[string]string{"name": "Ada", "id": "1"}},
		"a byte order mark":    {"\ufeffname=Ada\n", map[string]string{"name": "Ada"}},
		"no newline at end":    {"a=1\nb=2", map[string]string{"a": "1", "b": "2"}},
		"other scripts":        {"имя=Ада\n", map[string]string{"имя": "Ада"}},
		"the longest key":      {strings.Repeat("k", kv.MaxKey) + "=v", map[string]string{strings.Repeat("k", kv.MaxKey): "v"}},
		"the longest value":    {"k=" + strings.Repeat("v", kv.MaxValue), map[string]string{"k": strings.Repeat("v", kv.MaxValue)}},
		"a carriage return in": {"k=a\rb\n", map[string]string{"k": "a\rb"}},
	}
	for name, tt := range tests {
		t.Run(name, func(t *testing.T) {
			got, err := parsePairs(strings.NewReader(tt.file))
			require.NoError(t, err)
			require.Equal(t, tt.want, got)
		})
	}
}

func TestParseRefusesLines(t *testing.T) {
	tests := map[string]struct {
		file string
		line int
		why  string
	}{
		"no =":            {"name=Ada\n\n# c\nsurname Lovelace\n", 4, `"surname Lovelace" has no "=": write key=value`},
		"an empty key":    {"=Ada", 1, `the key is empty`},
		"a spaced key":    {"a=1\nname = Ada\n", 2, `the key "name " begins or ends with a space`},
		"an indented key": {"  name=Ada\n", 1, `the key "  name" begins or ends with a space`},
		"a duplicate":     {"a=1\nb=2\na=3\n", 3, `the key "a" is already on line 1`},
		"a bad key":       {"a=1\n\xff=1\n", 2, "it is not UTF-8 text"},
		"a bad value":     {"a=\xff\n", 1, "it is not UTF-8 text"},
		"a long key":      {strings.Repeat("k", kv.MaxKey+1) + "=v", 1, "has 1025 bytes: a key has 1 to 1024 bytes"},
		"a long value":    {"a=1\nk=" + strings.Repeat("v", kv.MaxValue+1), 2, `the value of "k" has 1572865 bytes: the limit is 1572864 (1.5 MiB)`},
		"a long bad line": {strings.Repeat("é", 100), 1, `"` + strings.Repeat("é", 20) + `…" has no "="`},
	}
	for name, tt := range tests {
		t.Run(name, func(t *testing.T) {
			_, err := parsePairs(strings.NewReader(tt.file))
			wrong, ok := errors.AsType[*lineError](err)
			require.True(t, ok, "%v", err)
			require.Equal(t, tt.line, wrong.Line)
			require.Contains(t, wrong.Reason, tt.why)
		})
	}
}

func TestParseRefusesFiles(t *testing.T) {
	for _, empty := range []string{"", "\n\n", "# nothing\n", "\ufeff"} {
		_, err := parsePairs(strings.NewReader(empty))
		require.ErrorIs(t, err, errNoPairs)
	}
	_, err := parsePairs(io.MultiReader(strings.NewReader("a=1\n"), endless{}))
	require.ErrorIs(t, err, errPairsTooLarge)
	_, err = parsePairs(failing{})
	require.EqualError(t, err, "broken pipe")
}

func TestReadFile(t *testing.T) {
	dir := t.TempDir()
	good := filepath.Join(dir, "good")
	require.NoError(t, os.WriteFile(good, []byte("name=Ada\n"), 0o600))
	got, err := readUpdate(good, nil)
	require.NoError(t, err)
	require.Equal(t, []kv.Op{{Kind: kv.OpPut, Key: "name", Value: "Ada"}}, got.Then)

	for _, key := range []string{"{user}.id", `{"a"}`, `{"id": 1, "of": {"a": "}\""}}.name`, "#\n" + `{"a`} {
		got, err = readUpdate("-", strings.NewReader(key+"=1"))
		require.NoError(t, err)
		require.Equal(t, []kv.Op{{Kind: kv.OpPut, Key: strings.TrimPrefix(key, "#\n"), Value: "1"}}, got.Then)
	}
	for _, broken := range []string{`{"a": "b=c`, `{"a": "}=`, `{"a": "\"}=`, `{"a"="b"}`, `{"a": "b"}` + "\nc=d"} {
		_, err = readUpdate("-", strings.NewReader(broken))
		require.ErrorContains(t, err, "the JSON is not valid", broken)
	}

	_, err = readUpdate("-", failing{})
	require.EqualError(t, err, "standard input: broken pipe")

	_, err = readUpdate("-", strings.NewReader("id"))
	require.EqualError(t, err, `standard input: line 1: "id" has no "=": write key=value`)
	_, err = readUpdate(filepath.Join(dir, "missing"), nil)
	require.ErrorIs(t, err, os.ErrNotExist)
	_, err = readUpdate(dir, nil)
	require.ErrorContains(t, err, "is a directory: name a file of key=value lines")
}

func TestALargeFileIsRefused(t *testing.T) {
	large := filepath.Join(t.TempDir(), "large")
	require.NoError(t, os.WriteFile(large, nil, 0o600))
	require.NoError(t, os.Truncate(large, maxPairsBytes+1)) // sparse
	_, err := readUpdate(large, nil)
	require.ErrorIs(t, err, errPairsTooLarge)
	require.ErrorContains(t, err, large)
}

func FuzzParse(f *testing.F) {
	for _, seed := range []string{"name=Ada\nid=1\n", "# c\r\n\ufeffa==\n", "\ufeffa=1\nb", "=\n", "a=1\na=1", "\xff=\xfe"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, file string) {
		m, err := parsePairs(strings.NewReader(file))
		if err != nil {
			require.Nil(t, m)
			return
		}
		require.NotEmpty(t, m)
		for k, v := range m {
			require.NoError(t, kv.CheckKey(k))
			require.True(t, utf8.ValidString(v))
			require.Contains(t, file, k+"="+v)
		}
	})
}

type endless struct{}

func (endless) Read(b []byte) (int, error) { return len(b), nil }

type failing struct{}

func (failing) Read([]byte) (int, error) { return 0, errors.New("broken pipe") }
