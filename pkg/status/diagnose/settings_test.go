package diagnose

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/transport/wire"
)

func TestUnusableSettings_AreNamedOncePerMachine(t *testing.T) {
	c := healthy()
	c.Monitors[0].Address, c.Nodes[0].Address, c.Nodes[1].Address = "10.0.0.1:8081", "10.0.0.1:8080", "10.0.0.2:8080"
	c.Monitors[0].UnusableSettings = &wire.UnusableSettings{File: "/etc/understudy/backup.env", Lines: []int{3, 7}}
	c.Nodes[0].UnusableSettings = c.Monitors[0].UnusableSettings
	c.Nodes[1].UnusableSettings = &wire.UnusableSettings{File: "/etc/understudy-proxy/shop/proxy.env", Lines: []int{1}}

	var got []string
	for _, f := range Check(c, now) {
		if f.Code == SettingUnusable {
			got = append(got, f.Summary, f.Command)
		}
	}
	require.Equal(t, []string{
		"/etc/understudy/backup.env on 10.0.0.1 has unusable settings in line 3, line 7",
		"journalctl -u understudy-backup -g 'unusable setting'",
		"/etc/understudy-proxy/shop/proxy.env on 10.0.0.2 has unusable settings in line 1",
		"journalctl -u understudy-proxy@shop -g 'unusable setting'",
	}, got)
}
