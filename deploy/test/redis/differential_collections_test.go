package redis

import (
	"context"
	"fmt"
	"net"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/client/proxy"
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/transport/clusterclient"
	"understudy.example/pkg/transport/invalidation"
	"understudy.example/pkg/transport/secure"
)

const collectionRounds = 7

// bitCommands are the commands on strings that are generated from templates.
var bitCommands = strings.Fields("BITFIELD BITFIELD_RO SETBIT GETBIT BITCOUNT BITPOS BITOP")

// This is like TestDifferential_AgreesWithRedis, for the other data types.
func TestDifferential_AgreesOnCollections(t *testing.T) {
	requireReferenceRedis(t)

	seen := new(coverage)
	var completed atomic.Int64
	t.Cleanup(func() {
		if completed.Load() == 4*collectionRounds { // The flag -run may have selected fewer.
			seen.requireComplete(t)
		}
	})

	for i, pages := range []struct {
		name  string
		start func(*testing.T, path) servers
	}{{"default pages", startServers}, {"tiny pages", startServersWithTinyPages}} {
		for version := 2; version <= 3; version++ {
			t.Run(fmt.Sprint(pages.name, " RESP", version), func(t *testing.T) {
				t.Parallel()
				runRounds(t, pages.start, collectionRounds, (i+1)<<24+version<<16, func(r *round) {
					r.coverage = seen
					r.runCollections(strconv.Itoa(version))
					completed.Add(1)
				})
			})
		}
	}
}

// startServersWithTinyPages is like [startServers]. It runs the proxy in this process, because no flag sets the size of pages.
func startServersWithTinyPages(t *testing.T, p path) servers {
	c := p.startPair(t, "tiny")
	login, err := secure.NewLogin(secure.Credentials{}, c.Dial, zerolog.Nop())
	require.NoError(t, err)
	listener, err := new(net.ListenConfig).Listen(t.Context(), "tcp", "127.0.0.1:0")
	require.NoError(t, err)

	socket := proxy.Socket{Listener: listener, Address: listener.Addr().String()}
	ctx, stop := context.WithCancel(context.WithoutCancel(t.Context())) // Cleanups still read metrics.
	stopped := make(chan error)
	go func() {
		stopped <- proxy.Run(ctx, &proxy.Sockets{Clients: []proxy.Socket{socket}}, proxy.Options{
			Addresses: []string{strings.TrimPrefix(c.MonitorURL(), "http://")},
			Login:     login,
			Map:       "shop",
			Memory:    proxy.DefaultMemory,
			OpenFiles: 1024,
			Geometry:  collection.TinyGeometry,

			IsLocal:      clusterclient.IsLocal,
			SharedMemory: invalidation.SystemV{},
			Uptime:       daemon.Uptime,
		})
	}()
	t.Cleanup(func() {
		stop()
		require.NoError(t, <-stopped)
	})

	p.require(t, socket.Address)
	return servers{proxy: socket.Address, redis: startReferenceRedis(t)}
}

func (r *round) runCollections(version string) {
	first, second := r.connect("first", version), r.connect("second", version)
	selection := command("SELECT", r.word("0 0 7"))
	r.send(first, selection, command("FLUSHALL"))
	r.send(second, selection)

	for len(r.history) < commandsPerRound {
		switch n := r.IntN(100); {
		case n < 20:
			r.send(first, r.collectionCommand())
		case n < 45:
			r.send(first, repeat(2+r.IntN(20), r.collectionCommand)...)
		case n < 60:
			r.send(first, repeat(1+r.IntN(8), r.collectionScript)...)
		case n < 85:
			r.send(first, r.collectionTransaction()...)
		case n < 95:
			r.send(first, command(append([]string{"WATCH"}, collectionKeys...)...))
			r.interfere(first, second)
			r.send(first, r.collectionTransaction()...)
		case n < 97:
			r.scan(first, []string{"SCAN"}, "TYPE", r.word("string list hash set zset stream ZSET"), "COUNT", r.word("3 100"))
		default:
			r.draw(first)
		}
	}

	for _, key := range slices.Concat(collectionKeys, allKeys, []string{"NAMES", "PLACES0", "PLACES1"}) {
		r.send(first, command("GET", key), command("LRANGE", key, "0", "-1"), command("HGETALL", key), command("SMEMBERS", key),
			command("ZRANGE", key, "0", "-1", "WITHSCORES"), command("XRANGE", key, "-", "+"),
			request{args: []string{"PEXPIRETIME", key}, clockUnit: time.Millisecond})
	}
}

