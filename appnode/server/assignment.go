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
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

// An assignment ([wire.Assignment]) is the registry's state as the nodes get it: the configuration of each map, the
// nodes, the monitors, the users and the settings.
//
// Assignments arrive in the answers to heartbeats, as pushes of the leading monitor, and from primaries
// ([node.pushToMembers]). So several goroutines apply them at the same time, and they come late, twice or out of
// order. The cached assignment never goes back: the registry's event number orders them, and the comparison and
// the store happen under node.registryMu. The configurations are passed to the replicas after that mutex is
// released, so a replica can get them out of order. That is safe, because it ignores older versions itself.
//
// Even the newest assignment here may be older than the registry. Nothing is deleted because an assignment lacks
// it. See "What is stored where" in pkg/protocol/DESIGN.md.

const (
	// pushInterval is how often a primary sends the registry's state to members that do not follow it.
	pushInterval = 500 * time.Millisecond
	// pushTimeout bounds the request to one such member.
	pushTimeout = 200 * time.Millisecond
)

// applyAssignment checks an assignment, caches it, and passes it on to the copies. A node that belongs to no
// cluster yet joins that of the assignment. An assignment that is older than the cached one is ignored.
//
// fromLeader is true if the leading monitor sent it in answer to a heartbeat of this process. Any other assignment
// may have been under way for a long time.
func (n *node) applyAssignment(a *wire.Assignment, fromLeader bool) error {
	if err := wire.CheckFormat(a.V); err != nil {
		return err
	}
	if a.Cluster == "" {
		return nil // the registry has not been created
	}
	if err := checkPlausible(a, time.Now()); err != nil {
		return err
	}
	if err := n.opts.Program.CheckLevel(n.opts.Name, a.FeatureLevel); err != nil {
		return err
	}
	switch cluster := n.dir.Cluster(); cluster {
	case a.Cluster:
	case "", a.Former:
		if err := n.dir.SetCluster(a.Cluster); err != nil {
			return err
		}
		n.users.Set(protocol.Users{}) // a list of another cluster may have a higher version
		n.generation.Store(new(protocol.Generation))
		n.log.Info().Str("cluster", a.Cluster).Msg("joined the cluster")
	default:
		return problem.Errorf(problem.WrongCluster, "%s belongs to cluster %s, but the assignment is for cluster %s",
			n.opts.Name, cluster, a.Cluster)
	}
	if !n.cacheAssignment(a) {
		return nil
	}
	// Until the registry has registered this boot, its configurations may rely on the data of an earlier boot.
	me, _ := n.registry.node(n.dir.UUID())
	n.replicas.Assign(a, fromLeader && me.Incarnation == n.dir.Incarnation())
	return nil
}

// checkPlausible refuses an assignment with impossibly high numbers. These numbers only grow, so such an
// assignment would count as the newest forever.
func checkPlausible(a *wire.Assignment, now time.Time) error {
	for _, config := range a.Maps {
		if err := config.CheckPossible(now); err != nil {
			return problem.Errorf(problem.BadRequest, "%s", err)
		}
	}
	if s := registry.Generations(a.Generations).Latest().Count; !protocol.IsPossible(s, now) {
		return problem.Errorf(problem.BadRequest, "assignment has implausibly high registry generation %d", s)
	}
	if !protocol.IsPossible(a.Event, now) {
		return problem.Errorf(problem.BadRequest, "assignment has implausibly high event number %d", a.Event)
	}
	return nil
}

// cacheAssignment stores an assignment, and applies the parts that concern the whole node: monitors, users, stamp
// and settings. It returns false and changes nothing if the cached assignment is newer.
func (n *node) cacheAssignment(a *wire.Assignment) bool {
	n.registryMu.Lock()
	defer n.registryMu.Unlock()
	previous := n.registry.Load()
	if previous != nil && a.Event < previous.Event {
		return false
	}
	n.registry.Store(a)
	n.recordPromotion()
	defer n.routeChanged.Send()
	n.monitors.setListed(a.Monitors, time.Duration(a.Settings.HeartbeatInterval))
	if a.Users.Version > n.users.List().Version {
		n.users.Set(a.Users)
		n.monitors.changed.Notify() // sendHeartbeats saves the users to disk
		n.heartbeatNow()            // the order that changed a user waits for this heartbeat
	}
	if old := *n.generation.Load(); registry.Generations(a.Generations).GenerationToStore(old) != old {
		n.generation.Store(new(registry.Generations(a.Generations).GenerationToStore(old)))
		n.diskProbe.WriteNow() // its write saves the stamp
	}
	if uint32(a.FeatureLevel) > n.usedLevel.Load() {
		n.usedLevel.Store(uint32(a.FeatureLevel))
		n.monitors.changed.Notify() // sendHeartbeats saves the level to disk
	}
	n.endpoint.Maps.SetRequestTimeout(time.Duration(a.Settings.Hold))
	n.endpoint.Maps.Retain(func(id protocol.MapID) bool { return !slices.Contains(a.Dropped, id) })
	// Each new boot of a node and each change of the settings is an event, so the same event has nothing new.
	if previous == nil || previous.Event != a.Event {
		n.diskProbe.WriteSoon() // This node may have a new role. A write at once would delay that of the new epoch.
		for _, r := range n.replicas.Replicas() {
			applyClusterState(r, a)
		}
	}
	return true
}

