//go:build full

package e2e

import (
	"fmt"
	"strings"

	"github.com/stretchr/testify/require"
)

// fakeTopology is a script that replaces the processes in every status. Its arguments are the reporter's name,
// the hosts of the nodes, those of the monitors, and whether there is a bucket. A "!" marks a process as down. app2 is the
// primary. The nodes that are up report the proxies in window.fakeProxies, which has a list for each node.
const fakeTopology = `(async (reporter, nodes, monitors, hasBucket) => {
	window.realFetch ??= fetch;
	const view = await (await realFetch("/page/view")).json();
	const processes = (hosts, prefix, port, describe) => hosts.split(" ").map((host, i) => (
		{ ...describe(host.startsWith("!"), i), name: prefix + (i + 1), address: host.replace("!", "") + port }
	));

	const [primary, standby] = view.nodes;
	view.nodes = processes(nodes, "app", ":8081", (down, i) => {
		if (down) return { ...standby, role: "down", activity: "", health: "failure", sources: [] };
		return { ...(i === 1 ? primary : { ...standby, sources: ["app2"] }), proxies: window.fakeProxies?.[i] };
	});
	view.monitors = processes(monitors, "m", ":8080", (down, i) => ({ reachable: !down, leader: i === 1 }));
	view.maps[0].primary = "app2";
	if (hasBucket) view.witness = { name: "bucket", reachable: true, in_sync: ["m2"] };

	window.fetch = async (url, options) => String(url).includes("page/view") ? Response.json({ ...view, reporter }) : realFetch(url, options);
	document.dispatchEvent(new Event("visibilitychange")); // polls immediately
	return true;
})(%q, %q, %q, %t)`

// describeMachines is a script that returns each machine's text, and the names of the boxes that are drawn inside it and
// below that text.
const describeMachines = `[...document.querySelectorAll("#boxes .machine")].map((machine) => {
	const frame = machine.getBoundingClientRect(), text = machine.lastChild.getBoundingClientRect();
	const inside = [...document.querySelectorAll("#boxes li")].filter((e) => {
		const box = e.getBoundingClientRect();
		return box.left > frame.left && box.right < frame.right && box.top >= text.bottom && box.bottom < frame.bottom;
	});
	return [...[...machine.children].map((e) => e.textContent), ...inside.map((e) => e.title)].join(" ");
})`

// auditMachines checks how the overview groups processes, and audits it. The cluster must be healthy, with app1 as its primary.
func (b *browserTab) auditMachines() {
	b.t.Helper()
	const ipv6, long = "2001:db8:85a3:8d3:1319:8a2e:370:7348", "shop-db-02.eu-central-1.compute.example.com"
	b.resize(390)

	for _, c := range []struct {
		name, nodes, monitors string
		hasBucket, isAudited  bool
		want                  []string
		wantCrosses           int // on the lines to the tiebreaker
	}{
		{name: "one host", nodes: "127.0.0.1 localhost", monitors: "[::1] 127.0.0.1"},
		{name: "containers", nodes: "app1 app2", monitors: "m1 m2 m3"},
		{name: "too many nodes", nodes: "a b c d e f g h i j", monitors: "a b"},
		{
			name: "only a process is down", nodes: "!a b", monitors: "A !b !c",
			wantCrosses: 1, // m2 may still reach m3
			want:        []string{"Machine a app1 m1", "Machine b app2 m2", "Tiebreaker unreachable c m3"},
		},
		{
			name: "third", nodes: "!10.0.0.1 10.0.0.2", monitors: "10.0.0.3", isAudited: true, wantCrosses: 1,
			want: []string{"Not responding 10.0.0.1 app1", "Machine 10.0.0.2 app2", "Tiebreaker machine 10.0.0.3 m1"},
		},
		{
			name: "bucket", nodes: "!192.168.100.101 192.168.100.102", monitors: "!192.168.100.101 192.168.100.102",
			hasBucket: true, isAudited: true, wantCrosses: 1,
			want: []string{"Not responding 192.168.100.101 app1 m1", "Machine 192.168.100.102 app2 m2"},
		},
		{
			name: "many", nodes: "remote " + long + " [" + ipv6 + "] remote", monitors: "third " + long + " [" + ipv6 + "]",
			isAudited: true,
			want: []string{
				"Machine " + long + " app2 m2", "Machine " + ipv6 + " app3 m3", "Machine remote app1 app4", "Tiebreaker machine third m1",
			},
		},
	} {
		resolve[bool](b, fmt.Sprintf(fakeTopology, c.name, c.nodes, c.monitors, c.hasBucket))
		b.await("#source", "Reported by "+c.name)
		require.Equal(b.t, strings.Join(c.want, "\n"), strings.Join(run[[]string](b, describeMachines), "\n"), c.name)
		require.Equal(b.t, c.hasBucket, strings.Contains(b.text("#boxes .witness"), "Tiebreaker"), c.name)

		if len(c.want) > 0 {
			require.Equal(b.t, c.wantCrosses, run[int](b, `document.querySelectorAll("#wires .cross").length`), c.name)
		}
		if c.isAudited {
			b.audit("machines-"+c.name, "light", 1366)
			b.audit("machines-"+c.name, "dark", 390)
		}
	}

	run[bool](b, "window.fetch = realFetch, true")
	b.await("#source", "Reported by m1")
}
