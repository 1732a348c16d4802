package replication

import (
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
	// usedAt is when a read or write last began. See rest.go.
	usedAt  time.Time
	mayRest bool
	// confirm is the number of the newest confirm round in this epoch.
	confirm   uint64
	confirmAt time.Time
	rounds    rounds
	seal      seal
}

// changeRequest is the primary's outstanding request for another in-sync set. Its
// outcome is known only from a configuration with a higher version. Until one arrives,
// every replica that any request on this version would add may be in the set.
type changeRequest struct {
	version protocol.Version // 0: no request is outstanding
	set     []protocol.UUID
	added   map[protocol.UUID]string // the replicas to add, with their addresses
	at      time.Time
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

// reconfigured handles a newer configuration with the same primary and epoch.
func (g *Primary) reconfigured(before protocol.MapConfig, now time.Time) {
	if g.request.version < g.record.Version {
		g.request = changeRequest{}
	}
	for _, u := range g.record.InSync {
		if u == g.me.UUID {
			continue
		}
		p := g.peer(u)
		p.entering = false
		if p.address != g.record.Addresses[u] && (p.conn != 0 || p.durable > 0) {
			p.disconnect(g, now) // an operator has confirmed that the directory was moved
			p.durable = 0
		}
		if !before.IsInSync(u) {
			p.inSyncSince = now
			g.log(u, "standby is in sync")
		}
	}
	for _, u := range before.InSync {
		if !g.record.IsInSync(u) {
			g.peer(u).keepOut(g, now)
		}
	}
	for u, p := range g.peers {
		p.entering = p.entering && g.record.MayAdd(u)
		p.hasLess = p.hasLess && g.record.IsInSync(u)
	}
	g.reopen("the map's record has changed")
	g.advance(now)
	g.decide(now)
}

func (g *Primary) appended(now time.Time) {
	assert(g.last.Epoch == g.epoch, "appended %s as the primary of epoch %d", g.last, g.epoch)
	g.appends.add(g.last.Seq, now)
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
