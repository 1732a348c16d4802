package wire

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
)

func TestIsPassive_RequiresAllMaps(t *testing.T) {
	f := []protocol.UUID{"F"}
	passive := protocol.MapConfig{AsyncStandbys: f}
	with := func(level protocol.FeatureLevel, configs ...protocol.MapConfig) *Assignment {
		return &Assignment{FeatureLevel: level, Maps: configs}
	}
	require.True(t, with(1, passive, passive).IsPassive("F"))
	require.False(t, with(1, passive).IsPassive("A"))
	require.False(t, with(0, passive).IsPassive("F"))
	require.False(t, with(1).IsPassive("F"))
	require.False(t, (*Assignment)(nil).IsPassive("F"))
	require.False(t, with(1, passive, protocol.MapConfig{AsyncStandbys: f, InSync: f}).IsPassive("F"))
	require.False(t, with(1, passive, protocol.MapConfig{AsyncStandbys: f, Members: f}).IsPassive("F"))
}
