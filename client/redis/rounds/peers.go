package rounds

import (
	"slices"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/presence"
)

// Peers implements [executor.Source]. The records are as of the round's snapshot or later.
func (x *execution) Peers() *presence.Peers {
	s := &x.round.snapshot
	if s.peers != nil {
		return s.peers
	}

	read := func(ops ...kv.Op) (*kv.TxnResult, error) { return s.read(nil, ops...) }
	var err error
	s.peers, err = s.env.Peers.Load(s.peerHeaders, read)
	if err != nil { // After an outage, the round runs again. No other error may keep a message from being published.
		s.peers = new(presence.Peers)
	}
	return s.peers
}

// mayUsePeers reports whether one of the chosen programs may call [executor.Call.Peers].
func (b *batch) mayUsePeers() bool {
	return slices.ContainsFunc(b.programs[:b.chosen], func(p *Program) bool {
		return slices.ContainsFunc(p.Calls, func(c executor.Call) bool { return c.Command.UsesPeers || c.Command.IsScript })
	})
}
