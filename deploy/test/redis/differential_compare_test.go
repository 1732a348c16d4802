package redis

import (
	"cmp"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
)

// This file defines when two replies agree. An exception that applications are likely to meet must be listed under
// "Differences from Redis" in docs/reference/redis.md.

// request is a command, and what is needed to compare its replies.
type request struct {
	args     []string
	isInline bool
	// clockUnit, if not zero, is the unit of the TTLs and times in the reply.
	clockUnit time.Duration
	queued    []request // for EXEC or a script, the commands whose replies it returns
}

func command(args ...string) request { return request{args: args} }

func (r request) is(words ...string) bool {
	return len(r.args) >= len(words) && slices.EqualFunc(r.args[:len(words)], words, strings.EqualFold)
}

func (r request) isAny(names string) bool {
	return slices.ContainsFunc(strings.Fields(names), func(name string) bool { return r.is(name) })
}

// agree reports whether our reply is as good as Redis's. Clocks may differ by slack.
func (r request) agree(redis, ours reply, slack time.Duration) bool {
	switch {
	case redis.kind != ours.kind:
		return false
	case redis.kind == '-':
		return normalizeError(redis.text) == normalizeError(ours.text)
	case r.is("CLIENT", "ID"):
		return true
	case r.is("WAIT") && redis.kind == ':': // Only we have a standby, which a slow host may take out of sync.
		return ours.text == "1" || ours.text == "0"
	case r.is("INFO"):
		return includesFields(strings.TrimPrefix(redis.data, "txt:"), strings.TrimPrefix(ours.data, "txt:"))
	case r.is("TIME") && len(ours.elements) == 2:
		return areClose(redis.elements[0].data, ours.elements[0].data, int64(slack/time.Second))
	case redis.kind == ':' && r.clockUnit != 0 && len(redis.text) > len("999"): // Smaller numbers are counts or codes.
		return areClose(redis.text, ours.text, int64(slack/r.clockUnit))
	case r.isAny("SRANDMEMBER HRANDFIELD ZRANDMEMBER RANDOMKEY"): // [round.draw] checks those of collections.
		return haveSameShape(redis, ours)
	case r.is("XINFO"):
		return agreeOnStreamInfo(redis, ours)
	case r.is("XPENDING") && len(r.args) > 3:
		return slices.EqualFunc(redis.elements, ours.elements, agreeOnDelivery)
	case isSameCoordinate(r, redis, ours):
		return true
	case redis.text != ours.text || redis.data != ours.data:
		return false
	case r.isAny("KEYS SMEMBERS SPOP SUNION SINTER SDIFF") || r.is("PUBSUB", "CHANNELS") || r.is("PUBSUB", "SHARDCHANNELS"):
		return slices.Equal(sortedSet(redis.elements), sortedSet(ours.elements))
	case r.is("SSCAN"):
		return haveSameShape(redis, ours) && slices.Equal(sortedGroups(redis, 1), sortedGroups(ours, 1))
	}

	for i := range redis.elements {
		source := r
		if r.queued != nil {
			source = r.queued[i]
		}
		identifiesServer := r.is("HELLO") && i > 0 && slices.Contains([]string{"version", "id", "modules"}, redis.elements[i-1].data)
		if !identifiesServer && !source.agree(redis.elements[i], ours.elements[i], slack) {
			return false
		}
	}
	return true
}

// firstDifference narrows replies that disagree to one command of a transaction or a script, if possible.
func (r request) firstDifference(redis, ours reply, slack time.Duration) (args []string, _, _ reply) {
	for i := range min(len(r.queued), len(redis.elements), len(ours.elements)) {
		if !r.queued[i].agree(redis.elements[i], ours.elements[i], slack) {
			args, redis, ours = r.queued[i].firstDifference(redis.elements[i], ours.elements[i], slack)
			return append([]string{r.args[0], "..."}, args...), redis, ours
		}
	}
	return r.args, redis, ours
}

func haveSameShape(a, b reply) bool {
	isNull := func(r reply) bool { return r.kind != ',' && r.text == "-1" }
	return a.kind == b.kind && isNull(a) == isNull(b) && slices.EqualFunc(a.elements, b.elements, haveSameShape)
}

// sortedGroups flattens an array, and joins each width consecutive elements.
func sortedGroups(r reply, width int) (groups []string) {
	var flat []reply
	for _, element := range r.elements {
		if element.elements == nil {
			flat = append(flat, element)
		}
		flat = append(flat, element.elements...)
	}

	for group := range slices.Chunk(flat, width) {
		groups = append(groups, fmt.Sprint(group))
	}
	slices.Sort(groups)
	return groups
}

// comparedPartOfError matches the errors of which only the beginning is the same.
var comparedPartOfError = regexp.MustCompile(`^ERR (unknown (sub)?command '\w*'|Protocol error|` +
	`Unknown Redis command called from script|This Redis command is not allowed from script|Error compiling script|user_script:\d+:)`)

func normalizeError(text string) string {
	if part := comparedPartOfError.FindString(text); part != "" {
		return part
	}
	return text
}

var (
	// infoFigure matches the names of the figures in INFO that describe the server or its history.
	infoFigure = regexp.MustCompile(`^(uptime_\w+|total_\w+|\w+_clients|(used_|max)memory(_peak)?(_human)?|` +
		`used_cpu_\w+|process_id|run_id|tcp_port|mem_fragmentation_ratio|instantaneous_\w+|keyspace_\w+):`)
	// optionalInfo matches the lines that Redis may lack: it counts other errors, and our key counts lag.
	optionalInfo = regexp.MustCompile(`^(\w+_version|errorstat_\w+|db\d+):`)
)

// includesFields reports whether each line of our INFO is also in Redis's. Of the figures, it compares only the names.
func includesFields(redis, ours string) bool {
	for line := range strings.Lines(ours) {
		if !optionalInfo.MatchString(line) && !strings.Contains(redis, cmp.Or(infoFigure.FindString(line), line)) {
			return false
		}
	}
	return (redis == "") == (ours == "")
}

func areClose(a, b string, tolerance int64) bool {
	x, errX := strconv.ParseInt(a, 10, 64)
	y, errY := strconv.ParseInt(b, 10, 64)
	return errX == nil && errY == nil && y > 0 && max(x-y, y-x) <= tolerance
}

func sortedSet(elements []reply) []string {
	var texts []string
	for _, element := range elements {
		texts = append(texts, element.String())
	}
	slices.Sort(texts)
	return slices.Compact(texts)
}
