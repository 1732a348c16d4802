package setup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"net/url"
	"os"
	"slices"
	"strings"
	"time"

	"understudy.example/client/internal/admin"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/wire"
)

const (
	// leavingFile is a marker that exists from the time the cluster no longer needs the machine until all files have
	// been archived. It contains the archive name, so that an interrupted [Leave] can finish without the settings or
	// the secret.
	leavingFile   = "/etc/understudy/leaving"
	archivePrefix = "left-"

	abandonAdvice = "To abandon the whole cluster, run systemctl disable --now understudy-node " +
		"understudy-monitor understudy-backup.timer, and move /etc/understudy and /var/lib/understudy away"
)

// Leave removes the machine's node and monitor from their cluster, stops them, and archives their files so that the
// machine can join again. It deletes nothing, and can be rerun after an interruption.
func Leave(ctx context.Context, m Machine, o Options, out io.Writer) error {
	s, err := lockMachine(m, kindNode, out)
	if err != nil {
		return err
	}
	defer s.close()
	archive, err := readOptional(m.Root(), leavingFile)
	hasData := s.state.hasRegistry || s.state.identity.Cluster != ""
	switch {
	case err != nil:
		return err
	case archive != "":
		return s.archive(ctx, archive)
	case !hasData && !s.state.isNode() && !s.state.isMonitor() && s.state.secret == nil:
		s.printf("this machine does not belong to a cluster")
		return nil
	case !hasSystemd(m):
		return reject("leave requires systemd: run understudy node remove NAME or understudy monitor remove NAME, " +
			"then stop the process and move its data directory away")
	case s.state.identity.UUID == "" && s.changes.isActive(ctx, unitName(kindNode)):
		// A drop-in has moved the data directory, so the checks that protect the last replica cannot run.
		return reject("the node is running, but its data is not in %s: run understudy node remove NAME, "+
			"then stop the node and move its data directory away", dataDir(kindNode))
	}

	archive = archivePrefix + time.Now().UTC().Format("20060102T150405.000Z")
	if hasData {
		if err := s.deregister(ctx, o, archive); err != nil {
			return err
		}
	}
	if err := s.changes.writeFile(leavingFile, archive, 0o644); err != nil {
		return err
	}
	return s.archive(ctx, archive)
}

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
		return reject("this machine cannot leave, because %s is the cluster's only monitor: "+
			"add another one first, see /usr/share/understudy/docs/installation.md#multiple-monitors. %s", local.Name, abandonAdvice)
	case reachable <= len(others)/2:
		return reject("the monitors would have no quorum without %s: start the others first", local.Name)
	case hasWitness && checkRedundancy(status) != nil && s.changes.isActive(ctx, unitName(kindMonitor)):
		return reject("the other monitor could not continue without %s: %v", local.Name, checkRedundancy(status))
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
	status, err := s.awaitLeader(ctx, uniqueAddresses(append(monitors, reported...)))
	if id := s.state.identity.Cluster; err == nil && (status.Cluster == "" || (id != "" && id != status.Cluster)) {
		err = unavailable("the settings in /etc/understudy list no monitor of the cluster that this machine's data is from")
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

// isLocalMonitor reports whether m runs on this machine. Comparing names is not enough, because a replacement reuses the
// name.
func (s *session) isLocalMonitor(ctx context.Context, m wire.MonitorStatus) bool {
	local := s.state.monitor
	if !s.state.isMonitor() || m.Name != cmp.Or(local.get(keyName), defaultMonitorName) {
		return false
	}
	if s.isRegisteredElsewhere(local, m.Address) {
		s.printf("monitor %s stays in the cluster, because %s belongs to another machine", m.Name, m.Address)
		return false
	}
	return m.Address == local.address() || s.query(ctx, localAddress(local.listen())).hasLeader()
}

// isRegisteredElsewhere reports whether the daemon with these settings is registered on another machine. Only the address
// distinguishes a clone from its original.
func (s *session) isRegisteredElsewhere(local settings, registered string) bool {
	networks, err := s.machine.Networks()
	return err == nil &&
		(isUnassigned(local.listen(), networks) || (registered != local.address() && isUnassigned(registered, networks)))
}

// isClone reports whether this machine's node, or else its monitor, is running on another machine. A machine that was
// replaced, or whose address has changed, is no clone, and its applications may still need their proxies.
func (s *session) isClone(ctx context.Context, status wire.Cluster) bool {
	if s.changes.isActive(ctx, unitName(kindNode)) {
		return false // It may be the process that sends the heartbeats, although it has lost its address.
	}
	if s.state.isNode() {
		node := nodeByName(status, s.state.node.get(keyName))
		return isUp(node) && node.UUID == s.state.identity.UUID && s.isRegisteredElsewhere(s.state.node, node.Address)
	}

	// A monitor has no UUID, and its replacement reuses its name, so only the address identifies the original.
	return slices.ContainsFunc(status.MonitorProcesses(), func(m wire.MonitorStatus) bool {
		return m.Reachable && m.Address == s.state.monitor.address() && s.isRegisteredElsewhere(s.state.monitor, m.Address)
	})
}

// retireProxies stops and disables a clone's proxies, and archives their logins so that none can start again.
//
// It asks about those that have clients, because the original may be a server to which only the node has moved, while the
// application has stayed on this machine.
func (s *session) retireProxies(ctx context.Context, o Options, archive string) error {
	var retired []*proxySession
	for _, instance := range installedProxies(s.machine) {
		p := &proxySession{session: s, instance: instance}
		p.Name = instance.Name(installedUser(s.machine, instance))

		mayStop, err := p.mayRetire(ctx, o)
		if err != nil {
			return err
		}
		if !mayStop {
			s.printf("keeping proxy %s. Before it restarts, give it a login of its own, "+
				"as in /usr/share/understudy/docs/proxy.md#hosts-outside-the-cluster", p.Name)
			continue
		}
		retired = append(retired, p)
	}

	for _, p := range retired {
		if err := p.stopUnits(ctx); err != nil {
			return err
		}

		login := s.changes.path(p.instance.ConfigFile("login"))
		if err := os.Rename(login, login+"."+archive); ignoreMissing(err) != nil {
			return err
		}
		s.printf("stopped and disabled proxy %s and archived its login, because it served the original's data", p.Name)
	}
	return nil
}

// mayRetire reports whether [session.retireProxies] may stop the proxy.
func (p *proxySession) mayRetire(ctx context.Context, o Options) (bool, error) {
	switch {
	case o.KeepProxies:
		return false, nil
	case !p.isRunning(ctx) || !p.probe(ctx).HasClients:
		return true, nil
	case o.MayStopProxy == nil:
		return false, reject("proxy %s has clients, but this machine's node runs on another machine. Nothing was changed. "+
			"On a clone, add --proxies stop. If the node has moved and the application stays here, add --proxies keep", p.Name)
	}
	return o.MayStopProxy(p.Name)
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
				return reject("%s is down, and registered at another address, %s. If this machine is a clone, start the "+
					"original first. If it has moved, run understudy node remove %[1]s first", name, local.Address)
			}
			s.printf("%s stays in the cluster, because it runs on another machine, at %s", name, local.Address)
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
			s.printf("waiting until another node has replaced %s in %s", name, describeMaps(maps))
			printed = true
		}
		if err := wake.Sleep(ctx, pollInterval); err != nil {
			return unavailable("stopped waiting (%v): rerun this command before you turn the machine off", err)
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
			return reject("%s has the only in-sync replica of map %s: bring another node in sync first. %s",
				name, m.Name, abandonAdvice)
		case !force && len(m.InSync)+len(m.Spares) == 2 && len(m.Members) <= status.Settings.ReplicationFactor:
			return reject("without %s, map %s would have no in-sync standby: join another node first, or add --force",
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
			s.printf("%s is now the primary of map %s", changed.To, mapName)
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
			s.printf("removed monitor %s; remaining monitors: %s", name, strings.Join(others, ", "))
			return nil
		}
		if time.Now().After(deadline) || wake.Sleep(ctx, pollInterval) != nil {
			// The monitor is still a voter, and the cluster may need it for a quorum.
			return errors.Join(fmt.Errorf("remove monitor %s: %w", name, err),
				s.changes.start(context.WithoutCancel(ctx), unitName(kindMonitor), false))
		}
	}
}

