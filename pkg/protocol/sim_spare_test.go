package protocol_test

import (
	"slices"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// removeNode removes a node. When its data is no longer needed, its machine gets an
// empty directory and joins again.
func (w *world) removeNode() {
	n := w.anyNode()
	w.monitor.event(func() {
		e := w.reg.Nodes[n.name]
		if err := w.monitor.core.MayRemove(n.name, w.now); err != nil {
			w.tell("monitor does not remove %s: %s", n.name, err)
			return
		}
		if _, ok := w.apply(registry.Command{Remove: &registry.Remove{Node: n.name}}); ok {
			w.tell("%s is removed", n.name)
			old := e.UUID
			w.every(100*time.Millisecond, func() bool {
				if !w.setUpAnew(n, old) {
					return true
				}
				e := w.reg.Nodes[n.name] // a copy of the directory may have taken its place
				old = e.UUID
				return e.Removed
			})
		}
	})
}

// setUpAnew gives a removed node an empty directory, once the old one is no longer
// needed. It returns true when it has finished.
func (w *world) setUpAnew(n *node, old protocol.UUID) bool {
	rec := w.reg.Maps[0]
	switch {
	case n.dir == nil:
		return true
	case slices.Contains(w.reg.Removed, n.dir.uuid):
	case n.dir.uuid != old:
		return w.reg.Nodes[n.name].UUID == n.dir.uuid // or it may be an earlier directory that was put back
	case rec.IsMember(old) || rec.IsInSync(old) || rec.Primary.UUID == old:
		return false
	}
	w.tell("%s gets an empty directory", n.name)
	w.stop(n, w.away())
	n.dir.lost, n.dir = true, nil
	return true
}

// replaced checks that spares replace one member at a time, and never the last copy
// that counts.
func (c *checker) replaced(w *world, before, now protocol.MapConfig) {
	c.replacements++
	gone, come := without(before.Members, now.Members), without(now.Members, before.Members)
	if len(gone) > 1 || len(come) > 1 || len(now.Members) > w.reg.Settings.WantCopies+1 {
		c.fail(w, "the members go from %v to %v, and %d copies are wanted", before.Members, now.Members, w.reg.Settings.WantCopies)
	}
	staying := slices.DeleteFunc(slices.Clone(before.InSync), func(u protocol.UUID) bool { return slices.Contains(gone, u) })
	if len(staying) == 0 && (!slices.Contains(gone, before.Primary.UUID) || len(now.Members) == 0) {
		c.fail(w, "%v leave, and no other replica of %v has every record", gone, before.InSync)
	}
}

func without(us, others []protocol.UUID) []protocol.UUID {
	return slices.DeleteFunc(slices.Clone(us), func(u protocol.UUID) bool { return slices.Contains(others, u) })
}
