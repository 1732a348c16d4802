package setup

import (
	"context"
	"fmt"
	"slices"

	"understudy.example/pkg/transport/wire"
)

// replaceMonitor sets up a monitor in place of a lost one, and rebuilds the registry from the nodes.
func (i *initSession) replaceMonitor(ctx context.Context) error {
	if err := i.checkReplacement(ctx); err != nil {
		return err
	}
	i.warnIfUnstable(i.planned.listen())

	status, err := i.start(ctx)
	if err != nil {
		return i.changes.Undo(ctx, err)
	}
	if status.Cluster == "" {
		i.Printf("then rerun this command to rebuild the registry")
		return nil
	}

	if !hasHadPrimary(status) {
		status, err = i.rebuildRegistry(ctx, status)
	}
	if isMonitorAliveError(err) {
		return i.changes.Undo(ctx, err)
	}

	// The status cannot warn of this, because there is no other monitor to compare with.
	i.Printf("alerts are not restored: if the old monitor had a hook, add its lines to /etc/understudy/monitor.env, " +
		"and run systemctl restart understudy-monitor")

	// Keep the new monitor after any other error. The operator also needs it to force a rejected rebuild.
	i.printJoinHelp(status)
	return err
}

// isAtNewAddress reports whether the monitor replaces a monitor at a different address.
func (i *initSession) isAtNewAddress() bool {
	return i.isReplacement() && !slices.Contains(i.token.Monitors, i.planned.address())
}

// replacesBothMonitors reports whether the monitor replaces both monitors of a cluster with a witness, in which case it
// must not wait for a peer.
func (i *initSession) replacesBothMonitors() bool { return i.isReplacement() && i.hasBucket() }

// nodes returns the addresses at which the lost monitor's nodes may be reachable.
func (i *initSession) nodes() []string {
	return append(slices.Clone(i.token.Nodes), i.state.access().Node)
}

// checkReplacement runs the preflight checks for replacing a monitor.
func (i *initSession) checkReplacement(ctx context.Context) error {
	if i.hasBucket() {
		if err := checkBucketRebuild(i.state, i.localMonitor); err != nil {
			return err
		}
	}
	if err := i.probeNewBucket(ctx); err != nil {
		return err
	}

	if err := i.checkLost(ctx); err != nil {
		return err
	}
	return i.checkMonitorPort(ctx)
}

// checkLost rejects replacing a monitor that still responds, or whose nodes do not.
func (i *initSession) checkLost(ctx context.Context) (err error) {
	isLocal := func(status wire.Cluster) bool {
		return i.state.hasRegistry && i.localMonitor.err == nil && status.Cluster == i.localMonitor.status.Cluster
	}
	if i.lostCluster, err = i.survey(ctx, slices.Concat(i.token.Monitors, i.nodes()), isLocal); err != nil {
		return err
	}
	if i.state.hasRegistry || slices.ContainsFunc(i.lostCluster, func(resp response) bool { return resp.err == nil }) {
		return nil
	}

	for _, resp := range i.lostCluster {
		if resp.isSecretMismatch() {
			return resp.userError("the process")
		}
	}
	for _, resp := range i.lostCluster {
		if slices.Contains(i.token.Nodes, resp.address) {
			return fmt.Errorf("cannot rebuild the registry: none of the token's nodes responded: %w. "+
				"If they are all lost, see /usr/share/understudy/docs/disaster-recovery.md#total-loss", resp.userError("the node"))
		}
	}
	return nil
}

// rebuildRegistry rebuilds the registry if heartbeats can reach the monitor, and returns the resulting status.
func (i *initSession) rebuildRegistry(ctx context.Context, status wire.Cluster) (wire.Cluster, error) {
	isNew := func(other wire.Cluster) bool { return other.Cluster == status.Cluster }
	responses, err := i.survey(ctx, append(i.lostCluster.isolatedNodes(), nodeAddresses(status)...), isNew)
	if err != nil {
		return status, err
	}
	if i.isAtNewAddress() && len(responses) == 0 {
		i.Printf("none of the token's nodes responded, so the first join on a node will rebuild the registry")
		return status, nil
	}

	err = i.rebuild(ctx, i.localAddress(), responses.isolatedNodes(), i.lostCluster.lostSettings())
	if err == nil && i.hasBucket() {
		i.Printf("the old monitor could still use the bucket: keep it off until its data directory has been emptied, " +
			"and delete the old object PREFIX/vote-ID: " + lostMachineAdvice)
	}

	if after, statusErr := i.status(ctx, []string{i.localAddress()}); statusErr == nil {
		status = after
	}
	for _, n := range status.Nodes {
		if warning := clockSkewWarning(n); warning != "" {
			i.Printf("%s", warning)
		}
	}
	return status, err
}
