// Package observer polls a cluster from outside and records invariant violations. Each epoch must have only one
// primary, and these values must never decrease: the registry's epochs and versions, a node's accepted epoch, and a
// node's commit seq within one incarnation.
package observer

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"slices"
	"sync"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// Observer checks each observation against earlier ones. It is safe for concurrent use.
type Observer struct {
	http *http.Client

	mu           sync.Mutex // guards the fields below
	cluster      string
	allMaps      map[protocol.MapID]mapVersion
	replicas     map[replica]replicaState
	incarnations map[incarnation]commitState
	serving      map[mapEpoch]protocol.ReplicaIncarnation
	violations   []string
	observations int
	spares       bool // see ExpectSpares
}

type mapVersion struct {
	epoch   protocol.Epoch
	version protocol.Version
}

type replica struct {
	uuid  protocol.UUID
	mapID protocol.MapID
}

type replicaState struct {
	epoch        protocol.Epoch
	incarnations uint64
}

type incarnation struct {
	protocol.ReplicaIncarnation
	mapID protocol.MapID
}

// commitState is a commit seq and the map configuration version from the latest report.
type commitState struct {
	seq     protocol.Seq
	version protocol.Version
}

type mapEpoch struct {
	epoch protocol.Epoch
	mapID protocol.MapID
}

// New returns an Observer that uses dial to connect to the processes.
func New(dial func(ctx context.Context, network, address string) (net.Conn, error)) *Observer {
	return &Observer{
		// It keeps its connections, because a TLS handshake for each poll would cost more than the cluster's own work.
		http:    &http.Client{Timeout: 500 * time.Millisecond, Transport: &http.Transport{DialContext: dial}},
		allMaps: map[protocol.MapID]mapVersion{}, replicas: map[replica]replicaState{},
		incarnations: map[incarnation]commitState{}, serving: map[mapEpoch]protocol.ReplicaIncarnation{},
	}
}

// ExpectSpares relaxes the checks for clusters in which nodes become spares and later rejoin. Such a node deletes its
// replica and builds a new one, which resets its commit seq within one incarnation. Because polling may miss the
// interval without a replica, the observer then accepts a lower commit seq from a non-serving node whose configuration
// has changed.
func (o *Observer) ExpectSpares() {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.spares = true
}

// Watch calls [Observer.Poll] periodically until ctx is done. monitor and nodes are URLs. Unresponsive processes are
// skipped.
func (o *Observer) Watch(ctx context.Context, interval time.Duration, monitor string, nodes []string) {
	ticker := time.NewTicker(interval)
	defer ticker.Stop()
	defer o.http.CloseIdleConnections()
	for {
		o.Poll(ctx, monitor, nodes)
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		}
	}
}

// Poll fetches and checks the state of the monitor and each node once.
func (o *Observer) Poll(ctx context.Context, monitor string, nodes []string) {
	var c wire.Cluster
	if o.get(ctx, monitor+"/v1/status", &c) == nil {
		o.CheckCluster(c)
	}
	for _, n := range nodes {
		var hb wire.Heartbeat
		if o.get(ctx, n+wire.PathProbe, &hb) == nil {
			o.CheckNode(hb)
		}
	}
}

func (o *Observer) get(ctx context.Context, url string, out any) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return err
	}
	res, err := o.http.Do(req)
	if err != nil {
		return err
	}
	defer res.Body.Close()
	if res.StatusCode != http.StatusOK {
		return fmt.Errorf("%s returned %s", url, res.Status)
	}
	return json.NewDecoder(res.Body).Decode(out)
}

// CheckCluster checks a monitor's status against earlier ones. It ignores a status without a leader, because a monitor
// that has just started may report stale state.
func (o *Observer) CheckCluster(c wire.Cluster) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if c.Leader == "" {
		return
	}
	o.observations++
	if o.cluster != "" && c.Cluster != "" && c.Cluster != o.cluster {
		o.addViolation("the registry changed from cluster %s to cluster %s", o.cluster, c.Cluster)
	}
	if c.Cluster != "" {
		o.cluster = c.Cluster
	}
	for _, m := range c.Maps {
		before := o.allMaps[m.Map]
		if m.Epoch < before.epoch || m.Version < before.version {
			o.addViolation("the registry regressed from epoch %d, version %d to epoch %d, version %d",
				before.epoch, before.version, m.Epoch, m.Version)
		}
		o.allMaps[m.Map] = mapVersion{max(m.Epoch, before.epoch), max(m.Version, before.version)}
	}
}

// CheckNode checks a node's heartbeat against earlier observations.
func (o *Observer) CheckNode(hb wire.Heartbeat) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.observations++
	for _, m := range hb.Maps {
		o.checkReplica(hb, m)
		o.checkCommit(hb, m)
		o.checkPrimary(hb, m)
	}
}

func (o *Observer) checkReplica(hb wire.Heartbeat, m protocol.MapReport) {
	id := replica{hb.UUID, m.Map}
	before := o.replicas[id]
	if hb.Incarnation.Count < before.incarnations {
		return // delayed report from an earlier incarnation
	}
	if m.Epoch < before.epoch {
		o.addViolation("%s had accepted epoch %d but reports epoch %d in incarnation %s",
			hb.Name, before.epoch, m.Epoch, hb.Incarnation)
	}
	o.replicas[id] = replicaState{max(m.Epoch, before.epoch), hb.Incarnation.Count}
}

func (o *Observer) checkCommit(hb wire.Heartbeat, m protocol.MapReport) {
	id := incarnation{protocol.ReplicaIncarnation{UUID: hb.UUID, Incarnation: hb.Incarnation}, m.Map}
	before := o.incarnations[id]
	if o.spares && !m.Serving && m.Version != before.version {
		before.seq = 0 // This may be a new replica.
	}
	if m.Commit.Seq < before.seq {
		o.addViolation("the commit seq of %s regressed from %d to %d in incarnation %s",
			hb.Name, before.seq, m.Commit.Seq, hb.Incarnation)
	}
	o.incarnations[id] = commitState{max(before.seq, m.Commit.Seq), m.Version}
}

func (o *Observer) checkPrimary(hb wire.Heartbeat, m protocol.MapReport) {
	if !m.Serving {
		return
	}
	id, self := mapEpoch{m.Epoch, m.Map}, protocol.ReplicaIncarnation{UUID: hb.UUID, Incarnation: hb.Incarnation}
	if other, known := o.serving[id]; known && other != self {
		o.addViolation("epoch %d was served by incarnation %s of %s and by incarnation %s of %s",
			m.Epoch, other.Incarnation, other.UUID, self.Incarnation, self.UUID)
	}
	o.serving[id] = self
}

func (o *Observer) addViolation(format string, args ...any) {
	o.violations = append(o.violations, fmt.Sprintf(format, args...))
}

// Violations returns the violations found so far.
func (o *Observer) Violations() []string {
	o.mu.Lock()
	defer o.mu.Unlock()
	return slices.Clone(o.violations)
}

// Observations returns the number of responses checked.
func (o *Observer) Observations() int {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.observations
}
