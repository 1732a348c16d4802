package replication

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
)

// Leases must keep working under any backlog that leaves a standby in sync.
func TestDefaultLimits_FitLeaseTiming(t *testing.T) {
	limits := DefaultLimits()

	// A suspension below the threshold postpones the removal of a standby, and so does one lost request for it.
	tolerated := max(limits.AckTimeout, limits.BacklogTimeout) + limits.SuspendThreshold + limits.RequestInterval
	require.Less(t, tolerated, protocol.MaxCommitDelay)

	// A conditional put with a TTL fails unless a renewal completes within the margin.
	require.LessOrEqual(t, limits.BacklogTimeout, protocol.LockMargin)

	// The shortest TTL that the documentation promises to renew.
	require.GreaterOrEqual(t, protocol.ReportedTTL(3*time.Second, protocol.MaxCommitDelay), time.Second)
}
