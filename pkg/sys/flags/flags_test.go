package flags

import (
	"bytes"
	"io"
	"os"
	"testing"
	"time"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/sys/version"
)

type settings struct {
	expiry   time.Duration
	retries  int
	ratio    float64
	insecure bool
	name     string
	get      string
	timeout  time.Duration
}

func newSet(out *bytes.Buffer) (*pflag.FlagSet, *settings) {
	fs := pflag.NewFlagSet("demo", pflag.ContinueOnError)
	fs.SetOutput(out)
	var s settings
	fs.DurationVar(&s.expiry, "heartbeat-expiry", 300*time.Millisecond, "how long")
	fs.DurationVar(&s.timeout, "timeout", time.Second, "how long at most")
	fs.IntVar(&s.retries, "retries", 3, "how often")
	fs.Float64Var(&s.ratio, "ratio", 1, "how much")
	fs.BoolVar(&s.insecure, "insecure", false, "whether")
	fs.StringVar(&s.name, "name", "", "who")
	fs.Int("retried-x", 3, "a name like another")
	fs.StringVar(&s.get, "get", "", "print the value of `KEY`")
	return fs, &s
}

func TestParse_AcceptsOneOrTwoDashes(t *testing.T) {
	fs, s := newSet(&bytes.Buffer{})
	require.NoError(t, Parse(fs, []string{"-heartbeat-expiry", "1s", "--retries=7", "-insecure", "--name", "m1"}))
	require.Equal(t, settings{expiry: time.Second, timeout: time.Second, retries: 7, ratio: 1, insecure: true, name: "m1"}, *s)
}

func TestParse_KeepsValuesThatBeginWithDash(t *testing.T) {
	fs, s := newSet(&bytes.Buffer{})
	require.NoError(t, Parse(fs, []string{"-insecure", "-retries", "-1", "-get=-x", "--name", "-h"}))
	require.Equal(t, -1, s.retries)
	require.Equal(t, "-x", s.get)
	require.Equal(t, "-h", s.name)
}

func TestParse_ExplainsErrors(t *testing.T) {
	tests := map[string]struct {
		args []string
		want string
	}{
		"typo":                  {[]string{"-heartbeat-expriy", "1s"}, "unknown flag --heartbeat-expriy: did you mean --heartbeat-expiry? (--help lists all)"},
		"an underscore":         {[]string{"--heartbeat_expiry=1s"}, "unknown flag --heartbeat_expiry: did you mean --heartbeat-expiry? (--help lists all)"},
		"a part of a name":      {[]string{"-expiry", "1s"}, "unknown flag --expiry: did you mean --heartbeat-expiry? (--help lists all)"},
		"two near names":        {[]string{"-tame", "x"}, "unknown flag --tame: did you mean --name? (--help lists all)"},
		"several near names":    {[]string{"-re-triez", "1"}, "unknown flag --re-triez: did you mean --retries? (--help lists all)"},
		"nothing near":          {[]string{"-zzz"}, "unknown flag --zzz: --help lists all flags"},
		"a flag of go test":     {[]string{"-test.v"}, "unknown flag --test.v"},
		"no value":              {[]string{"-retries"}, "--retries needs a value: an integer"},
		"no text":               {[]string{"-name"}, "--name needs a value: string"},
		"no placeholder":        {[]string{"-get"}, "--get needs a value: KEY"},
		"a bad duration":        {[]string{"-timeout", "5"}, "invalid value for --timeout: expected a duration such as 300ms or 10s"},
		"a bad number":          {[]string{"-retries", "many"}, "invalid value for --retries: expected an integer"},
		"a bad ratio":           {[]string{"-ratio", "x"}, "invalid value for --ratio: expected a number"},
		"a bad switch":          {[]string{"-insecure=maybe"}, "invalid value for --insecure: expected true or false"},
		"positional argument":   {[]string{"-name", "m1", "extra"}, `unexpected argument "extra": write every setting as --name value`},
		"a flag without a dash": {[]string{"retries=3"}, `unexpected argument "retries=3": did you mean --retries=3?`},
		"a switch with a value": {[]string{"-insecure", "false"}, `unexpected argument "false": to disable a boolean flag, write --name=false`},
		"an empty name":         {[]string{"-=x"}, "bad flag syntax"},
	}
	for name, tt := range tests {
		t.Run(name, func(t *testing.T) {
			var out bytes.Buffer
			fs, _ := newSet(&out)
			require.ErrorContains(t, Parse(fs, tt.args), tt.want)
			require.Empty(t, out.String(), "nothing is printed")
		})
	}
}

func TestParse_HelpPrintsUsage(t *testing.T) {
	for _, arg := range []string{"-h", "-help", "--help"} {
		var out bytes.Buffer
		fs, _ := newSet(&out)
		require.ErrorIs(t, Parse(fs, []string{arg}), pflag.ErrHelp)
		require.Contains(t, out.String(), "Usage of demo:")
		require.Contains(t, out.String(), "-heartbeat-expiry duration")
	}
}

func TestMerge_GroupsHelp(t *testing.T) {
	storage, logging := NewGroup("Storage"), NewGroup("Logging")
	storage.Bool("sync", false, "first")
	storage.Bool("data", false, "second")
	logging.Int("level", 1, "third")

	var out bytes.Buffer
	fs := Merge("demo", "Runs a demo.\n", storage, logging)
	fs.SetOutput(&out)
	require.ErrorIs(t, Parse(fs, []string{"-sync", "-level", "2", "-h"}), pflag.ErrHelp)
	require.Equal(t, `Runs a demo.

Storage:
      --sync   first
      --data   second

Logging:
      --level int   third (default 1)
`, out.String())
}

// Scripts read the version from stdout.
func TestParse_PrintsVersion(t *testing.T) {
	read, write, err := os.Pipe()
	require.NoError(t, err)
	stdout := os.Stdout
	os.Stdout = write
	defer func() { os.Stdout = stdout }()

	fs, _ := newSet(&bytes.Buffer{})
	require.ErrorIs(t, Parse(fs, []string{"-name", "m1", "--version"}), pflag.ErrHelp)
	require.NoError(t, write.Close())

	text, err := io.ReadAll(read)
	require.NoError(t, err)
	require.Equal(t, version.Text()+"\n", string(text))
}

func TestClosest_CountsSwapAsOneEdit(t *testing.T) {
	for name, want := range map[string]string{"gte": "get", "ge": "get", "stauts": "status", "teg": "", "": ""} {
		require.Equal(t, want, Closest(name, "get", "status"), name)
	}
}

func TestHideBoolValues_ShowsOnlyNameAndDefault(t *testing.T) {
	fs := NewGroup("Switches")
	fs.Bool("off", false, "first")
	fs.Bool("on", true, "second")

	HideBoolValues(fs)
	require.Equal(t, "      --off   first\n      --on    second (default true)\n", fs.FlagUsages())
}
