package redis

import (
	"cmp"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// grammar holds the rules from which random programs are generated, by name. Its files look like this:
//
//	-- A comment.
//	sign: + -
//	sum/3:
//		<0..9>
//		(<sum> <sign>
//			<sum>)
//
// Each word after the colon and each indented line is an equally likely alternative. A line with two tabs continues the previous one.
// The suffix /3 bounds recursion: inside three expansions of itself, the rule takes its first alternative.
//
// An alternative can contain these references:
//
//	<-1..9>       an integer in the range
//	<sum>         an expansion of the rule
//	<sum*0-2>     zero to two expansions
//	<sum#1>       an expansion that is the same throughout the alternative
//	<sum a=b c=d> an expansion in which the rules b and d replace a and c
type grammar map[string]*rule

type rule struct {
	alternatives []string
	maxDepth     int // zero means unlimited
}

var (
	ruleHeader    = regexp.MustCompile(`^(\w+)(?:/(\d+))?:(.*)$`)
	ruleReference = regexp.MustCompile(`<(?:(-?\d+)\.\.(-?\d+)|(\w+)(?:\*(\d+)-(\d+))?(#\d)?((?: \w+=\w+)*))>`)
)

// load adds the rules of a file in testdata.
func (g grammar) load(t *testing.T, name string) {
	text, err := os.ReadFile(filepath.Join("testdata", name+".grammar"))
	require.NoError(t, err)

	var current *rule
	for line := range strings.SplitSeq(string(text), "\n") {
		switch content := strings.TrimSpace(line); {
		case content == "" || strings.HasPrefix(content, "--"):
		case strings.HasPrefix(line, "\t\t"):
			current.alternatives[len(current.alternatives)-1] += "\n" + content
		case strings.HasPrefix(line, "\t"):
			current.alternatives = append(current.alternatives, content)
		default:
			header := ruleHeader.FindStringSubmatch(line)
			require.NotNil(t, header, "invalid rule: %s", line)
			require.NotContains(t, g, header[1], "duplicate rule")

			current = &rule{alternatives: strings.Fields(header[3])}
			current.maxDepth, _ = strconv.Atoi(header[2]) // It is optional.
			g[header[1]] = current
		}
	}
}

// expander generates random text from a grammar.
type expander struct {
	*generator
	t       *testing.T
	grammar grammar
	depth   map[string]int // the expansions in progress, by rule
}

func newExpander(t *testing.T, g *generator, files ...string) *expander {
	rules := grammar{}
	for _, name := range files {
		rules.load(t, name)
	}
	return &expander{generator: g, t: t, grammar: rules, depth: map[string]int{}}
}

// expand returns an expansion of the named rule. Replacements maps rules to those that take their place.
func (e *expander) expand(name string, replacements map[string]string) string {
	name = cmp.Or(replacements[name], name)
	r := e.grammar[name]
	if r == nil {
		require.FailNow(e.t, "undefined rule", name)
	}

	alternative := r.alternatives[0]
	if r.maxDepth == 0 || e.depth[name] < r.maxDepth {
		alternative = pick(e.generator, r.alternatives...)
	}

	e.depth[name]++
	defer func() { e.depth[name]-- }()

	expansions := map[string]string{}
	return ruleReference.ReplaceAllStringFunc(alternative, func(reference string) string {
		if _, ok := expansions[reference]; !ok || !strings.Contains(reference, "#") {
			expansions[reference] = e.resolve(reference, replacements)
		}
		return expansions[reference]
	})
}

func (e *expander) resolve(reference string, inherited map[string]string) string {
	parts := ruleReference.FindStringSubmatch(reference)
	name := parts[3]
	if name == "" {
		return strconv.Itoa(e.inRange(parts[1], parts[2]))
	}

	replacements := map[string]string{}
	maps.Copy(replacements, inherited)
	for pair := range strings.FieldsSeq(parts[7]) {
		from, to, _ := strings.Cut(pair, "=")
		replacements[from] = to
	}

	count := 1
	if parts[4] != "" {
		count = e.inRange(parts[4], parts[5])
	}
	return strings.Join(repeat(count, func() string { return e.expand(name, replacements) }), "")
}

// inRange returns a random integer between two decimal bounds, inclusive.
func (e *expander) inRange(from, to string) int {
	low, err := strconv.Atoi(from)
	require.NoError(e.t, err)
	high, err := strconv.Atoi(to)
	require.NoError(e.t, err)

	return low + e.IntN(high-low+1)
}
