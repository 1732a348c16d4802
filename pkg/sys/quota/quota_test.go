package quota

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
)

// A standby connects to the primary of every map. If that exhausted its quota, its other requests would be rejected, as
// would the probes of a monitor on the same machine when encryption is off.
func TestLimitsFor_AllowsMemberConnectionPerMap(t *testing.T) {
	const maps, others = 1000, 100
	for _, files := range []int{1024, 4096, 65536} {
		l := NewLedger(LimitsFor(256<<20, files), nil)
		for i := range 9 {
			c := l.Account(Caller{Member, fmt.Sprint("app", i)}).Charge()
			require.NoError(t, c.TryAdd(Connections, maps+others), files)
			require.NoError(t, c.TryAdd(Calls, maps+others), files)
		}
	}
}
