package setup

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"understudy.example/client/internal/admin"
	"understudy.example/client/operations/host"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/addrlist"
	"understudy.example/pkg/transport/heartbeat"
	"understudy.example/pkg/transport/wire"
)

// A new monitor rebuilds the registry from the nodes' heartbeats, and rejects the rebuild if acknowledged writes could
// be lost. See "Registry rebuild" in PROTOCOL.md. This file only requests the rebuild, and never forces it.
//
// If the new monitor has the lost monitor's address, it receives the heartbeats directly. At a new address it does not.
// Restarting each node with the new address would not work, because a restarted node forgets which other nodes exist.
// The monitor could then never rule out data loss, so the rebuild would always have to be forced, and no map would be
// served in the meantime.
//
// Instead, the command acts as a proxy. It fetches the current heartbeat from each node that cannot reach a monitor,
// and relays it unchanged to the new monitor. The protocol tolerates delayed heartbeats. After the rebuild, the monitor
// sends the nodes its assignment, which includes its address. The nodes keep running throughout.
//
// The invariant is that no other monitor is serving the nodes, because two registries would each choose their own
// primaries. The command therefore starts by surveying every node it can find. Nodes whose heartbeats are relayed are
// queried again before each rebuild request, because the old monitor may merely have been paused or starting. Commands
// on different machines are not mutually exclusive if their requests arrive simultaneously.

const (
	// rebuildTimeout is how long a rejected rebuild is retried, since the monitor may not have received heartbeats from
	// all nodes yet.
	rebuildTimeout = 15 * time.Second
	// relayInterval is the interval between relayed heartbeats. It matches the nodes' default.
	relayInterval = 100 * time.Millisecond
)

// survey holds the responses from the servers of a cluster whose monitor is presumed lost.
type survey []response

// survey queries the given addresses and every node listed in their responses. It fails if a monitor responds, directly
// or through a node, unless isNew accepts its status.
func (s *session) survey(ctx context.Context, addresses []string, isNew func(wire.Cluster) bool) (survey, error) {
	responses := s.queryAll(ctx, addresses...)
	var discovered []string
	for _, resp := range responses {
		discovered = append(discovered, nodeAddresses(resp.status)...)
	}
	discovered = slices.DeleteFunc(discovered, func(address string) bool { return slices.Contains(addresses, address) })
	responses = append(responses, s.queryAll(ctx, discovered...)...)
	return responses, cmp.Or(checkNoMonitor(responses, isNew), ctx.Err())
}

// checkNoMonitor returns an error if any response came from a monitor, unless isNew accepts its status.
func checkNoMonitor(responses []response, isNew func(wire.Cluster) bool) error {
	for _, resp := range responses {
		if resp.err == nil && resp.status.SourceNode == "" && !isNew(resp.status) {
			return host.Reject("the cluster's monitor is not lost: it responded through %s and is at %s. "+
				"To make this machine a node of that cluster, use understudy join with the token of understudy cluster token. "+
				"For one of several monitors, see /usr/share/understudy/docs/disaster-recovery.md",
				resp.address, strings.Join(monitorAddresses(resp.status), ", "))
		}
	}
	return nil
}

// isMonitorAliveError reports whether a rebuild was rejected because the old monitor is responding. In that case, no node
// was modified.
func isMonitorAliveError(err error) bool { return problem.CodeOf(err) == problem.Forbidden }

// isolatedNodes returns the addresses of the nodes that cannot reach any monitor.
func (s survey) isolatedNodes() (addresses []string) {
	for _, resp := range s {
		addresses = append(addresses, nodeByName(resp.status, resp.status.SourceNode).Address)
	}
	return addrlist.Distinct(addresses)
}

// lostSettings returns the lost registry's settings if a node still has them, or nil otherwise.
func (s survey) lostSettings() *protocol.Settings {
	for _, resp := range s {
		if resp.status.SourceNode != "" && resp.status.Cluster != "" {
			return &resp.status.Settings
		}
	}
	return nil
}

