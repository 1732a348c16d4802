package redis

import (
	"cmp"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

const (
	defaultPrograms     = "6000"
	programsPerPipeline = 20
	reportedDifferences = 3
)

// programKind is a grammar in testdata, and the protocol version with which its programs are sent.
type programKind struct{ grammar, version string }

var programKinds = []programKind{
	{"statements", "2"},
	{"compiler", "2"},
	{"patterns", "2"},
	{"library", "2"},
	{"numbers", "2"},
	{"cjson", "2"},
	{"cmsgpack", "2"},
	{"struct", "2"},
	{"bit", "2"},
	{"format", "2"},
	{"tonumber", "2"},
	{"math", "2"},
	{"sort", "2"},
	{"metatables", "2"},
	{"replies", "2"},
	{"replies", "3"},
}

// Redis and the proxy run the same generated programs, and must both return the same reply or both fail.
func TestDifferential_RunsLuaLikeRedis(t *testing.T) {
	requireReferenceRedis(t)

	onEachPath(t, func(t *testing.T, p path) {
		seed := chosenSeed(t)
		total, err := strconv.Atoi(cmp.Or(os.Getenv(programsVariable), defaultPrograms))
		require.NoError(t, err, programsVariable)
		require.Positive(t, total, programsVariable)

		count := (p.share(total) + len(programKinds) - 1) / len(programKinds)
		servers := startServers(t, p)

		for stream, kind := range programKinds {
			t.Run(kind.grammar+"_RESP"+kind.version, func(t *testing.T) {
				r := &round{t: t, servers: servers, generator: newGenerator(seed, uint64(p.index()<<12+stream))}
				e := newExpander(t, r.generator, "common", kind.grammar)
				programs := repeat(count, func() string { return e.expand("program", nil) })

				differing, rejected := comparePrograms(t, r.connect("first", kind.version), e.expand("prelude", nil), programs)
				t.Logf("%s=%d: Redis rejected %d of %d programs", seedVariable, seed, len(rejected), count)
				if len(differing) > 0 {
					t.Fatalf("%d of %d programs differ:\n%s", len(differing), count, describeShortest(differing))
				}

				// A mistake in a grammar would otherwise pass, because both servers reject its programs.
				require.LessOrEqual(t, len(rejected), 3+count/20, "Redis rejects too many programs:\n%s", describeShortest(rejected))
			})
		}
	})
}

// outcome is a program, without its prelude, and the replies to it.
type outcome struct {
	program     string
	redis, ours reply
}

// comparePrograms runs each program after the prelude. It returns those whose replies differ, and those that both servers reject.
func comparePrograms(t *testing.T, c client, prelude string, programs []string) (differing, rejected []outcome) {
	for batch := range slices.Chunk(programs, programsPerPipeline) {
		var pipeline strings.Builder
		for _, program := range batch {
			pipeline.WriteString(encodeArray("EVAL", prelude+"\n"+program, "0"))
		}
		require.NoError(t, c.redis.send(pipeline.String()))
		require.NoError(t, c.ours.send(pipeline.String()))

		for _, program := range batch {
			redis, err := c.redis.read()
			require.NoError(t, err, "Redis's reply to %s", program)
			ours, err := c.ours.read()
			require.NoError(t, err, "our reply to %s", program)

			switch {
			case redis.kind == '-' && ours.kind == '-':
				rejected = append(rejected, outcome{program, redis, ours})
			case !command("EVAL").agree(redis, ours, 0):
				differing = append(differing, outcome{program, redis, ours})
			}
		}
	}
	return differing, rejected
}

// describeShortest sorts outcomes by the length of their programs, and formats the first few.
func describeShortest(outcomes []outcome) string {
	slices.SortStableFunc(outcomes, func(a, b outcome) int { return cmp.Compare(len(a.program), len(b.program)) })

	var text strings.Builder
	for _, o := range outcomes[:min(len(outcomes), reportedDifferences)] {
		fmt.Fprintf(&text, "\n%s\nRedis: %.2000v\nours:  %.2000v\n", o.program, o.redis, o.ours)
	}
	return text.String()
}