// pushToMembers sends the cached assignment to the members that do not follow a primary on this node, until ctx
// ends. Such a member may be an earlier primary that cannot reach any monitor. Without this message it would not
// learn that it has been replaced.
func (n *node) pushToMembers(ctx context.Context) error {
	for {
		serving := n.servingChanged
		if a := n.registry.Load(); a != nil && a.HasManyMaps() {
			// Hundreds of maps may begin to serve one after the other, and each message contains all maps. So only
			// the interval starts a round.
			serving = nil
		}
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(wake.Until(pushInterval)):
		case <-serving:
		}
		n.pushToMembersOnce(ctx)
		_ = wake.Sleep(ctx, pushInterval/2) // limits the rate if the status changes often
	}
}

// pushToMembersOnce sends the assignment to each member that does not follow, one after the other.
func (n *node) pushToMembersOnce(ctx context.Context) {
	assignment := n.registry.Load()
	if assignment == nil {
		return
	}
	behind := map[protocol.UUID]bool{}
	for _, r := range n.replicas.Replicas() {
		r.AddDisconnected(behind)
	}
	for u := range behind {
		address, ok := n.registry.addressOf(u)
		if !ok || u == n.dir.UUID() {
			continue
		}
		attempt, cancel := context.WithTimeout(ctx, pushTimeout)
		err := web.Call(attempt, n.client, http.MethodPost, address, wire.PathAssign, assignment, new(wire.Heartbeat))
		cancel()
		if err != nil {
			n.log.Debug().Err(err).Str("member", n.registry.nameOf(u)).Msg("failed to push assignment to member")
		}
	}
}

// registryCache holds the newest assignment that this node has received, and answers questions about it. Load
// returns nil until the first one arrives. A stored assignment is never modified, so the methods may be called
// concurrently.
type registryCache struct {
	atomic.Pointer[wire.Assignment]
	self wire.NodeInfo // this node, which the registry may not know yet
}

// config returns the configuration of a map, or the zero value if the map is not known.
func (c *registryCache) config(id protocol.MapID) protocol.MapConfig {
	if a := c.Load(); a != nil {
		return configOf(a, id)
	}
	return protocol.MapConfig{}
}

// configOf returns the configuration of a map in an assignment, or the zero value.
//
// Every request looks its map up, and after each change of the registry every waiting client does. So it tries a
// binary search first: monitors send the maps in the order of their ids. If that misses, it compares all maps, so
// that any other order works too.
func configOf(a *wire.Assignment, id protocol.MapID) protocol.MapConfig {
	i := sort.Search(len(a.Maps), func(i int) bool { return a.Maps[i].Map >= id })
	if i == len(a.Maps) || a.Maps[i].Map != id {
		i = slices.IndexFunc(a.Maps, func(config protocol.MapConfig) bool { return config.Map == id })
	}
	if i < 0 {
		return protocol.MapConfig{}
	}
	return a.Maps[i]
}

// nodes returns all registered nodes. The caller must not modify the slice.
func (c *registryCache) nodes() []wire.NodeInfo {
	if a := c.Load(); a != nil {
		return a.Nodes
	}
	return nil
}

// nodesWithSelf returns all nodes, including this one at its present address. The registry may not know this node
// yet, or may list it at an earlier address.
func (c *registryCache) nodesWithSelf() []wire.NodeInfo {
	nodes := c.nodes()
	isSelf := func(i wire.NodeInfo) bool { return i.UUID == c.self.UUID }
	if i := slices.IndexFunc(nodes, isSelf); i >= 0 && nodes[i].Address == c.self.Address {
		return nodes
	}
	return append([]wire.NodeInfo{c.self}, slices.DeleteFunc(slices.Clone(nodes), isSelf)...)
}

func (c *registryCache) node(u protocol.UUID) (wire.NodeInfo, bool) {
	for _, i := range c.nodes() {
		if i.UUID == u {
			return i, true
		}
	}
	return wire.NodeInfo{}, false
}