// interfere sends a command from other while watcher watches its keys. An LTRIM that removes nothing counts as a change
// only in Redis, and a failed BITFIELD that extends its string only here, so the watch is canceled after those.
func (r *round) interfere(watcher, other client) {
	next := r.collectionCommand()
	mayFail := next.is("BITFIELD") && slices.Contains(next.args, "FAIL")
	if (!next.is("LTRIM") && !mayFail) || len(next.args) < 2 {
		r.send(other, next)
		return
	}

	measure := "LLEN"
	if mayFail {
		measure = "STRLEN"
	}
	length := func() string { return r.ask(other.redis, measure, next.args[1]).text }

	before := length()
	r.send(other, next)
	if isResized := length() != before; (mayFail && isResized) || (!mayFail && !isResized) {
		r.send(watcher, command("UNWATCH"))
	}
}

// ask sends a command to one server.
func (r *round) ask(c connection, args ...string) reply {
	require.NoError(r.t, c.send(encodeArray(args...)))
	result, err := c.read()
	require.NoError(r.t, err)
	return result
}

// draw checks that our random elements exist in Redis, and repeat only if they may.
func (r *round) draw(c client) {
	form := pick(r.generator,
		[2]string{"SPOP set0 1|3", "SMEMBERS set0"},
		[2]string{"SRANDMEMBER set0 2|9|-9", "SMEMBERS set0"},
		[2]string{"HRANDFIELD hash0 2|9|-9 WITHVALUES", "HGETALL hash0"},
		[2]string{"ZRANDMEMBER zset0 2|9|-9 WITHSCORES", "ZRANGE zset0 0 -1 WITHSCORES"})
	args := r.expand(form[0])
	width := len(args) - 2

	ours := r.ask(c.ours, args...)
	drawn, all := sortedGroups(ours, width), sortedGroups(r.ask(c.redis, r.expand(form[1])...), width)
	require.Subset(r.t, all, drawn, args)
	if count, _ := strconv.Atoi(args[2]); count > 0 {
		require.Len(r.t, slices.Compact(drawn), min(count, len(all)), args)
	}

	if args[0] == "SPOP" {
		for _, member := range ours.elements {
			r.ask(c.redis, "SREM", args[1], member.data)
		}
	}
}

// coverage contains "LPOP alone", "LPOP in EXEC" and "LPOP in EVAL" once that command has been compared there.
type coverage struct{ compared sync.Map }

func (c *coverage) add(r request, result reply, where string) {
	if c == nil || result.text == "QUEUED" {
		return
	}

	name := strings.ToUpper(r.args[0])
	c.compared.Store(name+where, true)
	for i := range min(len(r.queued), len(result.elements)) {
		c.add(r.queued[i], result.elements[i], " in "+name)
	}
}

// supportedCommands returns rows of the guide's table, which is generated from the proxy's command table.
func supportedCommands(t *testing.T, groups ...string) (names []string) {
	guide, err := os.ReadFile("../../../docs/reference/redis.md")
	require.NoError(t, err)

	for _, group := range groups {
		row := regexp.MustCompile(`\| ` + group + ` \| ([A-Z_, ]+) \|`).FindSubmatch(guide)
		require.NotNil(t, row, group)
		names = append(names, strings.Split(string(row[1]), ", ")...)
	}
	return names
}

func (c *coverage) requireComplete(t *testing.T) {
	names := supportedCommands(t, "Lists", "Hashes", "Sets", "Sorted sets", "Geospatial", "Streams", "HyperLogLogs")
	names = append(names, bitCommands...)
	for _, name := range append(names, "PUBLISH", "PUBSUB", "COPY", "MOVE", "RANDOMKEY", "SORT", "SORT_RO") {
		for _, where := range []string{" alone", " in EXEC", " in EVAL"} {
			_, found := c.compared.Load(name + where)
			require.True(t, found, "the test never compared %s%s", name, where)
		}
	}
}

func TestDifferential_GeneratesAllStringAndKeyCommands(t *testing.T) {
	g := newGenerator(1, 0)
	generated := repeat(5000, func() string { return g.dataCommand("a").args[0] })
	generated = append(generated, "SORT", "SORT_RO") // They have templates.
	generated = append(generated, "DUMP", "RESTORE") // The next test compares them.
	require.Subset(t, append(generated, bitCommands...), supportedCommands(t, "Strings", "Keys"))
}

