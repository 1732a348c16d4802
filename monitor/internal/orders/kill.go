package orders

import (
	"context"
	"time"

	"understudy.example/pkg/transport/wire"
)

const killTimeout = time.Second

// kill ends a node's process at once.
func kill(ctx context.Context, o *order) (any, error) {
	n, ok := o.Registry.State().Nodes[o.name]
	if !ok {
		return nil, noNode(o.name)
	}
	// The process dies while it answers, so only the status is read.
	return wire.Killed{Node: o.name}, o.Coordinator.Call(ctx, killTimeout, n.Address, "/v1/kill", nil, nil)
}

// freeze stops the process of a node or a monitor for a while, as if it hung.
func freeze(ctx context.Context, o *order, c wire.Freeze) (any, error) {
	n, ok := o.Registry.State().Nodes[o.name]
	address := n.Address
	if !ok {
		address, ok = o.Membership.AddressOf(o.name)
	}
	if !ok {
		return nil, noNode(o.name)
	}
	if err := c.Check(); err != nil {
		return nil, err
	}
	var frozen wire.Freeze
	return &frozen, o.Coordinator.Call(ctx, killTimeout, address, "/v1/freeze", wire.Freeze{For: c.For}, &frozen)
}
