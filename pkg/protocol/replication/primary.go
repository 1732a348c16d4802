package replication

import (
	"fmt"
	"slices"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// Primary is the role of a primary in one epoch. It decides when a write may be acknowledged, and when a read
// may be answered. Its other decisions are in insync.go (adding and removing standbys) and seal.go (switchovers).
//
// The problem: the monitors may promote any replica of the registry's in-sync set at any moment, and the primary
// learns of it late or never. The primary does not even know that set for certain. It may have requested an
// addition that the registry has accepted, while the answer is lost or still on its way.
//
// The invariant: as long as the registry has this epoch, the primary's view contains the registry's in-sync set.
// The view is the set of the newest configuration, and every standby that the primary is adding. A standby enters
// the view before its addition is requested. After that request it leaves only when a newer configuration shows
// that it is not in the set. Three rules rest on the invariant:
//   - A record is committed when the whole view has it on disk. So every possible successor has it. A standby whose
//     disk has lost it since is detected when it connects.
//   - Nothing is answered until the epoch-start is committed. Before that, the journal may end in records of
//     earlier epochs, and the primary cannot tell which of them were acknowledged.
//   - A read waits for a confirm round that began after the read arrived, and that the whole view has answered.
//     So every possible successor was still in this epoch after the read arrived, and none had acknowledged a write as
//     primary. A primary that is alone in its view needs no round.
//
// The obvious ways fail. If the primary waited only for the set of its configuration, a standby that was just
// added could be promoted without an acknowledged write. The same happens if the primary stops waiting for a
// silent standby after a timeout. So a timeout only makes it request a removal, and writes wait until a
// configuration confirms that. A read lease in place of the confirm round would return old data on a machine
// whose clock has stopped. See DESIGN.md, sections 4, 5 and 10.
//
// Primary has no lock and no goroutine, and does no I/O. It shares its state with its [Replica], so the caller
// must serialize all calls of both. In a node, the one mutex of appnode/internal/replica does that. What the
// caller must do is queued as effects: see [Replica.Effects].
//
// [Replica.Primary] is nil in every other role. Messages of standbys can arrive after the role has ended, so a nil
// Primary ignores or refuses them, and has an empty view. Only [Primary.InMaximalSet], [Primary.JoinRound] and
// [Primary.BeginRound] must not be called on nil.
type Primary struct {
	*state

	epoch      protocol.Epoch
	epochStart protocol.Seq // the seq of this epoch's first record
	serving    bool         // the epoch-start is committed
	peers      map[protocol.UUID]*peer
	request    changeRequest
	appends    appendTimes
	quiesce    quiesce

	// resumedAt is when the role began, or when the process last resumed after a suspension. Answers may
	// have waited unread until then, so no wait for a standby counts from an earlier time.
	resumedAt time.Time

	// latestRound is the number of the confirm round that began last, at roundBeganAt.
	latestRound  uint64
	roundBeganAt time.Time
	rounds       rounds

	// activeAt is when a read or write last began. See idleDelay for both fields.
	activeAt time.Time
	mayIdle  bool
}

// beginPrimary enters the role of the primary, in the epoch of the newest configuration.
func (r *Replica) beginPrimary(now time.Time) {
	r.phase = phasePrimary
	r.deposed, r.verified = false, true
	r.primary = &Primary{
		state:      &r.state,
		epoch:      r.config.Epoch,
		epochStart: r.last.Seq + 1,
		peers:      map[protocol.UUID]*peer{},
		resumedAt:  now,
		activeAt:   now,
	}
	for _, u := range r.config.InSync {
		if u != r.me.UUID {
			r.primary.peer(u).inSyncSince = now
		}
	}
	r.emit(Effect{Kind: EffectBeginPrimary, Epoch: r.primary.epoch})
	r.primary.reviewInSync(now)
}

// InMaximalSet reports whether a replica is in the view: in the in-sync set of the newest configuration, or being
// added to it.
func (p *Primary) InMaximalSet(u protocol.UUID) bool {
	if p.config.IsInSync(u) {
		return true
	}
	if standby := p.peers[u]; standby != nil && standby.entering {
		return true
	}
	return p.isAddRequested(u)
}

// MaximalSet returns the replicas that must have a record on disk before it is acknowledged. The primary is one of them.
func (p *Primary) MaximalSet() []protocol.UUID {
	if p == nil {
		return nil
	}
	view := slices.Clone(p.config.InSync)
	for _, u := range p.peerIDs(make([]protocol.UUID, 0, usualPeers)) {
		if p.InMaximalSet(u) && !slices.Contains(view, u) {
			view = append(view, u)
		}
	}
	return view
}

// Replicas returns the size of the view. Unlike [Primary.MaximalSet], it allocates nothing.
func (p *Primary) Replicas() int {
	if p == nil {
		return 0
	}
	n := len(p.config.InSync)
	for u := range p.peers {
		if !p.config.IsInSync(u) && p.InMaximalSet(u) {
			n++
		}
	}
	return n
}

// appended notes when the last record was appended, so that the waits for its acknowledgements can be measured.
func (p *Primary) appended(now time.Time) {
	assert(p.last.Epoch == p.epoch, "appended %s as the primary of epoch %d", p.last, p.epoch)
	p.appends.add(p.last.Seq, now)
}

// synced records the latency of the primary's own disk. The caller must not have raised the durable seq yet.
func (p *Primary) synced(now time.Time) {
	if at, ok := p.appends.oldestAfter(p.durable); ok {
		for _, standby := range p.peers {
			standby.writeDelay.addSync(now.Sub(at), now)
		}
	}
}

// Ack is a standby's acknowledgement of records.
type Ack struct {
	Seq    protocol.Seq // the standby has all records up to this one on disk
	Behind int64        // the bytes of journal that it has not acknowledged yet
}

// Acked handles an acknowledgement, which may raise the commit seq. It counts only on the connection of the
// standby's last handshake in this epoch. On any other, the seq may name a record of another history.
func (p *Primary) Acked(conn ConnID, epoch protocol.Epoch, ack Ack, now time.Time) {
	if p == nil || epoch != p.epoch {
		return
	}
	standby := p.peerOnConn(conn)
	if standby == nil {
		return
	}
	assert(ack.Seq <= p.last.Seq, "standby %s acknowledged %d beyond the end %s", standby.uuid, ack.Seq, p.last)
	inSync := p.config.IsInSync(standby.uuid)
	if at, ok := p.appends.oldestAfter(standby.durable); ok && inSync && ack.Seq > standby.durable {
		standby.writeDelay.addAck(now.Sub(later(at, p.resumedAt)), now)
	}
	standby.durable = max(standby.durable, ack.Seq)
	standby.behindBytes = ack.Behind
	p.advanceCommit(now)
	if !inSync {
		p.reviewInSync(now) // The standby may have caught up.
	}
}

// advanceCommit raises the commit seq to the highest seq that the whole view has on disk. It must run whenever
// a replica has stored more, or a standby has left the view.
func (p *Primary) advanceCommit(now time.Time) {
	lowest := p.durable
	for u, standby := range p.peers {
		if p.InMaximalSet(u) {
			lowest = min(lowest, standby.durable)
		}
	}
	for _, u := range p.config.InSync {
		if u != p.me.UUID && p.peers[u] == nil {
			return // A standby without an entry has acknowledged nothing in this epoch.
		}
	}
	p.commit = max(p.commit, lowest)
	if !p.serving && p.commit >= p.epochStart {
		p.serving = true
		p.emit(Effect{Kind: EffectServe, Epoch: p.epoch})
		p.reviewInSync(now)
	}
	p.reportQuiesced()
}

// Hello answers a standby's handshake. If the primary accepts it, the connection replaces any earlier one of that
// replica, and the standby counts as having no record until it acknowledges on the new connection.
func (p *Primary) Hello(conn ConnID, h Hello, now time.Time) HelloResponse {
	switch {
	case p == nil || h.Epoch > p.accepted:
		return HelloResponse{Rejected: problem.NotPrimary}
	case h.Epoch < p.epoch:
		return HelloResponse{Rejected: problem.StaleVersion}
	case h.UUID == p.me.UUID:
		return HelloResponse{Rejected: problem.DuplicateNode}
	case !p.config.WantsReplica(h.UUID):
		return HelloResponse{Rejected: problem.NotPrimary}
	}
	address, rejection := p.locate(h)
	if rejection != nil {
		return *rejection
	}
	standby := p.peer(h.UUID)
	if conn <= standby.latestConn {
		return HelloResponse{Rejected: problem.StaleVersion, Why: "superseded by a newer connection from this standby"}
	}
	standby.latestConn = conn
	if standby.conn != 0 {
		p.disconnect(standby, now)
	}

	commonEnd := CommonEnd(p.boundaries, p.last.Seq, h.Boundaries, h.Last)
	_, promotable := p.inSyncAddress(h.UUID)
	standby.conn, standby.incarnation, standby.address = conn, h.Incarnation, address
	standby.everConnected = true
	standby.fault = ""
	standby.durable = 0
	standby.behindBytes = p.limits.EnterBytes + 1 // It cannot enter the view before it has acknowledged.
	standby.lostRecords = promotable && commonEnd < p.commit
	standby.ackedRound, standby.awaitedRound, standby.awaitedSince = 0, 0, time.Time{}
	if p.latestRound > 0 { // The caller sends the newest confirm again on this connection.
		standby.awaitedRound, standby.awaitedSince = p.latestRound, now
	}

	p.advanceCommit(now) // An entering standby has left the view with its old connection.
	if standby.lostRecords {
		p.reviewInSync(now)
	}
	return HelloResponse{Epoch: p.epoch, CommonEnd: commonEnd}
}

// locate returns the address of the process that sent h, or the answer that refuses that process.
//
// Copies of a data directory have the same uuid, and only the one at the address in the configuration can be
// promoted. Acknowledgements of another copy say nothing about that one. So if the replica may be in the in-sync
// set, the process must run at that address. Either the registry names its boot there, or the caller has found
// the boot there. The second way lets a standby restart while no monitor is up.
//
// Of any other replica, only the registered boot is accepted. See DESIGN.md, section 7.
func (p *Primary) locate(h Hello) (address string, rejection *HelloResponse) {
	entry := p.registered[h.UUID]
	isRegistered := entry.Incarnation == h.Incarnation
	required, promotable := p.inSyncAddress(h.UUID)
	switch {
	case isRegistered && (!promotable || entry.Address == required):
		return entry.Address, nil
	case promotable && h.VerifiedAddress != "" && h.VerifiedAddress == required:
		return required, nil
	case isRegistered:
		why := fmt.Sprintf("this process runs at %s, but the in-sync replica with its UUID is at %s",
			entry.Address, required)
		return "", &HelloResponse{Rejected: problem.DuplicateNode, Why: why}
	case promotable:
		why := fmt.Sprintf("the in-sync replica with this UUID is at %s, where this process does not respond",
			required)
		return "", &HelloResponse{Rejected: problem.DuplicateNode, AddressToVerify: required, Why: why}
	}
	why := fmt.Sprintf("this process is not registered: the registered incarnation is %s", entry.Incarnation)
	return "", &HelloResponse{Rejected: problem.DuplicateNode, Why: why}
}

// inSyncAddress returns the address at which a replica is in the in-sync set, or for which its addition was
// requested. If neither is so, the monitors cannot promote the replica, and ok is false.
func (p *Primary) inSyncAddress(u protocol.UUID) (address string, ok bool) {
	if p.config.IsInSync(u) {
		return p.config.Addresses[u], true
	}
	if p.isAddRequested(u) {
		return p.request.added[u], true
	}
	return "", false
}

// Fault handles a standby's report that it cannot store records. The text becomes the reason for its removal.
func (p *Primary) Fault(conn ConnID, epoch protocol.Epoch, text string, now time.Time) {
	if p == nil || epoch != p.epoch {
		return
	}
	if standby := p.peerOnConn(conn); standby != nil {
		standby.fault = text
		standby.entering = false
		p.advanceCommit(now)
		p.reviewInSync(now)
	}
}

// PeerGone handles the end of a standby's connection.
func (p *Primary) PeerGone(conn ConnID, now time.Time) {
	if p == nil {
		return
	}
	if standby := p.peerOnConn(conn); standby != nil {
		p.disconnect(standby, now)
		p.advanceCommit(now)
		p.reviewInSync(now)
	}
}

// disconnect drops a standby's connection. What it has acknowledged still counts until its next handshake, because
// the records are on its disk. An entering standby leaves the view, because its addition was not requested yet.
func (p *Primary) disconnect(standby *peer, now time.Time) {
	p.emit(Effect{Kind: EffectDropPeer, Conn: standby.conn, Peer: standby.uuid})
	standby.conn, standby.closedAt = 0, now
	standby.entering = false
	standby.awaitedSince = time.Time{}
}

// rounds tracks the read-index rounds that reads wait for.
//
// A read cannot use a round that is already in flight, so with one round at a time concurrent reads would take two
// round trips. A round for each read would cost a message each. Instead, waiting reads share the next round, which
// starts when no round is in flight or at [Limits.NextRound], whichever comes first. On a fast link the former
// happens first, and rounds do not overlap.
type rounds struct {
	latest     uint64 // the latest round that was started for a read
	inFlight   int    // how many of the rounds started for reads are not confirmed yet
	nextWanted bool   // a read is waiting for a round that has not started

	fastAt time.Time // when such a round last completed within OverlapDelay
}

// JoinRound returns the number of the round that a read must wait for, and starts that round if it is due. Otherwise
// the caller must call [Primary.EndRound] at [Primary.NextRoundAt]. The read can be served when
// [Primary.AckedRound] reaches the number.
//
// A read never joins a round in flight. A standby may have confirmed that round, become the primary and
// acknowledged a write before the read arrived.
func (p *Primary) JoinRound(now time.Time) uint64 {
	next := p.latestRound + 1
	p.rounds.nextWanted = true
	p.startDueRound(now)
	return next
}

// EndRound retires the rounds that all replicas in [Primary.MaximalSet] have confirmed, and starts the next one if it is
// due. It returns the result of [Primary.AckedRound].
func (p *Primary) EndRound(now time.Time) uint64 {
	if p == nil {
		return 0
	}
	responded := p.AckedRound()
	if p.rounds.inFlight > 0 && responded == p.latestRound && now.Sub(p.roundBeganAt) < p.limits.OverlapDelay {
		p.rounds.fastAt = now
	}
	unconfirmed := p.rounds.latest - min(responded, p.rounds.latest)
	p.rounds.inFlight = int(min(uint64(p.rounds.inFlight), unconfirmed))
	if p.startDueRound(now) && p.Replicas() < 2 {
		return p.EndRound(now) // No standby is left whose response would end the new round.
	}
	return responded
}

// NextRoundAt returns when the round that reads are waiting for is due. It returns false if no read is waiting, or
// if a round in flight must end first.
func (p *Primary) NextRoundAt() (time.Time, bool) {
	if p == nil || !p.rounds.nextWanted {
		return time.Time{}, false
	}
	return p.limits.NextRound(p.rounds.inFlight, p.roundBeganAt, p.rounds.fastAt)
}

// startDueRound starts the round that reads are waiting for if it is due, and reports whether it did.
func (p *Primary) startDueRound(now time.Time) bool {
	at, ok := p.NextRoundAt()
	if !ok || now.Before(at) {
		return false
	}
	p.rounds = rounds{latest: p.BeginRound(now), inFlight: p.rounds.inFlight + 1, fastAt: p.rounds.fastAt}
	return true
}

// BeginRound begins a confirm round and returns its number, which the caller must send to the standbys. The
// numbers rise during the whole epoch.
func (p *Primary) BeginRound(now time.Time) uint64 {
	p.latestRound++
	p.roundBeganAt = now
	for _, standby := range p.peers {
		if standby.conn != 0 && standby.awaitedSince.IsZero() && !p.MaySkipRounds(standby.uuid) {
			standby.awaitedRound, standby.awaitedSince = p.latestRound, now
		}
	}
	return p.latestRound
}

// MaySkipRounds reports whether the caller may leave out confirms to the standby u, because no round waits for it. The
// primary does not count such a standby as late. Otherwise it would be late from its first moment in the view.
func (p *Primary) MaySkipRounds(u protocol.UUID) bool {
	return p != nil && p.config.IsPassive(u) && !p.InMaximalSet(u)
}

// Confirmed handles a standby's answer in a confirm round. It also counts for all earlier rounds.
func (p *Primary) Confirmed(conn ConnID, epoch protocol.Epoch, number uint64) {
	if p == nil || epoch != p.epoch {
		return
	}
	if standby := p.peerOnConn(conn); standby != nil {
		standby.ackedRound = max(standby.ackedRound, number)
		switch {
		case standby.ackedRound >= p.latestRound || p.MaySkipRounds(standby.uuid):
			standby.awaitedSince = time.Time{}
		case standby.ackedRound >= standby.awaitedRound:
			standby.awaitedRound, standby.awaitedSince = p.latestRound, p.roundBeganAt
		}
	}
}

// AckedRound returns the newest confirm round that every standby in the view has answered. Without standbys that is
// the newest round. Reads that arrived before it began can be answered: each replica that could have been
// promoted still followed this epoch.
func (p *Primary) AckedRound() uint64 {
	if p == nil {
		return 0
	}
	lowest := p.latestRound
	for u, standby := range p.peers {
		if p.InMaximalSet(u) {
			lowest = min(lowest, standby.ackedRound)
		}
	}
	for _, u := range p.config.InSync {
		if u != p.me.UUID && p.peers[u] == nil {
			return 0 // A standby without an entry has answered nothing in this epoch.
		}
	}
	return lowest
}

// LatestRound returns the number of the confirm round that began last, or 0 if none has.
func (p *Primary) LatestRound() uint64 {
	if p == nil {
		return 0
	}
	return p.latestRound
}

// Alone reports whether the primary serves and has no standby in its view. Then no other replica can be promoted,
// and reads need no confirm round.
func (p *Primary) Alone() bool { return p != nil && p.serving && p.Replicas() == 1 }

// ConfirmDue reports whether the caller should begin a confirm round although no read needs one. These rounds show
// the standbys that the primary is up, and show the primary a dead standby before a write has to wait for it.
func (p *Primary) ConfirmDue(now time.Time) bool {
	if p == nil {
		return false
	}
	interval := p.limits.ConfirmInterval
	if p.isIdle(now) {
		interval = idleInterval - p.limits.ConfirmInterval
	}
	elapsed := now.Sub(p.roundBeganAt)
	if elapsed < interval {
		return false
	}
	// A missing answer delays the next round, but not forever: the other standbys need the rounds too.
	for u, standby := range p.peers {
		isAwaited := p.InMaximalSet(u) && standby.conn != 0 && !standby.awaitedSince.IsZero()
		if isAwaited && elapsed < 5*p.limits.ConfirmInterval {
			return false
		}
	}
	return true
}

// isRoundAcked reports whether every connected standby has answered the newest confirm round.
func (p *Primary) isRoundAcked() bool {
	for _, standby := range p.peers {
		if !standby.awaitedSince.IsZero() {
			return false
		}
	}
	return true
}

// A primary begins about ten confirm rounds a second, even without reads. With many maps that would be most of the
// work of an unused cluster. The rounds of one map are enough to show a standby's node that this node is up. The
// primaries of the other maps become idle after idleDelay without a read or write, and then begin a round a little
// more often than once in each idleInterval. A read or write ends that at once, so it waits no longer for a dead
// standby than otherwise.
const (
	idleDelay    = 5 * time.Second
	idleInterval = time.Second
)

// AllowIdle sets whether the primary may become idle. The caller allows that if the confirms of another map show
// every standby that this node is up.
func (p *Primary) AllowIdle(allowed bool) {
	if p != nil {
		p.mayIdle = allowed
	}
}

// MarkActive notes that a read or write begins, and reports whether the primary was idle. If so, the result of
// [Replica.NextTick] has changed.
func (p *Primary) MarkActive(now time.Time) bool {
	if p == nil {
		return false
	}
	wasIdle := p.isIdle(now)
	p.activeAt = now
	return wasIdle
}

func (p *Primary) isIdle(now time.Time) bool {
	return p.mayIdle && now.Sub(p.activeAt) >= idleDelay
}

// tick handles the waits that have become too long, and forgets the times of records that the whole view has.
func (p *Primary) tick(now time.Time) {
	lowest := p.durable
	for u, standby := range p.peers {
		if p.InMaximalSet(u) {
			lowest = min(lowest, standby.durable)
		}
	}
	p.appends.forget(lowest)
	p.expireQuiesce(now)
	p.reviewInSync(now)
}

// isWaiting reports whether the primary waits for something that may soon time out, and so needs frequent ticks.
func (p *Primary) isWaiting() bool {
	if !p.serving || p.Quiesced() || p.hasRequest() {
		return true
	}
	for u, standby := range p.peers {
		if p.config.IsInSync(u) {
			if standby.conn == 0 || standby.fault != "" || p.waitedFor(standby, p.lastTick) >= p.limits.AckTimeout/2 {
				return true
			}
		} else if standby.entering || (standby.conn != 0 && p.config.MayAdd(u)) {
			return true
		}
	}
	return false
}

// PeerStatus is a standby as the primary sees it, for reports and the APIs.
type PeerStatus struct {
	UUID         protocol.UUID
	Connected    bool
	InMaximalSet bool
	Durable      protocol.Seq  // the highest seq that it has acknowledged
	Behind       time.Duration // the age of the oldest record that it has not acknowledged
	// WriteDelay is how much it adds to the latency of writes. It is 0 unless the standby is persistently slow.
	WriteDelay time.Duration
}

// Peers returns the standbys in the order of their uuids. It leaves out those that the map no longer needs.
func (p *Primary) Peers(now time.Time) []PeerStatus {
	if p == nil {
		return nil
	}
	views := make([]PeerStatus, 0, len(p.peers))
	for _, u := range p.peerIDs(make([]protocol.UUID, 0, usualPeers)) {
		standby := p.peers[u]
		if !p.config.WantsReplica(u) && !p.InMaximalSet(u) {
			continue
		}
		view := PeerStatus{UUID: u, Connected: standby.conn != 0, InMaximalSet: p.InMaximalSet(u), Durable: standby.durable}
		if at, ok := p.appends.oldestAfter(standby.durable); ok {
			view.Behind = now.Sub(at)
		}
		view.WriteDelay = standby.writeDelay.current(now)
		views = append(views, view)
	}
	return views
}

// peer returns the entry of a standby, and creates it if there is none.
func (p *Primary) peer(u protocol.UUID) *peer {
	standby := p.peers[u]
	if standby == nil {
		standby = &peer{uuid: u}
		p.peers[u] = standby
	}
	return standby
}

// peerOnConn returns the standby whose present connection is conn, or nil.
func (p *Primary) peerOnConn(conn ConnID) *peer {
	for _, standby := range p.peers {
		if standby.conn == conn && conn != 0 {
			return standby
		}
	}
	return nil
}

// usualPeers is a capacity that holds the peers of most maps. A constant capacity keeps a slice on the stack.
const usualPeers = 8

// peerIDs appends the uuids of all peers to an empty slice, and sorts them. Each tick and each report of each map
// needs them, so it allocates nothing if they fit.
func (p *Primary) peerIDs(ids []protocol.UUID) []protocol.UUID {
	for u := range p.peers {
		ids = append(ids, u)
	}
	slices.Sort(ids)
	return ids
}
