package wire

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestBackupAge_DescribesLastBackup(t *testing.T) {
	at := time.Date(2026, 3, 14, 15, 9, 26, 0, time.UTC)
	require.Empty(t, Cluster{}.BackupAge(at))
	require.Empty(t, Cluster{Cluster: "c", SourceNode: "app1"}.BackupAge(at))
	require.Contains(t, Cluster{Cluster: "c"}.BackupAge(at), "no complete backup is recorded")

	c := Cluster{Cluster: "c", LastBackup: at}
	for age, ago := range map[time.Duration]string{
		-time.Hour:       "0 min",
		2*time.Hour - 1:  "119 min",
		48*time.Hour - 1: "47 hours",
		48 * time.Hour:   "2 days",
	} {
		require.Equal(t, "the last complete backup was made at 2026-03-14T15:09:26Z, "+ago+" ago", c.BackupAge(at.Add(age)))
	}
}
