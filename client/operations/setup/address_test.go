package setup

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/internal/admin"
	"understudy.example/client/operations/host"
	"understudy.example/pkg/problem"
)

func TestPreferStable_StaysInSubnet(t *testing.T) {
	networks := parseNetworks("172.17.0.1/16 10.0.0.100/32 10.0.0.50/24 10.0.0.4/24 10.1.0.50/24 fd00::a/64 fd00::b/64")
	ip := netip.MustParseAddr
	lifetimes := map[netip.Addr]host.Lifetime{
		ip("10.0.0.50"): host.Leased, ip("10.1.0.50"): host.Leased, ip("fd00::a"): host.Temporary, ip("fd00::b"): host.Leased,
	}
	for source, want := range map[string]string{"10.0.0.50": "10.0.0.4", "10.1.0.50": "10.1.0.50", "fd00::a": "fd00::b"} {
		require.Equal(t, want, preferStable(ip(source), networks, lifetimes).String())
	}
}

func TestChooseAdvertise_DefaultsToListenPort(t *testing.T) {
	current := settings{kindNode, keyAdvertise + "=old.example:1\n"}
	for option, want := range map[string]string{
		"": "old.example:1", "db.example": "db.example:9000", "db.example:443": "db.example:443",
		"2001:db8::1": "[2001:db8::1]:9000", "10.0.0.4": "",
	} {
		require.NoError(t, Options{Advertise: option}.Check())
		require.Equal(t, want, chooseAdvertise(option, current, "10.0.0.4:9000"))
	}
	for _, option := range []string{":8080", "a b", "a:0", "a:", "a\nUNDERSTUDY_NAME=b", "http://a"} {
		require.ErrorContains(t, Options{Advertise: option}.Check(), "--advertise", option)
	}
}

// movedNode returns the facts of node two, whose machine now has 10.0.0.4 instead of 10.0.0.2.
func movedNode() joinFacts {
	j := joinFacts{status: clusterWithLostNode(), hostname: "two", networks: parseNetworks("10.0.0.4/24"), source: netip.MustParseAddr("10.0.0.4")}
	j.state.identity, j.state.node = identity{Cluster: "c1", UUID: "u2"}, settings{kindNode, keyListen + "=10.0.0.2:9000\n"}
	return j
}

func TestPlanNode_ReplacesUnassignedAddress(t *testing.T) {
	for _, listen := range []string{"", ":9000", "10.0.0.4"} {
		j := movedNode()
		j.options.Listen = listen
		plan, err := j.planNode()
		require.NoError(t, err)
		require.Equal(t, "10.0.0.4:9000", plan.listen)
		require.True(t, plan.addressChanged)
		require.False(t, plan.confirmStopped)
	}
}

func TestAdmission_BranchesOnRejectionCode(t *testing.T) {
	j := movedNode()
	plan, err := j.planNode()
	require.NoError(t, err)
	stageAfter := func(code problem.Code) stage {
		return plan.admission(j.status, admin.Readiness{Name: "two", Rejection: code}, true).stage
	}
	for _, code := range []problem.Code{problem.Forbidden, problem.WrongCluster, problem.UnsupportedVersion, problem.StaleRegistry} {
		require.Equal(t, rejected, stageAfter(code))
	}
	require.Equal(t, moving, stageAfter(problem.DuplicateNode))
	require.Equal(t, syncing, plan.admission(j.status, admin.Readiness{}, true).stage, "the node is still starting")
	j.status.Maps[0].InSync = []string{"two"}
	require.Equal(t, unconfirmed, stageAfter(problem.DuplicateNode))
}

// A provisioning tool may rerun join --replace, even on a clone of the replacement node.
func TestPlanNode_ReplaceDoesNotConfirmAddressChange(t *testing.T) {
	j := movedNode()
	j.options = Options{Replace: true, ConfirmStopped: true}
	plan, err := j.planNode()
	require.NoError(t, err)
	require.False(t, plan.confirmStopped)
}

func TestAdmission_ReportsNodeLimitReason(t *testing.T) {
	full := admin.Readiness{Rejection: problem.Forbidden, Reason: "node limit reached"}
	require.Contains(t, nodePlan{name: "new"}.admission(clusterWithLostNode(), full, false).text, full.Reason)
	require.Contains(t, nodePlan{name: "two"}.admission(clusterWithLostNode(), full, true).text, full.Reason)
	require.Contains(t, nodePlan{name: "forgotten"}.admission(clusterWithLostNode(), full, true).text, "understudy leave")
}
