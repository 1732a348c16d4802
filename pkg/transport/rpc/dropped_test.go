package rpc

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

func TestReceivedError_RecognizesV020DeletedMap(t *testing.T) {
	require.Equal(t, protocol.MapDroppedError(), receivedError(problem.Errorf(problem.NotFound, "the map was dropped")))
	require.Equal(t, problem.NotFound, receivedError(problem.Errorf(problem.NotFound, "no such key")).Code)
}
