package setup

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"understudy.example/client/operations/host"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
)

// startTimeout limits the wait for a newly started monitor to become the leader.
const startTimeout = 30 * time.Second

// initSession holds the state of one [Init] call.
type initSession struct {
	*session
	options Options
	token   Token // identifies the cluster whose monitor is lost; zero for a new cluster

	bucket       Bucket   // zero unless this is a two-machine cluster with a witness
	planned      settings // planned contents of monitor.env
	localMonitor response // from the local monitor, before any changes
	lostCluster  survey
}

// Init sets up the machine as the monitor of a new cluster and prints the join token. If token is non-zero, the monitor
// instead replaces that cluster's lost monitor. A new cluster with a bucket also gets its first node on this machine.
// Progress is written to out.
func Init(ctx context.Context, m host.Machine, o Options, token Token, out io.Writer) error {
	s, err := newSession(m, kindMonitor, out)
	if err != nil {
		return err
	}
	defer s.close()

	i := &initSession{session: s, options: o, token: token}
	if err := i.plan(ctx); err != nil {
		return err
	}

	switch {
	case i.isReplacement():
		return i.replaceMonitor(ctx)
	case i.hasBucket():
		return i.createWithWitness(ctx)
	default:
		return i.create(ctx)
	}
}

// create sets up the monitor of a cluster without a witness.
func (i *initSession) create(ctx context.Context) error {
	if err := i.checkMonitorPort(ctx); err != nil {
		return err
	}
	i.warnIfUnstable(i.planned.listen())
	if i.state.hasOrphanedRegistry() {
		i.Printf("warning: reviving the earlier cluster in %s instead of creating a new one. %s",
			dataDir(kindMonitor), startAfreshAdvice)
	}

	status, err := i.start(ctx)
	if err != nil && i.state.hasOrphanedRegistry() {
		err = fmt.Errorf("reviving the earlier cluster needs its former --name, --listen and --advertise: %w", err)
	}
	if err != nil {
		return i.changes.Undo(ctx, err)
	}

	i.printJoinHelp(status)
	return nil
}

func (i *initSession) isReplacement() bool { return i.token.Secret != nil }

func (i *initSession) hasBucket() bool { return i.bucket != Bucket{} }

func (i *initSession) localAddress() string { return localAddress(i.planned.listen()) }

// plan chooses the secret and the settings.
func (i *initSession) plan(ctx context.Context) (err error) {
	// Prefer the local access key, because the token's may be outdated.
	i.bucket = cmp.Or(i.state.currentBucket(wire.Cluster{}), i.token.Bucket)
	if i.options.BucketURL != "" {
		if i.bucket, err = readBucket(i.options); err != nil {
			return err
		}
	}

	if i.options.Memory != 0 && (!i.hasBucket() || i.isReplacement()) {
		return host.Reject("--memory applies to a node, and this command sets up only a monitor: pass it to understudy join")
	}

	monitorOpts, err := i.monitorOptions()
	if err := cmp.Or(err, checkInit(i.state, monitorOpts, i.isReplacement(), i.hasBucket())); err != nil {
		return err
	}

	secret, err := i.chooseSecret()
	if err != nil {
		return err
	}
	if err := i.useSecret(secret); err != nil {
		return err
	}

	if i.state.hasRegistry {
		i.localMonitor = i.query(ctx, localAddress(i.state.monitor.listen()))
	}
	if i.options.BucketURL == "" && !i.isReplacement() && i.hasBucket() {
		i.bucket = i.state.currentBucket(i.localMonitor.status)
	}
	return i.planAddress(ctx, monitorOpts)
}

// chooseSecret returns the machine's or the token's secret, or generates one for a new cluster.
func (i *initSession) chooseSecret() ([]string, error) {
	switch {
	case i.isReplacement():
		return i.state.chooseSecret(i.token)
	case i.state.secret != nil:
		return i.state.secret, nil
	case i.state.hasRegistry && i.state.configuredSecretFile() != "":
		return nil, host.Reject("%s is missing: copy it from a node. %s", i.state.secretFile, leaveAdvice)
	default:
		return []string{secure.GenerateSecret()}, nil
	}
}

