package registry_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

func TestHistoryTellsWhichSettingsChanged(t *testing.T) {
	before, now := protocol.DefaultSettings(), protocol.DefaultSettings()
	before.Reads, before.Topology = "", "" // as in older registries
	reg := registry.Registry{Settings: before}
	same, err := reg.Apply(registry.Command{SetConfig: &registry.SetConfig{Settings: now}})
	require.NoError(t, err)
	require.Empty(t, same.History, "nothing is other than before")
	now.Paused, now.ReplaceAfter = true, 0
	reg, err = reg.Apply(registry.Command{SetConfig: &registry.SetConfig{Settings: now}})
	require.NoError(t, err)
	require.Equal(t, now, reg.Settings)
	require.Len(t, reg.History, 1)
	require.Equal(t, "settings changed: replace-after is 0s (was 30s), paused is true (was false)", reg.History[0].Detail)
}