// A value has many valid payloads, so this compares what RESTORE makes of them.
func TestDifferential_DumpsAndRestoresLikeRedis(t *testing.T) {
	requireReferenceRedis(t)
	const duplicate = `return redis.call('RESTORE', KEYS[2], 0, redis.call('DUMP', KEYS[1]), 'REPLACE')`

	// Only a proxy runs these commands.
	r := inProxy.newRound(t, startServers(t, inProxy))
	c := r.connect("first", "3")
	r.send(c, command("DUMP", "missing"), command("DUMP"), command("RESTORE", "copy", "0"))

	for _, kind := range []struct{ write, read string }{
		{"SET original text", "GET copy"},
		{"RPUSH original a 1 a", "LRANGE copy 0 -1"},
		{"HSET original a 1 b 2", "HGETALL copy"},
		{"SADD original 1 2 3", "SMEMBERS copy"},
		{"ZADD original 1.5 a -inf b", "ZRANGE copy 0 -1 WITHSCORES"},
		{"XADD original 1-1 a b", "XRANGE copy - +"},
	} {
		read := command(strings.Fields(kind.read)...)
		r.send(c, command("FLUSHDB"), command(strings.Fields(kind.write)...), command("EVAL", duplicate, "2", "original", "copy"), read)

		require.NoError(t, c.redis.send(encodeArray("DUMP", "original")))
		reply, err := c.redis.read()
		require.NoError(t, err)
		payload := reply.data

		for _, options := range []string{
			"0", "0 REPLACE", "900000 replace", "-1 REPLACE", "x REPLACE", "1 ABSTTL REPLACE", "0 ABSTTL", "4102444800000 REPLACE ABSTTL",
			"0 REPLACE IDLETIME 5", "0 IDLETIME -1", "0 REPLACE FREQ 255", "0 FREQ 256", "0 FREQ 1 IDLETIME 1", "0 IDLETIME", "0 bogus",
		} {
			words := strings.Fields(options)
			r.send(c, command(append([]string{"RESTORE", "copy", words[0], payload}, words[1:]...)...), read,
				request{args: []string{"PTTL", "copy"}, clockUnit: time.Millisecond})
		}
		r.send(c, command("RESTORE", "copy", "0", payload[:len(payload)-1], "REPLACE"), read)
	}
}

func TestDifferential_ParsesScoresLikeRedis(t *testing.T) {
	requireReferenceRedis(t)

	onEachPath(t, func(t *testing.T, p path) {
		r := p.newRound(t, startServers(t, p))
		c := r.connect("first", "3")

		for _, number := range append(strings.Fields("1e-320 1e-400 1e17 1e22 0."+strings.Repeat("0", 400)+"1"), unusualFloats...) {
			r.send(c, command("ZADD", "a", "0", "zero", "1", "one"), command("ZADD", "a", number, "member"),
				command("ZSCORE", "a", "member"), command("ZCOUNT", "a", number, "inf"), command("ZCOUNT", "a", "0", "("+number))
		}
	})
}

// The random rounds have too few elements for a scan with several steps, or for an approximate trim.
func TestDifferential_AgreesOnLongCollections(t *testing.T) {
	requireReferenceRedis(t)

	onEachPath(t, func(t *testing.T, p path) {
		r := p.newRound(t, startServersWithTinyPages(t, p))
		c := r.connect("first", "2")

		r.send(c, command("XADD", "stream", "99999999999999-18446744073709551610", "in the", "future"))
		for i := range 450 {
			number := strconv.Itoa(i)
			name := pick(r.generator, "", strings.Repeat("a", 40)) + number
			r.send(c, command("HSET", "hash", name, number), command("SADD", "set", name),
				command("ZADD", "zset", r.word("1 2.5"), name), command("XADD", "stream", "MAXLEN", "~", "230", "*", name, number),
				command("XLEN", "stream"))
		}

		for _, prefix := range [][]string{{"HSCAN", "hash"}, {"SSCAN", "set"}, {"ZSCAN", "zset"}} {
			r.scan(c, prefix)
			r.scan(c, prefix, "MATCH", "a*1", "COUNT", "70")
		}
		r.send(c, command("XTRIM", "stream", "MAXLEN", "~", "0", "LIMIT", "150"), command("XRANGE", "stream", "-", "+"))
	})
}
