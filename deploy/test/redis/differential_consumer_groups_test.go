package redis

import (
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
	"testing"
)

// groupTemplates have keys of their own, because only our WATCH notices a delivery.
const groupTemplates = `XADD queue next element element
	XGROUP CREATE queue group 0|0|$|job|- [MKSTREAM] [ENTRIESREAD count]
	XGROUP SETID queue group 0|$|job|- [ENTRIESREAD|ENTRIESREAD|MKSTREAM count]
	XGROUP CREATECONSUMER|CREATECONSUMER|DELCONSUMER queue group consumer
	XGROUP DESTROY QUEUE1 group
	XREADGROUP GROUP group consumer [COUNT count] [BLOCK 1] STREAMS queue >
	XREADGROUP [NOACK] GROUP group consumer [COUNT count] STREAMS queue >|>|0|job|$
	XREADGROUP GROUP group consumer [COUNT count] STREAMS queue queue >|0|job >|0
	XACK queue group job [job] [job]
	XDEL queue job
	XTRIM queue MAXLEN 20
	XSETID queue unused [ENTRIESADDED count|5000] [MAXDELETEDID 0|99999999]
	XPENDING queue group
	XPENDING queue group [IDLE idle] -|position +|position count [consumer]
	XCLAIM queue group consumer idle {job} [IDLE|TIME 9000000] [RETRYCOUNT small] [FORCE] [JUSTID] [LASTID job]
	XAUTOCLAIM queue group consumer idle 0|position [COUNT count] [JUSTID]
	XINFO GROUPS|STREAM queue
	XINFO STREAM queue FULL [COUNT count]
	XINFO CONSUMERS queue group`

// longIdleTime, in milliseconds, is reached only with the options of XCLAIM.
const longIdleTime = 5_000_000

// Among the commands for all other types, these are too rare to build up pending lists.
func TestDifferential_AgreesOnConsumerGroups(t *testing.T) {
	requireReferenceRedis(t)
	templates := strings.Split(groupTemplates, "\n")
	templates = append(templates, slices.Repeat(templates[:1], 4)...)

	for version, start := range map[int]func(*testing.T, path) servers{2: startServersWithTinyPages, 3: startServers} {
		t.Run(fmt.Sprint("RESP", version), func(t *testing.T) {
			t.Parallel()
			runRounds(t, start, 4, 3<<24+version<<16, func(r *round) {
				c := r.connect("first", strconv.Itoa(version))
				r.send(c, command("FLUSHALL"), command("SET", "NAMES", "not a stream"))

				for len(r.history) < commandsPerRound*6/5 { // A sixth are the repeated reads.
					r.send(c, repeat(1+r.IntN(20), func() request { return r.fromTemplate(pick(r.generator, templates...)) })...)
					for range 2 { // Nearly every pipeline writes, and so bypasses the read cache.
						r.send(c, command("XINFO", "GROUPS", "QUEUE0"))
					}
				}
				r.send(c, command("XINFO", "STREAM", "QUEUE0", "FULL", "COUNT", "0"))
			})
		})
	}
}

// agreeOnDelivery compares pending entries, which end with a time or an idle time and then a count.
func agreeOnDelivery(redis, ours reply) bool {
	normalize := func(r reply) string {
		columns := slices.Clone(r.elements)
		clock := &columns[len(columns)-2]
		if milliseconds, err := strconv.ParseInt(clock.text, 10, 64); err == nil {
			clock.text = strconv.FormatBool(milliseconds >= longIdleTime)
		}
		return fmt.Sprint(columns)
	}
	return normalize(redis) == normalize(ours)
}

// incomparableInfo lists the fields of XINFO that depend on time or on Redis's storage, or that Redis only estimates.
var incomparableInfo = strings.Fields(`idle inactive seen-time active-time radix-tree-keys radix-tree-nodes
	entries-read lag`)

// agreeOnStreamInfo compares an object of XINFO, or a list of them. Redis 8 has additional fields.
func agreeOnStreamInfo(redis, ours reply) bool {
	if redis.kind != ours.kind {
		return false
	}
	if len(ours.elements) == 0 || ours.elements[0].elements != nil {
		return redis.text == ours.text && slices.EqualFunc(redis.elements, ours.elements, agreeOnStreamInfo)
	}

	fields := map[string]reply{}
	for pair := range slices.Chunk(redis.elements, 2) {
		fields[pair[0].data] = pair[1]
	}
	for pair := range slices.Chunk(ours.elements, 2) {
		name := pair[0].data
		if want, found := fields[name]; !found || !agreeOnInfoField(name, want, pair[1]) {
			return false
		}
	}
	return true
}

func agreeOnInfoField(name string, redis, ours reply) bool {
	switch name {
	case "groups", "consumers":
		return agreeOnStreamInfo(redis, ours)
	case "pending":
		return redis.text == ours.text && slices.EqualFunc(redis.elements, ours.elements, agreeOnDelivery)
	case "entries-added":
		if strings.HasPrefix(redis.text, "-") { // Redis's count has overflowed, and ours has stopped.
			return ours.text == strconv.FormatInt(math.MaxInt64, 10)
		}
	}
	return slices.Contains(incomparableInfo, name) || redis.String() == ours.String()
}
