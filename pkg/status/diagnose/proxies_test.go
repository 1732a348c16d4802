package diagnose

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/transport/wire"
)

// The URL in redis.env is of no use to containers, which reach the proxy only through their relay.
func TestRejectingProxy_RemedySuitsItsClients(t *testing.T) {
	const showURL = "cat /etc/understudy-proxy/shop/redis.env"
	tests := []struct {
		name  string
		relay wire.RelayAccess
		want  string
	}{
		{"no relay", "", showURL},
		{"relay that accepts any password", wire.RelayNoPassword, showURL},
		{"relay with a password", wire.RelayPassword, "understudy proxy --rotate shop --compose-password-file FILE"},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			c := healthy()
			c.Nodes[1].Proxies = []wire.ProxyStatus{{Name: "shop", State: wire.ProxyRejecting, Relay: tt.relay}}

			findings := Check(c, now)
			require.Len(t, findings, 1)
			require.Equal(t, tt.want, findings[0].Command)
		})
	}
}

func silentProxies(count int) (proxies []wire.ProxyActivity) {
	for i := range uint16(count) {
		proxies = append(proxies, wire.ProxyActivity{Map: "shop", Host: "10.0.0.3", Traffic: &wire.ProxyTraffic{Port: 7379 + i}})
	}
	return proxies
}

func TestSilentProxies_AreNamedWithoutAlert(t *testing.T) {
	for count, want := range map[int]int{1: 1, maxSilentProxies: maxSilentProxies, maxSilentProxies + 1: 1} {
		c := healthy()
		c.StaleProxies = silentProxies(count)

		findings := Check(c, now)
		require.Len(t, findings, want)
		require.Contains(t, findings.Problems()[0], "the proxy shop (port 7379) on 10.0.0.3")
		require.Empty(t, findings.Faults())
		require.Zero(t, findings.MaxSeverity().ExitCode())
	}
}
