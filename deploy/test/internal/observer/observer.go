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
	replicas     map[replica]seen
	incarnations map[incarnation]committed
	serving      map[leadership]protocol.ReplicaIncarnation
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

type seen struct {
	epoch        protocol.Epoch
	incarnations uint64
}

type incarnation struct {
	protocol.ReplicaIncarnation
	mapID protocol.MapID
}

// committed is a commit seq and the map configuration version from the latest report.
type committed struct {
	seq     protocol.Seq
	version protocol.Version
}

type leadership struct {
	epoch protocol.Epoch
	mapID protocol.MapID
}

// New returns an Observer that uses dial to connect to the processes.
func New(dial func(ctx context.Context, network, address string) (net.Conn, error)) *Observer {
	return &Observer{
		http: &http.Client{
			Timeout:   500 * time.Millisecond,
			Transport: &http.Transport{DialContext: dial, DisableKeepAlives: true},
		},
		allMaps: map[protocol.MapID]mapVersion{}, replicas: map[replica]seen{},
		incarnations: map[incarnation]committed{}, serving: map[leadership]protocol.ReplicaIncarnation{},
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
func (o *Observer) Watch(ctx context.Context, every time.Duration, monitor string, nodes []string) {
	ticker := time.NewTicker(every)
	defer ticker.Stop()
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
	if o.get(ctx, monitor+"/v1/cluster", &c) == nil {
		o.Cluster(c)
	}
	for _, n := range nodes {
		var hb wire.Heartbeat
		if o.get(ctx, n+wire.PathProbe, &hb) == nil {
			o.Node(hb)
		}
	}
}

func (o *Observer) get(ctx context.Context, url string, into any) error {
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
		return fmt.Errorf("%s answered %s", url, res.Status)
	}
	return json.NewDecoder(res.Body).Decode(into)
}

// Cluster checks a monitor's status against earlier ones. It ignores a status without a leader, because a monitor that
// has just started may report stale state.
func (o *Observer) Cluster(c wire.Cluster) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if c.Leader == "" {
		return
	}
	o.observations++
	if o.cluster != "" && c.Cluster != "" && c.Cluster != o.cluster {
		o.violate("the registry was of cluster %s and is of cluster %s", o.cluster, c.Cluster)
	}
	if c.Cluster != "" {
		o.cluster = c.Cluster
	}
	for _, g := range c.Maps {
		before := o.allMaps[g.Map]
		if g.Epoch < before.epoch || g.Version < before.version {
			o.violate("the registry went back from epoch %d, version %d to epoch %d, version %d",
				before.epoch, before.version, g.Epoch, g.Version)
		}
		o.allMaps[g.Map] = mapVersion{max(g.Epoch, before.epoch), max(g.Version, before.version)}
	}
}

// Node checks a node's heartbeat against earlier observations.
func (o *Observer) Node(hb wire.Heartbeat) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.observations++
	for _, g := range hb.Maps {
		o.replica(hb, g)
		o.commit(hb, g)
		o.leadership(hb, g)
	}
}

func (o *Observer) replica(hb wire.Heartbeat, g protocol.MapReport) {
	id := replica{hb.UUID, g.Map}
	before := o.replicas[id]
	if hb.Incarnation.Count < before.incarnations {
		return // delayed report from an earlier incarnation
	}
	if g.Epoch < before.epoch {
		o.violate("%s had accepted epoch %d but reports epoch %d in incarnation %s", hb.Name, before.epoch, g.Epoch, hb.Incarnation)
	}
	o.replicas[id] = seen{max(g.Epoch, before.epoch), hb.Incarnation.Count}
}

func (o *Observer) commit(hb wire.Heartbeat, g protocol.MapReport) {
	id := incarnation{protocol.ReplicaIncarnation{UUID: hb.UUID, Incarnation: hb.Incarnation}, g.Map}
	before := o.incarnations[id]
	if o.spares && !g.Serving && g.Version != before.version {
		before.seq = 0 // This may be a new replica.
	}
	if g.Commit.Seq < before.seq {
		o.violate("the commit seq of %s went back from %d to %d in incarnation %s", hb.Name, before.seq, g.Commit.Seq, hb.Incarnation)
	}
	o.incarnations[id] = committed{max(before.seq, g.Commit.Seq), g.Version}
}

func (o *Observer) leadership(hb wire.Heartbeat, g protocol.MapReport) {
	if !g.Serving {
		return
	}
	id, me := leadership{g.Epoch, g.Map}, protocol.ReplicaIncarnation{UUID: hb.UUID, Incarnation: hb.Incarnation}
	if other, known := o.serving[id]; known && other != me {
		o.violate("epoch %d was served by incarnation %s of %s and by incarnation %s of %s", g.Epoch, other.Incarnation, other.UUID, me.Incarnation, me.UUID)
	}
	o.serving[id] = me
}

func (o *Observer) violate(format string, args ...any) {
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
