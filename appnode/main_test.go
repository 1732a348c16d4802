package main

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/appnode/server"
	"understudy.example/pkg/sys/flags"
)

func TestStorageFlags_AcceptUnits(t *testing.T) {
	o := server.DefaultOptions()
	args := []string{"--max-bytes=1MiB", "--all-maps-bytes=2MiB", "--history-bytes=3MiB", "--snapshot-bytes=4MiB"}

	require.NoError(t, flags.Parse(storageFlags(&o, new(string)), args))
	require.Equal(t, []int64{1 << 20, 2 << 20, 3 << 20, 4 << 20}, []int64{o.MaxBytes, o.AllMapsBytes, o.HistoryBytes, o.SnapshotBytes})
}
