package redis

import (
	"testing"

	"understudy.example/deploy/test/integration/framework"
)

// forEachReplica runs scenario twice: here is first the primary and then the standby, and there is its partner.
func forEachReplica(t *testing.T, o framework.PairOptions, scenario func(t *testing.T, p *framework.ProxiedPair, here, there string)) {
	t.Run("primary", func(t *testing.T) {
		framework.WithProxiedPair(t, o, func(t *testing.T, p *framework.ProxiedPair) { scenario(t, p, p.Primary, p.Standby) })
	})
	t.Run("standby", func(t *testing.T) {
		framework.WithProxiedPair(t, o, func(t *testing.T, p *framework.ProxiedPair) { scenario(t, p, p.Standby, p.Primary) })
	})
}
