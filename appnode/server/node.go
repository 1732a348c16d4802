package server

import (
	"net/http"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/appnode/internal/datadir"
	"understudy.example/appnode/internal/replica"
	"understudy.example/appnode/internal/vip"
	"understudy.example/pkg/daemon/endpoint"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/tally"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

// node is a running node with one data directory. All fields but the atomic ones are set before
// its goroutines start.
type node struct {
	opts   Options
	log    zerolog.Logger
	dir    *datadir.Dir
	maps   *heldMaps // the replicas of this node
	client *http.Client

	known   known // the registry's newest state; replaced with knowing held
	knowing sync.Mutex
	probe   *disk.Probe
	started time.Time
	// stopping is true while this node hands over its role before it exits.
	stopping atomic.Bool
	// gone is true once the data directory was found deleted, renamed or replaced.
	gone atomic.Bool
	// answering is the number of monitors that answered the last heartbeat.
	answering atomic.Int32
	informed  atomic.Int32                  // monitors that have heard that this node stops
	refusal   atomic.Pointer[problem.Error] // the monitors' last refusal; nil: the leader has accepted this node since
	monitors  *monitors
	users     *access.Users
	stamp     atomic.Pointer[protocol.Stamp] // the newest one of the registry; replaced with knowing held
	saved     *saved                         // only sendHeartbeats uses it
	encoded   encodedHeartbeat
	siblings  *replica.Siblings
	news      wake.Signal // there may be a newer [node.view] of a map
	requests  latencies   // that the replicas here have answered
	waits     *tally.Counter
	port      *endpoint.Endpoint

	peers     *peers
	proposals proposals
	serving   wake.Bell // this node may have become a serving primary

	virtual   *vip.Holder                        // nil without a virtual address
	promotion atomic.Pointer[protocol.MapConfig] // see notePromotion
}

func newNode(o Options, dir *datadir.Dir) *node {
	n := &node{
		opts: o, dir: dir, started: time.Now(), waits: tally.NewCounter(), users: new(access.Users),
		log: o.Log,
		client: &http.Client{Transport: access.Transport(&http.Transport{
			DialContext: o.Network.Dial, DisableCompression: true, MaxIdleConnsPerHost: proposing, IdleConnTimeout: time.Minute,
			ResponseHeaderTimeout: web.ForwardTimeout,
		})},
		probe:     disk.NewProbe(o.Files, filepath.Join(o.Data, "probe")),
		proposals: newProposals(),
		siblings:  replica.NewSiblings(o.HistoryBytes),
		serving:   wake.NewBell(),
	}
	n.known.self = wire.NodeInfo{Name: o.Name, UUID: dir.UUID(), Address: o.Address()}
	var users protocol.Users
	n.saved, users = readSaved(dir, o.Log)
	n.monitors = newMonitors(o.Monitors, n.saved.monitors)
	n.users.Set(users)
	n.stamp.Store(new(n.saved.stamp))
	n.peers = newPeers(&n.known, n.monitors, o.Network, n.client)
	return n
}

// changed sends the replica's new status to monitors and members at once.
func (n *node) changed() {
	n.heartbeatNow()
	n.news.Send()
	n.serving.Ring()
}

// heartbeatNow sends a heartbeat to every monitor at once.
func (n *node) heartbeatNow() {
	n.encoded.forget()
	n.monitors.heartbeatNow()
}

// assign applies the registry's state, from any monitor. decided is true if the leader sent it
// in answer to a heartbeat of this process. Other states may be old.
func (n *node) assign(a *wire.Assignment, decided bool) error {
	if err := wire.CheckFormat(a.V); err != nil {
		return err
	}
	if a.Cluster == "" {
		return nil // the registry has not been created
	}
	if err := checkPossible(a, time.Now()); err != nil {
		return err
	}
	if err := n.opts.Program.CheckLevel(n.opts.Name, a.Level); err != nil {
		return err
	}
	switch have := n.dir.Cluster(); have {
	case a.Cluster:
	case "", a.Former:
		if err := n.dir.SetCluster(a.Cluster); err != nil {
			return err
		}
		n.users.Set(protocol.Users{}) // a list of another cluster may have a higher version
		n.stamp.Store(new(protocol.Stamp))
		n.log.Info().Str("cluster", a.Cluster).Msg("joined the cluster")
	default:
		return problem.Errorf(problem.WrongCluster, "%s belongs to cluster %s, and the assignment is for cluster %s", n.opts.Name, have, a.Cluster)
	}
	if !n.learn(a) {
		return nil
	}
	// What was decided before this boot was registered may count on an earlier one.
	me, _ := n.known.node(n.dir.UUID())
	n.maps.Assign(a, decided && me.Boot == n.dir.Boot())
	return nil
}

// learn stores a if it is not older than the known state, and reports whether it has.
func (n *node) learn(a *wire.Assignment) bool {
	n.knowing.Lock()
	defer n.knowing.Unlock()
	have := n.known.Load()
	if have != nil && a.Event < have.Event {
		return false
	}
	n.known.Store(a)
	n.notePromotion()
	defer n.news.Send()
	n.monitors.list(a.Monitors, time.Duration(a.Settings.HeartbeatInterval))
	if a.Users.Version > n.users.List().Version {
		n.users.Set(a.Users)
		n.monitors.changed.Ring() // sendHeartbeats stores them
		n.heartbeatNow()          // the order that changed a user waits for this heartbeat
	}
	if old := *n.stamp.Load(); a.Stamps.After(old) != old {
		n.stamp.Store(new(a.Stamps.After(old)))
		n.monitors.changed.Ring()
	}
	n.port.Maps.SetHold(time.Duration(a.Settings.Hold))
	n.port.Maps.Keep(func(id protocol.MapID) bool { return !slices.Contains(a.Dropped, id) })
	if have == nil || have.Event != a.Event { // every new boot is an event, and every change of the settings
		for _, r := range n.maps.Replicas() {
			informReplica(r, a)
		}
	}
	return true
}

// checkPossible refuses impossibly high numbers: such a state would count as the newest
// forever.
func checkPossible(a *wire.Assignment, now time.Time) error {
	for _, rec := range a.Maps {
		if err := rec.CheckPossible(now); err != nil {
			return problem.Errorf(problem.BadRequest, "%s", err)
		}
	}
	if s := a.Stamps.Newest().Count; !protocol.IsPossible(s, now) {
		return problem.Errorf(problem.BadRequest, "the assignment has stamp number %d, which no cluster reaches", s)
	}
	if !protocol.IsPossible(a.Event, now) {
		return problem.Errorf(problem.BadRequest, "the assignment has event number %d, which no cluster reaches", a.Event)
	}
	return nil
}

// replicaOf returns this node's replica of a map, or why it has none.
func (n *node) replicaOf(id protocol.MapID) (*replica.Replica, error) {
	switch h := n.maps.Get(id); {
	case h == nil:
		return nil, problem.Errorf(problem.NotPrimary, "%s holds no copy of map %s", n.opts.Name, n.known.mapName(id))
	case h.Replica == nil:
		return nil, problem.Errorf(problem.NotPrimary, "the journal of %s for map %s is corrupt: %s", n.opts.Name, h.Name, h.Corrupt)
	default:
		return h.Replica, nil
	}
}

// PrimaryAddress implements statusSource: the primary of the default map.
func (n *node) PrimaryAddress() string {
	view, _ := n.view(protocol.DefaultMap)
	if view.Primary.Address == n.opts.Address() {
		return ""
	}
	return view.Primary.Address
}

// Refusal implements statusSource.
func (n *node) Refusal() string {
	if why := n.refusal.Load(); why != nil {
		return why.Detail
	}
	return ""
}

// Status implements statusSource. It returns the heartbeat, and never blocks.
func (n *node) Status() wire.Heartbeat {
	hb := n.base()
	n.addMaps(&hb.NodeReport)
	return hb
}

// base returns the heartbeat without the maps.
func (n *node) base() wire.Heartbeat {
	hb := wire.Heartbeat{
		V: wire.Format, Sent: time.Now(), Requests: n.requests.read(), Waits: n.waits.Read(), AllowKill: n.opts.AllowKill, Encryption: n.opts.EncryptionStatus(),
		VirtualAddress: n.virtual.Status(),
		NodeReport: protocol.NodeReport{
			Cluster: n.dir.Cluster(), Name: n.opts.Name, UUID: n.dir.UUID(), Boot: n.dir.Boot(),
			Address: n.opts.Address(), Priority: n.opts.Priority, Stopping: n.stopping.Load(), Program: n.opts.Program,
			Monitors: len(n.opts.Monitors), UsersVersion: n.users.List().Version, Stamp: *n.stamp.Load(),
		},
	}
	if n.opts.Follower {
		hb.Follower, hb.Priority = true, 0 // so monitors that do not know followers never promote it
	}
	replicas, unsynced := n.maps.Replicas(), n.probe.Waiting()
	n.peers.addTo(&hb, replicas)
	for _, r := range replicas {
		unsynced = max(unsynced, r.Unsynced())
		hb.Disk.Full = hb.Disk.Full || r.Full()
	}
	hb.Disk.Gone = n.gone.Load()
	hb.Disk.OldestUnsyncedMS = unsynced.Milliseconds()
	return hb
}

func (n *node) addMaps(to *protocol.NodeReport) {
	to.Dropped, to.Maps = n.dir.Dropped(), []protocol.MapReport{}
	for _, h := range n.maps.All() {
		status := protocol.MapReport{Map: h.ID, Role: protocol.RoleNone, State: protocol.StateCorrupt, Epoch: n.dir.AcceptedEpoch(h.ID)}
		if h.Replica != nil {
			status = h.Replica.Status()
		}
		status.Name = h.Name
		to.Maps = append(to.Maps, status)
	}
	to.State = n.state(to.Maps)
}

// byWeight lists the states of replicas. A node with several has the first of these.
var byWeight = []protocol.State{
	protocol.StateCorrupt, protocol.StateDraining, protocol.StatePrimaryAlone, protocol.StatePrimary, protocol.StateMaintenance,
	protocol.StateStarting, protocol.StateFenced, protocol.StateCatchingUp, protocol.StateStandby, protocol.StateFollower, protocol.StateSpare,
}

func (n *node) state(of []protocol.MapReport) protocol.State {
	if len(of) == 0 {
		if n.known.Load() == nil {
			return protocol.StateStarting
		}
		return protocol.StateSpare
	}
	for _, s := range byWeight {
		if slices.ContainsFunc(of, func(g protocol.MapReport) bool { return g.State == s }) {
			return s
		}
	}
	return of[0].State
}

// Kill implements statusSource.
func (n *node) Kill() { n.opts.Kill() }

// Alive implements statusSource.
func (n *node) Alive() error { return n.maps.Alive() }
