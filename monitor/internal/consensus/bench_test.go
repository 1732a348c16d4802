package consensus

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// Every failover waits for an Apply. The aim is at most 2 ms.
func BenchmarkApply(b *testing.B) {
	r := openLeading(b, testOptions(b.TempDir()))
	for i := 0; b.Loop(); i++ {
		_, err := r.Apply(b.Context(), note(i))
		require.NoError(b, err)
	}
	require.NoError(b, r.Close())
}
