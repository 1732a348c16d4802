package mutants

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// backupScheduleMutants returns the mutants for reporting a failed daily backup.
func backupScheduleMutants() []mutant.Mutant {
	return []mutant.Mutant{
		mutant.One("a disabled schedule has no failure", "monitor/server/backup.go", "os.Stat(", "os.Lstat("),
		mutant.One("a peer's failed backup is reported", "monitor/internal/consensus/membership.go", "resp.report.BackupFailed", "false"),
	}
}

func TestBackupScheduleMutants(t *testing.T) {
	mutanttest.Run(t, backupScheduleMutants(), mutant.Trial{Package: "./deploy/test/integration/operations", Tests: "TestScheduledBackup"}, nil)
}
