package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry/registrytest"
)

func TestLostMap_SuggestsRecovery(t *testing.T) {
	f := withoutPrimary(t, inEpoch1(1), inEpoch1(2))
	f.requireBlocked("A is down", "--to C --force", "docs/disaster-recovery.md")

	f.crash("C")
	f.advance(protocol.AsyncStandbyTimeout + time.Second)
	f.requireBlocked("--to B --force")

	f.nodes["B"].Disk.Failure = "read-only file system"
	f.advance(time.Second)
	f.requireBlocked("docs/disaster-recovery.md")
	require.NotContains(t, f.m.Prediction(0, f.now).Reason.Error(), "-force", "both commands would be rejected")

	f.crash("B")
	f.advance(time.Second)
	f.requireBlocked("understudy backup restore FILE --force")
}

func TestLostMap_NoAdviceWhileServing(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A").Reg)
	f.requireBlocked("no other replica is in sync")
	require.NotContains(t, f.m.Prediction(0, f.now).Reason.Error(), "lost")
}
