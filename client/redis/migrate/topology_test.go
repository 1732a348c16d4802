package migrate

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestIdentify_RejectsServerWithoutCurrentData(t *testing.T) {
	hello := func(mode, role string) []any {
		return []any{[]byte("mode"), []byte(mode), []byte("role"), []byte(role)}
	}
	for name, c := range map[string]struct {
		replies map[string]any
		want    string
	}{
		"primary":               {map[string]any{"HELLO 2": hello("standalone", "master")}, ""},
		"Sentinel":              {map[string]any{"HELLO 2": hello("sentinel", "")}, "is a Sentinel"},
		"Sentinel before 6":     {map[string]any{"INFO all": "redis_mode:sentinel"}, "is a Sentinel"},
		"current replica":       {map[string]any{"INFO all": "role:slave\nmaster_link_status:up"}, ""},
		"stale replica":         {map[string]any{"INFO all": "role:slave\nmaster_link_status:down"}, "is down"},
		"replica that may hide": {map[string]any{"HELLO 2": hello("standalone", "replica")}, "may run INFO"},
	} {
		s, _ := scriptedProxy(c.replies)
		if err := s.identify(t.Context()); c.want == "" {
			require.NoError(t, err, name)
		} else {
			require.ErrorContains(t, err, c.want, name)
		}
	}
}

func TestCopy_FailsIfReplicaLosesItsLink(t *testing.T) {
	source, _ := scriptedProxy(map[string]any{"INFO all": "role:slave\nmaster_link_status:down"})
	source.isReplica = true
	target, _ := scriptedProxy(nil)

	c := copier{source: source, live: source, target: target}
	require.ErrorContains(t, c.compareCounters(t.Context()), "is down")
}
