package quota

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
)

// A standby has a connection to the primary of each map. If that filled its account, its other requests would be refused
// too. Without encryption, so would the probes of a monitor on the same machine.
func TestMembersHaveAConnectionForEachMap(t *testing.T) {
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
