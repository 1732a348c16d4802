package protocol

// The topologies of replication.
const (
	// With Star, the primary sends its records to every standby.
	Star = "star"
	// With Chain, the primary sends them only to the first standby in sync, and each of
	// these forwards them to the next.
	Chain = "chain"
)

// Upstream returns the replica from which standby me receives records in a chain. The
// standbys in sync form the chain, in the order of their uuids. The first of them, and
// all other standbys, receive from the primary. This only saves the primary bandwidth:
// acknowledgements and promotions work as with Star.
func (r MapConfig) Upstream(me UUID) UUID {
	inChain := func(u UUID) bool {
		return u != r.Primary.UUID && r.IsInSync(u) && !r.IsLeaving(u)
	}
	up := r.Primary.UUID
	if !inChain(me) {
		return up
	}
	best := UUID("")
	for _, u := range r.InSync {
		if u < me && u > best && inChain(u) {
			best, up = u, u
		}
	}
	return up
}
