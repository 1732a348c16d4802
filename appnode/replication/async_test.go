package replication

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
)

func TestAsyncStandby_DoesNotDelayReadRounds(t *testing.T) {
	f := servingPrimary(t, "A")
	config := newConfig(2, 1, replicaID("A", 1), "A")
	config.AsyncStandbys = []protocol.UUID{"F"}
	f.applyConfig(config)
	f.connect(connID("F"), "F")
	p := f.r.Primary()
	require.True(t, p.CanSkipRounds("F"))
	require.False(t, p.CanSkipRounds("B"))

	sent := p.BeginRound(f.now)
	p.BeginRound(f.now)
	p.HandleRoundAck(connID("F"), 1, sent)
	latest := p.BeginRound(f.now.Add(time.Second))
	require.Equal(t, latest, p.AckedRound())
	require.True(t, p.isRoundAcked())
}