// rebuild makes the new monitor at the given address rebuild the registry. relayed lists the nodes whose heartbeats
// must be relayed to it. lost holds the lost registry's settings, and may be nil.
func (s *session) rebuild(ctx context.Context, monitor string, relayed []string, lost *protocol.Settings) error {
	rebuilt, err := s.requestRebuild(ctx, monitor, relayed)
	switch code := problem.CodeOf(err); {
	case code == problem.NotFound:
		return host.Unavailable("the registry was not rebuilt because the monitor receives no heartbeats. It keeps running. " +
			"Start the nodes, allow them to reach its port, then rerun this command. " +
			"If they are all lost, see /usr/share/understudy/docs/disaster-recovery.md#total-loss")
	case code == problem.WouldLoseData:
		return problem.Errorf(code, "the registry was not rebuilt: %v\nThe new monitor keeps running. "+
			"Start the missing nodes, then rerun this command. "+
			"If that does not help, see /usr/share/understudy/docs/disaster-recovery.md#replace-the-monitor: "+
			"understudy cluster recover --force --reason TEXT accepts the loss", err)
	case err != nil:
		return err
	}
	var names []string
	for _, report := range rebuilt.Reports {
		names = append(names, report.Name)
	}
	s.Printf("rebuilt the registry from %s: no acknowledged writes were lost", strings.Join(addrlist.Distinct(names), ", "))
	status, err := s.status(ctx, []string{monitor})
	if err != nil {
		return err
	}
	s.Printf("%s", describeSettings(status.Settings, lost))
	return nil
}

// describeSettings lists a rebuilt registry's initial settings and explains how to restore the previous ones.
func describeSettings(current protocol.Settings, lost *protocol.Settings) string {
	var all, previous []string
	for _, s := range current.List() {
		all = append(all, s.Name+"="+s.Value)
	}
	text := "maintenance was ended on all nodes, and the settings were reset to:\n  " + strings.Join(all, " ")
	if lost == nil {
		return text + "\nreapply any previous changes with: understudy config set NAME=VALUE"
	}
	for _, d := range lost.Differences(current) {
		previous = append(previous, d[0]+"="+d[1])
	}
	if len(previous) == 0 {
		return text + "\nthe lost monitor had the same settings"
	}
	return text + "\nto restore the previous settings, run: understudy config set " + strings.Join(previous, " ")
}

// requestRebuild requests the registry rebuild while relaying heartbeats.
func (s *session) requestRebuild(ctx context.Context, monitor string, relayed []string) (wire.RebuildResponse, error) {
	initial, err := s.status(ctx, []string{monitor})
	if err != nil {
		return wire.RebuildResponse{}, err
	}
	isNew := func(other wire.Cluster) bool { return other.Cluster == initial.Cluster }
	var relays sync.WaitGroup
	defer relays.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	for _, node := range relayed {
		relays.Go(func() { s.relay(ctx, node, monitor) })
	}
	c := s.client(monitor)
	defer c.Close()
	req := wire.RebuildRequest{Reason: "the monitor was replaced"}
	for deadline := time.Now().Add(rebuildTimeout); ; {
		if err := wake.Sleep(ctx, time.Second); err != nil {
			return wire.RebuildResponse{}, err
		}
		if err := checkNoMonitor(s.queryAll(ctx, relayed...), isNew); err != nil {
			return wire.RebuildResponse{}, err
		}
		rebuilt, err := admin.Send[wire.RebuildResponse](ctx, c, http.MethodPost, wire.PathRebuild, req)
		code := problem.CodeOf(err)
		if (code != problem.WouldLoseData && code != problem.NotFound) || time.Now().After(deadline) {
			return rebuilt, err
		}
	}
}

// relay forwards a node's heartbeats to the monitor until ctx is done. It ignores errors, because the monitor rejects
// every heartbeat until the rebuild, and identifies any missing node when it rejects the rebuild.
func (s *session) relay(ctx context.Context, node, monitor string) {
	sender := &heartbeat.Sender{Monitor: monitor, Timeout: queryTimeout}
	defer sender.Close()
	for wake.Sleep(ctx, relayInterval) == nil {
		var hb wire.Heartbeat
		// A node without a cluster would be registered, and could become the primary of an empty map.
		if s.get(ctx, node, wire.PathProbe, &hb) != nil || hb.Cluster == "" {
			continue
		}
		// The monitor accepts a heartbeat only with the certificate for that incarnation of the node, so relaying stops
		// having any effect if the node restarts.
		var err error
		if sender.Dial == nil {
			sender.Dial, err = s.dialAs(access.Peer{Role: access.RoleNode, Name: hb.Name, UUID: hb.UUID, Incarnation: hb.Incarnation})
		}
		maps := &protocol.NodeReport{State: hb.State, Maps: hb.Maps, Dropped: hb.Dropped}
		hb.State, hb.Maps, hb.Dropped = "", nil, nil
		payload, encodeErr := json.Marshal(hb)
		if errors.Join(err, encodeErr) == nil {
			_, _ = sender.Send(ctx, heartbeat.Message{Beat: payload, Maps: maps})
		}
	}
}
