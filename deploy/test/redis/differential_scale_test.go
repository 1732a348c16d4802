package redis

import (
	"fmt"
	"strconv"
	"strings"
	"testing"

	"understudy.example/pkg/redis/offer"
)

// The random rounds use a few small keys, and so stay far from what makes the primary decline a program. These tests compare
// both paths with Redis where they part.

const (
	// scanAndDelete is the usual way to delete by pattern. Its pages must fit Lua's stack.
	scanAndDelete = `local cursor, n = '0', 0
		repeat
			local page = redis.call('SCAN', cursor, 'MATCH', ARGV[1], 'COUNT', 1000)
			cursor = page[1]
			if #page[2] > 0 then n = n + redis.call('DEL', unpack(page[2])) end
		until cursor == '0'
		return n`
	countByKeys = `return {#redis.call('KEYS', ARGV[1]), redis.call('DBSIZE')}`
)

func TestDifferential_AgreesOnManyKeys(t *testing.T) {
	requireReferenceRedis(t)

	onEachPath(t, func(t *testing.T, p path) {
		r := p.newRound(t, startServers(t, p))
		c := r.connect("first", "2")

		for _, count := range []int{999, 1000, 1001, 4097, 8100} {
			pairs := []string{"MSET", "other", "1"}
			for i := range count {
				pairs = append(pairs, fmt.Sprint("cache:", i), "1")
			}

			// A script that has exceeded the primary's budget is not offered again for a while.
			unique := fmt.Sprint(" -- ", count)
			r.send(c, command(pairs...), command("EVAL", countByKeys+unique, "0", "cache:1*"))
			r.scan(c, []string{"SCAN"}, "MATCH", "cache:*", "COUNT", "500")
			r.send(c, command("MULTI"), command("DEL", "cache:0"), command("DBSIZE"), command("EXEC"))
			r.send(c, command("EVAL", scanAndDelete+unique, "0", "cache:*"), command("DBSIZE"))
		}
	})
}

// Each case grows with n, and crosses one limit of an offer near the given size.
func TestDifferential_AgreesAroundLimitsOfOffers(t *testing.T) {
	requireReferenceRedis(t)

	text := func(n int) string { return strings.Repeat("x", n) }
	script := func(code string, n int) request {
		return command("EVAL", fmt.Sprint(code, " -- ", n), "2", "a", "b", strconv.Itoa(n))
	}

	cases := []struct {
		size     int
		requests func(n int) []request
	}{
		{offer.MaxBytes, func(n int) []request { return []request{command("RPUSH", "a", text(n)), command("LLEN", "a")} }},
		{offer.MaxVerdictBytes, func(n int) []request { return []request{command("RPUSH", "a", text(n)), command("LPOP", "a")} }},
		{2 << 10, func(n int) []request { // a reply without a write
			return []request{command("SET", "a", text(n)), command("INCR", "b"), command("GETEX", "a", "PERSIST")}
		}},
		{1 << 20, func(n int) []request { // writes
			return []request{command("SETRANGE", "a", strconv.Itoa(n), "x"), command("APPEND", "a", "y")}
		}},
		{4 << 20, func(n int) []request { // Lua values
			return []request{script("redis.call('INCR', KEYS[1]) return #string.rep('x', ARGV[1] + 0)", n)}
		}},
		{300_000, func(n int) []request { // steps
			return []request{script("redis.call('INCR', KEYS[1]) for i = 1, ARGV[1] do end return redis.call('INCR', KEYS[1])", n)}
		}},
		{1024, func(n int) []request { // calls
			requests := []request{command("MULTI")}
			for range n {
				requests = append(requests, command("INCR", "a"))
			}
			return append(requests, command("EXEC"))
		}},
		{200, func(n int) []request { // arguments
			return []request{command(append([]string{"SADD", "a"}, strings.Fields(strings.Repeat("m ", n))...)...)}
		}},
	}

	onEachPath(t, func(t *testing.T, p path) {
		r := p.newRound(t, startServers(t, p))
		c := r.connect("first", "2")

		for _, test := range cases {
			for _, n := range []int{test.size / 2, test.size - 64, test.size - 1, test.size, test.size + 1, 2 * test.size} {
				for _, request := range [][]request{{command("DEL", "a", "b")}, test.requests(n)} {
					r.send(c, request...)
				}
				r.send(c, command("TYPE", "a"), command("EXISTS", "a", "b"))
			}
		}
	})
}
