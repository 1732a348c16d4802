package setup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"time"

	"understudy.example/client/internal/admin"
	"understudy.example/client/operations/host"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/status/diagnose"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/wire"
)

// This file implements the part of join that adds a monitor alongside the node, and then adds the witness.
//
// A witness can be added only to a cluster with two monitors. Between the two admin requests, the Raft group has two
// voters and needs both for a quorum. If the second monitor were stopped and wiped at that point, the first could never
// be elected again.
//
// The invariant is that the new monitor's data is deleted only after the other monitor has been the leader for some
// time without listing it as a member. If there is any doubt, the monitor is kept and enabled at boot. An interrupted
// command therefore leaves two working monitors, and the next run adds the witness.
//
// A single membership check is not enough. An admin request whose response was lost may still be executed, and a
// monitor that reuses a lost monitor's name asks to join automatically. Both need a response from the new monitor, and
// time out within seconds of its last one. The monitor is therefore stopped first, and the membership is watched
// afterwards.
//
// A lost monitor is not removed explicitly. The new monitor takes its name, and the leader swaps the two in a sequence
// that is safe at every step.

// checkMonitor verifies the planned monitor's port, if a monitor is planned, and probes the object store. It has no
// side effects.
func (j *joinSession) checkMonitor(ctx context.Context) error {
	if j.monitor.name == "" {
		return nil
	}
	if !j.ownsPort(ctx, j.state.monitor, j.monitor.listen) {
		if err := j.checkInbound(ctx, j.monitor.listen, j.monitor.address); err != nil {
			return fmt.Errorf("the node's monitor also requires a port: %w", err)
		}
	}
	return j.probeBucket(ctx, j.monitor.bucket)
}

// awaitLostMonitor waits until the monitor being replaced has been unresponsive for long enough. If it recovers in the
// meantime, this machine gets only a node. Without the wait, a third join could replace the monitor of a machine that
// is merely rebooting.
func (j *joinSession) awaitLostMonitor(ctx context.Context) (err error) {
	// The node being replaced has already passed this check.
	if j.plan.isReplacement && colocatedNode(j.facts.status, j.monitor.lost).Name == j.plan.name {
		return nil
	}
	for start, printed := time.Now(), false; j.monitor.lost.Name != ""; printed = true {
		remaining := remainingMonitorDelay(j.facts.status, j.monitor.lost, time.Since(start))
		if remaining == 0 {
			break
		}
		if !printed {
			j.Printf("waiting %s until monitor %s has been unresponsive for a minute; this machine will then replace it",
				remaining.Round(time.Second), j.monitor.lost.Name)
		}
		if err := wake.Sleep(ctx, min(remaining, time.Second)); err != nil {
			return fmt.Errorf("nothing was changed: wait for monitor %s to time out: %w", j.monitor.lost.Name, err)
		}
		if j.facts.status, err = j.status(ctx, []string{j.monitor.peer.Address}); err != nil {
			return err
		}
		if err := j.buildPlans(); err != nil {
			return err
		}
	}
	return nil
}

// addMonitor executes the monitor plan and waits until the cluster can survive the loss of either machine.
func (j *joinSession) addMonitor(ctx context.Context) error {
	if j.monitor.name == "" {
		if j.monitor.warning != "" {
			j.Printf("%s", j.monitor.warning)
		}
		return nil
	}
	// Track these changes separately from the node's, because the cluster may depend on the node but not on the
	// monitor.
	c := &changes{host.Changes{Machine: j.machine, Out: j.Out, UndoMessage: "rolled back the changes for the monitor"}}
	restart, err := j.writeMonitor(c)
	if err != nil {
		return j.rollBackMonitor(ctx, c, err)
	}
	if restart && !host.HasSystemd(j.machine) {
		j.printStartCommand(kindMonitor)
		j.Printf("then rerun this command to add the monitor and the bucket")
		return nil
	}

	if host.HasSystemd(j.machine) {
		if err := c.startMonitor(ctx, restart); err != nil {
			return j.rollBackMonitor(ctx, c, err)
		}
	}
	if err := j.addVoters(ctx); err != nil {
		return j.rollBackMonitor(ctx, c, err)
	}
	return j.awaitFailover(ctx)
}

// writeMonitor writes the monitor's files and reports whether it must be started or restarted.
func (j *joinSession) writeMonitor(c *changes) (restart bool, err error) {
	p := j.monitor
	current, restart, err := c.installBucket(j.state, j.state.monitor, p.bucket)
	if err != nil {
		return false, err
	}
	// Changing the peers does not require restarting a running monitor. They prevent an empty monitor from
	// bootstrapping its own registry.
	_, err = c.set(current, setting{keyName, p.name}, setting{keyListen, p.listen}, setting{keyPeers, p.peers()},
		setting{keyAdvertise, p.advertise}, setting{keySecretFile, j.state.secretFile})
	return restart || !j.state.hasRegistry || j.facts.localMonitor.err != nil, err
}

