package migrate

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestCheck_ReportsOnlyNotificationsThatDiffer(t *testing.T) {
	const hidden, expired = "hidden", "__keyevent@0__:expired"
	for name, test := range map[string]struct {
		setting, channel, patterns string
		problems                   int
		want                       []Code
	}{
		"off":                       {"", "__keyevent@0__:hexpire", "1", 0, nil},
		"only expiries":             {"xKE", expired, "1", 0, nil},
		"channel of a sent event":   {"AE", "__keyevent@0__:del", "0", 0, nil},
		"channel of another event":  {"AE", "__keyevent@0__:hexpire", "0", 1, []Code{Notifications}},
		"names in the messages":     {"AK", "news", "0", 0, nil},
		"patterns":                  {"gxE", "news", "1", 0, nil},
		"missed reads":              {"Em", "news", "0", 1, []Code{Notifications}},
		"hidden, with sent event":   {hidden, expired, "0", 0, nil},
		"hidden, with other event":  {hidden, "__keyevent@0__:new", "0", 1, []Code{Notifications}},
		"hidden, with key channel":  {hidden, "__keyspace@0__:cart", "0", 0, nil},
		"hidden, with patterns":     {hidden, "news", "1", 0, nil},
		"hidden, with nothing else": {hidden, "news", "0", 0, nil},
	} {
		replies := map[string]any{"PUBSUB CHANNELS": []any{[]byte(test.channel)}}
		if test.setting != hidden { // Managed servers reject CONFIG.
			replies["CONFIG GET notify-keyspace-events"] = []any{[]byte("notify-keyspace-events"), []byte(test.setting)}
		}
		s, _ := scriptedProxy(replies)
		s.info["pubsub_patterns"] = test.patterns

		c := checker{server: s}
		require.NoError(t, c.checkEventSetting(t.Context()))
		require.NoError(t, c.checkChannels(t.Context()))
		require.Equal(t, test.want, codesOf(c.report), name)
		require.Len(t, c.report.Problems, test.problems, name)
	}
}
