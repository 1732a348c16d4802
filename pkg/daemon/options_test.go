package daemon

import (
	"io"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/sys/spool"
)

func TestParse_ReadsEnvironment(t *testing.T) {
	t.Setenv("UNDERSTUDY_SECRET_FILE", "/secret")
	t.Setenv("UNDERSTUDY_NAME", "app1")
	t.Setenv("UNDERSTUDY_VERSION", "1.2.3") // containers may set it

	var o Options
	var log strings.Builder
	stderr := spool.New(&log)
	given, err := o.Parse(Command{}, []string{"-name", "app2"}, stderr)
	stderr.Close()

	require.NoError(t, err)
	require.Equal(t, "/secret", o.SecretFile)
	require.Equal(t, "app2", o.Name, "the command line takes precedence")
	require.Subset(t, given, []string{"name", "secret-file"})
	require.Contains(t, log.String(), "overridden by --name")
}

func TestParse_RejectsInvalidVariable(t *testing.T) {
	t.Setenv("UNDERSTUDY_INSECURE", "maybe")
	stderr := spool.New(io.Discard)
	defer stderr.Close()

	_, err := new(Options).Parse(Command{}, nil, stderr)
	require.EqualError(t, err, `invalid value for UNDERSTUDY_INSECURE: expected true or false, got "maybe"`)
}
