package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
)

func TestAsyncStandby_CountsAsRunningInRebuild(t *testing.T) {
	f := lostRegistry(t, "A", "B")
	f.nodes["A"].Maps[0].Serving = false
	f.nodes["B"].Maps[0].Position.Seq++
	f.makeAsync("B")
	f.unresponsive["B"] = true
	isRunning := func(after time.Duration) bool { return f.m.Evidence(f.now.Add(after))[1].Running }
	require.True(t, isRunning(protocol.AsyncStandbyTimeout-1))
	require.True(t, isRunning(protocol.AsyncStandbyTimeout))
	require.False(t, isRunning(protocol.AsyncStandbyTimeout+1))

	f.advance(protocol.AsyncStandbyTimeout)
	rebuild := f.mustRebuild(RebuildRequest{Reason: "disk lost"})
	require.Empty(t, rebuild.Loss)
	require.Equal(t, protocol.UUID("B"), rebuild.Maps[0].Primary.UUID, "it has the longest journal")
}

func TestAsyncStandby_IsNotProbedBetweenHeartbeats(t *testing.T) {
	f := withAsyncStandby(t)
	for range 3 {
		f.probeOnly["F"] = true
		f.advance(protocol.AsyncStandbyTimeout - 100*ms)
		f.probeOnly["F"] = false
		f.advance(100 * ms)
	}
	require.Empty(t, f.sentProbes)
	require.Empty(t, f.logs)
}
