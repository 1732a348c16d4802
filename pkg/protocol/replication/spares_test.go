package replication

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
)

func TestFormerPrimaryThatIsNoMemberIsASpare(t *testing.T) {
	s := primary(t, "A", "B")
	r := rec(9, 2, of("B", 1), "B")
	s.takes(r)
	require.Equal(t, protocol.StateFenced, s.r.State())
	s = primary(t, "A", "B")
	r.Members = []protocol.UUID{"B", "C"}
	s.takes(r)
	require.Equal(t, protocol.StateSpare, s.r.State(), "it follows no primary, so it is not fenced")
}
