package admission

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/monitor/detector"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry/registrytest"
)

var start = time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)

// setup returns a controller and a cluster in which A is the only in-sync replica. All nodes have the given state, and
// last reported at start.
func setup(t *testing.T, state detector.State) (*Controller, Cluster) {
	t.Helper()
	var probes uint64
	return New(func() uint64 { probes++; return probes }), Cluster{
		Registry:     &registrytest.Bootstrapped(t, "A").Reg,
		ReplaceDelay: time.Minute,
		Liveness: func(string) detector.Status {
			return detector.Status{State: state, LastContact: start, IdleSince: start}
		},
	}
}

func process(name string, uuid protocol.UUID, incarnation uint64) protocol.NodeReport {
	return protocol.NodeReport{Name: name, UUID: uuid, Incarnation: protocol.Incarnation{Count: incarnation, Nonce: "x"}, Address: "new:1"}
}

func TestAdmit_RegistersFreeNameImmediately(t *testing.T) {
	c, cluster := setup(t, detector.Alive)
	report := process("Z", "Z", 1)
	step, err := c.Admit(cluster, report, 0, start)
	require.NoError(t, err)
	require.Equal(t, Step{Register: &report}, step)
}

func TestAdmit_ProbesOldAddressThenNewOne(t *testing.T) {
	c, cluster := setup(t, detector.Dead)
	report := process("B", "B", 2)
	step, err := c.Admit(cluster, report, 0, start)
	require.NoError(t, err)
	require.Equal(t, Step{Probe: 1, Address: cluster.Registry.Nodes["B"].Address}, step)
	require.Equal(t, Step{Probe: 2, Address: "new:1"}, c.HandleProbeResult(cluster, "B", nil, true, start))
	require.Equal(t, Step{Register: &report}, c.HandleProbeResult(cluster, "B", &report, false, start))
}

func TestAdmit_ReplacementNodeWaitsForIncumbent(t *testing.T) {
	for name, test := range map[string]struct {
		node     string
		state    detector.State
		after    time.Duration
		admitted bool
	}{
		"running":          {"B", detector.Alive, time.Hour, false},
		"in sync":          {"A", detector.Dead, time.Hour, false},
		"recently dead":    {"B", detector.Dead, time.Minute - 1, false},
		"dead for a while": {"B", detector.Dead, time.Minute, true},
	} {
		t.Run(name, func(t *testing.T) {
			c, cluster := setup(t, test.state)
			step, err := c.Admit(cluster, process(test.node, "empty", 1), 0, start.Add(test.after))
			require.Equal(t, test.admitted, err == nil, err)
			require.Equal(t, test.admitted, step.Probe != 0)
		})
	}
}

func TestRejected_IsBoundedAndKeepsLatestIncarnation(t *testing.T) {
	c, cluster := setup(t, detector.Alive)
	now := start
	reject := func(id int, incarnation uint64) []Process {
		report := process("x", protocol.UUID(fmt.Sprintf("u%03d", id)), incarnation)
		report.Cluster, now = "other", now.Add(time.Millisecond)
		_, err := c.CheckCluster(cluster.Registry, report, now)
		require.Equal(t, problem.WrongCluster, problem.CodeOf(err))
		return slices.Collect(c.Rejected())
	}
	for id := range 3 * MaxRejected {
		reject(id, 2)
	}
	rejected := reject(3*MaxRejected-1, 1)
	require.Len(t, rejected, MaxRejected)
	require.EqualValues(t, "u191", rejected[MaxRejected-1].Report.UUID)
	require.EqualValues(t, 2, rejected[MaxRejected-1].Report.Incarnation.Count)
	now = now.Add(time.Hour)
	require.Len(t, reject(999, 1), 1, "the others have expired")
}
