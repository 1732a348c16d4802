package setup

import (
	"cmp"
	"context"

	"understudy.example/pkg/transport/wire"
)

// createWithWitness sets up the first of two machines that have a bucket as their witness. It gets a monitor and a node.
func (i *initSession) createWithWitness(ctx context.Context) error {
	if err := checkBucketInit(i.state, i.bucket, i.localMonitor); err != nil {
		return err
	}
	if err := i.probeNewBucket(ctx); err != nil {
		return err
	}
	if err := i.checkMonitorPort(ctx); err != nil {
		return err
	}

	status, err := i.start(ctx)
	if err != nil {
		return i.changes.Undo(ctx, err)
	}
	return i.addNode(ctx, status)
}

// monitorOptions derives the monitor's name and addresses from the options. If init also starts a node, the options
// refer to that node.
func (i *initSession) monitorOptions() (Options, error) {
	if !i.hasBucket() || i.isReplacement() {
		return i.options, nil
	}
	listen, err := colocatedAddress(i.options.Listen)
	advertise, advertiseErr := colocatedAddress(i.options.Advertise)
	return Options{Listen: listen, Advertise: advertise}, cmp.Or(err, advertiseErr)
}

// probeNewBucket probes the bucket given in the options, if any. A stored bucket is not probed, because a registry
// rebuild must also work while it is unavailable.
func (i *initSession) probeNewBucket(ctx context.Context) error {
	if i.options.BucketURL == "" {
		return nil
	}
	return i.probeBucket(ctx, i.bucket)
}

// preventBootstrap stops a monitor with a witness from bootstrapping a second registry, now that it has one. See
// [unknownPeer].
func (i *initSession) preventBootstrap() error {
	st, err := readSettings(i.machine.Root())
	if err != nil || !i.hasBucket() || st.monitor.get(keyPeers) != "" {
		return err
	}
	_, err = i.changes.set(st.monitor, setting{keyPeers, st.monitor.withUnknownPeer().get(keyPeers)})
	return err
}

// addNode starts a node alongside the monitor, as join does, and prints the token for the second machine. A failure
// also rolls back the monitor, unless the node has to be kept.
func (i *initSession) addNode(ctx context.Context, status wire.Cluster) error {
	if status.Cluster == "" {
		i.Printf("then rerun this command to set up the node")
		return nil
	}

	st, err := readState(i.machine.Root())
	if err != nil {
		return i.changes.Undo(ctx, err)
	}
	i.state = st

	token := Token{Secret: i.secret, Monitors: []string{i.planned.address()}, Bucket: i.bucket}
	j := &joinSession{session: i.session, facts: joinFacts{state: st, options: i.options, token: token}}
	if err := j.check(ctx); err != nil {
		return i.changes.Undo(ctx, err)
	}
	j.plan.startedByInit = true
	if err := j.run(ctx); err != nil {
		return err
	}

	if after, err := i.status(ctx, []string{i.localAddress()}); err == nil {
		status = after
	}
	i.printJoinHelp(status)
	return nil
}
