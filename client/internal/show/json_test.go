package show

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestJSONLine_QuotesOnlyLargeIntegers(t *testing.T) {
	var out strings.Builder
	require.NoError(t, JSONLine(&out, []any{uint64(1 << 63), 0.30000000000000004, 1e-7, -1, "9223372036854775808", true, int64(1 << 53)}))
	require.Equal(t, `["9223372036854775808",0.30000000000000004,1e-7,-1,"9223372036854775808",true,"9007199254740992"]`+"\n", out.String())
}
