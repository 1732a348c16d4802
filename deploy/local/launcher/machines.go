package main

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/pkg/protocol/witness"
	"understudy.example/pkg/transport/wire"
)

// machines describes the two machines of -bucket. One is m1 with app1, and the other m2 with app2. Its methods return
// "" if there is nothing new to print.
type machines struct {
	inSync map[string][]string // the monitors in each object when it was last described, by its path
	kills  string              // the last result of suggestKills
}

// describeObject quotes an object of the bucket if it names other monitors than before. objects has all, by path.
// Those with which the monitors test the store name none.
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
		return "witness object: " + string(data)
	}
	return ""
}

// suggestKills returns the commands that kill each machine, once the other could go on. It returns them again after
// a process has started again, because that has a new id. processes are m1, m2, app1 and app2.
func (m *machines) suggestKills(view wire.Cluster, processes []cluster.ProcessInfo) string {
	isDown := func(p cluster.ProcessInfo) bool { return p.PID == 0 } // kill -9 0 would end the user's shell
	if cluster.Diagnose(view, 2) != "" || slices.ContainsFunc(processes, isDown) {
		return ""
	}
	lines := []string{"either machine may fail now; try one of these, from another terminal:"}
	for i, monitor := range processes[:2] {
		node := processes[2+i]
		lines = append(lines,
			fmt.Sprintf("    kill -9 %d %d   # the machine of %s and %s", monitor.PID, node.PID, monitor.Name, node.Name))
	}
	text := strings.Join(lines, "\n")
	if text == m.kills {
		return ""
	}
	m.kills = text
	return text
}
