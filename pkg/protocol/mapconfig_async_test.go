package protocol_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
)

func TestMapConfig_InSyncAsyncStandbyIsNotPassive(t *testing.T) {
	f := []protocol.UUID{"F"}
	require.True(t, protocol.MapConfig{AsyncStandbys: f}.IsPassive("F"))
	require.False(t, protocol.MapConfig{AsyncStandbys: f, InSync: f}.IsPassive("F"))
}
