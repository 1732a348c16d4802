package replication

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
)

func TestAsyncStandby_DoesNotDelayReadRounds(t *testing.T) {
	f := servingPrimary(t, "A")
	config := configOf(2, 1, replicaID("A", 1), "A")
	config.AsyncStandbys = []protocol.UUID{"F"}
	f.takeConfig(config)
	f.connect(connOf("F"), "F")
	p := f.r.Primary()
	require.True(t, p.MaySkipRounds("F"))
	require.False(t, p.MaySkipRounds("B"))

	sent := p.BeginRound(f.now)
	p.BeginRound(f.now)
	p.Confirmed(connOf("F"), 1, sent)
	latest := p.BeginRound(f.now.Add(time.Second))
	require.Equal(t, latest, p.AckedRound())
	require.True(t, p.isRoundAcked())
}
