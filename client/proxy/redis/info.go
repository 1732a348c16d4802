package redis

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"understudy.example/client/proxy/redis/collection"
	"understudy.example/pkg/kv"
	buildinfo "understudy.example/pkg/sys/version"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/wire"
)

// Clients send INFO when they connect, so it must neither wait nor fail. The map is therefore measured in the background.
const (
	// A measurement begins every measureInterval, or sooner after an INFO.
	measureInterval = 5 * time.Second
	minMeasurePause = time.Second
	// maxMeasurementAge is how long INFO reports a measurement. It outlasts a failover.
	maxMeasurementAge = 15 * time.Second
)

// statistics holds the figures of INFO. It is safe for concurrent use.
type statistics struct {
	started   time.Time
	commands  atomic.Int64
	requested wake.Notifier // notified by INFO
	keys      atomic.Pointer[measurement[keyCounts]]
	size      atomic.Pointer[measurement[wire.MapSize]]

	mu     sync.Mutex       // guards errors
	errors map[string]int64 // error replies by code
}

// keyCounts has the number of keys in each database.
type keyCounts [collection.NumDatabases]int

type measurement[T any] struct {
	value T
	time  time.Time
}

// isCurrent reports whether m, which may be nil, is recent enough to report.
func (m *measurement[T]) isCurrent() bool { return m != nil && time.Since(m.time) <= maxMeasurementAge }

func (s *statistics) countError(code string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.errors[code]++
}

func (s *statistics) errorCounts() map[string]int64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return maps.Clone(s.errors)
}

// Measure keeps the keys and the memory in INFO current until ctx is done.
func (s *Server) Measure(ctx context.Context) {
	for ctx.Err() == nil {
		s.measure(ctx)
		_ = wake.Sleep(ctx, minMeasurePause)

		select {
		case <-ctx.Done():
		case <-s.stats.requested:
		case <-time.After(measureInterval - minMeasurePause):
		}
	}
}

// measure updates the figures that it can obtain. PING reports the outages in which it cannot.
func (s *Server) measure(ctx context.Context) {
	id, err := s.FindMap(ctx, s.HomeMap)
	if err != nil {
		return
	}

	if counts, err := s.countKeys(ctx, id); err == nil {
		s.stats.keys.Store(&measurement[keyCounts]{counts, time.Now()})
	}
	if size, err := s.MapSize(ctx, s.HomeMap); err == nil {
		s.stats.size.Store(&measurement[wire.MapSize]{size, time.Now()})
	}
}

// countKeys uses stale reads, which neither involve the standby nor wait for due keys to be deleted.
func (s *Server) countKeys(ctx context.Context, id kv.MapID) (counts keyCounts, err error) {
	count := func(start, end string) int {
		if err != nil {
			return 0
		}

		var res *kv.RangeResult
		request := kv.RangeRequest{Map: id, Key: start, End: end, Limit: 1, Consistency: kv.Stale, Uncounted: true}
		res, err = s.readKeys(ctx, request, false)
		if err != nil {
			return 0
		}
		defer res.Close()
		return res.Count
	}

	counts[0] = count("", collection.ReservedPrefix) + count(kv.PrefixEnd(collection.ReservedPrefix), kv.NoEnd)

	// Most applications use no other database.
	if count(database(1).keyPrefix(), kv.PrefixEnd(collection.DatabasesPrefix)) > 0 {
		for d := database(1); d < collection.NumDatabases; d++ {
			counts[d] = count(d.keyPrefix(), kv.PrefixEnd(d.keyPrefix()))
		}
	}
	return counts, err
}

func infoCommand() command {
	return command{
		name:     "info",
		arity:    -1,
		readOnly: true,
		session:  func(c *conn, args []string) reply { return c.server.info(args[1:]) },
		run:      func(c *call) reply { return c.execution.group.server.info(c.args[1:]) },
	}
}

