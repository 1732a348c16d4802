package style

import (
	"go/build"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// The slow path declares what it needs in rounds.Env, so that a reader need not know the rest of the proxy.
func TestRounds_CannotReachEngine(t *testing.T) {
	const client = "understudy.example/client/"

	for _, dir := range []string{"rounds", "rounds/retry"} {
		pkg, err := build.ImportDir(filepath.Join("../../../client/redis", dir), 0)
		require.NoError(t, err)
		require.NotEmpty(t, pkg.Imports)

		for _, path := range pkg.Imports {
			require.False(t, strings.HasPrefix(path, client) && path != client+"redis/rounds/retry", "%s imports %s", dir, path)
		}
	}
}
