package wire

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
)

func TestIsPassive_RequiresAllMaps(t *testing.T) {
	f := []protocol.UUID{"F"}
	passive := protocol.MapConfig{AsyncStandbys: f}
	with := func(configs ...protocol.MapConfig) *Assignment {
		return &Assignment{Maps: configs}
	}
	require.True(t, with(passive, passive).IsPassive("F"))
	require.False(t, with(passive).IsPassive("A"))
	require.False(t, with().IsPassive("F"))
	require.False(t, (*Assignment)(nil).IsPassive("F"))
	require.False(t, with(passive, protocol.MapConfig{AsyncStandbys: f, InSync: f}).IsPassive("F"))
	require.False(t, with(passive, protocol.MapConfig{AsyncStandbys: f, Members: f}).IsPassive("F"))
}
