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
	"understudy.example/pkg/transport/wire"
)

// pollInterval is how often a condition is looked at, patience how long, in fake time.
const (
	pollInterval = 5 * time.Millisecond
	waitTimeout  = 90 * time.Second
)

func (c *cluster) eventually(what string, ok func() bool) {
	c.t.Helper()
	for began := time.Now(); !ok(); c.awaitNextPoll() {
		if time.Since(began) > waitTimeout {
			require.FailNow(c.t, "waited in vain", "%s; the cluster: %+v", what, c.http.cluster())
		}
	}
}

// awaitNextPoll waits for one poll interval, or for up to ten while no daemon logs anything. A request
// for the status costs as much as a write, and little changes without a line in the log.
func (c *cluster) awaitNextPoll() {
	for range 10 {
		time.Sleep(pollInterval)
		if c.logs.idleTime() < 10*pollInterval {
			return
		}
	}
}

// waitSettled waits for a condition of the monitor's view. The monitor knows of a change before the nodes,
// so it then lets happen all that takes no time.
func (c *cluster) waitSettled(what string, ok func() bool) {
	c.t.Helper()
	c.eventually(what, ok)
	synctest.Wait()
}

// mapStatus returns the default map as the monitor sees it.
func (c *cluster) mapStatus() wire.MapStatus {
	g := c.allMaps()[protocol.DefaultMapName]
	// These change with every write, and with the heartbeats that tell of it.
	g.Size, g.Failover.Candidate, g.Failover.Loss = wire.MapSize{}, "", ""
	return g
}

// waitInSync waits until exactly these nodes are in sync and the primary serves.
func (c *cluster) waitInSync(names ...string) wire.MapStatus {
	c.t.Helper()
	slices.Sort(names)
	var g wire.MapStatus
	c.waitSettled("in sync and served: "+strings.Join(names, ", "), func() bool {
		g = c.mapStatus()
		return g.Serving && slices.Equal(g.InSync, names)
	})
	return g
}

// roles returns the names of the primary and of one standby.
func (c *cluster) roles() (primary, standby string) {
	g := c.mapStatus()
	for _, name := range c.names() {
		if name != g.Primary && standby == "" {
			standby = name
		}
	}
	return g.Primary, standby
}

// waitReplicas waits until the primary serves, as many copies as are wanted are in
// sync, and there are no other members.
func (c *cluster) waitReplicas() wire.MapStatus {
	c.t.Helper()
	var g wire.MapStatus
	n := c.replicationFactor()
	c.waitSettled(fmt.Sprintf("%d copies", n), func() bool {
		g = c.mapStatus()
		return g.Serving && len(g.InSync) == n && len(g.Members) == n
	})
	return g
}

// checkServed holds the ledger against the state that clients get now.
func (c *cluster) checkServed() {
	c.t.Helper()
	var values map[string]string
	c.eventually("the state is served", func() bool {
		a := c.http.send(http.MethodGet, c.via+"/v1/state", "")
		return a.code() == "" && json.Unmarshal(a.body, &values) == nil
	})
	c.ledger.check(values)
}

// verify checks the state that is served. Then it waits for the wanted copies, and
// checks them: they are equal, and the ledger holds against each.
func (c *cluster) verify() {
	c.t.Helper()
	c.checkServed()
	holders := c.waitReplicas().InSync
	var states []state
	c.eventually("copies that are equal", func() bool {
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
