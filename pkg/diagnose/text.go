package diagnose

import (
	"fmt"
	"regexp"
	"slices"
	"strings"

	"understudy.example/pkg/transport/wire"
)

// destructivePattern matches the flags and commands that can lose acknowledged writes. Version 0.2.0 spells flags with
// one dash.
var destructivePattern = regexp.MustCompile(
	`\B--?(force|discard|confirm-stopped|replace|moved|primary-is-stopped)($|[^\w-])|understudy node admit`)

// Redact removes advice that can lose data from a monitor's explanation, starting with the clause that contains it.
// Only "failover --dry-run" and the recovery guide give such advice, because they also explain the risk. Filtering the
// text, rather than its source, also covers monitors of other versions.
func Redact(text string) string {
	// Without the flag, join is safe and explains what must be confirmed.
	text = strings.ReplaceAll(text, "understudy join --confirm-stopped", "understudy join")
	match := destructivePattern.FindStringIndex(text)
	if match == nil {
		return text
	}
	for _, separator := range []string{". ", ", or ", "; ", ": "} {
		if end := strings.LastIndex(text[:match[0]], separator); end > 0 {
			return text[:end]
		}
	}
	return "see understudy failover --dry-run"
}

// Merged combines map findings that differ only in their subject, and prefixes their texts with the map names. Each
// merged finding retains the subject of its first map.
func (f Findings) Merged() (merged Findings) {
	type key struct {
		cause   Ref
		message string
	}
	keyOf := func(x Finding) key {
		if x.Cause == nil {
			return key{message: x.Message}
		}
		return key{*x.Cause, x.Message}
	}
	names := map[key][]string{}
	for _, x := range f {
		if x.Subject.Kind != KindMap || names[keyOf(x)] == nil {
			merged = append(merged, x)
		}
		if x.Subject.Kind == KindMap {
			names[keyOf(x)] = append(names[keyOf(x)], x.Subject.Name)
		}
	}
	for i, x := range merged {
		if x.Subject.Kind == KindMap {
			prefix := mapNames(names[keyOf(x)]) + ": "
			merged[i].Title, merged[i].Message = prefix+x.Title, prefix+x.Message
		}
	}
	return merged
}

// Problems returns the merged messages of the findings above [Info]. The result is never nil.
func (f Findings) Problems() []string {
	problems := []string{}
	for _, x := range f.Merged() {
		if x.Severity > Info {
			problems = append(problems, x.Message)
		}
	}
	return problems
}

// Headline returns the cause of the most severe finding, such as "app1 is down". It returns "" if there is no problem,
// or if no process or setting explains it.
func (f Findings) Headline() string {
	if f.MaxSeverity() <= Info || f[0].Subject.Kind == KindMap {
		return ""
	}
	similar := f.Filter(func(x Finding) bool { return x.Code == f[0].Code && x.Cause == nil && x.Title != f[0].Title })
	switch len(similar) {
	case 0:
		return f[0].Title
	case 1:
		return f[0].Title + " and " + similar[0].Title
	}
	return fmt.Sprintf("%s (and %d more)", f[0].Title, len(similar))
}

// Verdict returns the headline followed by the summary.
func (f Findings) Verdict(maps []wire.MapStatus) string {
	headline, summary := f.Headline(), f.Summary(maps)
	if headline == "" || Sentence(headline) == summary {
		return summary
	}
	return headline + ". " + summary
}

