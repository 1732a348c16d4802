package version

// DataFormat is the format of a node's metadata files and of a monitor's registry. Journals, map snapshots and backups
// have their own format numbers.
const DataFormat = 2

// FormatAdvice returns the remedy for a data directory whose format differs from [DataFormat].
func FormatAdvice(format int) string {
	if format == 1 {
		return "migrate it by backup and restore, as described in docs/upgrading.md#migrate-from-030"
	}
	return "install the version that wrote it"
}
