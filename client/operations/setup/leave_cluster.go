package setup

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"understudy.example/client/internal/admin"
	"understudy.example/client/operations/host"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/addrlist"
	"understudy.example/pkg/transport/wire"
)

// deregister removes the machine's node, and then its monitor. It changes nothing unless both can leave. On a clone, it
// instead retires the proxies, whose logins get the suffix archive.
func (s *session) deregister(ctx context.Context, o Options, archive string) error {
	status, err := s.localClusterStatus(ctx)
	if err != nil {
		return fmt.Errorf("%w\nNothing was changed, because leaving requires a monitor leader. %s", err, abandonAdvice)
	}
	var local wire.MonitorStatus
	var others []string
	reachable := 0
	for _, m := range status.MonitorProcesses() {
		if s.isLocalMonitor(ctx, m) {
			local = m
			continue
		}
		others = append(others, m.Address)
		if m.Reachable {
			reachable++
		}
	}
	_, hasWitness := status.Witness()
	switch {
	case local.Name == "" && s.isClone(ctx, status):
		// This precedes the marker, because a run that resumes from the marker can no longer recognize a clone.
		if err := s.retireProxies(ctx, o, archive); err != nil {
			return err
		}
		return s.removeNode(ctx, others, o.Force)
	case local.Name == "":
		return s.removeNode(ctx, others, o.Force)
	case len(others) == 0 && len(status.Nodes)+len(status.Rejected) == 0:
		return nil
	case len(others) == 0:
		return host.Reject("this machine cannot leave, because %s is the cluster's only monitor: "+
			"add another one first, see /usr/share/understudy/docs/installation.md#multiple-monitors. %s", local.Name, abandonAdvice)
	case reachable <= len(others)/2:
		return host.Reject("the monitors would have no quorum without %s: start the others first", local.Name)
	case hasWitness && checkRedundancy(status) != nil && s.changes.IsActive(ctx, unitName(kindMonitor)):
		return host.Reject("the other monitor could not continue without %s: %v", local.Name, checkRedundancy(status))
	}
	if err := s.removeNode(ctx, others, o.Force); err != nil {
		return err
	}
	return s.removeLocalMonitor(ctx, local.Name, others, hasWitness)
}

// localClusterStatus returns the status of the machine's cluster, as reported by a monitor that has a leader.
func (s *session) localClusterStatus(ctx context.Context) (wire.Cluster, error) {
	if s.state.configuredSecretFile() == "" {
		s.dial, s.http = s.machine.Dial, &http.Client{Transport: &http.Transport{DialContext: s.machine.Dial}}
	} else if err := s.useSecret(s.state.secret); err != nil {
		return wire.Cluster{}, err
	}
	// A removed monitor has no leader, but still lists the other monitors.
	monitors := s.state.access().Monitors
	reported := monitorAddresses(bestStatus(s.queryAll(ctx, monitors...)))
	status, err := s.awaitLeader(ctx, addrlist.Distinct(append(monitors, reported...)))
	if id := s.state.identity.Cluster; err == nil && (status.Cluster == "" || (id != "" && id != status.Cluster)) {
		err = host.Unavailable("the settings in /etc/understudy list no monitor of the cluster that this machine's data is from")
	}
	return status, err
}

// awaitLeader is like status, but waits out an election, which stopping this machine's monitor may just have caused.
func (s *session) awaitLeader(ctx context.Context, monitors []string) (wire.Cluster, error) {
	const electionTime, retryDelay = 2 * time.Second, 100 * time.Millisecond

	for start := time.Now(); ; {
		status, err := s.status(ctx, monitors)
		if err == nil || time.Since(start) >= electionTime || wake.Sleep(ctx, retryDelay) != nil {
			return status, err
		}
	}
}