// info returns the requested sections, or all if none is named.
func (s *Server) info(titles []string) reply {
	s.stats.requested.Notify()

	sections := []struct {
		title string
		write func(*infoText)
	}{
		{"Server", s.writeServerInfo},
		{"Clients", s.writeClientsInfo},
		{"Memory", s.writeMemoryInfo},
		{"Persistence", func(t *infoText) { t.add("loading", 0) }},
		{"Stats", s.writeStatsInfo},
		{"Replication", func(t *infoText) { t.add("role", "master") }},
		{"Errorstats", s.writeErrorInfo},
		{"Cluster", func(t *infoText) { t.add("cluster_enabled", 0) }},
		{"Keyspace", s.writeKeyspaceInfo},
	}
	isRequested := func(title string) bool {
		return slices.ContainsFunc(titles, func(arg string) bool { return strings.EqualFold(arg, title) })
	}
	all := len(titles) == 0 || slices.ContainsFunc([]string{"default", "all", "everything"}, isRequested)

	var texts []string
	for _, section := range sections {
		if all || isRequested(section.title) {
			var t infoText
			section.write(&t)
			texts = append(texts, "# "+section.title+"\r\n"+t.String())
		}
	}
	return verbatim{format: "txt", text: strings.Join(texts, "\r\n")}
}

// infoText is the body of a section of INFO.
type infoText struct{ strings.Builder }

func (t *infoText) add(name string, value any) { fmt.Fprintf(t, "%s:%v\r\n", name, value) }

// addBytes adds a size, and the rounded form that dashboards such as Sidekiq's display.
func (t *infoText) addBytes(name string, bytes int64) {
	human := fmt.Sprint(bytes, "B")
	for i, unit := range "KMGT" {
		if scale := int64(1024) << (10 * i); bytes >= scale {
			human = fmt.Sprintf("%.2f%c", float64(bytes)/float64(scale), unit)
		}
	}

	t.add(name, bytes)
	t.add(name+"_human", human)
}

func (s *Server) writeServerInfo(t *infoText) {
	ownVersion, _ := buildinfo.Info()
	uptime := time.Since(s.stats.started)

	t.add("redis_version", redisVersion)
	t.add("redis_mode", "standalone")
	t.add("understudy_version", ownVersion)
	t.add("uptime_in_seconds", int64(uptime/time.Second))
	t.add("uptime_in_days", int64(uptime/(24*time.Hour)))
}

func (s *Server) writeClientsInfo(t *infoText) {
	t.add("connected_clients", s.clients.len())
	t.add("blocked_clients", s.clients.blocked.Load())
}

func (s *Server) writeMemoryInfo(t *infoText) {
	if size := s.stats.size.Load(); size.isCurrent() {
		t.addBytes("used_memory", size.value.Bytes)
		if limit := size.value.Limit; limit != nil {
			t.addBytes("maxmemory", *limit)
		}
	}
	t.add("maxmemory_policy", "noeviction")
}

func (s *Server) writeStatsInfo(t *infoText) {
	var errorReplies int64
	for _, n := range s.stats.errorCounts() {
		errorReplies += n
	}

	t.add("total_connections_received", s.lastClientID.Load())
	t.add("total_commands_processed", s.stats.commands.Load())
	t.add("evicted_keys", 0)
	t.add("total_error_replies", errorReplies)
}

func (s *Server) writeErrorInfo(t *infoText) {
	counts := s.stats.errorCounts()
	for _, code := range slices.Sorted(maps.Keys(counts)) {
		t.add("errorstat_"+code, fmt.Sprint("count=", counts[code]))
	}
}

func (s *Server) writeKeyspaceInfo(t *infoText) {
	counts := s.stats.keys.Load()
	if !counts.isCurrent() {
		return
	}

	for number, keys := range counts.value {
		if keys > 0 {
			// Counting the expiring keys would take a scan, but redis_exporter ignores a line without that field.
			t.add(fmt.Sprint("db", number), fmt.Sprintf("keys=%d,expires=nan", keys))
		}
	}
}

func memoryKeys(args []string) []string {
	if len(args) > 2 && strings.EqualFold(args[1], "USAGE") {
		return args[2:3]
	}
	return nil
}

// memoryUsage implements MEMORY USAGE. A collection knows its size, so every value of SAMPLES covers all elements.
func memoryUsage(c *call) reply {
	if len(c.items) == 0 {
		return rejectSubcommand(c.args, "USAGE")
	}
	for options := words(c.args[3:]); len(options) > 0; {
		options.expect("SAMPLES")
		check(integerArg(options.next()) >= 0, replySyntaxError)
	}

	it := c.items[0]
	if !it.exists {
		return nil
	}

	value := it.contents()
	if value.Collection != nil {
		return int64(kv.EntryCost+len(it.key)) + value.Collection.Bytes()
	}
	return int64(kv.EntryCost + len(it.key) + len(value.Text))
}
