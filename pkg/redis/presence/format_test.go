package presence

import (
	"maps"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestEncodeBucket_OmitsWhatDoesNotFit(t *testing.T) {
	const overhead = 4 + 5 // the pattern's record, and the kind, length and count of the channel's

	for excess := -1; excess <= 1; excess++ {
		name := strings.Repeat("c", maxBucketBytes-overhead+excess)
		encoded, isComplete := encodeBucket(map[Record]int{{Pattern, "*"}: 2, {Channel, name}: 1})

		require.Equal(t, excess <= 0, isComplete)
		require.Equal(t, isComplete, maps.Collect(encoded.records(Channel, nil))[name] == 1)
		require.Equal(t, map[string]int{"*": 2}, maps.Collect(encoded.records(Pattern, nil)))
	}
}

func FuzzBucket(f *testing.F) {
	seed, _ := encodeBucket(map[Record]int{{Pattern, "*"}: 2, {Channel, "news"}: 300})
	f.Add(string(seed))

	f.Fuzz(func(t *testing.T, stored string) {
		for name, count := range bucket(stored).records(Channel, nil) {
			require.Contains(t, stored, name)
			require.GreaterOrEqual(t, count, 0)
		}
	})
}
