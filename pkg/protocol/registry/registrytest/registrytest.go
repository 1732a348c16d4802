// Package registrytest builds registries for tests. A [Cluster] applies commands and checks their outcome, and the
// functions return the usual commands for the default map.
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

// commandTime is the time of every command that [Cluster.MustApply] applies.
var commandTime = time.Date(2026, 3, 14, 15, 9, 26, 0, time.UTC)

// Cluster holds a registry, and applies the commands of a test to it.
type Cluster struct {
	T   *testing.T
	Reg registry.Registry
}

// incarnation returns the n-th boot of a test's nodes.
func incarnation(n uint64) protocol.Incarnation {
	return protocol.Incarnation{Count: n, Nonce: fmt.Sprintf("n%d", n)}
}

// replicaIncarnation returns the n-th boot of a replica.
func replicaIncarnation(u protocol.UUID, n uint64) protocol.ReplicaIncarnation {
	return protocol.ReplicaIncarnation{UUID: u, Incarnation: incarnation(n)}
}

// Founded returns a cluster of the nodes A, B and C, without a primary. Their empty directories have the same names,
// and are the members of the default map.
func Founded(t *testing.T) *Cluster {
	t.Helper()
	c := &Cluster{T: t}
	s := protocol.DefaultSettings()
	s.ReplicationFactor = 3
	c.MustApply(registry.Command{Found: &registry.Found{Cluster: "c-1", Settings: s}})
	for _, u := range []protocol.UUID{"A", "B", "C"} {
		c.MustApply(Register(u, 1))
	}
	c.MustApply(Members(c.Version(), "A", "B", "C"))
	return c
}

// Bootstrapped returns a cluster whose primary is A, with the given in-sync set.
func Bootstrapped(t *testing.T, inSync ...protocol.UUID) *Cluster {
	t.Helper()
	c := Founded(t)
	c.MustApply(Promote(c.Version(), replicaIncarnation("A", 1)))
	c.MustApply(Change(c.Version(), 1, replicaIncarnation("A", 1), inSync...))
	return c
}

// Config returns the configuration of the default map.
func (c *Cluster) Config() protocol.MapConfig { return c.Reg.Maps[0] }

// Version returns the version of the default map's configuration.
func (c *Cluster) Version() protocol.Version { return c.Config().Version }

// MustApply applies a command. It requires that the command is accepted, and that the older registry is not modified.
func (c *Cluster) MustApply(cmd registry.Command) {
	c.T.Helper()
	cmd.At = commandTime
	before := toJSON(c.T, c.Reg)
	next, err := c.Reg.Apply(cmd)
	require.NoError(c.T, err, "rejected")
	require.Equal(c.T, before, toJSON(c.T, c.Reg), "an older registry was changed")
	c.Reg = next
}

// Rejects requires that a command is refused with code, and changes nothing. It returns the text of the error.
func (c *Cluster) Rejects(code problem.Code, cmd registry.Command) string {
	c.T.Helper()
	before := toJSON(c.T, c.Reg)
	next, err := c.Reg.Apply(cmd)
	require.Error(c.T, err, "not rejected")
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

// Register returns the registration of the n-th boot of the empty directory u, by the node of the same name.
func Register(u protocol.UUID, n uint64) registry.Command { return RegisterAs(string(u), u, n) }

// RegisterAs is [Register] for a node whose name differs from its directory.
func RegisterAs(name string, u protocol.UUID, n uint64) registry.Command {
	return registry.Command{Register: &registry.Register{Empty: true, Node: registry.NodeEntry{
		Name: name, UUID: u, Incarnation: incarnation(n), Address: name + ":1", Priority: protocol.DefaultPriority,
	}}}
}

// Promote returns the promotion of p, decided on version v of the default map.
func Promote(v protocol.Version, p protocol.ReplicaIncarnation, down ...protocol.UUID) registry.Command {
	return registry.Command{Promote: &registry.Promote{Version: v, Primary: p, Down: down, Reason: "test"}}
}

// Change returns the request of primary p of epoch e for another in-sync set, decided on version v.
func Change(v protocol.Version, e protocol.Epoch, p protocol.ReplicaIncarnation, set ...protocol.UUID) registry.Command {
	// The request names the first boots of every replica, so that the registered one is among them.
	var added []protocol.ReplicaIncarnation
	for _, u := range set {
		for n := range uint64(8) {
			added = append(added, replicaIncarnation(u, n))
		}
	}
	return registry.Command{ChangeInSync: &protocol.ChangeInSync{
		Version: v, Epoch: e, Primary: p, InSync: set, Added: added, Reason: "test",
	}}
}

// Members returns the command that gives the default map these members, decided on version v.
func Members(v protocol.Version, set ...protocol.UUID) registry.Command {
	return registry.Command{SetMembers: &registry.SetMembers{Version: v, Members: set, Reason: "test"}}
}

// Maintenance returns the command that begins or ends the maintenance of a node.
func Maintenance(node string, on bool) registry.Command {
	return registry.Command{SetMaintenance: &registry.SetMaintenance{Node: node, On: on}}
}