func (c *registryCache) addressOf(u protocol.UUID) (string, bool) {
	i, ok := c.node(u)
	return i.Address, ok
}

// nameOf returns the name of a node, or its uuid if the node is not known.
func (c *registryCache) nameOf(u protocol.UUID) string {
	if u == c.self.UUID {
		return c.self.Name
	}
	i, _ := c.node(u)
	return cmp.Or(i.Name, string(u))
}

// mapName returns the name of a map, or its id as text if the map is not known.
func (c *registryCache) mapName(id protocol.MapID) string {
	return cmp.Or(c.config(id).Name, strconv.FormatUint(uint64(id), 10))
}

// mapNamed returns the id of a map. It returns an error for a map that does not exist, or that a restore still
// hides from clients.
func (c *registryCache) mapNamed(name string) (protocol.MapID, error) {
	a := c.Load()
	if a == nil {
		return 0, c.unknownMapError()
	}
	for _, config := range a.Maps {
		if config.Name == name {
			return config.Map, config.CheckVisible()
		}
	}
	return 0, protocol.NoMap(name)
}

// checkMap returns nil if this node knows a map, or else the error for a request to that map. The default map
// always exists.
func (c *registryCache) checkMap(id protocol.MapID) error {
	if a := c.Load(); a != nil && slices.Contains(a.Dropped, id) {
		return protocol.MapDropped()
	}
	if id != protocol.DefaultMap && c.config(id).Name == "" {
		return c.unknownMapError()
	}
	return nil
}

// mayAwaitRestore reports whether the restore of a cluster is not finished, and id is not the map with its notes.
func (c *registryCache) mayAwaitRestore(id protocol.MapID) bool {
	a := c.Load()
	return a != nil && slices.ContainsFunc(a.Maps, func(config protocol.MapConfig) bool {
		return config.Name == wire.ProgressMap && config.Map != id
	})
}

// unknownMapError returns the error for a map that this node does not know yet. The map may exist, so the client
// must try again and must not take it for missing.
func (c *registryCache) unknownMapError() error {
	return problem.RetryLater(problem.NoPrimary, "map is not yet known to %s: retry shortly", c.self.Name)
}

// registryFiles stores the parts of the registry's state that a node needs at its next start, before any monitor
// answers:
//
//   - The monitors' addresses, because those of the flag --monitors may be out of date.
//   - The users, for logins, and to refill a registry that was rebuilt.
//   - The feature level, which a rebuilt registry gets again.
//
// The probe of the disk stores the stamp. The fields say what is on disk, so that only changes are written. It is not
// safe for concurrent use.
type registryFiles struct {
	dir          *datadir.Dir
	log          zerolog.Logger
	monitors     []string
	usersVersion protocol.Version
	level        protocol.FeatureLevel
}

// loadRegistryFiles reads what the last run has stored, and returns the users too. A file that cannot be read is
// only logged, because the monitors send its contents again.
func loadRegistryFiles(dir *datadir.Dir, log zerolog.Logger) (*registryFiles, protocol.Users) {
	f := &registryFiles{dir: dir, log: log}
	var err error
	f.monitors, err = dir.Monitors()
	if err != nil {
		log.Warn().Err(err).Msg("failed to read stored monitor addresses, falling back to --monitors")
	}
	users, err := dir.Users()
	if err != nil {
		log.Warn().Err(err).Msg("failed to read stored users, rejecting logins until a monitor responds")
	}
	f.usersVersion = users.Version
	f.level, err = dir.FeatureLevel()
	if err != nil {
		log.Warn().Err(err).Msg("failed to read stored feature level: a registry rebuild cannot recover it from this node")
	}
	return f, users
}

// save writes the values that differ from those on disk. After a failed write, the next call tries again.
func (f *registryFiles) save(monitors []string, users protocol.Users, level protocol.FeatureLevel) {
	if !slices.Equal(monitors, f.monitors) {
		f.log.Info().Strs("monitors", monitors).Msg("monitor addresses changed")
		if f.checkStored("monitors", f.dir.SetMonitors(monitors)) {
			f.monitors = monitors
		}
	}
	if users.Version != f.usersVersion && f.checkStored("users", f.dir.SetUsers(users)) {
		f.usersVersion = users.Version
	}
	if level != f.level && f.checkStored("level", f.dir.SetFeatureLevel(level)) {
		f.level = level
	}
}

// checkStored reports whether a write has succeeded, and logs its error otherwise.
func (f *registryFiles) checkStored(what string, err error) bool {
	if err != nil {
		f.log.Warn().Err(err).Str("what", what).Msg("failed to persist registry state")
	}
	return err == nil
}
