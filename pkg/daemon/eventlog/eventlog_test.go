package eventlog

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol/registry"
)

// The details are in the format stored by 0.2.0. All events concern app2.
func TestDescribe_RewordsStoredEvents(t *testing.T) {
	for _, c := range []struct {
		kind, detail string
		timeline     bool
		want         string
	}{
		{"restarted", "app2 started again (boot 10-afa314f1)", false, "restarted: app2 restarted"},
		{"promoted", "app2 took over from app1 (primary-down)", false, "promoted: app2 took over from app1 (app1 was down)"},
		{
			"promoted", "app2 took over from app2 (primary-restarted)", false,
			"promoted: app2 was promoted again in a new epoch (app2 restarted)",
		},
		{
			"failover", "failover from app2 to app2 complete (primary-restarted)", true,
			"recovery: app2 resumed as primary (app2 restarted)",
		},
		{
			"switchover", "switchover from app1 to app2 complete (primary-rebalance: app1 is the primary of 2 maps)", true,
			"switchover: switchover from app1 to app2 complete (rebalancing: app1 is the primary of 2 maps)",
		},
		{
			"override", "override from app1 to app2 complete (operator: NODE (primary-down), by ann)", true,
			"forced failover: forced failover from app1 to app2 complete (manual: NODE (primary-down), by ann)",
		},
		{"promoted", "app2 took over from app1 (new-rule)", false, "promoted: app2 took over from app1 (new-rule)"},
		{
			"promoted", "app2 took over from app1 (primary-down; app2 did not hear app1 any more either)", false,
			"promoted: app2 took over from app1 (app1 was down, confirmed by app2)",
		},
		{
			"promoted", "app2 took over from app1 (primary-down; app2 still heard app1 300ms after this monitor did)", false,
			"promoted: app2 took over from app1 (app1 was down; app2 was in contact with it 300ms longer than the monitor)",
		},
		{"members", "born with app1, app2", false, "members: initial members: app1, app2"},
		{
			"promoted", "app2 took over from app1 (primary-down; confirmed by app2)", false,
			"promoted: app2 took over from app1 (app1 was down, confirmed by app2)",
		},
		{
			"config", "settings changed: replication-factor is 3 (was 2), request-timeout is 1s (was 10s), retries is 1 (was 3)", false,
			"config: settings changed: replication-factor is 3 (was 2), request-timeout is 1s (was 10s), retries is 1 (was 3)",
		},
		{
			"bootstrap-deferred", "app2 of cluster c1 has data, and this registry may have taken the place of its own", false,
			"bootstrap deferred: " + registry.BootstrapHold{Node: "app2", Cluster: "c1"}.Advice(),
		},
		{
			"level", "all monitors and nodes know feature level 1: its features are on", false,
			"feature level: feature level 1 is active: all monitors and nodes support it",
		},
		{"maintenance", "app2 taken out for maintenance", false, "maintenance: app2 entered maintenance"},
		{"map-dropped", "map a was dropped, by ann", false, "map deleted: map a was deleted, by ann"},
		{"restore", "a restore of map a was begun, by ann", false, "restore: restore of map a started, by ann"},
		{"user", `user u has the right "read" for map a now, by ann`, false, "user: user u now has read permission for map a, by ann"},
		{
			"override", "app2 made primary by ann though it is not in sync (x); the old primary was last heard at T; y", false,
			"forced failover: app2 was promoted by ann while out of sync (x); the old primary was last seen at T; y",
		},
		{
			"adopted", "rebuilt (x); heard: app2; nothing acknowledged is lost", false,
			"registry rebuild: rebuilt (x); node reports: app2; no acknowledged writes were lost",
		},
		{"promoted", "an unknown layout", false, "promoted: an unknown layout"},
		{"members", "app2 took over from app1 (operator)", false, "members: app2 took over from app1 (operator)"},
	} {
		e := registry.HistoryEvent{Kind: c.kind, Node: "app2", Detail: c.detail}
		if c.timeline {
			e.TimelineMS = map[string]float64{"serving": 1}
		}
		entry := Describe(e)
		require.Equal(t, c.want, entry.Label+": "+entry.Text())
		require.Equal(t, e, entry.HistoryEvent)
	}
}
