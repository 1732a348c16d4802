package server

import (
	"context"
	"crypto/rand"
	"net"
	"testing"
	"testing/synctest"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/appnode/internal/datadir"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memdisk"
	"understudy.example/pkg/transport/wire"
)

// The map configuration changes after the primary has confirmed, but before the replica is deleted.
func TestRelease_ConfirmationAppliesToOneConfig(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		member []bool // membership in each later configuration
		kept   bool
	}{
		"nothing changes":            {},
		"a member again":             {member: []bool{true}, kept: true},
		"a member, and then a spare": {member: []bool{true, false}, kept: true},
	} {
		synctest.Test(t, func(t *testing.T) {
			m := newTestReplicaManager(t)
			var a *wire.Assignment
			assign := func(member bool) {
				a = nextAssignment(a, member, m.opts.Dir.UUID())
				m.Assign(a, true)
				synctest.Wait()
			}
			assign(true)
			require.NoError(t, m.reconcile(t.Context()))
			assign(false)
			lr := m.Get(protocol.DefaultMap)
			require.NoError(t, m.reconcile(t.Context()))
			require.Same(t, lr, m.Get(lr.ID), "the registry alone must not cause a deletion")

			primary := &wire.Heartbeat{
				UUID: "A", Maps: []protocol.MapReport{{Serving: true, Version: a.Maps[0].Version}},
			}
			require.NoError(t, m.acceptConfirmation(lr, a, primary))
			for _, member := range c.member {
				assign(member)
			}
			require.NoError(t, m.reconcile(t.Context()))
			require.Equal(t, c.kept, m.Get(lr.ID) == lr, name)
			require.Equal(t, c.kept, len(m.opts.Dir.Maps()) == 1, name)
		})
	}
}

// nextAssignment returns the successor of a, with primary A and a replication factor of 1.
func nextAssignment(a *wire.Assignment, member bool, self protocol.UUID) *wire.Assignment {
	next := &wire.Assignment{LastEventID: 1, Settings: protocol.DefaultSettings()}
	if a != nil {
		next.LastEventID += a.LastEventID
	}
	next.Settings.ReplicationFactor = 1
	config := protocol.MapConfig{
		Name: protocol.DefaultMapName, Version: protocol.Version(next.LastEventID), Epoch: 1,
		Primary: protocol.ReplicaIncarnation{UUID: "A"}, InSync: []protocol.UUID{"A"}, Members: []protocol.UUID{"A"},
	}
	if member {
		config.Members = append(config.Members, self)
	}
	next.Maps = []protocol.MapConfig{config}
	return next
}

// newTestReplicaManager returns the replica manager of an isolated node. Tests call reconcile instead of Run.
func newTestReplicaManager(t *testing.T) *replicaManager {
	t.Helper()
	o := DefaultOptions()
	o.Name, o.Listen, o.Data, o.Files, o.Log = "app1", "app1:8081", "/node", memdisk.New(), zerolog.Nop()
	o.SegmentBytes = 256 << 10
	o.Network.Dial = func(context.Context, string, string) (net.Conn, error) { return nil, net.ErrClosed }
	dir, err := datadir.Open(o.Files, o.Data, rand.Reader, "")
	require.NoError(t, err)
	n := newNode(o, dir)
	require.NoError(t, n.open())
	t.Cleanup(func() {
		for _, lr := range n.replicas.All() {
			require.NoError(t, n.replicas.stopAndClose(lr))
		}
	})
	return n.replicas
}
