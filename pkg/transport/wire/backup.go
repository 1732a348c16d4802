package wire

import (
	"fmt"
	"time"

	"understudy.example/pkg/protocol/registry"
)

// BackupMade reports a complete backup of a cluster to the monitors.
type BackupMade struct {
	Cluster string `json:"cluster"`
}

// maxBackupAge is the age from which the last backup is a problem. A daily backup may be some hours late. The alert
// UnderstudyBackupOld has the same limit.
const maxBackupAge = 48 * time.Hour

// KnowsBackups reports whether LastBackup has a meaning. A node does not know it, and a cluster below
// [registry.BackupLevel] does not record it.
func (c Cluster) KnowsBackups() bool { return c.ByNode == "" && c.Level >= registry.BackupLevel }

// BackupAge returns a sentence that says when the last complete backup was made, or "" if that is not known.
func (c Cluster) BackupAge(now time.Time) string {
	if !c.KnowsBackups() {
		return ""
	}
	if c.LastBackup.IsZero() {
		return "no complete backup is recorded: client -backup FILE makes one"
	}
	age := max(0, now.Sub(c.LastBackup))
	ago := fmt.Sprintf("%d days", age/(24*time.Hour))
	switch {
	case age < 2*time.Hour:
		ago = fmt.Sprintf("%d min", age/time.Minute)
	case age < 48*time.Hour:
		ago = fmt.Sprintf("%d hours", age/time.Hour)
	}
	return fmt.Sprintf("the last complete backup was made at %s, %s ago", c.LastBackup.UTC().Format(time.RFC3339), ago)
}

// BackupProblem returns a sentence if backups have stopped, and otherwise "". A cluster that never had one has no
// problem: it may be new, or only for trying things out.
func (c Cluster) BackupProblem(now time.Time) string {
	if c.LastBackup.IsZero() || now.Sub(c.LastBackup) <= maxBackupAge {
		return ""
	}
	return "there was no complete backup for more than two days: see why the job fails, or run client -backup FILE"
}
