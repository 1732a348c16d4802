package redis

import (
	"bufio"
	"cmp"
	"fmt"
	"io"
	"net"
	"os"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/cluster"
)

const (
	// Each protocol version gets this many rounds. A round starts with empty databases, so it can be run alone.
	rounds           = 50
	commandsPerRound = 1000
	maxFailedRounds  = 3

	hasReadCache = runtime.GOOS == "linux" && strconv.IntSize == 64
)

// Redis and the proxy get the same random commands, and must return the same replies and end with the same contents.
func TestDifferential_AgreesWithRedis(t *testing.T) {
	requireReferenceRedis(t)

	for version := 2; version <= 3; version++ {
		t.Run(fmt.Sprint("RESP", version), func(t *testing.T) {
			t.Parallel()
			runRounds(t, startServers, rounds, version<<16, func(r *round) { r.run(strconv.Itoa(version)) })
		})
	}
}

// runRounds divides count rounds among the paths.
func runRounds(t *testing.T, start func(*testing.T, path) servers, count, firstStream int, run func(*round)) {
	onEachPath(t, func(t *testing.T, p path) {
		runRoundsOn(t, start(t, p), p.share(count), firstStream+p.index()<<12, run)
	})
}

// runRoundsOn runs each round as a subtest, with its own stream of random numbers.
func runRoundsOn(t *testing.T, servers servers, count, firstStream int, run func(*round)) {
	seed := chosenSeed(t)
	hitsBefore := awaitReadCache(t, servers.proxy)

	started, failed, skipped := 0, 0, 0
	for number := 0; number < count+skipped && failed+skipped < maxFailedRounds; number++ {
		t.Run(fmt.Sprintf("%02d", number), func(t *testing.T) {
			started++
			t.Cleanup(func() {
				if t.Failed() {
					failed++
				} else if t.Skipped() {
					skipped++
				}
			})
			t.Logf("%s=%d", seedVariable, seed)
			run(&round{t: t, servers: servers, generator: newGenerator(seed, uint64(firstStream+number))})
		})
	}
	require.Less(t, failed+skipped, maxFailedRounds, "too many rounds were abandoned")

	if hasReadCache && started >= count { // The flag -run may have selected fewer.
		hits := cacheHits(t, servers.proxy) - hitsBefore
		t.Logf("%.0f cache hits", hits)
		require.Positive(t, hits, "the rounds never used the read cache")
	}
}

// awaitReadCache repeats a read until the proxy serves it from its cache, and returns the hits so far.
func awaitReadCache(t *testing.T, proxy string) float64 {
	c, ctx := dial(t, proxy), patientContext(t)
	for hasReadCache && cacheHits(t, proxy) == 0 {
		require.NoError(t, ctx.Err(), "the read cache stays off")
		for range 100 {
			require.NoError(t, c.send(encodeArray("GET", "missing")))
			_, err := c.read()
			require.NoError(t, err)
		}
	}
	return cacheHits(t, proxy)
}

func cacheHits(t *testing.T, proxy string) float64 {
	hits, err := cluster.Proxy{Address: proxy}.CacheHits(patientContext(t))
	require.NoError(t, err)
	return hits
}

// The random rounds rarely add two unusual numbers, because most of their values are integers or text.
func TestDifferential_AddsFloatsLikeRedis(t *testing.T) {
	requireReferenceRedis(t)

	onEachPath(t, func(t *testing.T, p path) {
		r := p.newRound(t, startServers(t, p))
		c := r.connect("first", "2")

		for _, number := range slices.Concat(unusualFloats, repeat(p.share(500), r.float)) {
			r.send(c,
				command("DEL", "a"), command("INCRBYFLOAT", "a", number), command("INCRBYFLOAT", "a", number),
				command("SET", "a", number), command("INCRBYFLOAT", "a", r.float()), command("GET", "a"))
		}
	})
}

func chosenSeed(t *testing.T) uint64 {
	seed, err := strconv.ParseUint(cmp.Or(os.Getenv(seedVariable), "1"), 10, 64)
	require.NoError(t, err, seedVariable)
	return seed
}

