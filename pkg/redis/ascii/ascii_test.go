package ascii

import (
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/stretchr/testify/require"
)

func TestCase_AppliesOnlyToASCIILetters(t *testing.T) {
	for i := range 256 {
		a := string([]byte{byte(i)})
		lower, upper := a, a
		if i < utf8.RuneSelf {
			lower, upper = strings.ToLower(a), strings.ToUpper(a)
		}
		require.Equal(t, "-"+lower+"x", ToLower("-"+a+"X"))
		require.Equal(t, "-"+upper+"X", ToUpper("-"+a+"x"))

		for j := range 256 {
			b := string([]byte{byte(j)})
			require.Equal(t, b == lower || b == upper, EqualFold(a, b), "%q %q", a, b)
		}
	}

	require.False(t, EqualFold("ab", "abc"))
	require.False(t, EqualFold("ſ", "s"))
}
