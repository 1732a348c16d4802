package registry

import (
	"fmt"
	"strings"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

func (c SetConfig) apply(g Registry, at time.Time) (Registry, error) {
	if c.Over != nil && *c.Over != g.Settings {
		return g, problem.Errorf(problem.StaleVersion, "the settings have changed meanwhile: check them, and repeat the request")
	}
	if err := c.Settings.Validate(); err != nil {
		return g, problem.Errorf(problem.BadRequest, "%v", err)
	}
	if err := c.checkMinCopies(g); err != nil {
		return g, err
	}
	changed := changes(c.Settings, g.Settings)
	if changed == "" {
		return g, nil
	}
	g.Settings = c.Settings
	return g.note(HistoryEvent{Kind: "config", Detail: "settings changed: " + changed}, at), nil
}

// changes describes, for the history, how settings differ from those before; "" if they do not.
func changes(now, before protocol.Settings) string {
	var out []string
	for _, d := range now.Differences(before) {
		out = append(out, fmt.Sprintf("%s is %s (was %s)", d[0], d[1], d[2]))
	}
	return strings.Join(out, ", ")
}

// checkMinCopies refuses a change that would stop all writes.
func (c SetConfig) checkMinCopies(g Registry) error {
	least := c.Settings.MinCopies
	for _, r := range g.Maps {
		have := len(r.InSync) - len(r.Leaving)
		if !c.Force && r.Epoch > 0 && least > g.Settings.MinCopies && have < least {
			return problem.Errorf(problem.BadRequest, "with min_copies %d all writes would be refused: replicas in sync now: %d. Bring more in sync first, or repeat it with -force (HTTP: ?force=true)", least, have)
		}
	}
	return nil
}