// stop disables and stops the units, in order. It ignores those that are not installed.
func (s *session) stop(ctx context.Context, units ...string) error {
	for _, unit := range units {
		for _, verb := range []string{"disable", "stop"} {
			if err := s.changes.systemctl(ctx, verb, unit); err != nil && hasUnit(s.machine, unit) {
				return err
			}
		}
	}
	return nil
}

// archive stops all units and moves the machine's files aside. Data is moved into a subdirectory, because the data
// directory cannot be renamed if it is a mount point.
func (s *session) archive(ctx context.Context, name string) error {
	if err := s.stop(ctx, backupTimer, "understudy-backup.service", unitName(kindNode), unitName(kindMonitor)); err != nil {
		return err
	}
	for _, kind := range []string{kindNode, kindMonitor} {
		dir := dataDir(kind)
		err := s.changes.forEachData(kind, func(data *os.Root, entry string) error {
			return cmp.Or(data.MkdirAll(name, 0o755), data.Rename(entry, name+"/"+entry))
		})
		if err != nil {
			return fmt.Errorf("move the data in %s: %w", dir, err)
		}
		if exists(s.machine.Root(), dir+"/"+name) {
			s.printf("the %s's data is now in %s/%s", kind, dir, name)
		}
	}
	for _, file := range []string{
		defaultSecretFile, defaultBucketKeyFile, bucketURLFile, settingsFile(kindNode), settingsFile(kindMonitor),
	} {
		err := os.Rename(s.changes.path(file), s.changes.path(file+"."+name))
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
		if exists(s.machine.Root(), file+"."+name) {
			s.printf("%s is now %s.%s", file, file, name)
		}
	}
	if s.state.secretFile != defaultSecretFile {
		s.printf("the secret is still in %s", s.state.secretFile)
	}
	s.printf("this machine has left its cluster, and its units are stopped and disabled")
	return os.Remove(s.changes.path(leavingFile))
}
