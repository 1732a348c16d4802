package journal

import (
	"strings"

	"understudy.example/pkg/sys/disk"
)

// UsesName reports whether a journal may read, write or remove the entry of its directory that has this name. It leaves
// all other entries alone, such as an operator's notes or an editor's backup.
func UsesName(name string) bool {
	return name == quarantineDir || isFileName(name) || isTempName(name)
}

// isFileName reports whether name is that of a segment, the snapshot or the truncation intent.
func isFileName(name string) bool {
	_, _, isSegment := parseSegmentName(name)
	return isSegment || name == snapshotName || name == intentName
}

// isTempName reports whether the journal writes one of its files under name before renaming it.
func isTempName(name string) bool {
	final, ok := strings.CutSuffix(name, disk.TempSuffix)
	return ok && isFileName(final)
}
