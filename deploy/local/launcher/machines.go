package main

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/monitor/witness"
	"understudy.example/pkg/transport/wire"
)

// machines reports on the two machines simulated by -bucket: m1 with app1, and m2 with app2. Its methods return "" if
// there is nothing new to print.
type machines struct {
	inSync         map[string][]string // last reported in-sync monitors, by object path
	lastSuggestion string              // the last result of suggestKills
}

// describeObject returns a line quoting a witness object whose set of in-sync monitors has changed. objects is the
// whole bucket, keyed by path. Probe objects list no monitors and are skipped.
func (m *machines) describeObject(objects map[string][]byte) string {
	for path, data := range objects {
		var o witness.Object
		if json.Unmarshal(data, &o) != nil || slices.Equal(o.InSync, m.inSync[path]) {
			continue
		}
		if m.inSync == nil {
			m.inSync = map[string][]string{}
		}
		m.inSync[path] = o.InSync
		return "tiebreaker object: " + string(data)
	}
	return ""
}

// suggestKills returns commands that kill each machine, once the cluster could survive either loss. It returns them
// again after a restart changes a PID. processes must be m1, m2, app1 and app2, in that order.
func (m *machines) suggestKills(status wire.Cluster, processes []cluster.ProcessInfo) string {
	isDown := func(p cluster.ProcessInfo) bool { return p.PID == 0 } // kill -9 0 would kill the user's shell
	if cluster.Diagnose(status, 2) != "" || slices.ContainsFunc(processes, isDown) {
		return ""
	}
	lines := []string{"either machine may fail now; try one of these, from another terminal:"}
	for i, monitor := range processes[:2] {
		node := processes[2+i]
		lines = append(lines,
			fmt.Sprintf("    kill -9 %d %d   # the machine of %s and %s", monitor.PID, node.PID, monitor.Name, node.Name))
	}
	text := strings.Join(lines, "\n")
	if text == m.lastSuggestion {
		return ""
	}
	m.lastSuggestion = text
	return text
}
