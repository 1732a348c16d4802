package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
)

// holds has A request a set of itself alone, and reports whether the monitor holds that.
func (f *fixture) holds() bool {
	config := f.reg.Maps[0]
	_, err := f.m.ReviewChange(*registrytest.Change(config.Version, config.Epoch, of("A", 1), "A").ChangeInSync, f.now)
	f.carryOut()
	return err != nil
}

// holdsFor repeats the request as a primary does, and requires that it is held all the time.
func (f *fixture) holdsFor(t time.Duration) {
	f.t.Helper()
	for range t / (100 * ms) {
		require.True(f.t, f.holds())
		f.passes(100 * ms)
	}
}

func TestAHoldEndsWithAnAnswerAfterTheRequest(t *testing.T) {
	f := at(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.m.Reached("A", true, f.now)
	require.True(t, f.holds(), "an earlier answer proves nothing")
	require.Equal(t, []string{"A"}, f.reachChecks)
	f.m.Reached("B", true, f.now)
	f.m.Reached("A", false, f.now)
	require.True(t, f.holds())
	f.m.Reached("A", true, f.now)
	require.False(t, f.holds())

	require.NoError(t, f.applies(registrytest.Change(f.reg.Maps[0].Version, 1, of("A", 1), "A", "B")))
	f.passes(deferralGap)
	require.True(t, f.holds(), "the primary gave that request up, and this is a new one")
	require.Len(t, f.reachChecks, 2)
}

func TestAHoldIsBounded(t *testing.T) {
	for name, meanwhile := range map[string]func(*fixture){
		"repeated requests": func(f *fixture) { f.holdsFor(2 * time.Second) },
		"lost requests":     func(f *fixture) { f.passes(2 * time.Second) },
		"another version": func(f *fixture) {
			config := f.reg.Maps[0]
			members := &registry.SetMembers{Version: config.Version, Members: config.Members}
			require.NoError(f.t, f.applies(registry.Command{SetMembers: members}))
			f.holdsFor(2 * time.Second)
		},
		"another leader": func(f *fixture) {
			f.m.SetLeader(false, f.now)
			f.passes(2 * time.Second)
			f.m.SetLeader(true, f.now)
		},
	} {
		t.Run(name, func(t *testing.T) {
			f := at(t, registrytest.Bootstrapped(t, "A", "B").Reg)
			f.holdsFor(time.Second)
			meanwhile(f)
			f.holdsFor(1900 * ms)
			f.passes(90 * ms)
			require.True(t, f.holds())
			for range 2 { // At the limit, and after it.
				f.passes(10 * ms)
				require.False(t, f.holds())
			}
			require.LessOrEqual(t, len(f.reachChecks), 5, "one check a second")
		})
	}
}

func TestAHoldLeavesAClosedPrimaryItsSuccessor(t *testing.T) {
	f := at(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.closes("A")
	for range 4 {
		require.True(t, f.holds())
		f.asks(time.Second)
	}
	f.promotes("B", "primary-closed")
}

func TestNoHoldWithoutAStandbyThatIsHeard(t *testing.T) {
	for name, fault := range map[string]func(*fixture){
		"it has just crashed": func(f *fixture) { f.crashes("B") },
		"it is down":          func(f *fixture) { f.crashes("B"); f.passes(time.Second) },
		"it is silent":        func(f *fixture) { f.silent["B"] = true; f.passes(400 * ms) },
		"it is stopping":      func(f *fixture) { f.nodes["B"].Stopping = true; f.passes(200 * ms) },
	} {
		t.Run(name, func(t *testing.T) {
			f := at(t, registrytest.Bootstrapped(t, "A", "B").Reg)
			fault(f)
			require.False(t, f.holds())
			require.Empty(t, f.reachChecks)
		})
	}
}

func TestAHoldOutlastsASuspicion(t *testing.T) {
	f := newFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.holdsFor(time.Second) // A monitor that has just started takes the standby for up.
	f.crashes("B")
	require.True(t, f.holds())
	f.passes(100 * ms)
	require.False(t, f.holds(), "it is down")
}

func TestTheHoldsOfManyMapsShareOneCheck(t *testing.T) {
	f := mapsOf(t, 9, "a", "b")
	removeAll := func() (held int) {
		for id, config := range f.reg.Maps {
			change := protocol.ChangeInSync{
				Map: id, Version: config.Version, Epoch: config.Epoch, Primary: config.Primary,
				InSync: []protocol.UUID{config.Primary.UUID},
			}
			_, err := f.m.ReviewChange(change, f.now)
			held += oneIf(err != nil)
		}
		f.carryOut()
		return held
	}
	require.Equal(t, len(f.reg.Maps), removeAll())
	require.ElementsMatch(t, []string{"a", "b"}, f.reachChecks)
	f.m.Reached("a", true, f.now)
	f.m.Reached("b", true, f.now)
	require.Zero(t, removeAll())
}
