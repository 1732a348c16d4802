// Package observer polls a cluster from outside, and records violations of its invariants. An epoch has only one
// primary, and these numbers never decrease: the registry's epochs and versions, the epoch that a node has
// accepted, and a node's commit seq within one boot.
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

// Witness remembers what it has seen. Its methods may be called concurrently.
type Witness struct {
	http *http.Client

	mu         sync.Mutex // guards the fields below
	cluster    string
	allMaps    map[protocol.MapID]mapID
	replicas   map[replica]seen
	boots      map[boot]committed
	serving    map[leadership]protocol.ReplicaBoot
	violations []string
	looks      int
	spares     bool // see ExpectSpares
}

type mapID struct {
	epoch   protocol.Epoch
	version protocol.Version
}

type replica struct {
	uuid  protocol.UUID
	mapID protocol.MapID
}

type seen struct {
	epoch protocol.Epoch
	boots uint64
}

type boot struct {
	protocol.ReplicaBoot
	mapID protocol.MapID
}

// committed is a commit seq, and the version of the map's configuration in the last report.
type committed struct {
	seq     protocol.Seq
	version protocol.Version
}

type leadership struct {
	epoch protocol.Epoch
	mapID protocol.MapID
}

// New returns a witness that has seen nothing. dial connects to the processes.
func New(dial func(ctx context.Context, network, address string) (net.Conn, error)) *Witness {
	return &Witness{
		http: &http.Client{
			Timeout:   500 * time.Millisecond,
			Transport: &http.Transport{DialContext: dial, DisableKeepAlives: true},
		},
		allMaps: map[protocol.MapID]mapID{}, replicas: map[replica]seen{},
		boots: map[boot]committed{}, serving: map[leadership]protocol.ReplicaBoot{},
	}
}

// ExpectSpares is for a cluster in which nodes become spares and then members again. Such a node deletes its copy
// and fills a new one, so its commit seq begins anew within one boot. The witness may miss the time without a copy.
// It therefore accepts a lower commit seq from a node that does not serve, if its configuration has changed.
func (w *Witness) ExpectSpares() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.spares = true
}

// Watch calls [Witness.Poll] at an interval until ctx ends. The monitor and the nodes are given by URL. A process
// that does not answer is skipped.
func (w *Witness) Watch(ctx context.Context, every time.Duration, monitor string, nodes []string) {
	ticker := time.NewTicker(every)
	defer ticker.Stop()
	for {
		w.Poll(ctx, monitor, nodes)
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		}
	}
}

// Poll requests the state of the monitor and of each node once, and checks the answers.
func (w *Witness) Poll(ctx context.Context, monitor string, nodes []string) {
	var c wire.Cluster
	if w.get(ctx, monitor+"/v1/cluster", &c) == nil {
		w.Cluster(c)
	}
	for _, n := range nodes {
		var hb wire.Heartbeat
		if w.get(ctx, n+wire.PathProbe, &hb) == nil {
			w.Node(hb)
		}
	}
}

func (w *Witness) get(ctx context.Context, url string, into any) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return err
	}
	res, err := w.http.Do(req)
	if err != nil {
		return err
	}
	defer res.Body.Close()
	if res.StatusCode != http.StatusOK {
		return fmt.Errorf("%s answered %s", url, res.Status)
	}
	return json.NewDecoder(res.Body).Decode(into)
}

// Cluster checks a monitor's status against earlier ones. It ignores a monitor that does not lead, because one that
// has just started may show an older state.
func (w *Witness) Cluster(c wire.Cluster) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if c.Leader == "" {
		return
	}
	w.looks++
	if w.cluster != "" && c.Cluster != "" && c.Cluster != w.cluster {
		w.violate("the registry was of cluster %s and is of cluster %s", w.cluster, c.Cluster)
	}
	if c.Cluster != "" {
		w.cluster = c.Cluster
	}
	for _, g := range c.Maps {
		before := w.allMaps[g.Map]
		if g.Epoch < before.epoch || g.Version < before.version {
			w.violate("the registry went back from epoch %d, version %d to epoch %d, version %d",
				before.epoch, before.version, g.Epoch, g.Version)
		}
		w.allMaps[g.Map] = mapID{max(g.Epoch, before.epoch), max(g.Version, before.version)}
	}
}

// Node checks a node's heartbeat against earlier observations.
func (w *Witness) Node(hb wire.Heartbeat) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.looks++
	for _, g := range hb.Maps {
		w.replica(hb, g)
		w.commit(hb, g)
		w.leadership(hb, g)
	}
}

func (w *Witness) replica(hb wire.Heartbeat, g protocol.MapReport) {
	id := replica{hb.UUID, g.Map}
	before := w.replicas[id]
	if hb.Boot.Count < before.boots {
		return // a late word of an earlier boot
	}
	if g.Epoch < before.epoch {
		w.violate("%s had accepted epoch %d and says epoch %d in boot %s", hb.Name, before.epoch, g.Epoch, hb.Boot)
	}
	w.replicas[id] = seen{max(g.Epoch, before.epoch), hb.Boot.Count}
}

func (w *Witness) commit(hb wire.Heartbeat, g protocol.MapReport) {
	id := boot{protocol.ReplicaBoot{UUID: hb.UUID, Boot: hb.Boot}, g.Map}
	before := w.boots[id]
	if w.spares && !g.Serving && g.Version != before.version {
		before.seq = 0 // This may be a new copy.
	}
	if g.Commit.Seq < before.seq {
		w.violate("the commit seq of %s went back from %d to %d in boot %s", hb.Name, before.seq, g.Commit.Seq, hb.Boot)
	}
	w.boots[id] = committed{max(before.seq, g.Commit.Seq), g.Version}
}

func (w *Witness) leadership(hb wire.Heartbeat, g protocol.MapReport) {
	if !g.Serving {
		return
	}
	id, me := leadership{g.Epoch, g.Map}, protocol.ReplicaBoot{UUID: hb.UUID, Boot: hb.Boot}
	if other, known := w.serving[id]; known && other != me {
		w.violate("epoch %d was served by boot %s of %s and by boot %s of %s", g.Epoch, other.Boot, other.UUID, me.Boot, me.UUID)
	}
	w.serving[id] = me
}

func (w *Witness) violate(format string, args ...any) {
	w.violations = append(w.violations, fmt.Sprintf(format, args...))
}

// Violations describes each violation that was found so far.
func (w *Witness) Violations() []string {
	w.mu.Lock()
	defer w.mu.Unlock()
	return slices.Clone(w.violations)
}

// Observations returns how many answers were checked.
func (w *Witness) Observations() int {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.looks
}
