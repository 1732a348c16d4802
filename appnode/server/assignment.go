package server

import (
	"cmp"
	"context"
	"net/http"
	"slices"
	"sort"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/appnode/internal/datadir"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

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

const (
	// informEvery is how often a primary sends the registry's state to members that do not
	// follow it.
	informEvery = 500 * time.Millisecond
	// informTimeout bounds one attempt.
	informTimeout = 200 * time.Millisecond
)

// informMembers sends the registry's state to all members that do not follow their primary here. One
// of them may be an earlier primary that cannot reach any monitor: without this message it
// would not learn that it has been replaced.
func (n *node) informMembers(ctx context.Context) error {
	for {
		serving := n.serving
		if a := n.known.Load(); a != nil && a.HasManyMaps() {
			serving = nil // hundreds of maps may begin to serve, and each message has all
		}
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(wake.Until(informEvery)):
		case <-serving:
		}
		n.informAll(ctx)
		_ = wake.Sleep(ctx, informEvery/2)
	}
}

func (n *node) informAll(ctx context.Context) {
	assignment := n.known.Load()
	if assignment == nil {
		return
	}
	behind := map[protocol.UUID]bool{}
	for _, r := range n.maps.Replicas() {
		r.NotFollowing(behind)
	}
	for u := range behind {
		address, ok := n.known.addressOf(u)
		if !ok || u == n.dir.UUID() {
			continue
		}
		try, cancel := context.WithTimeout(ctx, informTimeout)
		err := web.Call(try, n.client, http.MethodPost, address, wire.PathAssign, assignment, new(wire.Heartbeat))
		cancel()
		if err != nil {
			n.log.Debug().Err(err).Str("member", n.known.nameOf(u)).Msg("member not informed")
		}
	}
}

// known is the registry's state as this node knows it. Its methods may be called concurrently.
type known struct {
	atomic.Pointer[wire.Assignment] // nil: none has come yet
	self                            wire.NodeInfo
}

// record returns the record of a map that the registry sent last.
func (k *known) record(id protocol.MapID) protocol.MapConfig {
	if a := k.Load(); a != nil {
		return recordOf(a, id)
	}
	return protocol.MapConfig{}
}

// recordOf returns a map's record in an assignment. Every request looks its map up, and after each
// change of the registry every waiting client does. Monitors send the maps in the order of their
// ids; in another order the search may miss the map, so that all must be compared.
func recordOf(a *wire.Assignment, id protocol.MapID) protocol.MapConfig {
	i := sort.Search(len(a.Maps), func(i int) bool { return a.Maps[i].Map >= id })
	if i == len(a.Maps) || a.Maps[i].Map != id {
		i = slices.IndexFunc(a.Maps, func(rec protocol.MapConfig) bool { return rec.Map == id })
	}
	if i < 0 {
		return protocol.MapConfig{}
	}
	return a.Maps[i]
}

// nodes returns all registered nodes.
func (k *known) nodes() []wire.NodeInfo {
	if a := k.Load(); a != nil {
		return a.Nodes
	}
	return nil
}

// withSelf returns all nodes with this one, which the registry may not know yet, or at another address.
func (k *known) withSelf() []wire.NodeInfo {
	nodes, isSelf := k.nodes(), func(i wire.NodeInfo) bool { return i.UUID == k.self.UUID }
	if i := slices.IndexFunc(nodes, isSelf); i >= 0 && nodes[i].Address == k.self.Address {
		return nodes
	}
	return append([]wire.NodeInfo{k.self}, slices.DeleteFunc(slices.Clone(nodes), isSelf)...)
}

func (k *known) node(u protocol.UUID) (wire.NodeInfo, bool) {
	for _, i := range k.nodes() {
		if i.UUID == u {
			return i, true
		}
	}
	return wire.NodeInfo{}, false
}

func (k *known) addressOf(u protocol.UUID) (string, bool) {
	i, ok := k.node(u)
	return i.Address, ok
}

func (k *known) nameOf(u protocol.UUID) string {
	if u == k.self.UUID {
		return k.self.Name
	}
	i, _ := k.node(u)
	return cmp.Or(i.Name, string(u))
}

// mapName returns the name of a map, or its number if it has none here.
func (k *known) mapName(id protocol.MapID) string {
	return cmp.Or(k.record(id).Name, strconv.FormatUint(uint64(id), 10))
}

// mapNamed returns the id of a map.
func (k *known) mapNamed(name string) (protocol.MapID, error) {
	a := k.Load()
	if a == nil {
		return 0, k.unsure()
	}
	for _, rec := range a.Maps {
		if rec.Name == name {
			return rec.Map, rec.CheckVisible()
		}
	}
	return 0, protocol.NoMap(name)
}

// missing returns why this node cannot serve requests for a map, or nil if it knows the map.
// The default map is always there.
func (k *known) missing(id protocol.MapID) error {
	if a := k.Load(); a != nil && slices.Contains(a.Dropped, id) {
		return problem.Errorf(problem.NotFound, "the map was dropped")
	}
	if id != protocol.DefaultMap && k.record(id).Name == "" {
		return k.unsure()
	}
	return nil
}

// unsure is the answer of a node that does not know a map yet. The map may exist.
func (k *known) unsure() error {
	return problem.RetryLater(problem.NoPrimary, "%s does not know this map yet: ask again in a moment", k.self.Name)
}

// saved is what this node keeps of the registry's state for its next start. One goroutine uses it.
type saved struct {
	dir      *datadir.Dir
	log      zerolog.Logger
	monitors []string         // their addresses
	users    protocol.Version // of the users
	stamp    protocol.Stamp
}

// readSaved returns what the last run has stored, and the users.
func readSaved(dir *datadir.Dir, log zerolog.Logger) (*saved, protocol.Users) {
	s := &saved{dir: dir, log: log}
	var err error
	if s.monitors, err = dir.Monitors(); err != nil {
		log.Warn().Err(err).Msg("cannot read the stored monitor addresses, using those of -monitors")
	}
	users, err := dir.Users()
	if err != nil {
		log.Warn().Err(err).Msg("cannot read the stored users: logins are refused here until a monitor answers")
	}
	s.users = users.Version
	if s.stamp, err = dir.Stamp(); err != nil {
		log.Warn().Err(err).Msg("cannot read the stored stamp of the registry: this node cannot show whether the monitors have an old copy")
	}
	return s, users
}

// keep stores what has changed. The users are for logins while no monitor answers, and for a new
// registry. The stamp shows whether the monitors have an older copy.
func (s *saved) keep(monitors []string, users protocol.Users, stamp protocol.Stamp) {
	if !slices.Equal(monitors, s.monitors) {
		s.log.Info().Strs("monitors", monitors).Msg("the registry has new monitor addresses")
		if s.stored("monitors", s.dir.SetMonitors(monitors)) {
			s.monitors = monitors
		}
	}
	if users.Version != s.users && s.stored("users", s.dir.SetUsers(users)) {
		s.users = users.Version
	}
	if stamp != s.stamp && s.stored("stamp", s.dir.SetStamp(stamp)) {
		s.stamp = stamp
	}
}

func (s *saved) stored(what string, err error) bool {
	if err != nil {
		s.log.Warn().Err(err).Str("what", what).Msg("cannot store what the registry says")
	}
	return err == nil
}
