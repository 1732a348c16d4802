package envfile

import (
	"errors"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/text/encoding/unicode"

	"understudy.example/pkg/sys/systemd"
)

func TestParse_MarksUncertainValues(t *testing.T) {
	variables := Variables(Parse(Text([]byte(`#COMMENT=it's
PLAIN=1
  SPACED = a b ` + "\r" + `
SINGLE='say "a\n"'
DOUBLE="it's"
LINES='a
INNER=b'
CONTINUED=a\
ALSO_INNER=b
PARTIAL="a"b
ESCAPED=1
ESCAPED="a\"b"
PLAIN=2 # a comment
JOINED="--a=1" \
  "--b=2"
export EXPORTED="a b" # a comment
LITERAL='a\
b'
EMPTY=
`))))
	certain := map[string]string{}
	for name, v := range variables {
		if v.IsCertain {
			certain[name] = v.Value
		}
	}

	require.Equal(t, map[string]string{
		"PLAIN": "2", "SPACED": "a b", "SINGLE": `say "a\n"`, "DOUBLE": "it's", "LINES": "a\nINNER=b", "EMPTY": "",
		"EXPORTED": "a b", "LITERAL": "a\\\nb",
	}, certain)
	require.Equal(t, "aALSO_INNER=b", variables["CONTINUED"].Value)
	require.Equal(t, `--a=1  "--b=2"`, variables["JOINED"].Value)
	require.Equal(t, "ab", variables["PARTIAL"].Value)
}

const file = "/etc/understudy/backup.env"

// prepare returns the translation of a file, and its unusable lines. The value "invalid" fails the check.
func prepare(t *testing.T, root systemd.Root, text string) (translation string, lines []int) {
	t.Helper()
	require.NoError(t, os.MkdirAll(root.Path(filepath.Dir(file)), 0o700))
	require.NoError(t, os.WriteFile(root.Path(file), []byte(text), 0o600))

	var log strings.Builder
	require.NoError(t, Prepare(root, file, Check{Entry: func(e Entry) error {
		if e.Value == "invalid" {
			return errors.New("try another value")
		}
		return nil
	}}, &log))
	require.NotContains(t, log.String(), "hunter2")

	data, err := os.ReadFile(root.Path(runDir + file))
	require.NoError(t, err)
	if report := FirstReport(root); report != nil {
		require.Equal(t, file, report.File)
		lines = report.Lines
	}
	return string(data), lines
}

func TestPrepare_TranslatesUsableLines(t *testing.T) {
	utf16, err := unicode.UTF16(unicode.LittleEndian, unicode.UseBOM).NewEncoder().String("A=ö\r\n")
	require.NoError(t, err)

	for text, want := range map[string]string{
		"":                                     "",
		"export A=1":                           "A=1\n",
		" export\tA='$x #' # why\n":            "A='$x #'\n",
		"export A=p#1\nexport B=\n":            "A=p#1\nB=\n",
		"A=1\nexport A\nexport A=2\n":          "A=1\nA=2\n",
		"A=$x\nB=\"a\\\"\nb\"\nC='#'\n":        "A=$x\nB=\"a\\\"\nb\"\nC='#'\n",
		"A=\"a # b\"\nhttps_proxy=p\n":         "A=\"a # b\"\nhttps_proxy=p\n",
		"\ufeffA=1\r\n; old\r\nB=2\rC=3\r":     "A=1\nB=2\nC=3\n",
		"# Schl\xfcssel\\\nA=1\n":              "A=1\n",
		"A=a\\\n\nB=b\\ \nC=1\n":               "A=a\\\n\nB=b\\ \nC=1\n",
		"A=\"a\" \\\n \"b\"\nB=1\n":            "A=\"a\" \\\n \"b\"\nB=1\n",
		"A='a' \"b\nC=c\"\nB=1\n":              "A='a' \"b\nC=c\"\nB=1\n",
		"A=s3://b/shop  # it's # live\n":       "A=s3://b/shop\n",
		"A=\"a # b\" # c\nB= # none\nC=#fff\n": "A=\"a # b\"\nB=\nC=#fff\n",
		utf16:                                  "A=ö\n",
	} {
		got, lines := prepare(t, systemd.Root(t.TempDir()), text)
		require.Equal(t, want, got, "%q", text)
		require.Empty(t, lines, "%q", text)
	}
}

