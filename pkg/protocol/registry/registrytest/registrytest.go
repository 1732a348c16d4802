// Package registrytest has registries for tests.
package registrytest

import (
	"encoding/json"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

var wall = time.Date(2026, 3, 14, 15, 9, 26, 0, time.UTC)

// Cluster applies commands to a registry.
type Cluster struct {
	T   *testing.T
	Reg registry.Registry
}

// boot returns the n-th boot of a test's nodes.
func boot(n uint64) protocol.Boot { return protocol.Boot{Count: n, Nonce: fmt.Sprintf("n%d", n)} }

// of returns the n-th boot of a replica.
func of(u protocol.UUID, n uint64) protocol.ReplicaBoot {
	return protocol.ReplicaBoot{UUID: u, Boot: boot(n)}
}

// Founded returns a cluster of the nodes A, B and C. Their empty directories have the
// same names, and are the members of map 0.
func Founded(t *testing.T) *Cluster {
	t.Helper()
	c := &Cluster{T: t}
	s := protocol.DefaultSettings()
	s.WantCopies = 3
	c.Does(registry.Command{Found: &registry.Found{Cluster: "c-1", Settings: s}})
	for _, u := range []protocol.UUID{"A", "B", "C"} {
		c.Does(Register(u, 1))
	}
	c.Does(Members(c.Version(), "A", "B", "C"))
	return c
}

// Born returns a cluster whose primary is A, with the given in-sync set.
func Born(t *testing.T, inSync ...protocol.UUID) *Cluster {
	t.Helper()
	c := Founded(t)
	c.Does(Promote(c.Version(), of("A", 1)))
	c.Does(Change(c.Version(), 1, of("A", 1), inSync...))
	return c
}

// Record returns the configuration of map 0.
func (c *Cluster) Record() protocol.MapConfig { return c.Reg.Maps[0] }

// Version returns the version of map 0.
func (c *Cluster) Version() protocol.Version { return c.Record().Version }

// Does requires that a command is accepted, and that the older registry value does not
// change.
func (c *Cluster) Does(cmd registry.Command) {
	c.T.Helper()
	cmd.At = wall
	before := toJSON(c.T, c.Reg)
	next, err := c.Reg.Apply(cmd)
	require.NoError(c.T, err, "refused")
	require.Equal(c.T, before, toJSON(c.T, c.Reg), "an older registry was changed")
	c.Reg = next
}

// Refuses requires that a command is refused with code and changes nothing. It returns
// the message.
func (c *Cluster) Refuses(code problem.Code, cmd registry.Command) string {
	c.T.Helper()
	before := toJSON(c.T, c.Reg)
	next, err := c.Reg.Apply(cmd)
	require.Error(c.T, err, "not refused")
	require.Equal(c.T, code, problem.CodeOf(err), err.Error())
	require.NotEmpty(c.T, err.Error())
	require.Equal(c.T, c.Reg, next)
	require.Equal(c.T, before, toJSON(c.T, c.Reg))
	return err.Error()
}

// LastEvent returns the newest event of the history.
func (c *Cluster) LastEvent() registry.HistoryEvent { return c.Reg.History[len(c.Reg.History)-1] }

func toJSON(t *testing.T, v any) string {
	t.Helper()
	b, err := json.Marshal(v)
	require.NoError(t, err)
	return string(b)
}

// Register returns the registration of the empty directory u by the node of the same
// name.
func Register(u protocol.UUID, n uint64) registry.Command { return RegisterAs(string(u), u, n) }

// RegisterAs returns the same for a node with another name.
func RegisterAs(name string, u protocol.UUID, n uint64) registry.Command {
	return registry.Command{Register: &registry.Register{Empty: true, Node: registry.NodeEntry{
		Name: name, UUID: u, Boot: boot(n), Address: name + ":1", Priority: protocol.DefaultPriority,
	}}}
}

// Promote returns the promotion of p on version v of map 0.
func Promote(v protocol.Version, p protocol.ReplicaBoot, down ...protocol.UUID) registry.Command {
	return registry.Command{Promote: &registry.Promote{Version: v, Primary: p, Down: down, Reason: "test"}}
}

// Change returns the request of primary p for another in-sync set.
func Change(v protocol.Version, e protocol.Epoch, p protocol.ReplicaBoot, set ...protocol.UUID) registry.Command {
	var added []protocol.ReplicaBoot // with the registered boots
	for _, u := range set {
		for n := range uint64(8) {
			added = append(added, of(u, n))
		}
	}
	return registry.Command{ChangeInSync: &protocol.ChangeInSync{Version: v, Epoch: e, Primary: p, InSync: set, Added: added, Reason: "test"}}
}

// Members returns the command that gives map 0 these members.
func Members(v protocol.Version, set ...protocol.UUID) registry.Command {
	return registry.Command{SetMembers: &registry.SetMembers{Version: v, Members: set, Reason: "test"}}
}

// Maintenance returns the command that begins or ends the maintenance of a node.
func Maintenance(node string, on bool) registry.Command {
	return registry.Command{SetMaintained: &registry.SetMaintenance{Node: node, On: on}}
}
