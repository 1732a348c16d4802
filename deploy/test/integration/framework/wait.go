package framework

import (
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/skew"
	"understudy.example/pkg/transport/wire"
)

// Polling interval and timeout for conditions, in virtual time.
const (
	PollInterval = 5 * time.Millisecond
	WaitTimeout  = 90 * time.Second
)

// Eventually polls ok, and fails the test after [WaitTimeout]. what describes the condition.
func (c *Cluster) Eventually(what string, ok func() bool) {
	c.T.Helper()
	for start := time.Now(); !ok(); c.awaitNextPoll() {
		if time.Since(start) > WaitTimeout {
			require.FailNow(c.T, "timed out waiting for condition", "%s; cluster status: %+v", what, c.HTTP.Cluster())
		}
	}
}

// awaitNextPoll sleeps for one poll interval, or for up to ten while the daemons log nothing. A status request costs as
// much as a write, and the state rarely changes without a log line.
func (c *Cluster) awaitNextPoll() {
	for range 10 {
		time.Sleep(PollInterval)
		if c.Logs.idleTime() < 10*PollInterval {
			return
		}
	}
}

// WaitSettled waits for a condition on the monitor's status. The monitor learns of a change before the nodes do, so it
// then waits for the messages in flight.
func (c *Cluster) WaitSettled(what string, ok func() bool) {
	c.T.Helper()
	c.Eventually(what, ok)
	settle()
}

// settle waits for the process starts and exchanges of messages that are in progress, unless a test has slowed them.
func settle() {
	synctest.Sleep(10 * skew.Max)
}

// MapStatus returns the monitor's status of the default map.
func (c *Cluster) MapStatus() wire.MapStatus {
	m := c.AllMaps()[protocol.DefaultMapName]
	// Clear the fields that change with every write and the heartbeats that report it.
	m.Size, m.Failover.Candidate, m.Failover.Loss = wire.MapSize{}, "", ""
	return m
}

// WaitInSync waits until the in-sync set equals names and the primary is serving.
func (c *Cluster) WaitInSync(names ...string) wire.MapStatus {
	c.T.Helper()
	slices.Sort(names)
	var m wire.MapStatus
	c.WaitSettled("serving with in-sync set: "+strings.Join(names, ", "), func() bool {
		m = c.MapStatus()
		return m.Serving && slices.Equal(m.InSync, names)
	})
	return m
}

// Roles returns the names of the primary and of one standby.
func (c *Cluster) Roles() (primary, standby string) {
	m := c.MapStatus()
	for _, name := range c.Nodes.Names() {
		if name != m.Primary && standby == "" {
			standby = name
		}
	}
	return m.Primary, standby
}

// WaitReplicas waits until the primary is serving, the replication factor is met and every member is in sync.
func (c *Cluster) WaitReplicas() wire.MapStatus {
	c.T.Helper()
	var m wire.MapStatus
	n := c.ReplicationFactor()
	c.WaitSettled(fmt.Sprintf("%d replicas", n), func() bool {
		m = c.MapStatus()
		return m.Serving && len(m.InSync) == n && len(m.Members) == n
	})
	return m
}

// CheckServed checks the state currently served to clients against the ledger.
func (c *Cluster) CheckServed() {
	c.T.Helper()
	var values map[string]string
	c.Eventually("the state is served", func() bool {
		resp := c.HTTP.Send(http.MethodGet, c.LoadTarget+"/v1/state", "")
		return resp.Code() == "" && json.Unmarshal(resp.Body, &values) == nil
	})
	c.Ledger.check(values)
}

// Verify checks the served state, waits for full replication, and then checks that all replicas are identical and
// consistent with the ledger.
func (c *Cluster) Verify() {
	c.T.Helper()
	c.CheckServed()
	holders := c.WaitReplicas().InSync
	var states []State
	c.Eventually("replicas converge", func() bool {
		states = nil
		for _, name := range holders {
			s, err := c.HTTP.Replica(name)
			if err != nil || (len(states) > 0 && s.revision != states[0].revision) {
				return false
			}
			states = append(states, s)
		}
		return true
	})
	for i, name := range holders {
		require.Equal(c.T, states[0], states[i], "%s differs", name)
		c.Ledger.check(states[i].Values)
	}
}

// RequireReplicated checks that every write succeeded on all replicas.
func (c *Cluster) RequireReplicated(responses []Response) {
	c.T.Helper()
	require.NotEmpty(c.T, responses)
	for _, resp := range responses {
		require.Empty(c.T, resp.Code())
		require.Equal(c.T, fmt.Sprint(c.ReplicationFactor()), resp.Header.Get(wire.HeaderReplicas))
	}
}

// LevelPropagationTime is long enough for an election and several polling rounds among the monitors.
const LevelPropagationTime = 7 * time.Second
