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

// This file implements heartbeat suppression for passive asynchronous standbys; see [protocol.MapConfig.IsPassive].
// Their link may be metered, and ten heartbeats per second add up to 30 GB per month. No failover waits for such a
// node's heartbeats, and the monitors consider it alive for [protocol.AsyncStandbyTimeout].
//
// Simply lengthening the interval would delay the reporting of changes: a monitor unaware of the standby's latest
// position would accept a forced failover that loses those writes. Every place that changes the report would also have
// to wake the loop. The loop therefore keeps its interval, and skips a heartbeat only if it would duplicate the
// previous one. New report fields count as changes unless [withoutCounters] clears them.
//
// The loop also sends a heartbeat on request, or if the monitor has closed the connection, so a restarted monitor hears
// from an asynchronous standby as soon as from any other node.
//
// See "Asynchronous standbys" in PROTOCOL.md.

// canSkipHeartbeat reports whether a periodic heartbeat can be suppressed. last is the previous exchange with the
// monitor, or nil if it failed or was rejected.
func (h *heartbeatSender) canSkipHeartbeat(last *exchange) bool {
	if !h.opts.Async || last == nil || time.Since(last.sentAt) >= protocol.AsyncHeartbeatInterval {
		return false
	}
	// The monitor's response may differ from the latest assignment, so check both.
	if h.monitors.rejection.Load() != nil || !h.isPassiveIn(last.response) || !h.isPassiveIn(h.registry.Load()) {
		return false
	}
	next, err := h.reporter.encodeHeartbeat()
	return err == nil && !heartbeatChanged(last.message, next)
}

// isPassiveIn reports whether a lists this incarnation of the node as a passive asynchronous standby.
func (h *heartbeatSender) isPassiveIn(a *wire.Assignment) bool {
	return a.IsPassive(h.dir.UUID()) && slices.ContainsFunc(a.Nodes, func(info wire.NodeInfo) bool {
		return info.UUID == h.dir.UUID() && info.Incarnation == h.dir.Incarnation()
	})
}

// heartbeatChanged reports whether next differs from sent, ignoring clocks and counters.
func heartbeatChanged(sent, next heartbeat.Message) bool {
	var before, after wire.Heartbeat
	if json.Unmarshal(sent.Beat, &before) != nil || json.Unmarshal(next.Beat, &after) != nil {
		return true
	}
	return !next.Maps.HasSameMaps(sent.Maps) || !reflect.DeepEqual(withoutCounters(before), withoutCounters(after))
}

// withoutCounters clears the heartbeat fields that change even when there is nothing urgent to report.
func withoutCounters(hb wire.Heartbeat) wire.Heartbeat {
	hb.Sent, hb.LastContactMS, hb.Requests, hb.RequestStats = time.Time{}, nil, wire.Latencies{}, wire.RequestStats{}
	hb.RequestPaths = wire.RequestPaths{}
	hb.Disk.SlowFlushMS = min(hb.Disk.SlowFlushMS, 1)
	hb.Disk.OldestUnsyncedMS = hb.Disk.UnsyncedAge().Truncate(time.Second).Milliseconds() // A stalled disk counts as a change.
	return hb
}
