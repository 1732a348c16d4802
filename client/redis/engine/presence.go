package engine

import (
	"context"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/presence"
)

// Presence returns the recorder of this proxy's subscribers and named clients. The engine closes it.
func (e *Engine) Presence() *presence.Recorder { return e.recorder }

// Peers returns the current records of the other proxies.
func (c *Conn) Peers(ctx context.Context) (*presence.Peers, error) {
	read := func(ops ...kv.Op) (*kv.TxnResult, error) { return c.read(ctx, ops...) }
	res, err := read(presence.ListHeaders())
	if err != nil {
		return nil, err
	}
	return c.engine.peers.Load(res.Op(0).Entries, read)
}
