package replication

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
)

func TestNoConfirmRoundWaitsForAPassiveFollower(t *testing.T) {
	f := primary(t, "A")
	config := configOf(2, 1, of("A", 1), "A")
	config.AsyncStandbys = []protocol.UUID{"F"}
	f.takes(config)
	f.connects(connOf("F"), "F")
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
