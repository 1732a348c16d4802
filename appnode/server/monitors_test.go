package server

import (
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/wire"
)

func TestMonitorList_PrefersLeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newMonitorList([]string{"m1", "m2", "m3"}, nil, new(wake.Signal))
		require.Equal(t, []string{"m1", "m2", "m3"}, m.byPreference(), "nothing is known yet")
		m.recordResponse("m2", false)
		m.recordResponse("m3", true)
		require.Equal(t, []string{"m3", "m2", "m1"}, m.byPreference())
		time.Sleep(maxResponseAge + 1)
		m.recordResponse("m2", false)
		require.Equal(t, []string{"m2", "m1", "m3"}, m.byPreference(), "the leader is unresponsive")
	})
}

// activeAddrs returns the addresses that receive heartbeats.
func activeAddrs(m *monitorList) []string {
	all, _ := m.all()
	return slices.DeleteFunc(all, func(a string) bool { return !m.isActive(a) })
}

// A node uses the monitors from its command line initially, and again whenever it finds no leader.
func TestMonitorList_FollowsRegistry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newMonitorList([]string{"old", "m1"}, nil, new(wake.Signal))
		require.Equal(t, []string{"old", "m1"}, activeAddrs(m))
		m.recordResponse("m1", true)
		m.setListed([]string{"m3", "m1", "m2", "m1"}, 2*time.Second)
		<-m.changed
		require.Equal(t, []string{"m1", "m2", "m3"}, activeAddrs(m))
		m.setListed(nil, 2*time.Second) // An old configuration lists no monitors.
		m.setListed([]string{"m1", "m2", "m3"}, 2*time.Second)
		require.Empty(t, m.changed)

		time.Sleep(2 * time.Second)
		require.Equal(t, []string{"m1", "m2", "m3"}, activeAddrs(m), "the next heartbeat is not due yet")
		time.Sleep(electionTimeout)
		m.recordResponse("m2", false)
		m.recordResponse("old", true)
		require.Equal(t, []string{"m1", "m2", "m3", "old"}, activeAddrs(m), "the leader is known by another address")
		require.Equal(t, 4, m.countActive())
		m.recordResponse("m2", true)
		require.Equal(t, []string{"m1", "m2", "m3"}, activeAddrs(m))
	})
}

func TestMonitorList_IsBounded(t *testing.T) {
	m := newMonitorList([]string{"first"}, []string{"kept"}, new(wake.Signal))
	all, listed := m.all()
	require.Equal(t, []string{"kept", "first"}, all)
	require.Equal(t, []string{"kept"}, listed)
	var many []string
	for i := range 2 * wire.MaxMonitors {
		many = append(many, fmt.Sprint(i))
	}
	m.setListed(many, 0)
	all, _ = m.all()
	require.Len(t, all, wire.MaxMonitors+1)
}
