package eventlog

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

func TestDescribe_RendersFields(t *testing.T) {
	for want, e := range map[string]registry.HistoryEvent{
		"promoted: b took over from a (a was down, confirmed by b)": {
			Kind: registry.KindPromoted, Node: "b", FormerPrimary: "a", Cause: "primary-down", Note: "confirmed by b",
		},
		"recovery: a resumed as primary (a restarted)": {
			Kind: registry.KindFailover, Node: "a", FormerPrimary: "a", Cause: "primary-restarted",
		},
		"switchover: switchover from a to b complete (manual: new kernel, by root)": {
			Kind: registry.KindSwitchover, Node: "b", FormerPrimary: "a", Cause: "operator", Reason: "new kernel", By: "root",
		},
		"forced failover: b was promoted while out of sync; the leader never saw the old primary (fire)": {
			Kind: registry.KindForcedFailover, Node: "b", Reason: "fire",
		},
		"in sync: in-sync set: added c, removed b (its acknowledgment timed out)": {
			Kind: registry.KindInSync, Values: []string{"a", "c"}, FormerValues: []string{"a", "b"}, Cause: string(protocol.CauseOverdue),
		},
		"user added: user shop now has write permission for map orders": {
			Kind: registry.KindUserAdded, Subject: "shop", Values: []string{"write", "orders"},
		},
		"registry rebuilt: the registry was rebuilt from the nodes, with a as primary; possible data loss": {
			Kind: registry.KindRebuilt, Node: "a",
		},
		"proxy down: the proxy shop on a is unresponsive": {
			Kind: registry.KindProxyDown, Node: "a", Subject: "shop", Values: []string{"unresponsive"},
		},
		"proxy recovered: the proxy shop on a is serving again": {Kind: registry.KindProxyRecovered, Node: "a", Subject: "shop"},
		"future kind: future kind a x, y (future-rule)": {
			Kind: "future-kind", Node: "a", Values: []string{"x", "y"}, Cause: "future-rule",
		},
	} {
		entry := Describe(e)
		require.Equal(t, want, entry.Label+": "+entry.Message)
	}
}

// Hooks receive the message in an environment variable.
func TestDescribe_ReturnsOneBoundedLine(t *testing.T) {
	message := Describe(registry.HistoryEvent{Note: strings.Repeat("line\n", protocol.MaxDetail)}).Message

	require.LessOrEqual(t, len(message), protocol.MaxDetail)
	require.NotContains(t, message, "\n")
}