// addVoters adds the monitor and then the witness. Both requests are idempotent.
func (j *joinSession) addVoters(ctx context.Context) error {
	p := j.monitor
	if local := j.awaitResponse(ctx, localAddress(p.listen), startTimeout); local.err != nil {
		return cmp.Or(ctx.Err(), local.userError("the new monitor"))
	}
	if err := j.addVoter(ctx, p.name, p.address); err != nil {
		return fmt.Errorf("add monitor %s: %w", p.name, err)
	}
	if !p.isMember {
		j.Printf("added monitor %s at %s", p.name, p.address)
	}
	witness, _ := j.facts.status.Witness()
	if err := j.addVoter(ctx, cmp.Or(witness.Name, witnessName), p.bucket.URL); err != nil {
		return fmt.Errorf("add the bucket: %w", err)
	}
	return nil
}

// addVoter requests the addition of a monitor or witness, retrying while a monitor is catching up.
func (j *joinSession) addVoter(ctx context.Context, name, address string) error {
	c := j.client(j.monitor.peer.Address)
	defer c.Close()
	req := wire.MonitorRequest{Name: name, Address: address}
	for deadline := time.Now().Add(settleDelay); ; {
		_, err := admin.Send[wire.Monitors](ctx, c, http.MethodPost, wire.PathMonitors, req)
		if problem.CodeOf(err) != problem.StaleVersion || time.Now().After(deadline) || wake.Sleep(ctx, pollInterval) != nil {
			return err
		}
	}
}

// awaitFailover waits until both monitors report that either could continue alone. If the maps cannot fail over without
// operator action, it prints the reason and returns nil.
func (j *joinSession) awaitFailover(ctx context.Context) error {
	var cause error
	for start := time.Now(); ; {
		local, localErr := j.status(ctx, []string{localAddress(j.monitor.listen)})
		peer, peerErr := j.status(ctx, []string{j.monitor.peer.Address})
		if err := cmp.Or(localErr, peerErr); err == nil {
			cause = cmp.Or(checkRedundancy(local), checkRedundancy(peer))
		} else if ctx.Err() == nil {
			cause = err
		}
		if cause == nil && ctx.Err() == nil {
			text, isPossible := describeFailover(peer)
			if _, localPossible := describeFailover(local); (isPossible && localPossible) || time.Since(start) >= settleDelay {
				j.Printf("%s", text)
				for _, f := range diagnose.Check(local, time.Now()).WithCode(diagnose.MonitorHookMissing) {
					j.Printf("warning: %s", f)
				}
				return nil
			}
		}
		if time.Since(start) >= startTimeout || wake.Sleep(ctx, pollInterval) != nil {
			reason := cmp.Or(problem.Text(cause), "stopped waiting")
			return j.keepMonitor(host.Unavailable("no failover is possible yet: %s", reason))
		}
	}
}

func (j *joinSession) keepMonitor(cause error) error {
	return fmt.Errorf("%w\nMonitor %s and the node remain set up because the cluster may depend on them. "+
		"Keep this machine running, fix the cause, then rerun this command", cause, j.monitor.name)
}

// rollBackMonitor undoes c and then the node's changes after a failure, and returns cause. The monitor is kept if the
// cluster may depend on it; see the comment at the top of this file.
func (j *joinSession) rollBackMonitor(parent context.Context, c *changes, cause error) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(parent), host.UndoTimeout)
	defer cancel()
	keptErr, unit := j.keepMonitor(cause), unitName(kindMonitor)
	if j.monitor.isMember || !host.HasSystemd(j.machine) {
		return keptErr
	}
	isMember, err := j.isMonitorMember(ctx)
	if err == nil && isMember {
		err = j.removeMonitor(ctx)
	}
	if err != nil {
		return keptErr
	}
	err = c.Systemctl(ctx, "stop", unit)
	for deadline := time.Now().Add(settleDelay); ; {
		if isMember, listErr := j.isMonitorMember(ctx); err != nil || listErr != nil || isMember {
			return errors.Join(keptErr, err, c.Systemctl(ctx, "start", unit))
		}
		if time.Now().After(deadline) {
			break
		}
		_ = wake.Sleep(ctx, pollInterval) // The deadline bounds the loop.
	}
	// Also discard data left by an earlier run. Planning verified that it belongs to no registry.
	c.discardOnUndo(kindMonitor)
	return j.rollBack(ctx, c.Undo(ctx, cause), parent.Err() == nil)
}

// isMonitorMember reports whether the other monitor, which must have a leader, lists this machine's monitor as a member.
func (j *joinSession) isMonitorMember(ctx context.Context) (bool, error) {
	status, err := j.status(ctx, []string{j.monitor.peer.Address})
	return slices.Contains(monitorAddresses(status), j.monitor.address), err
}

// removeMonitor removes this machine's monitor from the cluster. The leader rejects the request once the witness is a
// voter.
func (j *joinSession) removeMonitor(ctx context.Context) error {
	c := j.client(j.monitor.peer.Address)
	defer c.Close()
	_, err := admin.Send[wire.Monitors](ctx, c, http.MethodDelete, wire.PathMonitors+"/"+j.monitor.name, nil)
	return err
}
