package rounds_test

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/server"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/resp"
	"understudy.example/pkg/testkit/testsize"
)

// See metering_test.go.
func TestMetering_CoversCommands(t *testing.T) { meterCommands(newMeter(t, work.checkCounters)) }

func BenchmarkMetering_Commands(b *testing.B) {
	for b.Loop() {
		meterCommands(newMeter(b, work.checkTime))
	}
}

// dataset is a database with a key of each type. Their members differ only at the end, so they are slow to compare.
type dataset struct {
	name     string
	database executor.Database
	members  int
	prefix   string
	payloads map[string]string // by key
}

// datasetCommands fill a dataset. They have the syntax of testdata/metered_commands.txt.
var datasetCommands = []string{
	"SET number 1", "SETRANGE text N00 @", "SETBIT bitmap 800000 1", "PFADD sketch [a# b# c# d# e# f#]",
	"RPUSH list [@#]", "RPUSH equal [@0]", "HSET hash number 1 [field# @#]", "SADD set [@#]", "SADD integers [1000000000#]",
	"ZADD sorted [0 @#]", "GEOADD places [1.#1 2.#1 @#]",
}

// fill returns d with its payloads.
func (d dataset) fill(m *meter) dataset {
	do := func(line string) resp.Reply {
		args := d.expand(strings.Fields(line))
		entry, _ := m.table.Lookup(args)
		return m.execute(&entry.Command, args, d.database) // A set rejects large members.
	}

	for _, line := range datasetCommands {
		do(line)
	}
	for i := range d.members {
		do(fmt.Sprintf("XADD stream 1%d field @", i))
	}

	do("XGROUP CREATE stream idle 0")
	do("XGROUP CREATE stream group 0")
	do("XREADGROUP GROUP group consumer STREAMS stream >")

	d.payloads = map[string]string{}
	for key := range strings.FieldsSeq("text list hash integers sorted stream") {
		d.payloads[key], _ = do("DUMP " + key).(string)
	}
	return d
}

// expand returns the arguments that the words of a case stand for.
func (d dataset) expand(words []string) (args []string) {
	for len(words) > 0 {
		group, count := words[:1], 1
		if strings.HasPrefix(words[0], "[") {
			group = words[:slices.IndexFunc(words, func(word string) bool { return strings.HasSuffix(word, "]") })+1]
			count = d.members
		}
		words = words[len(group):]

		for i := range count {
			for _, word := range group {
				args = append(args, d.expandWord(strings.Trim(word, "[]"), i))
			}
		}
	}
	return args
}

func (d dataset) expandWord(word string, index int) string {
	if text, isAwkward := awkwardArguments[word]; isAwkward {
		return text
	}
	if key, isPayload := strings.CutPrefix(word, "dump:"); isPayload {
		return d.payloads[key]
	}
	if strings.Trim(word, "-0") == "N" {
		return strings.Replace(word, "N", strconv.Itoa(d.members), 1)
	}
	return strings.ReplaceAll(strings.ReplaceAll(word, "#", strconv.Itoa(index)), "@", d.prefix)
}

// awkwardArguments replace each argument of a case in turn.
var awkwardArguments = map[string]string{
	"<empty>":        "",
	"<negative>":     "-1",
	"<many>":         "20000",
	"<minus many>":   "-20000",
	"<largest>":      "9223372036854775807",
	"<tiny>":         "5e-324",
	"<huge>":         "1e308",
	"<tinier>":       "1e-4940",
	"<out of range>": "1e-999999",
	"<halfway>":      "1.00000000000000011102230246251565404236316680908203125" + strings.Repeat("0", 700) + "1",
	"<zeros>":        strings.Repeat("0", 2000) + "1",
	"<underflow>":    "0." + strings.Repeat("0", 2000) + "1",
	"<pattern>":      "*" + strings.Repeat("m", 100) + "x",
	"<long>":         strings.Repeat("a", 200_000),
	"<long number>":  strings.Repeat("1", 200_000),
	"<long string>":  "text", // the name of a key
}

func meterCommands(m *meter) {
	cases := readCases(m.tb, "metered_commands.txt")
	for _, entry := range server.Commands() {
		isCase := func(words []string) bool { return strings.EqualFold(words[0], entry.Name) }
		if entry.Run != nil && !slices.ContainsFunc(cases, isCase) {
			m.tb.Errorf("%s has no case in testdata/metered_commands.txt", entry.Name)
		}
	}

	datasets := []dataset{
		{name: "many members", database: 0, members: testsize.Choose(m.tb, 100, 1000), prefix: "m"},
		{name: "long members", database: 1, members: 20, prefix: strings.Repeat("m", 20_000)},
		{name: "large members", database: 2, members: 2, prefix: strings.Repeat("m", 2<<20)},
	}
	for _, d := range datasets[:testsize.Choose(m.tb, 2, 3)] {
		d = d.fill(m)
		for _, words := range cases {
			_, isTest := m.tb.(*testing.T) // A collection would leave a benchmark with cold caches.
			m.weighs = isTest && testsize.Full(m.tb)
			w := d.verify(m, words)
			m.weighs = false

			if _, isError := w.reply.(resp.ErrorReply); d.database == 0 {
				require.False(m.tb, isError || w.err != nil, "%v: %v %v", words, w.reply, w.err)
			}
			if testsize.Full(m.tb) && d.database == 0 {
				d.verifyAwkwardArguments(m, words)
			}
		}
	}
}

func (d dataset) verifyAwkwardArguments(m *meter, words []string) {
	for i := 1; i < len(words); i++ {
		for awkward := range awkwardArguments {
			changed := slices.Clone(words)
			changed[i] = strings.Replace(words[i], strings.Trim(words[i], "[]"), awkward, 1)
			d.verify(m, changed)
		}
	}
}

// verify runs a case, unless the server would reject it first.
func (d dataset) verify(m *meter, words []string) work {
	args := d.expand(words)
	entry, rejection := m.table.Lookup(args)
	if rejection != nil {
		return work{err: fmt.Errorf("rejected on arrival: %v", rejection)}
	}

	var size resp.Size
	for _, arg := range args {
		size = size.Plus(resp.ArgumentSize(len(arg)))
	}
	if err := size.Check(m.engine.MaxValue()); err != nil {
		return work{err: err}
	}

	var keys []string
	if entry.Keys != nil {
		keys = entry.Keys(args)
	}
	return m.verify(fmt.Sprint(d.name, ": ", words), func() work {
		return m.measure(keys, d.database, func(c *executor.Call) resp.Reply {
			reply := c.Invoke(&entry.Command, args, d.database)
			c.ChargeReply(resp.ReplyBytes(reply))
			return reply
		})
	})
}
