package flags

import (
	"bytes"
	"flag"
	"fmt"
	"io"
	"os"
	"strings"
	"testing"
	"time"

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

func newSet(out *bytes.Buffer) (*flag.FlagSet, *settings) {
	fs := flag.NewFlagSet("demo", flag.ExitOnError) // Parse must return errors anyway
	fs.SetOutput(out)
	var s settings
	fs.DurationVar(&s.expiry, "heartbeat-expiry", 300*time.Millisecond, "how long")
	fs.DurationVar(&s.timeout, "timeout", time.Second, "how long at most")
	fs.IntVar(&s.retries, "retries", 3, "how often")
	fs.Float64Var(&s.ratio, "ratio", 1, "how much")
	fs.BoolVar(&s.insecure, "insecure", false, "whether")
	fs.StringVar(&s.name, "name", "", "who")
	fs.Int("re_tries", 3, "a name like another")
	fs.StringVar(&s.get, "get", "", "print the value of `KEY`")
	return fs, &s
}

func parse(fs *flag.FlagSet, args []string, envPrefix string) error {
	return Parser{EnvPrefix: envPrefix}.Parse(fs, args)
}

func TestParser_RenamedFlags(t *testing.T) {
	p := Parser{EnvPrefix: "DEMO", Renamed: map[string]string{"label": "name", "plain": "insecure", "gone": "absent"}}
	type names = map[string]string
	for _, c := range []struct {
		args, env, name string
		insecure        bool
		former          names
		err             string
	}{
		{args: "--name a", name: "a"},
		{args: "-plain -label a", name: "a", insecure: true, former: names{"--plain": "--insecure", "--label": "--name"}},
		{env: "PLAIN=1 GONE=1", insecure: true, former: names{"DEMO_PLAIN": "DEMO_INSECURE"}},
		{env: "LABEL=a NAME=a", name: "a", former: names{"DEMO_LABEL": "DEMO_NAME"}},
		{env: "LABEL=a NAME=", name: "a", former: names{"DEMO_LABEL": "DEMO_NAME"}},
		{env: "LABEL= NAME=a", name: "a"},
		{args: "-label a", env: "NAME=b", name: "a", former: names{"--label": "--name"}},
		{args: "-name=", env: "LABEL=b", former: names{"DEMO_LABEL": "DEMO_NAME"}},
		{args: "-label a -name b", err: "--name and --label are the same setting, but have different values"},
		{env: "PLAIN=true INSECURE=false", err: "DEMO_INSECURE and DEMO_PLAIN are the same setting"},
		{env: "PLAIN=maybe", err: "true or false (DEMO_PLAIN: "},
		{args: "-gone", err: "unknown flag --gone"},
		{args: "-labe", err: "unknown flag --labe: --help lists all flags"},
	} {
		t.Run(c.args+","+c.env, func(t *testing.T) {
			for entry := range strings.FieldsSeq(c.env) {
				name, value, _ := strings.Cut(entry, "=")
				t.Setenv("DEMO_"+name, value)
			}
			var out bytes.Buffer
			fs, s := newSet(&out)
			err := p.Parse(fs, strings.Fields(c.args))
			if c.err != "" {
				require.ErrorContains(t, err, c.err)
				return
			}
			require.NoError(t, err)
			require.Equal(t, c.name, s.name)
			require.Equal(t, c.insecure, s.insecure)
			require.Equal(t, fmt.Sprint(c.former), fmt.Sprint(p.FormerNames(fs, strings.Fields(c.args))))
			require.ErrorIs(t, p.Parse(fs, []string{"-h"}), flag.ErrHelp)
			require.NotContains(t, out.String(), "label")
		})
	}
}

func TestParse_AcceptsOneOrTwoDashes(t *testing.T) {
	fs, s := newSet(&bytes.Buffer{})
	require.NoError(t, parse(fs, []string{"-heartbeat-expiry", "1s", "--retries=7", "-insecure", "--name", "m1"}, ""))
	require.Equal(t, settings{expiry: time.Second, timeout: time.Second, retries: 7, ratio: 1, insecure: true, name: "m1"}, *s)
}

func TestParse_ReadsEnvironment(t *testing.T) {
	t.Setenv("DEMO_HEARTBEAT_EXPIRY", "2s")
	t.Setenv("DEMO_RETRIES", "9")
	fs, s := newSet(&bytes.Buffer{})
	require.NoError(t, parse(fs, []string{"-retries", "4"}, "DEMO"))
	require.Equal(t, 2*time.Second, s.expiry)
	require.Equal(t, 4, s.retries, "the command line wins")

	fs, s = newSet(&bytes.Buffer{})
	require.NoError(t, parse(fs, nil, ""))
	require.Equal(t, 300*time.Millisecond, s.expiry, "without a prefix the environment is not read")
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
		"several near names":    {[]string{"-re-triez", "1"}, "unknown flag --re-triez: did you mean --re_tries or --retries? (--help lists all)"},
		"nothing near":          {[]string{"-zzz"}, "unknown flag --zzz: --help lists all flags"},
		"no value":              {[]string{"-retries"}, "--retries needs a value: an integer"},
		"no text":               {[]string{"-name"}, "--name needs a value: a value"},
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
			require.ErrorContains(t, parse(fs, tt.args, ""), tt.want)
			require.Empty(t, out.String(), "nothing is printed")

			require.ErrorContains(t, parse(fs, tt.args, "DEMO"), tt.want)
		})
	}
}

