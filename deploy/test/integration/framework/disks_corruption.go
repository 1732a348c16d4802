package framework

import (
	"bytes"
	"fmt"
	"os"
	"path"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memdisk"
)

// The scrub interval of the corruption tests, and the journal of the default map.
const (
	ScrubInterval = 2 * time.Second
	JournalDir    = "/data/maps/0"
)

// StorageFault corrupts a file at an offset. older is a previous version of the file, or nil if it has none.
type StorageFault struct {
	Name   string
	Inject func(mem *memdisk.Disk, file string, at int, older []byte) error
}

var (
	flippedBit = StorageFault{"flipped bit", func(mem *memdisk.Disk, file string, at int, _ []byte) error {
		return mem.Corrupt(file, func(b []byte) []byte { b[at] ^= 1; return b })
	}}
	zeroedBlock = StorageFault{"zeroed block", func(mem *memdisk.Disk, file string, at int, _ []byte) error {
		return mem.Corrupt(file, func(b []byte) []byte { clear(b[at&^4095 : min(len(b), at&^4095+4096)]); return b })
	}}
	truncation = StorageFault{"truncation", func(mem *memdisk.Disk, file string, at int, _ []byte) error {
		return mem.Corrupt(file, func(b []byte) []byte { return b[:at:at] })
	}}
	readError = StorageFault{"read error", func(mem *memdisk.Disk, file string, at int, _ []byte) error {
		return mem.BreakSector(file, int64(at))
	}}
	// OlderCopy replaces a file with an earlier version, or deletes it if it had none.
	OlderCopy = StorageFault{"older copy", func(mem *memdisk.Disk, file string, _ int, older []byte) error {
		if older == nil {
			return mem.Remove("corrupt", file)
		}
		return mem.Corrupt(file, func([]byte) []byte { return slices.Clone(older) })
	}}
	// StorageFaults lists all of these faults.
	StorageFaults = []StorageFault{flippedBit, zeroedBlock, truncation, readError, OlderCopy}
)

// Kinds of files that have no fixed name.
const (
	SealedSegment   = "sealed segment"
	ActiveSegment   = "active segment"
	PreparedSegment = "prepared segment"
	WholeDirectory  = "directory"
)

// FilePath returns the path of a node's file of the given kind.
func (c Disks) FilePath(name, kind string) string {
	fromEnd := slices.Index([]string{PreparedSegment, ActiveSegment, SealedSegment}, kind)
	if fromEnd < 0 {
		return "/data/" + kind
	}
	segments := slices.DeleteFunc(ListFiles(c.T, c.Nodes.ByName[name].Mem, JournalDir), func(file string) bool {
		return !strings.HasPrefix(path.Base(file), "segment-")
	})
	return segments[len(segments)-1-fromEnd]
}

// RepairsAndFailures returns the status lines about disks that are being repaired or have failed.
func (c Disks) RepairsAndFailures() []string {
	return slices.DeleteFunc(c.Problems(), func(p string) bool { return !strings.Contains(p, "repair") })
}

// CorruptLastRecord flips a bit in the last record of a node's journal.
func CorruptLastRecord(c *Cluster, name string) {
	require.NoError(c.T, c.Nodes.ByName[name].Mem.Corrupt(c.Disks.FilePath(name, ActiveSegment), func(b []byte) []byte {
		b[len(bytes.TrimRight(b, "\x00"))-1] ^= 1
		return b
	}))
}

// CorruptAndBlockRepair corrupts a node's journal and makes its snapshots fail.
func CorruptAndBlockRepair(c *Cluster, name string) {
	c.Nodes.ByName[name].Disk.FailAlways("journal snapshot", syscall.ENOSPC)
	CorruptLastRecord(c, name)
}

// MarkJournalCorrupt marks a map's journal as corrupt on a stopped node.
func (c Disks) MarkJournalCorrupt(name string, id protocol.MapID) {
	c.T.Helper()
	disk := c.Nodes.ByName[name].Mem
	f, err := disk.OpenFile("damage", fmt.Sprintf("/data/maps/%d.failed", id), os.O_CREATE|os.O_WRONLY, 0o600)
	require.NoError(c.T, err)
	require.NoError(c.T, f.Sync("damage"))
	require.NoError(c.T, f.Close())
	require.NoError(c.T, disk.SyncDir("damage", "/data/maps"))
}
