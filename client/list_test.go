package main

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

func (f *fake) put(t *testing.T, pairs ...string) {
	t.Helper()
	for i := 0; i < len(pairs); i += 2 {
		f.write(t, kv.Op{Kind: kv.OpPut, Key: pairs[i], Value: pairs[i+1]})
	}
}

func TestList(t *testing.T) {
	f := newFake(t)
	require.Equal(t, result{}, f.run(t, "list"))
	require.Equal(t, result{out: "{}\n"}, f.run(t, "list", "-o", "json"))
	f.put(t, "jobs/1", "<a>", "jobs/2\n", "\xff", "jobs0", "", "\xff\xff", "x", "base64:", "y")
	require.Equal(t, result{out: "base64:YmFzZTY0Og\njobs/1\nbase64:am9icy8yCg\njobs0\nbase64:__8\n"}, f.run(t, "-list"))
	require.Equal(t, "\xff\n", f.run(t, "-get", "base64:am9icy8yCg").out)
	require.Equal(t, "base64:__8\n", f.run(t, "-list", "-prefix", "base64:_w").out)
	require.Equal(t, "jobs/1\n", f.run(t, "-list", "-revision", "2").out)
	require.Empty(t, f.run(t, "-list", "-map", "orders").out)
	require.Equal(t, result{out: "{\n  \"jobs/1\": \"<a>\",\n  \"jobs/2\\n\": {\n    \"base64\": \"/w==\"\n  }\n}\n"}, f.run(t, "-list", "-prefix", "jobs/", "-o", "json"))
}

func TestDeleteByPrefix(t *testing.T) {
	f := newFake(t)
	f.put(t, "jobs", "", "jobs/1", "", "jobs/\xff", "", "jobs0", "", "\xff\x00", "", "-prefix", "")
	require.Equal(t, result{out: "deleted the prefix \"jobs/\" at revision 8, keys: 2, copies: 2\n"}, f.run(t, "-delete", "-prefix", "jobs/", "-yes", "jobs/"))
	require.Contains(t, f.run(t, "-prefix=jobs/", "-yes", "jobs/", "delete").out, "keys: 0")
	require.JSONEq(t, `{"prefix":"base64:_w","deleted":1,"revision":"9","copies":2}`, f.run(t, "delete", "-o", "json", "--prefix", "base64:_w", "-yes", "base64:_w").out)
	require.Contains(t, f.run(t, "-delete=-prefix").out, `deleted "-prefix"`)
	require.Equal(t, "jobs\njobs0\n", f.run(t, "-list").out)
	require.Contains(t, f.run(t, "-delete", "-prefix", "", "-yes", "default").out, "keys: 2")
}

func TestADeletionByPrefixMustBeConfirmed(t *testing.T) {
	for line, want := range map[string]string{
		"-delete -prefix a":                                 `repeat the prefix with -yes "a"`,
		"-delete -prefix a/b -yes a":                        `repeat the prefix with -yes "a/b"`,
		"-delete -prefix= -yes=":                            "deletes all keys of map default: confirm that with -yes default",
		"-delete -prefix= -map orders -yes default":         "confirm that with -yes orders",
		"-delete -prefix base64: -yes base64:":              "-prefix: the key is empty",
		"-delete k -prefix a -yes a":                        "-delete takes a key or -prefix",
		"-delete k -yes k":                                  "-yes belongs to -delete -prefix",
		"-delete -prefix":                                   "-prefix needs a value",
		"-get k -prefix a":                                  "-prefix belongs to -delete and -list and -watch",
		"-list -prefix " + strings.Repeat("p", kv.MaxKey+1): "has 1025 bytes",
	} {
		_, err := parsed(line)
		require.ErrorContains(t, err, want, line)
	}
	_, err := parsed("-list -prefix " + strings.Repeat("p", kv.MaxKey))
	require.NoError(t, err)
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
