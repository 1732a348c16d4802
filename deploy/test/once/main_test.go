package main

import (
	"bytes"
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/testsize"
)

const sampleVariable = "ONCE_SAMPLE"

// TestSample is the subject of [TestPattern_SelectsOnlyUnchangedTests].
func TestSample(t *testing.T) {
	if os.Getenv(sampleVariable) == "" {
		t.Skip("it is run by another test")
	}
	plain := func(*testing.T) {}
	sized := func(t *testing.T) { testsize.Full(t) }

	t.Run("plain", func(t *testing.T) { t.Run("child", plain) })
	t.Run("plain too", sized)
	t.Run("a|b (c)/[d]", plain)
	t.Run("skipped", func(t *testing.T) { t.SkipNow() })
	t.Run("sized", func(t *testing.T) {
		sized(t)
		t.Run("child", plain)
	})
	t.Run("table", func(t *testing.T) {
		t.Run("sampled", plain)
		t.Run("omitted", func(t *testing.T) { testsize.FullOnly(t) })
		t.Run("same", plain)
		t.Run("same", sized)
	})
}

func TestPattern_SelectsOnlyUnchangedTests(t *testing.T) {
	runSample := func(full string, args ...string) []byte {
		cmd := exec.CommandContext(t.Context(), os.Args[0], append(args, "-test.v", "-test.run", "^TestSample$")...)
		cmd.Env = append(os.Environ(), sampleVariable+"=1", testsize.Variable+"="+full)
		output, err := cmd.CombinedOutput()
		require.NoError(t, err, "%s", output)
		return output
	}

	s := suite{}
	for _, m := range regexp.MustCompile(`(ATTR|PASS|SKIP):? +(\S+) (\S+)`).FindAllStringSubmatch(string(runSample("")), -1) {
		s.record(event{Action: strings.ToLower(m[1]), Test: m[2], Key: m[3]})
	}

	var repeated []string
	for _, m := range regexp.MustCompile(`RUN +TestSample/(\S+)`).FindAllSubmatch(runSample("1", "-test.skip", s.pattern()), -1) {
		repeated = append(repeated, string(m[1]))
	}
	require.Equal(t, []string{"plain_too", "skipped", "sized", "sized/child", "table", "table/omitted", "table/same", "table/same#01"}, repeated)
}

func TestRun_PrintsOnlyFailuresAndResults(t *testing.T) {
	var events, out bytes.Buffer
	for _, e := range []event{
		{Action: "build-output", Output: "compiler\n"},
		{Action: "output", Package: "a/b", Test: "TestPasses", Output: "quiet\n"},
		{Action: "pass", Package: "a/b", Test: "TestPasses"},
		{Action: "output", Package: "a/b", Test: "TestFails", Output: "failure\n"},
		{Action: "fail", Package: "a/b", Test: "TestFails"},
		{Action: "output", Package: "a/b", Test: "TestHangs", Output: "panic\n"},
		{Action: "output", Package: "a/b", Output: "FAIL a/b\n"},
		{Action: "fail", Package: "a/b"},
	} {
		require.NoError(t, json.NewEncoder(&events).Encode(e))
	}

	dir := t.TempDir()
	require.NoError(t, run(&events, &out, dir))
	require.Equal(t, "compiler\nFAIL a/b\nfailure\npanic\n", out.String())

	pattern, err := os.ReadFile(filepath.Join(dir, "a/b/skip"))
	require.NoError(t, err)
	require.Equal(t, "^(TestPasses)$", string(pattern))

	require.ErrorContains(t, run(strings.NewReader("no JSON"), &out, dir), "read test events")
}