// start writes the files, starts the units and returns the monitor's status. Without systemd, the status is zero unless
// the operator has already started the monitor.
func (i *initSession) start(ctx context.Context) (status wire.Cluster, err error) {
	changed, err := i.writeMonitor()
	if err != nil {
		return status, err
	}

	isCurrent := !changed && i.state.hasRegistry && i.localMonitor.err == nil
	if !host.HasSystemd(i.machine) && !isCurrent {
		i.printStartCommand(kindMonitor)
		i.Printf("daily backups require systemd: create a directory, and schedule understudy backup save DIRECTORY --keep 7")
		return status, nil
	}
	if host.HasSystemd(i.machine) {
		if err := i.changes.startMonitor(ctx, !isCurrent); err != nil {
			return status, err
		}
	}

	for deadline := time.Now().Add(startTimeout); ; {
		status, err = i.status(ctx, []string{i.localAddress()})
		// A monitor that has moved announces its new address shortly after starting.
		if err == nil && slices.Contains(monitorAddresses(status), i.planned.address()) {
			i.Printf("the monitor is running at %s", i.planned.address())
			if host.HasSystemd(i.machine) {
				i.Printf("this machine will keep daily backups of all keys, by default seven and unencrypted: " +
					"see /usr/share/understudy/docs/backup-restore.md")
			}
			return status, i.preventBootstrap()
		}
		if time.Now().After(deadline) || wake.Sleep(ctx, pollInterval) != nil {
			return status, cmp.Or(ctx.Err(), err, host.Unavailable("the monitors do not list %s", i.planned.address()))
		}
	}
}

// writeMonitor writes the monitor's files and reports whether it must be restarted.
func (i *initSession) writeMonitor() (restart bool, err error) {
	i.changes.removeDataOnUndo(kindMonitor)
	current := i.state.monitor
	if i.addressChanged() {
		// The monitor may record the new address before a failure occurs, so the rollback is also a move.
		i.changes.writeOnUndo(current.with(setting{keyMovedFrom, i.planned.address()}))
	}

	if i.hasBucket() {
		if current, restart, err = i.changes.installBucket(i.state, current, i.bucket); err != nil {
			return false, err
		}
		// An earlier run may have been killed before the restart. Only an active witness proves otherwise.
		_, hasWitness := i.localMonitor.status.Witness()
		restart = restart || (i.options.BucketURL != "" && !hasWitness && host.HasSystemd(i.machine))
	}

	values := []setting{
		{keyListen, i.planned.listen()},
		{keyAdvertise, i.planned.get(keyAdvertise)},
		{keyPeers, i.planned.get(keyPeers)},
		{keyMovedFrom, i.planned.get(keyMovedFrom)},
	}
	if monitorOpts, _ := i.monitorOptions(); monitorOpts.Name != "" { // The options were validated during planning.
		values = append(values, setting{keyName, monitorOpts.Name})
	}
	changed, err := i.writeSettings(current, values...)
	return restart || changed, err
}

// printJoinHelp prints instructions for joining nodes. The token appears by itself on the last line, for use by
// scripts.
func (i *initSession) printJoinHelp(status wire.Cluster) {
	token := Token{Secret: i.secret, Nodes: i.token.Nodes, Bucket: i.bucket}
	token = token.withAddressesFrom(bestStatus(i.lostCluster))
	token.Monitors = []string{i.planned.address()}

	hasMoved := i.isAtNewAddress() || i.addressChanged()
	nodes := standbysFirst(status)
	const moved = "The monitor has a new address. Keep an old one off, and run understudy join as root on each node " +
		"(with --confirm-stopped if the node has a new address too), "
	const limitMemory = " If that machine also runs your application, add --memory SIZE."
	advice := "To add a node, run understudy join as root on its machine." + limitMemory
	switch {
	case i.state.hasOrphanedRegistry() && !i.isReplacement(): // Without settings, the monitor only appears to have moved.
		advice = "The earlier cluster was revived. Run understudy join as root on each node, with its former --name."
	case hasMoved && len(nodes) > 0:
		advice = moved + "in this order: " + strings.Join(nodes, ", ")
	case hasMoved:
		advice = moved + "the standby first."
	case i.hasBucket() && len(monitorAddresses(status)) < 2:
		advice = "Failover requires a second machine. Run understudy join there as root." + limitMemory
	}

	i.Printf("\nThe %s. understudy cluster token prints it again.\n%s\nPaste this token at the prompt:\n%s",
		token.Warning(), advice, token.withAddressesFrom(status).Text())
}

// standbysFirst returns the node names with primaries last, and the default map's primary at the very end. Restarting
// the nodes in this order moves that primary only once.
func standbysFirst(status wire.Cluster) (names []string) {
	rank := map[string]int{}
	for _, m := range status.Maps {
		rank[m.Primary] = max(rank[m.Primary], 1)
		if m.Map == protocol.DefaultMap {
			rank[m.Primary] = 2
		}
	}

	for _, n := range status.Nodes {
		names = append(names, n.Name)
	}
	slices.SortFunc(names, func(a, b string) int { return cmp.Or(cmp.Compare(rank[a], rank[b]), strings.Compare(a, b)) })
	return names
}
