package daemon

import (
	"flag"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestParseFlags_ReadsEnvironment(t *testing.T) {
	t.Setenv("UNDERSTUDY_HEARTBEAT_EXPIRY", "450ms")
	fs := flag.NewFlagSet("monitor", flag.ContinueOnError)
	expiry := fs.Duration("heartbeat-expiry", time.Second, "")
	require.NoError(t, parser.Parse(fs, nil))
	require.Equal(t, 450*time.Millisecond, *expiry)
	require.ErrorContains(t, parser.Parse(fs, []string{"-heartbeat-expire", "1s"}), "did you mean --heartbeat-expiry?")
}