// Each input is followed by QUIT, which is not reached after a protocol error.
func TestDifferential_ParsesLikeRedis(t *testing.T) {
	requireReferenceRedis(t)
	servers := startServersOf(t, startPair(t))

	for _, input := range []string{
		"\r\n\n  \r\n", "*0\r\n", "*-1\r\n", "*-2\r\n", "*x\r\n", "*\r\n", "*+1\r\n$4\r\nPING\r\n", "*01\r\n$4\r\nPING\r\n", "*99999999999\r\n",
		"*1\r\n:1\r\n", "*1\r\n$-1\r\n", "*1\r\n$04\r\nPING\r\n", "*1\r\n$99999999999\r\n", "*1\r\n$0\r\n\r\n",
		"ECHO a\n", " \tECHO   a \r\n", "ECHO \xff\n", `ECHO ""` + "\n", `ECHO "\n\r\t\b\a\q\"\\\x41\x4\xzz"` + "\n", `ECHO '\n\'"'` + "\n",
		`ECHO "a` + "\n", `ECHO 'a` + "\n", `ECHO "a"b` + "\n", `ECHO a"b c"` + "\n", `ECHO it's` + "\n", `ECHO "a\` + "\n",
		"MULTI\nQUIT\n", "QUIT now\n",
	} {
		var replies [2][]reply
		for i, address := range []string{servers.redis, servers.proxy} {
			c := dial(t, address)
			require.NoError(t, c.send("PING\r\n"+input+"QUIT\r\n"))
			r, err := c.read()
			for ; err == nil; r, err = c.read() {
				replies[i] = append(replies[i], r)
			}
			require.ErrorIs(t, err, io.EOF, "%q", input)
		}

		agree := func(redis, ours reply) bool { return request{}.agree(redis, ours, 0) }
		if !slices.EqualFunc(replies[0], replies[1], agree) {
			t.Errorf("%q\nRedis: %v\nours:  %v", input, replies[0], replies[1])
		}
	}
}

// servers holds the addresses of the two implementations.
type servers struct{ redis, proxy string }

// startServers starts both, and requires that the test uses the path.
func startServers(t *testing.T, p path) servers {
	s := startServersOf(t, p.startPair(t))
	p.require(t, s.proxy)
	return s
}

func startServersOf(t *testing.T, c *cluster.Cluster) servers {
	return servers{proxy: startProxy(t, c, "--map", "shop").Address, redis: startReferenceRedis(t)}
}

func dial(t testing.TB, address string) connection {
	conn, err := new(net.Dialer).DialContext(t.Context(), "tcp", address)
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	return connection{conn, bufio.NewReader(conn)}
}

// client is a connection to each of the servers.
type client struct {
	name        string
	redis, ours connection
}

// round is a sequence of random commands from two clients, which take turns.
type round struct {
	*generator
	t        *testing.T
	servers  servers
	history  []string  // one line for each command
	coverage *coverage // may be nil
}

func (r *round) run(version string) {
	first, second := r.connect("first", version), r.connect("second", version)
	r.send(first, command("SCRIPT", "FLUSH"), command("FLUSHALL"))

	for end := len(r.history) + commandsPerRound; len(r.history) < end; first, second = second, first {
		switch n := r.IntN(100); {
		case n < 15:
			r.send(first, r.anyCommands()...)
		case n < 50:
			r.send(first, slices.Concat(repeat(2+r.IntN(40), r.anyCommands)...)...)
		case n < 60:
			r.send(first, r.nativePipeline()...)
		case n < 75:
			r.send(first, r.transaction()...)
		case n < 90:
			r.watch(first, second)
		case n < 95:
			r.scan(first, []string{"SCAN"}, r.scanOptions()...)
		default:
			r.send(first, r.hello(version)...)
		}
	}
	r.compareContents(first)
}

func (r *round) connect(name, version string) client {
	c := client{name: name, redis: dial(r.t, r.servers.redis), ours: dial(r.t, r.servers.proxy)}
	r.send(c, command("PING")) // Not every inline command can begin a connection.
	if version != "2" {
		r.send(c, command("HELLO", version))
	}
	return c
}

// send sends a pipeline to both servers, and compares the replies.
func (r *round) send(c client, requests ...request) {
	var pipeline strings.Builder
	for _, req := range requests {
		if req.isInline {
			pipeline.WriteString(encodeInline(req.args...))
		} else {
			pipeline.WriteString(encodeArray(req.args...))
		}
	}
	require.NoError(r.t, c.redis.send(pipeline.String()))
	require.NoError(r.t, c.ours.send(pipeline.String()))

	for _, req := range requests {
		redis, err := c.redis.read()
		require.NoError(r.t, err, "Redis's reply to %q", req.args)
		ours, err := c.ours.read()
		require.NoError(r.t, err, "our reply to %q", req.args)

		// No deadline is older than the round, and each server rounds to seconds.
		slack := time.Since(r.start) + 2*time.Second
		if !req.agree(redis, ours, slack) {
			r.fail(req.firstDifference(redis, ours, slack))
		}
		r.coverage.add(req, redis, " alone")
		r.history = append(r.history, fmt.Sprintf("%s: %.500q => %.200s", c.name, req.args, redis))
	}
}

func (r *round) fail(args []string, redis, ours any) {
	recent := r.history[max(0, len(r.history)-40):]
	r.t.Fatalf("the replies differ\ncommand: %.2000q\nRedis:   %.2000v\nours:    %.2000v\nafter:\n%s", args, redis, ours, strings.Join(recent, "\n"))
}

// watch runs a transaction whose watched keys either client may have changed.
func (r *round) watch(c, other client) {
	keys := repeat(1+r.IntN(3), r.key)

	changes := r.IntN(6)
	if r.oneIn(2) {
		for _, key := range keys {
			r.send(c, command("SET", key, r.value(), "NX"))
		}
	}

	r.send(c, command(append([]string{"WATCH"}, keys...)...))
	if r.oneIn(4) { // The keys remain watched in their own database.
		r.send(pick(r.generator, c, other), command("SELECT", r.database()))
	}
	if r.oneIn(20) {
		r.send(pick(r.generator, c, other), command(r.word("FLUSHDB FLUSHALL")))
	}
	for range changes {
		r.send(pick(r.generator, c, other, other), r.dataCommand(pick(r.generator, keys[0], r.key())))
	}
	if r.oneIn(8) {
		r.send(c, pick(r.generator, command("UNWATCH"), command("WATCH", keys[0]), command("EXEC"), command("DISCARD")))
	}
	r.send(c, r.transaction()...)
}

// scan compares whole iterations, because the cursors and pages are arbitrary. prefix precedes the cursor.
func (r *round) scan(c client, prefix []string, options ...string) {
	iterate := func(conn connection) []string {
		var keys []reply
		for cursor := "0"; ; {
			require.NoError(r.t, conn.send(encodeArray(slices.Concat(prefix, []string{cursor}, options)...)))
			page, err := conn.read()
			require.NoError(r.t, err)
			if len(page.elements) != 2 {
				return []string{page.String()}
			}

			keys = append(keys, page.elements[1].elements...)
			cursor = page.elements[0].data
			if cursor == "0" {
				return sortedSet(keys)
			}
		}
	}

	args := slices.Concat(prefix, []string{"0"}, options)
	if redis, ours := iterate(c.redis), iterate(c.ours); !slices.Equal(redis, ours) {
		r.fail(args, redis, ours)
	}
	r.history = append(r.history, fmt.Sprintf("%s: %q", c.name, args))
}

func (r *round) compareContents(c client) {
	for database := range numDatabases {
		requests := []request{command("SELECT", strconv.Itoa(database)), command("DBSIZE"), command("KEYS", "*")}
		for _, key := range allKeys {
			requests = append(requests, command("GET", key), request{args: []string{"PEXPIRETIME", key}, clockUnit: time.Millisecond})
		}
		r.send(c, requests...)
	}
}
