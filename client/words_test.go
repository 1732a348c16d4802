package main

import (
	"io"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/internal/admin"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/wire"
)

func parsed(line string) (*invocation, error) {
	return parseArgs(strings.Fields(line), func(string) string { return "" }, io.Discard)
}

func TestTheActionNeedsNoDash(t *testing.T) {
	for words, dashes := range map[string]string{
		"status":                        "-status",
		"get status":                    "-get status",
		"get get -map maps":             "-get get -map maps",
		"put a=b -ttl 5s":               "-put a=b -ttl 5s",
		"get_state standby":             "-get-state standby",
		"-o json -map status get k":     "-o json -map status -get k",
		"--timeout=1s -force set hold=": "--timeout=1s -force -set hold=",
	} {
		got, err := parsed(words)
		want, wantErr := parsed(dashes)
		require.Equal(t, wantErr, err, words)
		require.Equal(t, want, got, words)
	}
	for _, c := range commands {
		_, got := parsed(c.name)
		_, want := parsed("-" + c.name)
		require.Equal(t, want, got, c.name)
	}
	require.Equal(t, result{problem.ExitDone, usage, ""}, run(t, "", "help"))
}

func TestOtherWordsNeedTheirDash(t *testing.T) {
	for line, want := range map[string]string{
		"stauts":         "did you mean -status?",
		"status maps":    `unexpected argument "maps"`,
		"failover force": `unexpected argument "force": did you mean -force?`,
		"force failover": `unexpected argument "force": did you mean -force?`,
		"get":            "-get needs a value: KEY",
		"-- status":      `unexpected argument "status"`,
	} {
		_, err := parsed(line)
		require.ErrorContains(t, err, want, line)
	}
	require.Contains(t, run(t, "", "").errors, `unexpected argument ""`)
}

// Version 0.1.0 gave maps ids of 64 bits.
func TestLargeIDsArePrintedAsStrings(t *testing.T) {
	f := newFake(t)
	sent := []wire.MapView{{Map: 1<<53 - 1, Name: `a\`}, {Map: 1 << 53, Name: `"18446744073709551613`}, {Map: 1<<64 - 2}}
	f.on("GET /v1/maps", sent)
	out := f.run(t, "maps", "-o", "json").out
	for _, id := range []string{`9007199254740991`, `"9007199254740992"`, `"18446744073709551614"`} {
		require.Contains(t, out, `"map": `+id+",")
	}
	back, err := admin.Decode[[]wire.MapView](&admin.Answer{Body: []byte(out)})
	require.NoError(t, err)
	require.Equal(t, sent, back)
}
