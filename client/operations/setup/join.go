package setup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"slices"
	"time"

	"understudy.example/client/internal/admin"
	"understudy.example/client/operations/host"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/addrlist"
	"understudy.example/pkg/transport/wire"
)

// discoveryTimeout is how long join retries to find a monitor. A newly started monitor needs a moment to become the
// leader.
const discoveryTimeout = 3 * time.Second

// joinSession holds the state of one [Join] call.
type joinSession struct {
	*session
	facts       joinFacts
	plan        nodePlan
	monitor     monitorPlan
	lostCluster survey // set only if the node is moving to a new monitor
}

// Join sets up the machine as a node of the token's cluster and waits for it to be in sync. If syncing requires
// operator action, Join prints the reason and returns nil. On an existing node, it updates the settings. If the token
// includes a bucket and the cluster lacks a second monitor, Join also sets up that monitor. Progress is written to out.
func Join(ctx context.Context, m host.Machine, o Options, token Token, out io.Writer) error {
	s, err := newSession(m, kindNode, out)
	if err != nil {
		return err
	}
	defer s.close()
	j := &joinSession{session: s, facts: joinFacts{state: s.state, options: o, token: token}}
	if err := j.check(ctx); err != nil {
		return err
	}
	if err := j.run(ctx); err != nil {
		return err
	}

	// The status is healthy without the backups' settings, so nothing else would remind the operator.
	if j.plan.isReplacement && !j.plan.asyncStandby {
		s.Printf("a new machine also needs its proxies, alerts and backups: see /usr/share/understudy/docs/disaster-recovery.md#replace-a-machine")
	}
	return nil
}

// run executes the plans.
func (j *joinSession) run(ctx context.Context) error {
	s, m := j.session, j.machine
	s.warnIfUnstable(j.plan.listen)
	changed, err := j.write()
	if err != nil {
		return s.changes.Undo(ctx, err)
	}
	if j.plan.clusterChanged {
		if err := j.switchMonitor(ctx); err != nil {
			return err
		}
	}
	restart := changed || !j.plan.isRunning(j.facts.status, s.state.identity.UUID)
	if !host.HasSystemd(m) && restart {
		s.printStartCommand(kindNode)
		if j.monitor.name != "" {
			s.Printf("then rerun this command to set up the node's monitor")
		}
		return nil
	}
	if host.HasSystemd(m) {
		if err := s.changes.Start(ctx, unitName(kindNode), restart); err != nil {
			if s.state.identity.Cluster != "" {
				return s.changes.Undo(ctx, err)
			}
			return j.rollBack(ctx, err, false)
		}
	}
	if err := j.awaitReady(ctx); err != nil {
		return err
	}
	if host.HasSystemd(m) {
		s.restartFailingProxies(ctx)
	}
	return j.addMonitor(ctx)
}

// check locates the cluster, plans the node and verifies connectivity. It has no side effects.
func (j *joinSession) check(ctx context.Context) error {
	if err := cmp.Or(j.state.checkEncrypted(), checkMachineMemory(j.machine.Root(), j.facts.options.Memory)); err != nil {
		return err
	}
	secret, err := j.state.chooseSecret(j.facts.token)
	if err != nil {
		return err
	}
	if err := j.useSecret(secret); err != nil {
		return err
	}

	if err := j.collectFacts(ctx); err != nil {
		return err
	}
	if err := j.buildPlans(); err != nil {
		return err
	}

	// The monitor has lost the registry, so find out what remains of the former cluster.
	if j.plan.clusterChanged {
		isNew := func(other wire.Cluster) bool { return other.Cluster == j.facts.status.Cluster }
		access := j.state.access()
		addresses := slices.Concat([]string{access.Node}, access.Monitors, j.facts.token.Nodes)
		if j.lostCluster, err = j.survey(ctx, addresses, isNew); err != nil {
			return err
		}
	}

	if err := j.checkNotClone(ctx); err != nil {
		return err
	}
	if err := j.checkOutbound(ctx); err != nil {
		return err
	}
	if err := j.checkAddress(ctx); err != nil {
		return err
	}
	if err := j.checkMonitor(ctx); err != nil {
		return err
	}

	// Waiting refreshes the plans. A monitor that they add only now has not been checked.
	checkedPlan := j.monitor
	if j.plan.isReplacement {
		if err := j.awaitReplaceDelay(ctx); err != nil {
			return err
		}
	}
	if err := j.awaitLostMonitor(ctx); err != nil || checkedPlan.name != "" {
		return err
	}
	if j.monitor.name != "" {
		return host.Unavailable("monitor membership changed concurrently; this machine was not modified: rerun this command")
	}
	return nil
}