func TestParse_ExplainsEnvironmentErrors(t *testing.T) {
	t.Setenv("DEMO_TIMEOUT", "soon")
	fs, _ := newSet(&bytes.Buffer{})
	err := parse(fs, nil, "DEMO")
	require.ErrorContains(t, err, "invalid value for --timeout in the environment: expected a duration such as 300ms or 10s")
	require.ErrorContains(t, err, "DEMO_TIMEOUT")
}

func TestParse_HelpPrintsUsage(t *testing.T) {
	for _, arg := range []string{"-h", "-help", "--help"} {
		var out bytes.Buffer
		fs, _ := newSet(&out)
		require.ErrorIs(t, parse(fs, []string{arg}, "DEMO"), flag.ErrHelp)
		require.Contains(t, out.String(), "Usage of demo:")
		require.Contains(t, out.String(), "-heartbeat-expiry duration")
	}
}

func TestParse_HelpPrintsCustomUsage(t *testing.T) {
	var out bytes.Buffer
	fs, _ := newSet(&out)
	fs.Usage = func() { out.WriteString("custom usage") }
	require.ErrorIs(t, parse(fs, []string{"-h"}, ""), flag.ErrHelp)
	require.Equal(t, "custom usage", out.String())
}

// Scripts read the version from stdout. A VERSION variable, as containers may set, is not treated as a flag.
func TestParse_PrintsVersion(t *testing.T) {
	t.Setenv("DEMO_VERSION", "1.2.3")
	for _, prefix := range []string{"", "DEMO"} {
		read, write, err := os.Pipe()
		require.NoError(t, err)
		stdout := os.Stdout
		os.Stdout = write
		fs, _ := newSet(&bytes.Buffer{})
		err = parse(fs, []string{"-name", "m1", "--version"}, prefix)
		os.Stdout = stdout
		require.ErrorIs(t, err, flag.ErrHelp)
		require.NoError(t, write.Close())
		text, err := io.ReadAll(read)
		require.NoError(t, err)
		require.Equal(t, version.Text()+"\n", string(text))
		fs, _ = newSet(&bytes.Buffer{})
		require.NoError(t, parse(fs, nil, prefix))
	}
}

func TestDistance(t *testing.T) {
	for _, tt := range []struct {
		a, b string
		want int
	}{{"", "", 0}, {"abc", "", 3}, {"", "abc", 3}, {"kitten", "sitting", 3}, {"same", "same", 0}} {
		require.Equal(t, tt.want, distance(tt.a, tt.b), "%s %s", tt.a, tt.b)
	}
}
