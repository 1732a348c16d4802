package server

import (
	"encoding/json"
	"reflect"
	"slices"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/heartbeat"
	"understudy.example/pkg/transport/wire"
)

// This file says which heartbeats a passive follower leaves out: see [protocol.MapConfig.IsPassive]. Its link may be
// paid by the byte, and ten heartbeats a second cost 30 GB a month. No failover waits for the heartbeats of a passive
// follower, and the monitors count it as running for [protocol.AsyncStandbyTimeout].
//
// A longer interval would be the obvious way, but it would delay the report of a change. A monitor that does not know
// the follower's newest position accepts an override that loses those writes. And each place that changes the report
// would have to wake the loop. So the loop keeps its interval, and leaves a heartbeat out only if that would repeat the
// last one. A new field of the report counts as news, unless [withoutCounters] clears it.
//
// The loop also sends a heartbeat if one was requested, or if the monitor has closed the connection. So a monitor
// that has restarted hears a follower as soon as any other node.
//
// See section 13 of pkg/protocol/DESIGN.md.

// maySkipHeartbeat reports whether a regular heartbeat may be left out. last is the last exchange with that monitor, or
// nil if it has failed or was refused.
func (n *node) maySkipHeartbeat(last *exchange) bool {
	if !n.opts.Async || last == nil || time.Since(last.sentAt) >= protocol.AsyncHeartbeatInterval {
		return false
	}
	// The monitor's answer and the newest assignment can differ, and both must agree.
	if n.rejection.Load() != nil || !n.isPassiveIn(last.response) || !n.isPassiveIn(n.registry.Load()) {
		return false
	}
	next, err := n.encodeHeartbeat()
	return err == nil && !heartbeatChanged(last.message, next)
}

// isPassiveIn reports whether an assignment has this boot of the node, and has it as a passive follower.
func (n *node) isPassiveIn(a *wire.Assignment) bool {
	return a.IsPassive(n.dir.UUID()) && slices.ContainsFunc(a.Nodes, func(info wire.NodeInfo) bool {
		return info.UUID == n.dir.UUID() && info.Incarnation == n.dir.Incarnation()
	})
}

// heartbeatChanged reports whether next differs from the heartbeat that was sent, apart from clocks and counters.
func heartbeatChanged(sent, next heartbeat.Message) bool {
	var before, after wire.Heartbeat
	if json.Unmarshal(sent.Beat, &before) != nil || json.Unmarshal(next.Beat, &after) != nil {
		return true
	}
	return !next.Maps.HasSameMaps(sent.Maps) || !reflect.DeepEqual(withoutCounters(before), withoutCounters(after))
}

// withoutCounters clears what changes in a heartbeat although nothing has happened that a monitor must know at once.
func withoutCounters(hb wire.Heartbeat) wire.Heartbeat {
	hb.Sent, hb.SeenMS, hb.Requests, hb.Waits = time.Time{}, nil, wire.Latencies{}, wire.Waits{}
	hb.Disk.OldestUnsyncedMS = hb.Disk.Unsynced().Truncate(time.Second).Milliseconds() // A disk that hangs is news.
	return hb
}
