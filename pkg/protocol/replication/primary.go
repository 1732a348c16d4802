package replication

import (
	"fmt"
	"slices"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// Primary is the role of a primary in one epoch. It decides which records are committed, and which
// standbys count.
//
// It is nil in every other role. Messages of standbys can arrive after the role has ended, so a nil
// Primary ignores or refuses them, and has an empty view. Only InView, JoinRound and NextConfirm must
// not be called on nil.
type Primary struct {
	*state

	epoch   protocol.Epoch
	start   protocol.Seq // the seq of the epoch-start
	serving bool
	peers   map[protocol.UUID]*peer
	request changeRequest
	appends appendTimes
	// awake is when the process last resumed after a suspension. No wait counts from
	// before it.
	awake time.Time
	// usedAt is when a read or write last began.
	usedAt  time.Time
	mayRest bool
	// confirm is the number of the newest confirm round in this epoch.
	confirm   uint64
	confirmAt time.Time
	rounds    rounds
	seal      seal
}

func (r *Replica) beginPrimary(now time.Time) {
	r.phase = phasePrimary
	r.deposed = false
	r.primary = &Primary{
		state: &r.state, epoch: r.record.Epoch, start: r.last.Seq + 1,
		peers: map[protocol.UUID]*peer{}, awake: now, usedAt: now,
	}
	for _, u := range r.record.InSync {
		if u != r.me.UUID {
			r.primary.peer(u).inSyncSince = now
		}
	}
	r.emit(Effect{Kind: EffectBeginPrimary, Epoch: r.primary.epoch})
	r.primary.decide(now)
}

// InView reports whether a replica is in the view: in the newest configuration's
// in-sync set, or being added to it.
func (g *Primary) InView(u protocol.UUID) bool {
	if g.record.IsInSync(u) {
		return true
	}
	if p := g.peers[u]; p != nil && p.entering {
		return true
	}
	return g.pendingAdd(u)
}

// View returns the replicas that must have a record on disk before it is acknowledged.
// It is nil if this is not the primary.
func (g *Primary) View() []protocol.UUID {
	if g == nil {
		return nil
	}
	view := slices.Clone(g.record.InSync)
	for _, u := range g.peerIDs(make([]protocol.UUID, 0, usualPeers)) {
		if g.InView(u) && !slices.Contains(view, u) {
			view = append(view, u)
		}
	}
	return view
}

// Copies returns the size of the view, 0 if this is not the primary.
func (g *Primary) Copies() int {
	if g == nil {
		return 0
	}
	n := len(g.record.InSync)
	for u := range g.peers {
		if !g.record.IsInSync(u) && g.InView(u) {
			n++
		}
	}
	return n
}

func (g *Primary) appended(now time.Time) {
	assert(g.last.Epoch == g.epoch, "appended %s as the primary of epoch %d", g.last, g.epoch)
	g.appends.add(g.last.Seq, now)
}

// Ack is an acknowledgement of a standby.
type Ack struct {
	Seq    protocol.Seq // it has everything up to here on disk
	Bytes  int64        // of journal since the acknowledgement before
	Behind int64        // bytes of journal that are not acknowledged
}

// Acked handles an acknowledgement. It counts only on the connection of the last handshake in
// this epoch.
func (g *Primary) Acked(conn ConnID, epoch protocol.Epoch, ack Ack, now time.Time) {
	if g == nil || epoch != g.epoch {
		return
	}
	p := g.byConn(conn)
	if p == nil {
		return
	}
	assert(ack.Seq <= g.last.Seq, "standby %s acknowledged %d beyond the end %s", p.uuid, ack.Seq, g.last)
	p.countSlow(g, now)
	awaited, since := p.awaited(g, now), now.Sub(p.slow.acked)
	if float64(ack.Bytes) >= g.cfg.FastRate*min(awaited, since).Seconds() {
		p.slow.forgive(min(awaited-g.cfg.SlowAfter, since)) // a bulk load keeps any disk busy
	}
	p.slow.acked = now
	p.durable, p.behind = max(p.durable, ack.Seq), ack.Behind
	g.advance(now)
	if !g.record.IsInSync(p.uuid) {
		g.decide(now)
	}
}

// advance raises the commit seq to the lowest durable seq in the view.
func (g *Primary) advance(now time.Time) {
	low := g.durable
	for u, p := range g.peers {
		if g.InView(u) {
			low = min(low, p.durable)
		}
	}
	for _, u := range g.record.InSync {
		if u != g.me.UUID && g.peers[u] == nil {
			return // in the set, but has not connected in this epoch
		}
	}
	g.commit = max(g.commit, low)
	if !g.serving && g.commit >= g.start {
		g.serving = true
		g.emit(Effect{Kind: EffectServe, Epoch: g.epoch})
		g.decide(now)
	}
	g.checkSealed()
}

// Hello answers a standby's handshake at the primary. If it is accepted, the connection
// replaces any earlier one of the same replica.
func (g *Primary) Hello(conn ConnID, h Hello, now time.Time) HelloAnswer {
	switch {
	case g == nil || h.Epoch > g.accepted:
		return HelloAnswer{Refused: problem.NotPrimary}
	case h.Epoch < g.epoch:
		return HelloAnswer{Refused: problem.StaleVersion}
	case h.UUID == g.me.UUID:
		return HelloAnswer{Refused: problem.DuplicateNode}
	case !g.record.WantsCopy(h.UUID):
		return HelloAnswer{Refused: problem.NotPrimary}
	}
	address, refusal := g.locate(h)
	if refusal != nil {
		return *refusal
	}
	p := g.peer(h.UUID)
	if conn <= p.newestConn {
		return HelloAnswer{Refused: problem.StaleVersion, Why: "a newer connection of this standby has begun"}
	}
	p.newestConn = conn
	if p.conn != 0 {
		p.disconnect(g, now)
	}
	part := CommonEnd(g.boundaries, g.last.Seq, h.Boundaries, h.Last)
	p.conn, p.durable, p.everConnected, p.trouble = conn, 0, true, ""
	p.boot, p.address = h.Boot, address
	_, counts := g.inSyncAddress(h.UUID)
	p.hasLess = counts && part < g.commit
	p.behind = g.cfg.EnterBytes + 1
	p.confirmed, p.confirmAwait, p.confirmSince = 0, 0, time.Time{}
	if g.confirm > 0 { // the present round is sent again on this connection
		p.confirmAwait, p.confirmSince = g.confirm, now
	}
	g.advance(now) // without its old connection it may have left the view
	if p.hasLess {
		g.decide(now)
	}
	return HelloAnswer{Epoch: g.epoch, Part: part}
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

// Trouble handles a standby's report that it cannot store records, and why.
func (g *Primary) Trouble(conn ConnID, epoch protocol.Epoch, text string, now time.Time) {
	if g == nil || epoch != g.epoch {
		return
	}
	if p := g.byConn(conn); p != nil {
		p.trouble, p.entering = text, false
		g.advance(now)
		g.decide(now)
	}
}

// PeerGone handles the end of a standby's connection.
func (g *Primary) PeerGone(conn ConnID, now time.Time) {
	if g == nil {
		return
	}
	if p := g.byConn(conn); p != nil {
		p.disconnect(g, now)
		g.advance(now)
		g.decide(now)
	}
}

// disconnect drops a connection. What was acknowledged on it still counts until the next
// handshake, because the records are on that disk. A standby that was entering leaves
// the view: its addition was not requested yet.
func (p *peer) disconnect(g *Primary, now time.Time) {
	g.emit(Effect{Kind: EffectDropPeer, Conn: p.conn, Peer: p.uuid})
	p.conn, p.closedAt = 0, now
	p.entering = false
	p.confirmSince = time.Time{}
}

// rounds holds the confirm rounds of a primary. One runs at a time.
type rounds struct {
	inFlight   uint64 // number of the present round, 0: none
	nextWanted bool   // a read waits for the next round
}

// JoinRound returns the number of the first confirm round that begins after this call.
// A read that arrived before the call can be answered when Confirms reaches that
// number. Reads that arrive during a round share the next one.
func (g *Primary) JoinRound(now time.Time) uint64 {
	if g.rounds.inFlight == 0 {
		g.rounds.inFlight = g.NextConfirm(now)
		return g.rounds.inFlight
	}
	g.rounds.nextWanted = true
	return g.confirm + 1
}

// EndRound ends the present round if the whole view has answered it, and begins the
// next one if a read waits for it. It returns the result of Confirms.
func (g *Primary) EndRound(now time.Time) uint64 {
	if g == nil {
		return 0
	}
	done := g.Confirms()
	if g.rounds.inFlight != 0 && done >= g.rounds.inFlight {
		g.rounds.inFlight = 0
		if g.rounds.nextWanted {
			g.rounds = rounds{inFlight: g.NextConfirm(now)}
			if len(g.View()) == 1 {
				return g.EndRound(now)
			}
		}
	}
	return done
}

// NextConfirm begins a confirm round and returns its number. Numbers rise during the
// whole epoch.
func (g *Primary) NextConfirm(now time.Time) uint64 {
	g.confirm++
	g.confirmAt = now
	for _, p := range g.peers {
		if p.conn != 0 && p.confirmSince.IsZero() {
			p.confirmAwait, p.confirmSince = g.confirm, now
		}
	}
	return g.confirm
}

// Confirmed handles a standby's answer to a confirm.
func (g *Primary) Confirmed(conn ConnID, epoch protocol.Epoch, number uint64, now time.Time) {
	if g == nil || epoch != g.epoch {
		return
	}
	if p := g.byConn(conn); p != nil {
		p.countSlow(g, now)
		p.confirmed = max(p.confirmed, number)
		switch {
		case p.confirmed >= g.confirm:
			p.confirmSince = time.Time{}
		case p.confirmed >= p.confirmAwait:
			p.confirmAwait, p.confirmSince = g.confirm, g.confirmAt
		}
	}
}

// Confirms returns the newest confirm round that every standby in the view has
// answered. If the view has only the primary, it is the newest round. Reads that
// arrived before that round began can be answered: each replica that could have been
// promoted still followed this epoch.
func (g *Primary) Confirms() uint64 {
	if g == nil {
		return 0
	}
	low := g.confirm
	for u, p := range g.peers {
		if g.InView(u) {
			low = min(low, p.confirmed)
		}
	}
	for _, u := range g.record.InSync {
		if u != g.me.UUID && g.peers[u] == nil {
			return 0 // in the set, but has not connected in this epoch
		}
	}
	return low
}

// ConfirmNumber returns the number of the newest confirm round. It is 0 before the
// first one, and if this is not the primary.
func (g *Primary) ConfirmNumber() uint64 {
	if g == nil {
		return 0
	}
	return g.confirm
}

// Alone reports whether this is a serving primary with no standby in its view. Then no
// other replica can be promoted, and reads need no confirm round.
func (g *Primary) Alone() bool { return g != nil && g.serving && g.Copies() == 1 }

// ConfirmDue reports whether a confirm round is due although no read needs one. The
// last round must be answered, and ConfirmEvery ago, or longer if this primary rests.
func (g *Primary) ConfirmDue(now time.Time) bool {
	if g == nil {
		return false
	}
	every := g.cfg.ConfirmEvery
	if g.isResting(now) {
		every = restFor - g.cfg.ConfirmEvery
	}
	if now.Sub(g.confirmAt) < every {
		return false
	}
	for u, p := range g.peers {
		// A standby that does not answer must not delay the rounds forever: the others
		// need them to show that they are up.
		if g.InView(u) && p.conn != 0 && !p.confirmSince.IsZero() && now.Sub(g.confirmAt) < 5*g.cfg.ConfirmEvery {
			return false
		}
	}
	return true
}

// isAnswered reports whether every standby has answered the last confirm.
func (g *Primary) isAnswered() bool {
	for _, p := range g.peers {
		if !p.confirmSince.IsZero() {
			return false
		}
	}
	return true
}

// A primary sends a confirm ten times a second, so that its standbys see that its node is
// up, and it sees that they are. With many maps that would be most of what idle nodes do. So
// it is enough that one map does it for each standby. The others rest while nobody reads or
// writes: they send one confirm each restFor. A read or write ends the rest at once, so it
// never waits longer for a dead standby than otherwise.
const (
	restAfter = 5 * time.Second
	restFor   = time.Second
)

// SetRest sets whether a primary may rest: another map shows every standby that this node
// is up.
func (g *Primary) SetRest(may bool) {
	if g != nil {
		g.mayRest = may
	}
}

// Rouse ends the rest before a read or write. If it returns true, [Replica.NextTick] has
// changed.
func (g *Primary) Rouse(now time.Time) bool {
	if g == nil {
		return false
	}
	rested := g.isResting(now)
	g.usedAt = now
	return rested
}

func (g *Primary) isResting(now time.Time) bool {
	return g.mayRest && now.Sub(g.usedAt) >= restAfter
}

// tick handles the waits that have become too long.
func (g *Primary) tick(now time.Time) {
	low := g.durable
	for u, p := range g.peers {
		p.countSlow(g, now)
		if g.InView(u) {
			low = min(low, p.durable)
		}
	}
	g.appends.forget(low)
	g.sealTick(now)
	g.decide(now)
}

// isWaiting reports whether a primary waits for something that may soon time out.
func (g *Primary) isWaiting() bool {
	if !g.serving || g.Sealed() || g.request.version == g.record.Version {
		return true
	}
	for u, p := range g.peers {
		inSync := g.record.IsInSync(u)
		switch {
		case inSync && (p.conn == 0 || p.trouble != "" || p.awaited(g, g.lastTick) >= g.cfg.SlowAfter):
			return true
		case !inSync && (p.entering || p.conn != 0 && g.record.MayAdd(u)):
			return true
		}
	}
	return false
}

// PeerView is a standby as the primary sees it, for the APIs.
type PeerView struct {
	UUID      protocol.UUID
	Connected bool
	InView    bool
	Durable   protocol.Seq
	Behind    time.Duration // age of the oldest record that it has not acknowledged
}

// Peers returns what the primary knows about each standby. It is nil if this is not the
// primary.
func (g *Primary) Peers(now time.Time) []PeerView {
	if g == nil {
		return nil
	}
	out := make([]PeerView, 0, len(g.peers))
	for _, u := range g.peerIDs(make([]protocol.UUID, 0, usualPeers)) {
		p := g.peers[u]
		if !g.record.WantsCopy(u) && !g.InView(u) {
			continue
		}
		v := PeerView{UUID: u, Connected: p.conn != 0, InView: g.InView(u), Durable: p.durable}
		if at, ok := g.appends.oldestAfter(p.durable); ok {
			v.Behind = now.Sub(at)
		}
		out = append(out, v)
	}
	return out
}

func (g *Primary) peer(u protocol.UUID) *peer {
	p := g.peers[u]
	if p == nil {
		p = &peer{uuid: u}
		g.peers[u] = p
	}
	return p
}

func (g *Primary) byConn(c ConnID) *peer {
	for _, p := range g.peers {
		if p.conn == c && c != 0 {
			return p
		}
	}
	return nil
}

// usualPeers is the room for the peers of a usual map. A constant capacity keeps a slice on the stack.
const usualPeers = 8

// peerIDs appends the ids of all peers to an empty slice, in order. Each tick and each report of each map
// needs them, so it allocates nothing if they fit.
func (g *Primary) peerIDs(ids []protocol.UUID) []protocol.UUID {
	for u := range g.peers {
		ids = append(ids, u)
	}
	slices.Sort(ids)
	return ids
}
