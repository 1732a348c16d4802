package quota

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestForBulk_LeavesCapacityForOtherCharges(t *testing.T) {
	l, caller := testLedger(), Caller{User, "a"}
	bulk := l.Account(caller).ForBulk().Charge()
	require.NoError(t, bulk.TryAdd(Watches, 7))
	require.Error(t, bulk.TryAdd(Watches, 1))
	require.EqualValues(t, 1, fill(l, caller, Watches).Amount(Watches))
}
