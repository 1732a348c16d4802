package rpc

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

func TestADroppedMapIsSentAsInTheFirstRelease(t *testing.T) {
	old := problem.Errorf(problem.NotFound, "the map was dropped")
	require.Equal(t, errorFrame(1, old), errorFrame(1, protocol.MapDropped()))
	require.Equal(t, problem.NoSuchMap, receivedError(old).Code)
	require.Equal(t, problem.NoPrimary, receivedError(problem.Errorf(problem.NotFound, "there is no map 7")).Code)
}
