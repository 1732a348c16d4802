package replication

import (
	"fmt"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// Registered sets the address of each replica's registered boot. The caller must not
// change the map afterwards.
func (r *Replica) Registered(places map[protocol.UUID]protocol.Place) { r.places = places }

// Committed returns the position of the newest record that is known to be committed.
func (r *Replica) Committed() protocol.Position {
	return protocol.Position{Epoch: EpochAt(r.boundaries, r.commit), Seq: r.commit}
}

// locate returns the address of the process that sent h, or refuses it.
//
// A replica in the view is the data directory at one address. A process at another
// address runs on a copy, and its acknowledgements say nothing about the directory that
// may be promoted. So in the view only a process at that address is accepted. Either
// the registry names its boot there, or the address itself has answered with this boot.
// Thanks to the second case a standby can restart without a monitor.
//
// Outside the view, only the registered boot is accepted.
func (g *Primary) locate(h Hello) (address string, err *HelloAnswer) {
	place := g.places[h.UUID]
	named := place.Boot == h.Boot
	home, counts := g.inSyncAddress(h.UUID)
	switch {
	case named && (!counts || place.Address == home):
		return place.Address, nil
	case counts && h.Found != "" && h.Found == home:
		return home, nil
	case named:
		return "", &HelloAnswer{Refused: problem.DuplicateNode, Why: fmt.Sprintf("this process runs at %s, and the copy of its data directory at %s is in sync", place.Address, home)}
	case counts:
		return "", &HelloAnswer{Refused: problem.DuplicateNode, Ask: home, Why: fmt.Sprintf("the copy of this data directory that is in sync is at %s, where this process does not answer", home)}
	}
	return "", &HelloAnswer{Refused: problem.DuplicateNode, Why: fmt.Sprintf("this process is not registered: boot %s is", place.Boot)}
}

// inSyncAddress returns the address of a replica in the view. ok is false if the
// replica is not in the view.
func (g *Primary) inSyncAddress(u protocol.UUID) (address string, ok bool) {
	if g.record.IsInSync(u) {
		return g.record.Addresses[u], true
	}
	if g.pendingAdd(u) {
		return g.request.added[u], true
	}
	return "", false
}
