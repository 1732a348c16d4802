package protocol_test

import (
	"fmt"
	"math/rand/v2"
	"time"

	"understudy.example/pkg/protocol/failover"
	"understudy.example/pkg/protocol/registry"
)

// registryLoss plans the loss of all monitors' disks, in one of four simulated
// clusters. It has its own random numbers, so that all other events of a seed stay the
// same.
type registryLoss struct {
	rng     *rand.Rand
	lives   int    // registries that were lost so far
	cluster string // the nodes' cluster until the adoption; empty: no loss
	adopted bool
	old     bool // the monitors had an old copy, not an empty disk
}

// planRegistryLoss decides whether and when the registry is lost.
func (w *world) planRegistryLoss() {
	w.loss.rng = rand.New(rand.NewPCG(w.seed, 2))
	if w.loss.rng.IntN(4) == 0 {
		w.after(1500*time.Millisecond+time.Duration(w.loss.rng.Int64N(int64(simTrouble))), w.loseRegistry)
		return
	}
	w.planOldRegistry()
}

// unadopted reports whether the registry is new and the nodes still belong to the lost
// one.
func (w *world) unadopted() bool { return w.loss.cluster != "" && !w.loss.adopted }

// loseRegistry restarts all monitors with empty disks. It waits until every node is
// registered, because an empty node could join the new cluster.
func (w *world) loseRegistry() {
	if w.calm {
		return
	}
	if !w.taken() {
		w.after(100*time.Millisecond, w.loseRegistry)
		return
	}
	settings, cluster := w.reg.Settings, w.reg.Cluster
	w.tell("every monitor loses its disk")
	w.loss.cluster = cluster
	empty, _ := registry.Registry{}.Apply(registry.Command{Found: &registry.Found{
		Cluster: fmt.Sprintf("%s-%d", cluster, w.loss.lives+1), Settings: settings,
	}})
	w.renewMonitors(empty)
}

// renewMonitors restarts all monitors with another registry, and orders an adoption until
// one is accepted.
func (w *world) renewMonitors(reg registry.Registry) {
	w.loss.lives++
	w.reg = reg
	for i, m := range w.monitors {
		m.dead = true
		w.startMonitor(i)
	}
	w.monitor = w.monitors[0]
	w.every(100*time.Millisecond, func() bool {
		w.adopt()
		return w.unadopted()
	})
}

func (w *world) taken() bool {
	for _, e := range w.reg.Nodes {
		if e.Removed {
			return false // its machine may get an empty directory, and only the registry distinguishes that from a needed copy
		}
	}
	if w.reg.Maps[0].Epoch == 0 {
		return false
	}
	for _, s := range w.strays {
		if s.dir.cluster != w.reg.Cluster {
			return false // a copy from before the node joined a cluster would join the new one
		}
		if w.reg.Maps[0].IsInSync(s.dir.uuid) {
			return false // only the registry knows which of two copies counts
		}
	}
	for _, n := range w.nodes {
		if n.dir == nil || n.dir.cluster != w.reg.Cluster || n.process == nil || n.process.dead {
			return false
		}
		if n.dir.older && w.reg.Maps[0].IsInSync(n.dir.uuid) {
			return false // only the registry knows that it had more records
		}
	}
	return true
}

// adopt orders an adoption of a random node, without force. It is refused as long as
// writes may be lost.
func (w *world) adopt() {
	name := w.nodes[w.loss.rng.IntN(len(w.nodes))].name
	w.monitor.event(func() {
		if !w.monitor.well() || !w.unadopted() {
			return
		}
		c, err := w.monitor.core.Adoption(failover.AdoptOrder{Node: name, Reason: "disks lost", By: "somebody"}, w.now)
		if err != nil {
			w.tell("%s is not adopted: %s", name, err)
			return
		}
		if _, ok := w.apply(registry.Command{Adopt: c}); ok {
			w.loss.adopted = true
			w.check.adoptions++
			w.tell("%s is adopted", name)
		}
	})
}
