// Package registrytest builds registries for tests. [Cluster] applies commands and checks their outcome, and the
// package-level functions construct common commands for the default map.
//
// The package is for tests. It may import only pkg/protocol, its registry and pkg/problem.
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

// commandTime is the timestamp of every command applied by [Cluster.MustApply].
var commandTime = time.Date(2026, 3, 14, 15, 9, 26, 0, time.UTC)

// Cluster wraps a registry to which a test applies commands.
type Cluster struct {
	T   *testing.T
	Reg registry.Registry
}

// incarnation returns the nth incarnation of a test node.
func incarnation(n uint64) protocol.Incarnation {
	return protocol.Incarnation{Count: n, Nonce: fmt.Sprintf("n%d", n)}
}

// replicaIncarnation returns the nth incarnation of replica u.
func replicaIncarnation(u protocol.UUID, n uint64) protocol.ReplicaIncarnation {
	return protocol.ReplicaIncarnation{UUID: u, Incarnation: incarnation(n)}
}

// Initialized returns a cluster with nodes A, B and C and no primary. Each node has an empty data directory whose UUID
// equals its name, and is a member of the default map.
func Initialized(t *testing.T) *Cluster {
	t.Helper()
	c := &Cluster{T: t}
	s := protocol.DefaultSettings()
	s.ReplicationFactor = 3
	c.MustApply(registry.Command{Init: &registry.Init{Cluster: "c-1", Settings: s}})
	for _, u := range []protocol.UUID{"A", "B", "C"} {
		c.MustApply(Register(u, 1))
	}
	c.MustApply(Members(c.Version(), "A", "B", "C"))
	return c
}

// Bootstrapped returns a cluster whose primary is A, with the given in-sync set.
func Bootstrapped(t *testing.T, inSync ...protocol.UUID) *Cluster {
	t.Helper()
	c := Initialized(t)
	c.MustApply(Promote(c.Version(), replicaIncarnation("A", 1)))
	c.MustApply(Change(c.Version(), 1, replicaIncarnation("A", 1), inSync...))
	return c
}

// Config returns the configuration of the default map.
func (c *Cluster) Config() protocol.MapConfig { return c.Reg.Maps[0] }

// Version returns the version of the default map's configuration.
func (c *Cluster) Version() protocol.Version { return c.Config().Version }

// MustApply applies cmd, and fails the test if it is rejected or mutates the previous registry value.
func (c *Cluster) MustApply(cmd registry.Command) {
	c.T.Helper()
	cmd.At = commandTime
	before := toJSON(c.T, c.Reg)
	next, err := c.Reg.Apply(cmd)
	require.NoError(c.T, err, "rejected")
	require.Equal(c.T, before, toJSON(c.T, c.Reg), "an older registry was changed")
	c.Reg = next
}

// RequireRejected fails the test unless cmd is rejected with code and leaves the registry unchanged. It returns the
// error message.
func (c *Cluster) RequireRejected(code problem.Code, cmd registry.Command) string {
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

// LastEvent returns the latest history event.
func (c *Cluster) LastEvent() registry.HistoryEvent { return c.Reg.History[len(c.Reg.History)-1] }

func toJSON(t *testing.T, v any) string {
	t.Helper()
	b, err := json.Marshal(v)
	require.NoError(t, err)
	return string(b)
}

// Register returns a command that registers the nth incarnation of the empty directory u, using u as the node name.
func Register(u protocol.UUID, n uint64) registry.Command { return RegisterAs(string(u), u, n) }

// RegisterAs is like [Register], but takes a separate node name.
func RegisterAs(name string, u protocol.UUID, n uint64) registry.Command {
	return registry.Command{Register: &registry.Register{Empty: true, Node: registry.NodeEntry{
		Name: name, UUID: u, Incarnation: incarnation(n), Address: name + ":1", Priority: protocol.DefaultPriority,
	}}}
}

// Promote returns a command that promotes p, based on version v of the default map.
func Promote(v protocol.Version, p protocol.ReplicaIncarnation, down ...protocol.UUID) registry.Command {
	return registry.Command{Promote: &registry.Promote{Version: v, Primary: p, Down: down, Reason: "test"}}
}

// Change returns an in-sync set change requested by p, the primary of epoch e, based on version v.
func Change(v protocol.Version, e protocol.Epoch, p protocol.ReplicaIncarnation, set ...protocol.UUID) registry.Command {
	// List the first few incarnations of every replica, so that the registered one is included.
	var added []protocol.ReplicaIncarnation
	for _, u := range set {
		for n := range uint64(8) {
			added = append(added, replicaIncarnation(u, n))
		}
	}
	return registry.Command{ChangeInSync: &protocol.ChangeInSync{
		Version: v, Epoch: e, Primary: p, InSync: set, Added: added, Note: "test",
	}}
}

// Members returns a command that sets the default map's members, based on version v.
func Members(v protocol.Version, set ...protocol.UUID) registry.Command {
	return registry.Command{SetMembers: &registry.SetMembers{Version: v, Members: set, Reason: "test"}}
}

// Maintenance returns a command that turns a node's maintenance on or off.
func Maintenance(node string, on bool) registry.Command {
	return registry.Command{SetMaintenance: &registry.SetMaintenance{Node: node, On: on}}
}
