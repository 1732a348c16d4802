package server

import (
	"cmp"
	"maps"
	"slices"
	"sort"
	"strconv"
	"sync/atomic"

	"github.com/rs/zerolog"

	"understudy.example/appnode/internal/datadir"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/wire"
)

// registryCache holds the latest assignment received by this node and provides lookups on it. Load returns nil until
// the first one arrives. Stored assignments are immutable, so readers need no lock. Once the node runs, only the
// [assignmentReceiver] updates the cache, and it serializes the calls of setAssignment and the advance methods.
type registryCache struct {
	atomic.Pointer[wire.Assignment]
	// lastCurrent is the latest assignment from a registry that recognized this node's generation, if any.
	lastCurrent atomic.Pointer[wire.Assignment]
	self        wire.NodeInfo // this node, which may not be registered yet

	// These values are persisted, and a stale registry cannot roll them back, so they may be ahead of the assignment.
	users        *access.Users
	generation   atomic.Pointer[protocol.Generation]
	featureLevel atomic.Uint32
}

// newRegistryCache returns a cache with the previous run's users and feature level. [diskWatcher.openProbe] loads the
// generation.
func newRegistryCache(self wire.NodeInfo, users protocol.Users, level protocol.FeatureLevel) *registryCache {
	c := &registryCache{self: self, users: new(access.Users)}
	c.users.Set(users)
	c.featureLevel.Store(uint32(max(level, protocol.MinLevel)))
	return c
}

// setAssignment replaces the cached assignment.
func (c *registryCache) setAssignment(a *wire.Assignment) {
	c.Store(a)
	if registry.Generations(a.Generations).Contains(*c.generation.Load()) {
		c.lastCurrent.Store(a)
	}
}

// forgetCluster discards the previous cluster's users and generation, which may be ahead of the new cluster's.
func (c *registryCache) forgetCluster() {
	c.users.Set(protocol.Users{})
	c.generation.Store(new(protocol.Generation))
}

// advanceUsers stores users if they are newer than the cached ones.
func (c *registryCache) advanceUsers(users protocol.Users) (changed bool) {
	changed = users.Version > c.users.List().Version
	if changed {
		c.users.Set(users)
	}
	return changed
}

// advanceGeneration applies [registry.Generations.GenerationToStore] to the cached generation.
func (c *registryCache) advanceGeneration(generations protocol.Generations) (changed bool) {
	old := *c.generation.Load()
	next := registry.Generations(generations).GenerationToStore(old)
	if next != old {
		c.generation.Store(new(next))
	}
	return next != old
}

// advanceLevel stores level if it is higher than the cached one.
func (c *registryCache) advanceLevel(level protocol.FeatureLevel) (changed bool) {
	changed = level > c.level()
	if changed {
		c.featureLevel.Store(uint32(level))
	}
	return changed
}

// level returns the highest feature level that this node has seen, and at least [protocol.MinLevel]. The node reports it to
// the monitors, which raise a lower level of the registry, and to the proxies, which would otherwise use older forms of
// requests that it no longer understands.
func (c *registryCache) level() protocol.FeatureLevel {
	return protocol.FeatureLevel(c.featureLevel.Load())
}

// settings returns the settings from which monitor request timeouts are derived.
func (c *registryCache) settings() protocol.Settings {
	if a := c.Load(); a != nil {
		return a.Settings
	}
	return protocol.Settings{HeartbeatExpiry: protocol.Duration(initialHeartbeatExpiry)}
}

// config returns a map's configuration, or the zero value if the map is unknown.
func (c *registryCache) config(id protocol.MapID) protocol.MapConfig {
	if a := c.Load(); a != nil {
		return findConfig(a, id)
	}
	return protocol.MapConfig{}
}

