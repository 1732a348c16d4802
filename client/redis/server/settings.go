package server

import (
	"context"
	"math"
	"slices"
	"strconv"
	"sync/atomic"

	"understudy.example/client/redis/engine"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/redis/ascii"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/resp"
	"understudy.example/pkg/transport/routing"
)

// maxSlowEntries limits slowlog-max-len, and with it the entries' memory to about 6 MiB.
const maxSlowEntries = 1024

// settings holds what CONFIG SET can change. It is safe for concurrent use.
type settings struct {
	notifications atomic.Pointer[engine.EventClasses] // the map's, as last read; nil if it is unknown

	// These apply to one proxy until it restarts.
	idleSeconds atomic.Int64 // timeout; 0 is off
	slowMicros  atomic.Int64 // slowlog-log-slower-than; -1 is off
	slowEntries atomic.Int64 // slowlog-max-len
}

// setting describes one of a proxy's own [settings]. The defaults are those of Redis.
type setting struct {
	value             *atomic.Int64
	initial, min, max int64
}

func (s *settings) byName() map[string]setting {
	return map[string]setting{
		"timeout":                 {value: &s.idleSeconds, initial: 0, min: 0, max: math.MaxInt32},
		"slowlog-log-slower-than": {value: &s.slowMicros, initial: 10_000, min: -1, max: math.MaxInt64},
		"slowlog-max-len":         {value: &s.slowEntries, initial: 128, min: 0, max: maxSlowEntries},
	}
}

func newSettings() *settings {
	s := new(settings)
	for _, setting := range s.byName() {
		setting.value.Store(setting.initial)
	}
	return s
}

// addTo adds the current values to those of CONFIG GET.
func (s *settings) addTo(values map[string]string) {
	for name, setting := range s.byName() {
		values[name] = strconv.FormatInt(setting.value.Load(), 10)
	}
	if classes := s.notifications.Load(); classes != nil {
		values[engine.NotificationsSetting] = string(*classes)
	}
}

// settingChanges holds the valid arguments of CONFIG SET.
type settingChanges struct {
	own           map[*atomic.Int64]int64
	notifications *engine.EventClasses // nil to keep them
}

// parse validates pairs of names and values.
func (s *settings) parse(pairs []string) (changes settingChanges, rejection resp.Reply) {
	const invalid = "CONFIG SET failed (possibly related to argument '%s') - "

	changes.own = map[*atomic.Int64]int64{}
	seen := map[string]bool{}
	for pair := range slices.Chunk(pairs, 2) {
		name := ascii.ToLower(pair[0])
		setting, isOwn := s.byName()[name]
		value, isInteger := resp.ParseInteger(pair[1])

		switch {
		case seen[name]:
			rejection = resp.Errorf(invalid+"duplicate parameter", name)
		case name == engine.NotificationsSetting:
			changes.notifications = new(engine.EventClasses)
			*changes.notifications, rejection = engine.ParseEventClasses(pair[1])
		case !isOwn: // Clients expect the error of a hosted Redis.
			rejection = resp.Errorf("unknown command 'CONFIG SET': Understudy can set only notify-keyspace-events, timeout, " +
				"slowlog-log-slower-than and slowlog-max-len")
		case !isInteger:
			rejection = resp.Errorf(invalid+"argument couldn't be parsed into an integer", name)
		case value < setting.min || value > setting.max:
			rejection = resp.Errorf(invalid+"argument must be between %d and %d inclusive", name, setting.min, setting.max)
		default:
			changes.own[setting.value] = value
		}

		if rejection != nil {
			return settingChanges{}, rejection
		}
		seen[name] = true
	}
	return changes, nil
}

// Settings returns the settings of Redis that have a true value here.
func (s *statistics) Settings(db executor.Database) map[string]string {
	s.requested.Notify()

	settings := map[string]string{
		"cluster-enabled":  "no",
		"databases":        strconv.Itoa(redisformat.NumDatabases),
		"maxmemory-policy": s.evictionPolicy(db),
	}
	s.settings.addTo(settings)
	if size := s.size.Load(); size != nil { // A limit outlasts an outage.
		if _, limit := memoryUsage(size.value); limit != nil {
			settings["maxmemory"] = strconv.FormatInt(*limit, 10)
		}
	}
	return settings
}

// CONFIG SET name value [name value ...]
func (a *admin) configSet(args []string) resp.Reply {
	if len(args) < 4 || len(args)%2 != 0 {
		return resp.WrongArity("config|set")
	}
	return a.changeSettings(args[2:])
}

// CONFIG RESETSTAT
func (a *admin) configResetStat(args []string) resp.Reply {
	if len(args) != 2 {
		return resp.WrongArity("config|resetstat")
	}
	a.server.stats.reset()
	return resp.ReplyOK
}

// changeSettings changes all the settings in pairs of names and values, or none.
func (a *admin) changeSettings(pairs []string) resp.Reply {
	changes, rejection := a.server.settings.parse(pairs)
	if rejection != nil {
		return rejection
	}

	if changes.notifications != nil { // It comes first, because only it can fail.
		failure := a.pipeline.query(func(ctx context.Context, cluster *engine.Conn) (resp.Reply, error) {
			return nil, cluster.SetNotifications(ctx, *changes.notifications)
		})
		if failure != nil {
			return failure
		}
		a.server.settings.notifications.Store(changes.notifications)
	}

	for setting, value := range changes.own {
		setting.Store(value)
	}
	if a.server.settings.idleSeconds.Load() > 0 {
		a.server.startIdleTimeout()
	}
	return resp.ReplyOK
}

// refreshSettings prepares for CONFIG GET with patterns, by reading the map's setting. It returns nil, or an error reply.
//
// A client that names the setting may add to it, so it waits for the current value. An exporter that asks for all settings
// must not hang in an outage, and gets the last known one.
func (a *admin) refreshSettings(patterns []string) resp.Reply {
	refresh := func(ctx context.Context, cluster *engine.Conn) (resp.Reply, error) {
		classes, err := cluster.Notifications(ctx)
		if err == nil {
			a.server.settings.notifications.Store(&classes)
		}
		return nil, err
	}
	names := func(pattern string) bool { return ascii.EqualFold(pattern, engine.NotificationsSetting) }
	matches := func(pattern string) bool {
		return executor.MatchGlob(ascii.ToLower(pattern), engine.NotificationsSetting)
	}

	switch {
	case slices.ContainsFunc(patterns, names):
		return a.pipeline.query(refresh)
	case slices.ContainsFunc(patterns, matches) && !a.server.readsFail.Load():
		ctx, cancel := context.WithTimeout(a.session.ctx, keyspaceTimeout)
		defer cancel()
		_, _ = refresh(routing.WithWantedFunc(ctx, nil), a.pipeline.cluster)
	}
	return nil
}