func TestPrepare_NamesUnusableLines(t *testing.T) {
	for line, isKept := range map[string]bool{
		"hunter2":                     false,
		"A: hunter2":                  false,
		"EXPORT A=hunter2":            false,
		"GRÖSSE=1":                    false,
		"A='hunter2":                  false,
		"A=hunter2\xf6":               false,
		"A=\x00":                      false,
		"export PATH=$PATH:/opt":      false,
		"export A=\"$(cat hunter2)\"": false,
		"export A=~/key":              false,
		"export A=1 B=hunter2":        false,
		"export A=invalid":            false,
		"export understudy_name=a":    false,
		"A=invalid":                   true,
		"Aws_Region=a":                true,
		"A=--a 'hunter2 #1'":          true,
		"A=hunter2\\ #1":              true,
		"A=1 # hunter2\\\nB=2":        true,
		"A='a' 'hunter2":              false,
	} {
		want := "FIRST=1\nLAST=1\n"
		if isKept {
			want = "FIRST=1\n" + line + "\nLAST=1\n"
		}

		got, lines := prepare(t, systemd.Root(t.TempDir()), "# settings\nFIRST=1\n"+line+"\nLAST=1\n")
		require.Equal(t, want, got, "%q", line)
		require.Equal(t, []int{3}, lines, "%q", line)
	}
}

func TestPrepare_LimitsReport(t *testing.T) {
	for count := maxReportedLines - 1; count <= maxReportedLines+1; count++ {
		_, lines := prepare(t, systemd.Root(t.TempDir()), strings.Repeat("?\n", count))
		require.Len(t, lines, min(count, maxReportedLines))
	}
}

func TestPrepare_KeepsValuesPrivate(t *testing.T) {
	root := systemd.Root(t.TempDir())
	prepare(t, root, "A=hunter2")

	for name, want := range map[string]os.FileMode{
		runDir: 0o755, runDir + filepath.Dir(file): 0o755, runDir + file: 0o600, runDir + file + reportSuffix: 0o644,
	} {
		info, err := os.Stat(root.Path(name))
		require.NoError(t, err)
		require.Equal(t, want, info.Mode().Perm(), name)
	}
}

func TestPrepare_ForgetsDeletedFile(t *testing.T) {
	root := systemd.Root(t.TempDir())
	prepare(t, root, "A=1\n?\n")
	require.NoError(t, os.Remove(root.Path(file)))
	require.Nil(t, FirstReport(root))

	require.NoError(t, Prepare(root, file, Check{}, io.Discard))
	data, err := os.ReadFile(root.Path(runDir + file))
	require.NoError(t, err)
	require.Empty(t, data)
}

func FuzzParse(f *testing.F) {
	f.Add("export A='1' # c\nB=\"a\nb\"\nC=a\\\nb\n?")
	f.Fuzz(func(t *testing.T, data string) {
		text, end := Text([]byte(data)), 0
		for _, e := range Parse(text) {
			require.True(t, end <= e.Start && e.Start < e.End && e.End <= len(text))
			require.True(t, e.Name != "" || e.Fault != nil)
			end = e.End
		}
	})
}

func TestQuote_EscapesWhatShellWouldExpand(t *testing.T) {
	for value, want := range map[string]string{
		"":                            "",
		"redis://:a%24b@[::1]:7379":   "redis://:a%24b@[::1]:7379",
		"redis://:~root@127.0.0.1:80": `"redis://:~root@127.0.0.1:80"`,
		"a'b\"c$d`e\\f#":              `"a'b\"c\$d\` + "`" + `e\\f#"`,
	} {
		require.Equal(t, want, Quote(value))
	}
}
