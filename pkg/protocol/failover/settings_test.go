package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

func TestSettingsAtTheirBoundsAreTaken(t *testing.T) {
	for name, change := range map[string]func(*protocol.Settings){
		"interval": func(s *protocol.Settings) { s.HeartbeatInterval = s.HeartbeatExpiry / 2 },
		"retry":    func(s *protocol.Settings) { s.RetryInterval = 10 * s.HeartbeatExpiry },
		"copies":   func(s *protocol.Settings) { s.WantCopies, s.MinCopies = 9, 9 },
		"hold":     func(s *protocol.Settings) { s.Hold = protocol.Duration(5 * time.Minute) },
		"expiry": func(s *protocol.Settings) {
			s.HeartbeatExpiry, s.ReplaceAfter = protocol.Duration(time.Hour), protocol.Duration(365*24*time.Hour)
		},
		"spread": func(s *protocol.Settings) { s.Reads = protocol.ReadsSpread },
		"reads":  func(s *protocol.Settings) { s.Reads = "" }, // of an older registry
		"replace": func(s *protocol.Settings) {
			s.HeartbeatExpiry, s.ReplaceAfter = protocol.Duration(time.Second), protocol.Duration(2*time.Second)
		},
	} {
		t.Run(name, func(t *testing.T) {
			s := protocol.DefaultSettings()
			change(&s)
			require.NoError(t, s.Validate())
			silent := New(DefaultConfig(), registry.Registry{Settings: s}, wall).Prospect(0, wall).Silent
			require.Greater(t, silent, time.Duration(s.HeartbeatExpiry), "the sum of the times is one")
		})
	}
}
