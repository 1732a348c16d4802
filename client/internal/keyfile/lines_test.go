package keyfile

import (
	"fmt"
	"regexp"
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
)

func TestParse_AcceptsValidLines(t *testing.T) {
	tests := map[string]struct {
		file string
		want map[string]string
	}{
		"one line":                 {"name=Ada", map[string]string{"name": "Ada"}},
		"comments and blanks":      {"# a person\n\n \t\nname=Ada\n  # more\nid=1\n", map[string]string{"name": "Ada", "id": "1"}},
		"the first = splits":       {"formula=a=b=c\n", map[string]string{"formula": "a=b=c"}},
		"an empty value":           {"name=\n", map[string]string{"name": ""}},
		"values keep spaces":       {"name= Ada  \n", map[string]string{"name": " Ada  "}},
		"a # within a value":       {"color=#fff\n", map[string]string{"color": "#fff"}},
		"a key with spaces":        {"first name=Ada\n", map[string]string{"first name": "Ada"}},
		"carriage returns":         {"name=Ada\r\nid=1\r\n\r\n", map[string]string{"name": "Ada", "id": "1"}},
		"a byte order mark":        {"\ufeffname=Ada\n", map[string]string{"name": "Ada"}},
		"no newline at end":        {"a=1\nb=2", map[string]string{"a": "1", "b": "2"}},
		"other scripts":            {"имя=Ада\n", map[string]string{"имя": "Ада"}},
		"the longest key":          {strings.Repeat("k", kv.MaxKey) + "=v", map[string]string{strings.Repeat("k", kv.MaxKey): "v"}},
		"the longest value":        {"k=" + strings.Repeat("v", kv.MaxValue), map[string]string{"k": strings.Repeat("v", kv.MaxValue)}},
		"embedded carriage return": {"k=a\rb\n", map[string]string{"k": "a\rb"}},
	}
	for name, tt := range tests {
		t.Run(name, func(t *testing.T) {
			got, err := values(t, "f", tt.file)
			require.NoError(t, err)
			require.Equal(t, tt.want, got)
		})
	}
}

func TestParse_RejectsInvalidLines(t *testing.T) {
	tests := map[string]struct {
		file    string
		line    int
		wantErr string
	}{
		"no =":                  {"name=Ada\n\n# c\nsurname Lovelace\n", 4, `"surname Lovelace" has no "=": expected key=value`},
		"an empty key":          {"=Ada", 1, `key is empty`},
		"trailing space in key": {"a=1\nname\u00a0= Ada\n", 2, `key "name\u00a0" has leading or trailing whitespace`},
		"an indented key":       {"  name=Ada\n", 1, `key "  name" has leading or trailing whitespace`},
		"a duplicate":           {"a=1\nb=2\na=3\n", 3, `duplicate key "a", first set on line 1`},
		"a bad key":             {"a=1\n\xff=1\n", 2, "invalid UTF-8"},
		"a bad value":           {"a=\xff\n", 1, "invalid UTF-8"},
		"a long key":            {strings.Repeat("k", kv.MaxKey+1) + "=v", 1, "is too long: 8193 bytes, limit 8192"},
		"a long value":          {"a=1\nk=" + strings.Repeat("v", kv.MaxValue+1), 2, `the value of "k" is 1572865 bytes: the limit is 1572864 (1.5 MiB)`},
		"a long bad line":       {strings.Repeat("é", 100), 1, `"` + strings.Repeat("é", 20) + `…" has no "="`},
	}
	for name, tt := range tests {
		t.Run(name, func(t *testing.T) {
			_, err := values(t, "f", tt.file)
			require.ErrorContains(t, err, fmt.Sprintf("line %d: ", tt.line))
			require.ErrorContains(t, err, tt.wantErr)
		})
	}
}

func FuzzParse(f *testing.F) {
	for _, seed := range []string{"name=Ada\nid=1\n", "# c\r\n\ufeffa==\n", "\ufeffa=1\nb", "=\n", "a=1\na=1", "\xff=\xfe"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, file string) {
		p := newPairs()
		if err := readLines(p, []byte(file)); err != nil {
			return
		}
		for k, v := range p.values {
			require.NoError(t, kv.CheckKey(k))
			require.True(t, utf8.ValidString(v))
			require.Regexp(t, regexp.QuoteMeta(k)+`(=|[ \t]+=[ \t]*)`+regexp.QuoteMeta(v), file)
		}
	})
}
