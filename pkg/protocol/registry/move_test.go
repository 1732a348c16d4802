package registry_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
)

// registerAt returns the registration of a boot of a known directory at an address.
func registerAt(u protocol.UUID, n uint64, address string) registry.Command {
	c := registrytest.Register(u, n)
	c.Register.Empty, c.Register.Node.Address = false, address
	return c
}

func TestAReplicaIsPromotedOnlyAtItsAddress(t *testing.T) {
	c := registrytest.Born(t, "A", "B")
	require.Equal(t, map[protocol.UUID]string{"A": "A:1", "B": "B:1"}, c.Record().Addresses)
	c.Does(registerAt("B", 2, "elsewhere:1"))
	text := c.Refuses(problem.WouldLoseData, registrytest.Promote(c.Version(), of("B", 2)))
	require.Contains(t, text, "elsewhere:1")
	require.Contains(t, text, "B:1")
	require.Contains(t, text, "client -moved B")

	move := registry.Command{Move: &registry.Move{Node: "B", UUID: "B", Boot: boot(2), By: "ann"}}
	c.Refuses(problem.StaleVersion, registry.Command{Move: &registry.Move{Node: "B", UUID: "B", Boot: boot(1)}})
	before := c.Version()
	c.Does(move)
	require.Equal(t, before+1, c.Version())
	require.Equal(t, "the data directory of B was moved from B:1 to elsewhere:1, confirmed by ann", c.LastEvent().Detail)
	c.Refuses(problem.StaleVersion, move) // there is nothing left to record
	c.Does(registrytest.Promote(c.Version(), of("B", 2)))
}

func TestOnlyTheRegisteredBootIsAddedToTheSet(t *testing.T) {
	c := registrytest.Born(t, "A")
	c.Does(registerAt("B", 2, "elsewhere:1"))
	add := registrytest.Change(c.Version(), 1, of("A", 1), "A", "B")
	add.ChangeInSync.Added = []protocol.ReplicaBoot{of("B", 1)}
	c.Refuses(problem.StaleVersion, add)
	add.ChangeInSync.Added = []protocol.ReplicaBoot{of("B", 2)}
	c.Does(add)
	require.Equal(t, map[protocol.UUID]string{"A": "A:1", "B": "elsewhere:1"}, c.Record().Addresses)
	c.Does(registrytest.Change(c.Version(), 1, of("A", 1), "A"))
	require.Equal(t, map[protocol.UUID]string{"A": "A:1"}, c.Record().Addresses)
}

// What one boot must have, the next boot must have too, regardless of which monitor
// registers it.
func TestWhatARegistrationBringsIsKept(t *testing.T) {
	c := registrytest.Born(t, "A", "B")
	restarted := registerAt("B", 2, "B:1")
	restarted.Register.Committed = map[protocol.MapID]protocol.Position{0: {Epoch: 1, Seq: 50}}
	c.Does(restarted)
	c.Does(registerAt("B", 3, "B:1"))
	require.Equal(t, map[protocol.MapID]protocol.Position{0: {Epoch: 1, Seq: 50}}, c.Reg.Nodes["B"].Committed)
}
