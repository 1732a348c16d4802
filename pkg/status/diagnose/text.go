package diagnose

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"understudy.example/pkg/transport/wire"
)

// Merged combines map findings that differ only in their map. Each merged finding names all of its maps in the summary,
// and retains the subject of the first.
func (f Findings) Merged() (merged Findings) {
	type key struct {
		cause                  Ref
		format, impact, detail string
	}
	indexes := map[key]int{}
	names := map[key][]string{}

	for _, x := range f {
		if x.mapFormat == "" {
			merged = append(merged, x)
			continue
		}

		k := key{*cmp.Or(x.Cause, &Ref{}), x.mapFormat, x.Impact, x.Detail}
		if names[k] == nil {
			indexes[k] = len(merged)
			merged = append(merged, x)
		}
		names[k] = append(names[k], x.Subject.Name)
		merged[indexes[k]].Summary = fmt.Sprintf(x.mapFormat, MapNames(names[k]))
	}
	return merged
}

// RootCauses returns one merged finding per root cause, which also carries the severity and the impact of its worst
// consequence. A finding whose cause was filtered out of f stands for itself, and so does a consequence that reports a
// second fault.
func (f Findings) RootCauses() (roots Findings) {
	present := map[Ref]bool{}
	for _, x := range f {
		present[Ref{x.Code, x.Subject}] = true
	}

	merged := f.Merged()
	for _, x := range merged {
		if x.Cause != nil && present[*x.Cause] {
			continue
		}

		worst := f.worstConsequence(x)
		x.Severity = worst.Severity
		x.Impact = strings.Join(slices.Compact([]string{x.Impact, worst.Impact}), ". ")
		if worst.Subject.Kind != KindMap {
			x.Detail = cmp.Or(x.Detail, worst.Detail)
		}
		roots = append(roots, x)
	}

	// A second fault must not disappear behind the first. List it once, although its detail may differ between maps.
	for _, x := range merged {
		shown := slices.ContainsFunc(roots, func(root Finding) bool { return root.Code == x.Code && root.NextStep == x.NextStep })
		if x.reportsSecondFault() && !shown {
			roots = append(roots, x)
		}
	}
	return roots
}

// Problems returns one message for each of the [Findings.RootCauses] above [Info]. The result is never nil.
func (f Findings) Problems() []string {
	problems := []string{}
	for _, x := range f.RootCauses() {
		if x.Severity > Info {
			problems = append(problems, x.String())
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

	similar := f.Filter(func(x Finding) bool { return x.Code == f[0].Code && x.Cause == nil && x.Summary != f[0].Summary })
	switch len(similar) {
	case 0:
		return f[0].Summary
	case 1:
		return f[0].Summary + " and " + similar[0].Summary
	}
	return fmt.Sprintf("%s (and %d more)", f[0].Summary, len(similar))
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
	fullMaps := f.Filter(func(x Finding) bool { return x.Code == MemoryFull && x.Subject.Kind == KindMap })

	// Report the worst condition first: no cluster, then no service, then only a risk.
	if blocking := f.WithTraits(NoCluster); len(blocking) > 0 {
		return Sentence(blocking[0].Summary)
	}
	switch failing := f.WithCode(CertsAllExpired, PrimaryDiskUnwritable); {
	case len(maps) == 0:
		return "There is no map that you may see."
	case slices.ContainsFunc(f, func(x Finding) bool { return x.isLocal }):
		return subjectPhrase(maps, count(MapUnavailable), "has", "have") + " no serving primary that is reachable from here."
	case f.Has(MapUnavailable):
		return subjectPhrase(maps, count(MapUnavailable), "has", "have") + " no serving primary."
	case f.Has(MapBelowMinReplicas):
		return subjectPhrase(maps, count(MapBelowMinReplicas), "rejects", "reject") + " writes."
	case len(failing) > 0:
		return Sentence(failing[0].Summary)
	case len(fullMaps) > 0:
		return subjectPhrase(maps, len(fullMaps), "rejects", "reject") + " writes that add data."
	}

	first := maps[0]
	hasOtherPrimary := func(m wire.MapStatus) bool { return m.Primary != first.Primary }
	hasOtherCandidate := func(m wire.MapStatus) bool { return Successor(m) != Successor(first) }

	served := fmt.Sprintf("All %d maps are served", len(maps))
	successor := "the primary of any map failed now, another node"
	if !slices.ContainsFunc(maps, hasOtherPrimary) && !slices.ContainsFunc(maps, hasOtherCandidate) {
		served = first.Primary + " serves all maps"
		successor = "it failed now, " + Successor(first)
	}
	if len(maps) == 1 {
		served = first.Primary + " serves map " + first.Name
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
	case f.Has(MonitorsUnreachable):
		return "it is unknown whether a failover is possible"
	case noCandidate > 0:
		return "no failover is possible for " + objectPhrase(maps, noCandidate, "any") + " now"
	case f.Has(MachineCritical):
		return f.WithCode(MachineCritical)[0].Summary
	case f.Has(ConnectionsBlocked):
		return "requests could stop at the next restart"
	case f.Has(FailoverUnavailable):
		return "requests would wait if the machine of a primary failed"
	case f.Has(ProxyDown):
		return "an application cannot rely on its proxy"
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

// MapNames lists the names of one or more maps, up to [maxNamedMaps].
func MapNames(names []string) string {
	switch extra := len(names) - maxNamedMaps; {
	case extra > 0:
		return fmt.Sprintf("%d maps (%s and %d more)", len(names), strings.Join(names[:maxNamedMaps], ", "), extra)
	case len(names) > 1:
		return "maps " + strings.Join(names, ", ")
	}
	return "map " + names[0]
}
