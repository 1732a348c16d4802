package protocol

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestNames(t *testing.T) {
	long := strings.Repeat("n", 63)
	for _, good := range []string{"a", "_", "7", "App-1.eu_west", long} {
		require.NoError(t, CheckName("node", good), good)
	}
	for _, bad := range []string{"", ".", "..", "-x", "a b", "a/b", "é", "a\n", long + "n"} {
		require.ErrorContains(t, CheckName("node", bad), "is no name for a node: use 1 to 63 letters", bad)
	}
}