// buildPlans plans the node and the monitor from the current facts.
func (j *joinSession) buildPlans() (err error) {
	if j.plan, err = j.facts.planNode(); err != nil {
		return err
	}
	j.monitor, err = j.facts.planMonitor(j.plan)
	if j.monitor.name != "" && hasHadPrimary(j.facts.status) { // An unused registry rejects a node that lists an extra monitor.
		j.plan.monitors = []string{j.monitor.peer.Address, j.monitor.address}
	}
	return err
}

func (j *joinSession) collectFacts(ctx context.Context) (err error) {
	f := &j.facts
	// Query the local monitor first, so that if it joins concurrently it appears in the status below. A monitor just
	// started by an interrupted run needs a moment to respond.
	if j.state.hasRegistry && (f.token.Bucket != Bucket{} || j.state.bucket != Bucket{}) {
		f.localMonitor = j.awaitResponse(ctx, localAddress(j.state.monitor.listen()), discoveryTimeout)
	}
	if f.status, err = j.findCluster(ctx); err != nil {
		return err
	}
	if f.hostname, err = j.machine.Hostname(); err != nil {
		return fmt.Errorf("read the host name: %w", err)
	}
	if f.networks, err = j.machine.Networks(); err != nil {
		return err
	}
	f.lifetimes = j.machine.Lifetimes()
	if f.source, err = j.machine.SourceAddr(ctx, j.leader()); err != nil {
		return response{address: j.leader(), err: err}.userError("the monitor")
	}
	return nil
}

// leader returns the monitor leader's address.
func (j *joinSession) leader() string { return leaderStatus(j.facts.status).Address }

// leaderStatus returns the leader in status, which must list at least one monitor.
func leaderStatus(status wire.Cluster) wire.MonitorStatus {
	monitors := status.MonitorProcesses()
	return monitors[max(0, slices.IndexFunc(monitors, func(m wire.MonitorStatus) bool { return m.Leader }))]
}

// findCluster returns the cluster status. If the token's monitors do not respond, it falls back to the nodes, because
// the monitors may have moved since the token was issued.
func (j *joinSession) findCluster(ctx context.Context) (wire.Cluster, error) {
	token, access := j.facts.token, j.state.access()
	isReady := func(c wire.Cluster) bool { return c.Leader != "" && c.Cluster != "" && len(monitorAddresses(c)) > 0 }
	responses := j.queryAll(ctx, token.Monitors...)
	for deadline := time.Now().Add(discoveryTimeout); !isReady(bestStatus(responses)) && time.Now().Before(deadline); {
		if responses[0].isSecretMismatch() || wake.Sleep(ctx, pollInterval) != nil {
			break
		}
		responses = j.queryAll(ctx, token.Monitors...)
	}
	if !isReady(bestStatus(responses)) {
		fallbacks := slices.Concat(token.Nodes, access.Monitors, []string{access.Node})
		responses = append(responses, j.queryAll(ctx, fallbacks...)...)
	}
	switch status := bestStatus(responses); {
	case isReady(status):
		return status, nil
	case ctx.Err() != nil:
		return status, ctx.Err()
	case token.Bucket != Bucket{} && !responses[0].isSecretMismatch():
		return status, fmt.Errorf("%w. If a machine is lost, use the other machine's token, and %s",
			responses[0].userError("the monitor"), lostMachineAdvice)
	case status.SourceNode != "":
		return status, fmt.Errorf("%w. Node %s cannot reach a monitor either. If the monitor has moved, use its new token. "+
			"If it is lost, first replace it with understudy init --replace",
			responses[0].userError("the monitor"), status.SourceNode)
	case j.state.isNode() && !responses[0].isSecretMismatch():
		return status, fmt.Errorf("%w. If the monitor has moved, use its new token", responses[0].userError("the monitor"))
	}
	return wire.Cluster{}, responses[0].userError("the monitor")
}

