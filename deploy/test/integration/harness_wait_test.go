package integration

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
	pollInterval = 5 * time.Millisecond
	waitTimeout  = 90 * time.Second
)

func (c *cluster) eventually(what string, ok func() bool) {
	c.t.Helper()
	for start := time.Now(); !ok(); c.awaitNextPoll() {
		if time.Since(start) > waitTimeout {
			require.FailNow(c.t, "timed out waiting for condition", "%s; cluster status: %+v", what, c.http.cluster())
		}
	}
}

// awaitNextPoll sleeps for one poll interval, or for up to ten while the daemons log nothing. A status request costs as
// much as a write, and the state rarely changes without a log line.
func (c *cluster) awaitNextPoll() {
	for range 10 {
		time.Sleep(pollInterval)
		if c.logs.idleTime() < 10*pollInterval {
			return
		}
	}
}

// waitSettled waits for a condition on the monitor's status. The monitor learns of a change before the nodes do, so it
// then waits for the messages in flight.
func (c *cluster) waitSettled(what string, ok func() bool) {
	c.t.Helper()
	c.eventually(what, ok)
	settle()
}

// settle waits for the process starts and exchanges of messages that are in progress, unless a test has slowed them.
func settle() {
	time.Sleep(10 * skew.Max)
	synctest.Wait()
}

// mapStatus returns the monitor's status of the default map.
func (c *cluster) mapStatus() wire.MapStatus {
	m := c.allMaps()[protocol.DefaultMapName]
	// Clear the fields that change with every write and the heartbeats that report it.
	m.Size, m.Failover.Candidate, m.Failover.Loss = wire.MapSize{}, "", ""
	return m
}

// waitInSync waits until the in-sync set equals names and the primary is serving.
func (c *cluster) waitInSync(names ...string) wire.MapStatus {
	c.t.Helper()
	slices.Sort(names)
	var m wire.MapStatus
	c.waitSettled("serving with in-sync set: "+strings.Join(names, ", "), func() bool {
		m = c.mapStatus()
		return m.Serving && slices.Equal(m.InSync, names)
	})
	return m
}

// roles returns the names of the primary and of one standby.
func (c *cluster) roles() (primary, standby string) {
	m := c.mapStatus()
	for _, name := range c.nodeNames() {
		if name != m.Primary && standby == "" {
			standby = name
		}
	}
	return m.Primary, standby
}

// waitReplicas waits until the primary is serving, the replication factor is met and every member is in sync.
func (c *cluster) waitReplicas() wire.MapStatus {
	c.t.Helper()
	var m wire.MapStatus
	n := c.replicationFactor()
	c.waitSettled(fmt.Sprintf("%d replicas", n), func() bool {
		m = c.mapStatus()
		return m.Serving && len(m.InSync) == n && len(m.Members) == n
	})
	return m
}

// checkServed checks the state currently served to clients against the ledger.
func (c *cluster) checkServed() {
	c.t.Helper()
	var values map[string]string
	c.eventually("the state is served", func() bool {
		resp := c.http.send(http.MethodGet, c.loadTarget+"/v1/state", "")
		return resp.code() == "" && json.Unmarshal(resp.body, &values) == nil
	})
	c.ledger.check(values)
}

// verify checks the served state, waits for full replication, and then checks that all replicas are identical and
// consistent with the ledger.
func (c *cluster) verify() {
	c.t.Helper()
	c.checkServed()
	holders := c.waitReplicas().InSync
	var states []state
	c.eventually("replicas converge", func() bool {
		states = nil
		for _, name := range holders {
			s, err := c.http.replica(name)
			if err != nil || (len(states) > 0 && s.revision != states[0].revision) {
				return false
			}
			states = append(states, s)
		}
		return true
	})
	for i, name := range holders {
		require.Equal(c.t, states[0], states[i], "%s differs", name)
		c.ledger.check(states[i].values)
	}
}
