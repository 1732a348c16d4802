package diagnose

import (
	"path"
	"strconv"
	"strings"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// checkSettingsFiles reports the lines of settings files that cannot be used. A machine's monitor and node both know them.
func (c *checker) checkSettingsFiles() {
	seen := map[string]bool{}
	check := func(s Subject, address string, u *wire.UnusableSettings) {
		if host := hostname(address); u != nil && !seen[host+u.File] {
			seen[host+u.File] = true
			c.add(settingsFinding(s, host, *u))
		}
	}

	for _, m := range c.Monitors {
		check(Subject{KindMonitor, m.Name}, m.Address, m.UnusableSettings)
	}
	for _, n := range c.Nodes {
		if n.State != protocol.StateUnreachable && !n.Removed {
			check(Subject{KindNode, n.Name}, n.Address, n.UnusableSettings)
		}
	}
}

func settingsFinding(s Subject, host string, u wire.UnusableSettings) Finding {
	var lines []string
	for _, line := range u.Lines {
		lines = append(lines, "line "+strconv.Itoa(line))
	}

	// A proxy's file is in a directory with its name.
	unit := "understudy-" + strings.TrimSuffix(path.Base(u.File), ".env")
	if unit == "understudy-proxy" {
		unit += "@" + path.Base(path.Dir(u.File))
	}

	return Finding{
		Code: SettingUnusable, Subject: s,
		Summary:  u.File + " on " + host + " has unusable settings in " + strings.Join(lines, ", "),
		Impact:   unit + " runs without them, or with a value that was not meant",
		NextStep: "Correct the file as the unit's log advises, and restart " + unit,
		Command:  "journalctl -u " + unit + " -g 'unusable setting'",
	}
}
