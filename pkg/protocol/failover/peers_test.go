package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol/registry/registrytest"
)

// The leader does not hear the primary, but another monitor does. That one must lead,
// and there must be no failover.
func TestDeafLeaderYields(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.silent["A"] = true
	d.passes(320 * ms)
	require.Equal(t, "A", d.asked[0], "the others are asked during the retries")
	d.m.PeerHears("m2", "A", 20*ms, d.now)
	d.passes(300 * ms)
	require.Len(t, d.yields, 1)
	require.Equal(t, "m2", d.yields[0].Peer)
	require.Equal(t, "leader-deaf", d.yields[0].Command.Note.Kind)
	require.Contains(t, d.yields[0].Command.Note.Detail, "monitor m2 does: that monitor leads")
	require.Empty(t, d.promotions())
	d.m.Lead(false, d.now)
	d.passes(10 * time.Second)
	require.Empty(t, d.promotions())
}

// If the leadership transfer fails, the failover follows soon, and the transfer is not
// tried again soon.
func TestHandOverThatFailsIsNotWaitedFor(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.silent["A"] = true
	d.passes(320 * ms)
	d.m.PeerHears("m2", "A", 20*ms, d.now)
	d.passes(200 * ms)
	require.Len(t, d.yields, 1)
	d.passes(yieldWithin)
	d.promotes("B", "primary-down")
	require.Len(t, d.yields, 1)
}

// If another monitor lost the primary at about the same time, the primary is down.
// Answers about other nodes and late answers do not change that.
func TestOneThatIsReallyDownIsFailedOver(t *testing.T) {
	for name, tell := range map[string]func(d *desk){
		"no answer":                func(*desk) {},
		"heard a little later":     func(d *desk) { d.m.PeerHears("m2", "A", 320*ms-150*ms, d.now) },
		"another node is heard":    func(d *desk) { d.m.PeerHears("m2", "B", 0, d.now) },
		"an unknown node is heard": func(d *desk) { d.m.PeerHears("m2", "X", 0, d.now) },
	} {
		t.Run(name, func(t *testing.T) {
			d := at(t, registrytest.Born(t, "A", "B").Reg)
			d.silent["A"] = true
			d.passes(320 * ms)
			tell(d)
			d.passes(400 * ms)
			d.promotes("B", "primary-down")
			require.Empty(t, d.yields)
		})
	}
}

func TestOnlyTheLeaderAsksForThePrimary(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.silent["B"] = true
	d.passes(time.Second)
	require.Empty(t, d.asked, "B is no primary")
	d.m.Lead(false, d.now)
	d.silent["A"] = true
	d.passes(time.Second)
	require.Empty(t, d.asked)
}

func TestSightOfTheOldPrimary(t *testing.T) {
	for name, c := range map[string]struct {
		seen func(silence time.Duration) map[string]int64
		says string
	}{
		"nothing is known":  {func(time.Duration) map[string]int64 { return nil }, "(primary-down)"},
		"another was heard": {func(time.Duration) map[string]int64 { return map[string]int64{"C": 0} }, "(primary-down)"},
		"heard no longer":   {func(s time.Duration) map[string]int64 { return map[string]int64{"A": s.Milliseconds()} }, "; B did not hear A any more either)"},
		"a little later":    {func(s time.Duration) map[string]int64 { return map[string]int64{"A": max(0, s.Milliseconds()-200)} }, "; B did not hear A any more either)"},
		"still heard":       {func(time.Duration) map[string]int64 { return map[string]int64{"A": 0} }, "; B still heard A 500ms after this monitor did)"},
	} {
		t.Run(name, func(t *testing.T) {
			d := at(t, registrytest.Born(t, "A", "B").Reg)
			d.passes(100 * ms)
			silent := d.now
			d.silent["A"] = true
			for range 10 {
				d.nodes["B"].SeenMS = c.seen(d.now.Add(100 * ms).Sub(silent))
				d.passes(100 * ms)
			}
			require.Contains(t, d.promotion().Reason, c.says)
		})
	}
}