// checkNotClone rejects a machine that lacks the node's configured address while the node still responds there.
func (j *joinSession) checkNotClone(ctx context.Context) error {
	node := nodeByName(j.facts.status, j.plan.name)
	if node.Name != "" && isUnassigned(j.state.node.listen(), j.facts.networks) &&
		j.respondsAt(ctx, node.Address, j.state.identity.UUID) {
		return host.Reject("%s is still running at %s, so this machine is a clone of it. To move the node here, stop it there "+
			"permanently. To add a new node, move the contents of %s away and use --name", node.Name, node.Address, dataDir(kindNode))
	}
	return nil
}

// respondsAt reports whether the node with data directory UUID u responds at address.
func (j *joinSession) respondsAt(ctx context.Context, address string, u protocol.UUID) bool {
	var hb wire.Heartbeat
	return j.get(ctx, address, wire.PathProbe, &hb) == nil && hb.UUID == u
}

// checkAddress rejects an address that does not lead to this machine. [joinSession.checkInbound] needs a free port,
// so a running node is probed at its new advertised address instead.
func (j *joinSession) checkAddress(ctx context.Context) error {
	if !j.ownsPort(ctx, j.state.node, j.plan.listen) {
		return j.checkInbound(ctx, j.plan.listen, j.plan.address)
	}
	if j.plan.address != j.state.node.address() && j.readiness(ctx, j.plan.address).Name != j.plan.name {
		return host.Reject("%s does not respond at %s: correct --advertise. If only other machines can reach that address, "+
			"run systemctl stop understudy-node and rerun this command", j.plan.name, j.plan.address)
	}
	return nil
}

// checkOutbound verifies that this machine can reach every running monitor and node.
func (j *joinSession) checkOutbound(ctx context.Context) error {
	var addresses []string
	labels := map[string]string{}
	for _, m := range j.facts.status.MonitorProcesses() {
		if m.Reachable {
			addresses, labels[m.Address] = append(addresses, m.Address), "the monitor "+m.Name
		}
	}
	for _, n := range j.facts.status.Nodes {
		// If this node's address changed, other nodes' may have too, and each join would wait for the other.
		if isUp(n) && n.Name != j.plan.name && !j.plan.addressChanged && (!n.Async || !j.plan.asyncStandby) {
			addresses, labels[n.Address] = append(addresses, n.Address), "the node "+n.Name
		}
	}
	for _, resp := range j.queryAll(ctx, addresses...) {
		if resp.err != nil {
			return resp.userError(labels[resp.address])
		}
	}
	return nil
}

// checkInbound verifies that a daemon's port is free and that the monitor can connect to it.
//
// This must be checked before the daemon starts, because the monitor registers a node based on heartbeats alone, and
// the first node irreversibly becomes the primary. The only admin request that makes a monitor connect to an arbitrary
// address is the request to add a monitor, so it serves as the probe. The request always fails, because this function
// closes the connection immediately.
func (j *joinSession) checkInbound(ctx context.Context, listen, address string) error {
	ln, err := j.listen(ctx, listen)
	if err != nil {
		return err
	}
	acceptedC := make(chan bool)
	go func() {
		accepted := false
		for {
			conn, err := ln.Accept()
			if err != nil {
				acceptedC <- accepted
				return
			}
			accepted = true
			_ = conn.Close() // Nothing was sent.
		}
	}()
	c := j.client(j.leader())
	defer c.Close()
	req := wire.MonitorRequest{Name: "port-check", Address: address}
	if _, hasWitness := j.facts.status.Witness(); hasWitness {
		req.Name = leaderStatus(j.facts.status).Name // A new name would be rejected before the monitor connects.
	}
	_, err = admin.Send[wire.Monitors](ctx, c, http.MethodPost, wire.PathMonitors, req)
	_ = ln.Close() // This stops the goroutine.
	switch {
	case <-acceptedC:
		return nil
	case problem.CodeOf(err) != problem.BadRequest:
		return fmt.Errorf("ask the monitor to connect to this machine: %w", err)
	}
	return host.Reject("the monitor at %s cannot reach this machine at %s: open TCP port %s in this machine's firewall, "+
		"or specify a reachable address with --listen, or with --advertise behind NAT. This machine has [%s]",
		j.leader(), address, addrlist.Port(address), describeNetworks(j.facts.networks))
}