// removeNode removes the machine's node if it is registered, and stops it once it has left every in-sync set. It then
// waits for the monitor to detect the stop, which frees the name.
func (s *session) removeNode(ctx context.Context, monitors []string, force bool) error {
	name := s.state.node.get(keyName)
	for start, printed := time.Now(), false; ; {
		status, err := s.status(ctx, monitors)
		local, maps := nodeByName(status, name), mapsInSync(status, name)
		switch {
		case err != nil: // The monitors may be electing a leader.
		case local.Name == "" || local.UUID != s.state.identity.UUID || (local.Removed && len(maps) == 0 && !isUp(local)):
			return nil
		case s.isRegisteredElsewhere(s.state.node, local.Address):
			if !isUp(local) {
				return host.Reject("%s is down, and registered at another address, %s. If this machine is a clone, start the "+
					"original first. If it has moved, run understudy node remove %[1]s first", name, local.Address)
			}
			s.Printf("%s stays in the cluster, because it runs on another machine, at %s", name, local.Address)
			return nil
		case local.Removed && len(maps) == 0:
			if err := s.stop(ctx, unitName(kindNode)); err != nil {
				return err
			}
		case !local.Removed:
			// If a primary changed concurrently, retry in the next iteration.
			err := s.drainAndRemove(ctx, status, name, force)
			if err != nil && (problem.CodeOf(err) != problem.StaleVersion || time.Since(start) > settleDelay) {
				return err
			}
		case !printed && time.Since(start) > settleDelay:
			s.Printf("waiting until another node has replaced %s in %s", name, describeMaps(maps))
			printed = true
		}
		if err := wake.Sleep(ctx, pollInterval); err != nil {
			return host.Unavailable("stopped waiting (%v): rerun this command before you turn the machine off", err)
		}
	}
}

// drainAndRemove switches the node's primaries over to other nodes, then requests its removal.
func (s *session) drainAndRemove(ctx context.Context, status wire.Cluster, name string, force bool) error {
	// The monitor's check is authoritative. Checking here as well avoids needless switchovers.
	for _, m := range status.Maps {
		switch {
		case !slices.Contains(m.InSync, name):
		case len(m.InSync) == 1:
			return host.Reject("%s has the only in-sync replica of map %s: bring another node in sync first. %s",
				name, m.Name, abandonAdvice)
		case !force && len(m.InSync)+len(m.Spares) == 2 && len(m.Members) <= status.Settings.ReplicationFactor:
			return host.Reject("without %s, map %s would have no in-sync standby: join another node first, or add --force",
				name, m.Name)
		}
	}
	c := s.client(monitorAddresses(status)...)
	defer c.Close()

	var moved []string // In a pair, the other maps follow the default map.
	for _, m := range status.Maps {
		if m.Primary != name || slices.Contains(moved, m.Name) {
			continue
		}

		req := wire.PrimaryChangeRequest{Map: m.Name, Reason: name + " leaves"}
		changed, err := admin.Send[wire.PrimaryChangeResponse](ctx, c, http.MethodPost, "/v1/switchover", req)
		if err != nil {
			return err
		}
		for _, mapName := range append([]string{m.Name}, changed.Moved...) {
			s.Printf("%s is now the primary of map %s", changed.To, mapName)
			moved = append(moved, mapName)
		}
	}

	path := fmt.Sprintf("/v1/nodes/%s?force=%t", url.PathEscape(name), force)
	_, err := admin.Send[wire.RemoveResponse](ctx, c, http.MethodDelete, path, nil)
	return err
}

// removeLocalMonitor removes the machine's monitor, which first transfers leadership if it is the leader.
func (s *session) removeLocalMonitor(ctx context.Context, name string, others []string, hasWitness bool) error {
	// With a witness, removal is rejected until this monitor has stopped and its peer has acquired the witness.
	if hasWitness {
		if err := s.stop(ctx, unitName(kindNode), unitName(kindMonitor)); err != nil {
			return err
		}
	}
	c := s.client(others...)
	defer c.Close()
	for deadline := time.Now().Add(adminTimeout); ; {
		_, err := admin.Send[wire.Monitors](ctx, c, http.MethodDelete, wire.PathMonitors+"/"+url.PathEscape(name), nil)
		if err == nil || problem.CodeOf(err) == problem.NotFound {
			s.Printf("removed monitor %s; remaining monitors: %s", name, strings.Join(others, ", "))
			return nil
		}
		if time.Now().After(deadline) || wake.Sleep(ctx, pollInterval) != nil {
			// The monitor is still a voter, and the cluster may need it for a quorum.
			return errors.Join(fmt.Errorf("remove monitor %s: %w", name, err),
				s.changes.Start(context.WithoutCancel(ctx), unitName(kindMonitor), false))
		}
	}
}
