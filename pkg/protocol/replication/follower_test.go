package replication

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
)

func TestNoWriteWaitsForAFollower(t *testing.T) {
	s := primary(t, "A")
	r := rec(2, 1, of("A", 1), "A")
	r.Followers = []protocol.UUID{"F"}
	s.takes(r)
	s.connects(connOf("F"), "F")
	s.answersFor(connOf("F"), time.Second)
	s.asksNothing()
	s.writes(1)
	require.Equal(t, s.r.Last().Seq, s.r.Commit())
}