// awaitReplaceDelay waits until the node being replaced has been unresponsive for long enough, then replans.
func (j *joinSession) awaitReplaceDelay(ctx context.Context) error {
	for printed := false; ; printed = true {
		var clock wire.Clock
		if err := j.get(ctx, j.leader(), wire.PathClock, &clock); err != nil {
			return response{address: j.leader(), err: err}.userError("the monitor")
		}
		status, err := j.status(ctx, []string{j.leader()})
		if err != nil {
			return err
		}
		remaining, err := remainingReplaceDelay(status, j.plan.name, time.Duration(clock.MS)*time.Millisecond)
		if err != nil {
			return err
		}
		if remaining == 0 {
			j.facts.status = status
			break
		}
		if !printed {
			j.Printf("waiting %s until the old %s has been unresponsive for a minute", remaining.Round(time.Second), j.plan.name)
		}
		if err := wake.Sleep(ctx, min(remaining, time.Second)); err != nil {
			return fmt.Errorf("nothing was changed: wait for the old %s to time out: %w", j.plan.name, err)
		}
	}
	// A node partitioned from the monitor and the other nodes may still be serving clients.
	old := nodeByName(j.facts.status, j.plan.name)
	if j.respondsAt(ctx, old.Address, old.UUID) {
		return host.Reject("the monitor cannot reach %s at %s, but this machine can, so it was not replaced: "+
			"repair its network, or stop it", old.Name, old.Address)
	}
	return j.buildPlans()
}

// write writes the node's files and reports whether any changed.
func (j *joinSession) write() (changed bool, err error) {
	j.changes.removeDataOnUndo(kindNode)
	return j.writeSettings(j.state.node, j.plan.settings(j.state.node)...)
}

// switchMonitor makes the new monitor rebuild its registry. The node must not be restarted before then; see rebuild.go.
// If the rebuild is rejected, the new settings are kept, because the operator needs them to force it.
func (j *joinSession) switchMonitor(ctx context.Context) (err error) {
	if host.HasSystemd(j.machine) {
		if err := j.changes.Start(ctx, unitName(kindNode), false); err != nil {
			return j.changes.Undo(ctx, err)
		}
	}
	err = j.rebuild(ctx, j.leader(), j.lostCluster.isolatedNodes(), j.lostCluster.lostSettings())
	if isMonitorAliveError(err) {
		return j.changes.Undo(ctx, err)
	}
	if err != nil {
		return fmt.Errorf("%w\nBefore you force it, run systemctl restart understudy-node here, "+
			"so that this node uses its new settings", err)
	}
	j.facts.status, err = j.status(ctx, j.plan.monitors)
	return err
}

// awaitReady waits until the node is in sync, or has been stuck for too long in a stage that will not resolve by waiting.
func (j *joinSession) awaitReady(ctx context.Context) error {
	var last progress
	stageStart, printed := time.Now(), unregistered
	for {
		current, status := j.poll(ctx)
		if ctx.Err() == nil {
			if current.stage != last.stage {
				stageStart = time.Now()
			}
			last = current
		}
		switch elapsed := time.Since(stageStart); {
		case last.stage == ready, last.stage == blocked && elapsed >= settleDelay:
			if warning := clockSkewWarning(nodeByName(status, j.plan.name)); warning != "" {
				j.Printf("%s", warning)
			}
			j.printCapacity(ctx, status)
			j.Printf("%s", last.text)
			return nil
		case last.stage == faulty && elapsed >= settleDelay, last.stage == unregistered && elapsed >= registerTimeout:
			return j.rollBack(ctx, host.Reject("%s", last.text), true)
		case last.stage == rejected && elapsed >= rejectDelay, last.stage == unconfirmed && elapsed >= settleDelay,
			last.stage == moving && elapsed >= moveTimeout:
			if j.state.identity.Cluster == "" {
				return j.rollBack(ctx, host.Reject("%s", last.text), true)
			}
			return host.Reject("%s", last.text)
		case (last.stage == syncing || last.stage == moving) && elapsed >= settleDelay/2 && printed != last.stage:
			j.Printf("waiting: %s", last.text)
			printed = last.stage
		}
		if err := wake.Sleep(ctx, pollInterval); err != nil {
			return j.rollBack(ctx, host.Unavailable("stopped waiting (%v): %s", err, last.text), false)
		}
	}
}

