package failover

import (
	"math"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

func TestAMonitorBelievesNoImpossibleReport(t *testing.T) {
	for name, spoil := range map[string]func(*protocol.MapReport){
		"epoch":    func(g *protocol.MapReport) { g.Epoch = math.MaxUint64 },
		"version":  func(g *protocol.MapReport) { g.Version = math.MaxUint64 - 1 },
		"position": func(g *protocol.MapReport) { g.Position.Epoch = 1 << 60 },
	} {
		t.Run(name, func(t *testing.T) {
			d := lostRegistry(t, "A", "B")
			says := *d.nodes["B"]
			says.Maps = []protocol.MapReport{says.Maps[0]}
			spoil(&says.Maps[0])
			err := d.m.Heard(says, d.now)
			require.Equal(t, problem.BadRequest, problem.CodeOf(err))
			require.ErrorContains(t, err, "which no cluster reaches")
			c := d.adopts(adoptA())
			require.Equal(t, protocol.Epoch(3+1+adoptLeap), c.Maps[0].Epoch, "the adoption goes by what was true")
		})
	}
}

// A replica may have accepted the highest possible number. An adoption must still be
// able to exceed it.
func TestAnAdoptionGoesAboveTheHighestNumber(t *testing.T) {
	d := lostRegistry(t, "A", "B")
	top := uint64(1<<41 + d.now.UnixMilli())
	require.True(t, protocol.IsPossible(protocol.Epoch(top), d.now))
	require.False(t, protocol.IsPossible(protocol.Epoch(top+1), d.now))
	require.True(t, protocol.IsPossible(protocol.Epoch(top+1+adoptLeap), d.now.Add(2*time.Second)))
	for _, n := range d.nodes {
		n.Maps[0].Epoch, n.Maps[0].Version = protocol.Epoch(top), protocol.Version(top)
		require.Equal(t, problem.WrongCluster, problem.CodeOf(d.m.Heard(*n, d.now)))
	}
	c, err := d.m.Adoption(adoptA(), d.now)
	require.NoError(t, err)
	err = d.applies(registry.Command{Adopt: c})
	require.Equal(t, problem.BadRequest, problem.CodeOf(err))
	require.ErrorContains(t, err, "give the order again in two seconds")
	d.passes(2 * time.Second)
	require.Greater(t, d.adopts(adoptA()).Maps[0].Epoch, protocol.Epoch(top))
	d.follow()
	require.Equal(t, d.reg.Maps[0].Epoch, d.nodes["A"].Maps[0].Epoch)
	require.NoError(t, d.reg.Maps[0].CheckPossible(d.now))
}