// findConfig returns a map's configuration in a, or the zero value.
//
// This is a hot path: it runs for every request, and for every waiting client after each registry change. Monitors send
// maps sorted by ID, so it tries a binary search first, and falls back to a linear scan to tolerate any other order.
func findConfig(a *wire.Assignment, id protocol.MapID) protocol.MapConfig {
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

// knownPeers returns the other nodes' UUIDs by name, or nil before the first assignment. A registry rebuild relies on
// it, so a stale registry, which is unaware of later joins and replacements, can only add names.
func (c *registryCache) knownPeers() map[string]protocol.UUID {
	nodes := c.nodes()
	if nodes == nil {
		return nil
	}
	if a := c.lastCurrent.Load(); a != nil {
		nodes = slices.Concat(nodes, a.Nodes)
	}
	peers := map[string]protocol.UUID{}
	for _, info := range nodes {
		peers[info.Name] = info.UUID
	}
	maps.DeleteFunc(peers, func(_ string, u protocol.UUID) bool { return u == c.self.UUID })
	return peers
}

// nodesWithSelf returns all nodes, including this one at its current address, even if the registry omits it or lists an
// old address.
func (c *registryCache) nodesWithSelf() []wire.NodeInfo {
	nodes := c.nodes()
	isSelf := func(info wire.NodeInfo) bool { return info.UUID == c.self.UUID }
	if i := slices.IndexFunc(nodes, isSelf); i >= 0 && nodes[i].Address == c.self.Address {
		return nodes
	}
	return append([]wire.NodeInfo{c.self}, slices.DeleteFunc(slices.Clone(nodes), isSelf)...)
}

func (c *registryCache) node(u protocol.UUID) (wire.NodeInfo, bool) {
	for _, info := range c.nodes() {
		if info.UUID == u {
			return info, true
		}
	}
	return wire.NodeInfo{}, false
}

func (c *registryCache) nodeAddress(u protocol.UUID) (string, bool) {
	info, ok := c.node(u)
	return info.Address, ok
}

// nodeName returns a node's name, or its UUID if the node is unknown.
func (c *registryCache) nodeName(u protocol.UUID) string {
	if u == c.self.UUID {
		return c.self.Name
	}
	info, _ := c.node(u)
	return cmp.Or(info.Name, string(u))
}

// mapName returns a map's name, or its decimal ID if the map is unknown.
func (c *registryCache) mapName(id protocol.MapID) string {
	return cmp.Or(c.config(id).Name, strconv.FormatUint(uint64(id), 10))
}

// lookupMap returns the ID of the named map. It returns an error if the map does not exist or is still hidden from
// clients by a restore.
func (c *registryCache) lookupMap(name string) (protocol.MapID, error) {
	a := c.Load()
	if a == nil {
		return 0, c.unknownMapError()
	}
	for _, config := range a.Maps {
		if config.Name == name {
			return config.Map, config.CheckVisible()
		}
	}
	return 0, protocol.NoSuchMapError(name)
}

// checkMap returns nil if the map is known to this node, and otherwise the error to return to clients. The default map
// always exists.
func (c *registryCache) checkMap(id protocol.MapID) error {
	if a := c.Load(); a != nil && slices.Contains(a.Dropped, id) {
		return protocol.MapDroppedError()
	}
	if id != protocol.DefaultMap && c.config(id).Name == "" {
		return c.unknownMapError()
	}
	return nil
}

// isRestorePending reports whether a cluster restore is in progress and id is not its progress map.
func (c *registryCache) isRestorePending(id protocol.MapID) bool {
	a := c.Load()
	return a != nil && slices.ContainsFunc(a.Maps, func(config protocol.MapConfig) bool {
		return config.Name == wire.ProgressMap && config.Map != id
	})
}

// unknownMapError returns the error for a map that is not yet known to this node. It is retryable, because the map may
// exist and the client must not treat it as missing.
func (c *registryCache) unknownMapError() error {
	return problem.RetryLater(problem.NoPrimary, "map is not yet known to %s: retry shortly", c.self.Name)
}

// registryFiles persists the registry state that a node needs after a restart, before any monitor responds:
//
//   - The monitor addresses, because those in --monitors may be stale.
//   - The users, for authentication and to repopulate a rebuilt registry.
//   - The feature level, which a rebuilt registry also recovers.
//
// The registry generation is persisted by the disk probe. The fields mirror the files, so that only changes are
// written. registryFiles is not safe for concurrent use.
type registryFiles struct {
	dir          *datadir.Dir
	log          zerolog.Logger
	monitors     []string
	usersVersion protocol.Version
	level        protocol.FeatureLevel
}

// loadRegistryFiles loads the state persisted by the previous run, and also returns the users. Read errors are only
// logged, because the monitors resend the contents.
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

// save writes the values that differ from those on disk. A failed write is retried by the next call.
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

// checkStored reports whether a write succeeded, and logs err if not.
func (f *registryFiles) checkStored(file string, err error) bool {
	if err != nil {
		f.log.Warn().Err(err).Str("what", file).Msg("failed to persist registry state")
	}
	return err == nil
}
