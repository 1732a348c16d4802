package hook

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/transport/wire"
)

func TestAlerts_HaveOneSender(t *testing.T) {
	withHook := func(name, leader string) wire.MonitorReport {
		return wire.MonitorReport{Name: name, Leader: leader, Alert: &wire.Alert{}}
	}
	withoutHook := func(name, leader string) wire.MonitorReport { return wire.MonitorReport{Name: name, Leader: leader} }

	for name, test := range map[string]struct {
		monitors []wire.MonitorReport
		sender   string
	}{
		"the leader":                 {[]wire.MonitorReport{withHook("m1", "m2"), withHook("m2", "m2")}, "m2"},
		"the leader has no hook":     {[]wire.MonitorReport{withoutHook("m1", "m1"), withHook("m2", "m1"), withHook("m3", "m1")}, "m2"},
		"the first has no leader":    {[]wire.MonitorReport{withoutHook("m1", "m1"), withHook("m2", ""), withHook("m3", "m1")}, "m3"},
		"only one without a leader":  {[]wire.MonitorReport{withoutHook("m1", "m1"), withHook("m2", "")}, "m2"},
		"there is no leader":         {[]wire.MonitorReport{withoutHook("m1", ""), withHook("m2", ""), withHook("m3", "")}, "m2"},
		"the leader was not queried": {[]wire.MonitorReport{withHook("m2", "m1"), withHook("m3", "m1")}, ""},
	} {
		t.Run(name, func(t *testing.T) {
			for _, self := range test.monitors {
				var peers []wire.MonitorReport
				for _, other := range test.monitors {
					if other.Name != self.Name {
						peers = append(peers, other)
					}
				}

				a := Alerts{opts: AlertOptions{Monitor: self.Name}}
				require.Equal(t, self.Name == test.sender, self.Alert != nil && a.isSender(self.Leader, peers), self.Name)
			}
		})
	}
}
