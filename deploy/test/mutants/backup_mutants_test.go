package mutants

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// backupMutants returns the mutants for recording backups in the registry.
func backupMutants() []mutant.Mutant {
	return []mutant.Mutant{
		mutant.One("the backup must belong to this cluster", "pkg/protocol/registry/backup.go", "r.Cluster != reg.Cluster", "false"),
	}
}

func TestBackupMutants(t *testing.T) {
	mutanttest.Run(t, backupMutants(), mutant.Trial{Package: "./pkg/protocol/registry", Tests: "Backup"}, nil)
}
