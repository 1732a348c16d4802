package datadir_test

import (
	"errors"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/largest"
	"understudy.example/pkg/testkit/memdisk"
	"understudy.example/pkg/transport/wire"
)

// A file that the next start refuses would end the node for good.
func TestTheLargestFilesAreReadAgain(t *testing.T) {
	reg := largest.Registry(t)
	fs := memdisk.New()
	d := open(t, fs)
	require.NoError(t, d.SetCluster(reg.Cluster))
	names := map[protocol.MapID]string{}
	var together sync.WaitGroup // one write of a file serves all that wait for it
	failed := make(chan error, len(reg.Maps))
	for id, r := range reg.Maps {
		names[id] = r.Name
		together.Go(func() { failed <- errors.Join(d.SetMap(id, r.Name), d.SetAcceptedEpoch(id, r.Epoch)) })
	}
	together.Wait()
	for range reg.Maps {
		require.NoError(t, <-failed)
	}
	require.NoError(t, d.SetDropped(reg.Dropped))
	require.NoError(t, d.SetUsers(reg.Users))
	var monitors []string
	for i := range wire.MaxMonitors {
		monitors = append(monitors, largest.Address(i))
	}
	require.NoError(t, d.SetMonitors(monitors))
	require.NoError(t, d.Close())

	d = open(t, fs)
	require.Equal(t, names, d.Maps())
	require.Equal(t, reg.Dropped, d.Dropped())
	for id, r := range reg.Maps {
		require.Equal(t, r.Epoch, d.AcceptedEpoch(id))
	}
	users, err := d.Users()
	require.NoError(t, err)
	require.Equal(t, reg.Users, users)
	listed, err := d.Monitors()
	require.NoError(t, err)
	require.Equal(t, monitors, listed)
}
