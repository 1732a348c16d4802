package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
)

func TestAFollowerCountsAsRunningInAnAdoption(t *testing.T) {
	f := lostRegistry(t, "A", "B")
	f.nodes["A"].Maps[0].Serving = false
	f.nodes["B"].Maps[0].Position.Seq++
	f.startsToFollow("B")
	f.silent["B"] = true
	isRunning := func(after time.Duration) bool { return f.m.Evidence(f.now.Add(after))[1].Running }
	require.True(t, isRunning(protocol.AsyncStandbyTimeout-1))
	require.True(t, isRunning(protocol.AsyncStandbyTimeout))
	require.False(t, isRunning(protocol.AsyncStandbyTimeout+1))

	f.passes(protocol.AsyncStandbyTimeout)
	rebuild := f.rebuilds(RebuildRequest{Reason: "disk lost"})
	require.Empty(t, rebuild.Loss)
	require.Equal(t, protocol.UUID("B"), rebuild.Maps[0].Primary.UUID, "it has the longest journal")
}

func TestAFollowerThatReportsRarelyIsNotProbed(t *testing.T) {
	f := withAsyncStandby(t)
	for range 3 {
		f.mute["F"] = true
		f.passes(protocol.AsyncStandbyTimeout - 100*ms)
		f.mute["F"] = false
		f.passes(100 * ms)
	}
	require.Empty(t, f.probed)
	require.Empty(t, f.logs)
}