// Summary describes the impact on clients: whether maps are served, and what a failure of a primary would do.
func (f Findings) Summary(maps []wire.MapStatus) string {
	count := func(code Code) int { return len(f.WithCode(code)) }
	if blocking := f.WithCode(ClusterUnknown, RegistryLost, NoNodes, RestoreIncomplete); len(blocking) > 0 {
		return Sentence(blocking[0].Title)
	}
	switch failing := f.WithCode(CertsAllExpired, PrimaryDiskUnwritable); {
	case len(maps) == 0:
		return "There is no map that you may see."
	case f.Has(MapUnavailable):
		return subjectPhrase(maps, count(MapUnavailable), "has", "have") + " no primary that is known to serve."
	case f.Has(MapBelowMinReplicas):
		return subjectPhrase(maps, count(MapBelowMinReplicas), "rejects", "reject") + " writes."
	case len(failing) > 0:
		return Sentence(failing[0].Title)
	}
	served, successor := fmt.Sprintf("All %d maps are served", len(maps)), "the primary of any map failed now, another node"
	if m := maps[0]; len(maps) == 1 {
		served, successor = m.Primary+" serves map "+m.Name, "it failed now, "+Successor(m)
	}
	if risk := f.risk(maps); risk != "" {
		return served + ", but " + risk + "."
	}
	return served + ". If " + successor + " would take over, and no acknowledged write would be lost."
}

// risk returns a clause describing the main risk when all maps are being served, or "" if there is none.
func (f Findings) risk(maps []wire.MapStatus) string {
	noCandidate := len(slices.DeleteFunc(slices.Clone(maps), func(m wire.MapStatus) bool { return m.Failover.Candidate != "" }))
	switch {
	case f.Has(VIPDown):
		return f.WithCode(VIPDown)[0].Title
	case f.Has(MonitorsUnreachable):
		return "it is unknown whether a failover is possible"
	case noCandidate > 0:
		return "no failover is possible for " + objectPhrase(maps, noCandidate, "any") + " now"
	case f.Has(MachineCritical):
		return f.WithCode(MachineCritical)[0].Title
	case f.Has(FailoverUnavailable):
		return "requests would wait if the machine of a primary failed"
	case f.Has(VIPAtRisk):
		return f.WithCode(VIPAtRisk)[0].Title
	case f.Has(MapDegraded):
		return "replicas are missing for " + objectPhrase(maps, len(f.WithCode(MapDegraded)), "all")
	}
	return ""
}

// Successor describes the node that would take over a map. With several standbys, the candidate is only the first
// choice, because the monitor skips a standby that has sent no heartbeat since the primary failed.
func Successor(m wire.MapStatus) string {
	if len(m.InSync) > 2 {
		return m.Failover.Candidate + " or another standby in sync"
	}
	return m.Failover.Candidate
}

// objectPhrase refers to n of the maps: "it", or "2 of them". If n covers all maps, the word all replaces the number.
func objectPhrase(maps []wire.MapStatus, n int, all string) string {
	switch {
	case len(maps) == 1:
		return "it"
	case n == len(maps):
		return all + " of them"
	}
	return fmt.Sprintf("%d of them", n)
}

// subjectPhrase begins a sentence about n of the maps, with the singular or the plural of a verb: "2 of 5 maps have".
func subjectPhrase(maps []wire.MapStatus, n int, singular, plural string) string {
	switch {
	case len(maps) == 1:
		return "Map " + maps[0].Name + " " + singular
	case n == 1:
		return fmt.Sprintf("1 of %d maps %s", len(maps), singular)
	}
	return fmt.Sprintf("%d of %d maps %s", n, len(maps), plural)
}

// Sentence capitalizes text and appends a period, unless text is empty.
func Sentence(text string) string {
	if text == "" {
		return ""
	}
	return strings.ToUpper(text[:1]) + text[1:] + "."
}

// maxNamedMaps is the maximum number of maps listed in a message. The rest are only counted.
const maxNamedMaps = 5

// mapNames lists the names of one or more maps, up to [maxNamedMaps].
func mapNames(names []string) string {
	switch extra := len(names) - maxNamedMaps; {
	case extra > 0:
		return fmt.Sprintf("%d maps (%s and %d more)", len(names), strings.Join(names[:maxNamedMaps], ", "), extra)
	case len(names) > 1:
		return "maps " + strings.Join(names, ", ")
	}
	return "map " + names[0]
}