// poll returns the node's progress and the status it was derived from.
func (j *joinSession) poll(ctx context.Context) (progress, wire.Cluster) {
	id, idErr := readIdentity(j.machine.Root())
	status, err := j.status(ctx, j.plan.monitors)
	if err := cmp.Or(idErr, err); err != nil {
		return progress{unregistered, err.Error()}, status
	}
	p := j.plan.progress(j.facts.status, status, id)
	if p.stage == blocked && j.plan.addressChanged && len(mapsInSync(status, j.plan.name)) > 0 {
		j.confirm(ctx)
	}
	if p.stage != unregistered {
		return p, status
	}
	self := j.readiness(ctx, localAddress(j.plan.listen))
	if self.Name != "" && !isUp(nodeByName(status, j.plan.name)) {
		j.confirm(ctx)
	}
	return j.plan.admission(status, self, j.state.identity.Cluster != ""), status
}

// readiness returns the readiness report of the node at address, or the zero value if none responds. Unlike a probe, it
// also works with a host name that the node is not yet configured for.
func (j *joinSession) readiness(ctx context.Context, address string) admin.Readiness {
	c := j.client(address)
	defer c.Close()
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	self, _ := c.Readiness(ctx)
	return self
}

// confirm forwards the operator's --confirm-stopped, if given, so that the monitor admits a moved or replacement node.
// Join never confirms without that flag, because provisioning tools rerun it on clones. Errors are ignored, because the
// next poll sees no progress and retries.
func (j *joinSession) confirm(ctx context.Context) {
	c := j.client(j.plan.monitors...)
	defer c.Close()
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	switch {
	case !j.plan.confirmStopped:
	case j.plan.isReplacement:
		_, _ = c.AdmitReplacement(ctx, j.plan.name)
	case j.plan.addressChanged:
		_, _ = admin.Send[wire.MoveResponse](ctx, c, http.MethodPost, j.nodePath()+"/moved", nil)
	}
}

func (j *joinSession) nodePath() string { return "/v1/nodes/" + url.PathEscape(j.plan.name) }

// rollBack undoes the changes after a failure and returns cause. The node is kept if the cluster may depend on its
// data. A registered node is removed from the cluster only if remove is set and the node is a new member.
func (j *joinSession) rollBack(ctx context.Context, cause error, remove bool) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), host.UndoTimeout)
	defer cancel()
	keptErr := fmt.Errorf("%w\n%s remains set up and continues in the background. To wait for it again, rerun this command",
		cause, j.plan.name)
	if j.state.identity.Cluster != "" || !host.HasSystemd(j.machine) {
		return keptErr
	}
	node, err := j.registration(ctx)
	if err != nil || (node.Name != "" && (!remove || j.plan.isReplacement)) {
		return keptErr
	}
	if node.Name != "" {
		if err := j.remove(ctx); err != nil {
			return keptErr
		}
	}
	// The node can still register or become a primary until it has stopped, so check again afterwards.
	if err := j.changes.Systemctl(ctx, "stop", unitName(kindNode)); err != nil {
		return errors.Join(keptErr, err)
	}
	for deadline := time.Now().Add(settleDelay); time.Now().Before(deadline); {
		if node, err := j.registration(ctx); err == nil && node.Name == "" {
			return j.changes.Undo(ctx, cause)
		}
		_ = wake.Sleep(ctx, pollInterval) // The deadline bounds the loop.
	}
	return errors.Join(keptErr, j.changes.Systemctl(ctx, "start", unitName(kindNode)))
}

// registration returns the cluster's entry for this machine's data directory, or the zero value if there is none.
func (j *joinSession) registration(ctx context.Context) (wire.NodeStatus, error) {
	id, err := readIdentity(j.machine.Root())
	if err != nil {
		return wire.NodeStatus{}, err
	}
	status, err := j.status(ctx, j.plan.monitors)
	if node := nodeByName(status, j.plan.name); node.UUID == id.UUID && err == nil {
		return node, nil
	}
	if id.Cluster == "" {
		return wire.NodeStatus{}, nil // No monitor has ever responded to the node, so it has no data.
	}
	return wire.NodeStatus{}, err
}

// remove removes the node from the cluster. The monitor rejects the request if a map depends on the node.
func (j *joinSession) remove(ctx context.Context) error {
	c := j.client(j.plan.monitors...)
	defer c.Close()
	_, err := admin.Send[wire.RemoveResponse](ctx, c, http.MethodDelete, j.nodePath()+"?force=true", nil)
	return err
}
