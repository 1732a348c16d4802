package integration

import (
	"bytes"
	"fmt"
	"net/http"
	"os"
	"path"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/client/operations/health"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/testkit/memdisk"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// matrixVariable, if set, makes TestStorageFaults_LoseNoWrite run every case instead of a sample.
const matrixVariable = "UNDERSTUDY_STORAGE_MATRIX"

const (
	scrubInterval = 2 * time.Second
	journalDir    = "/data/maps/0"
)

// storageFault corrupts a file at an offset. older is a previous version of the file, or nil if it has none.
type storageFault struct {
	name   string
	inject func(mem *memdisk.Disk, file string, at int, older []byte) error
}

var (
	flippedBit = storageFault{"flipped bit", func(mem *memdisk.Disk, file string, at int, _ []byte) error {
		return mem.Corrupt(file, func(b []byte) []byte { b[at] ^= 1; return b })
	}}
	zeroedBlock = storageFault{"zeroed block", func(mem *memdisk.Disk, file string, at int, _ []byte) error {
		return mem.Corrupt(file, func(b []byte) []byte { clear(b[at&^4095 : min(len(b), at&^4095+4096)]); return b })
	}}
	truncation = storageFault{"truncation", func(mem *memdisk.Disk, file string, at int, _ []byte) error {
		return mem.Corrupt(file, func(b []byte) []byte { return b[:at:at] })
	}}
	readError = storageFault{"read error", func(mem *memdisk.Disk, file string, at int, _ []byte) error {
		return mem.BreakSector(file, int64(at))
	}}
	olderCopy = storageFault{"older copy", func(mem *memdisk.Disk, file string, _ int, older []byte) error {
		if older == nil {
			return mem.Remove("corrupt", file)
		}
		return mem.Corrupt(file, func([]byte) []byte { return slices.Clone(older) })
	}}
	storageFaults = []storageFault{flippedBit, zeroedBlock, truncation, readError, olderCopy}
)

// Kinds of files that have no fixed name.
const (
	sealedSegment   = "sealed segment"
	activeSegment   = "active segment"
	preparedSegment = "prepared segment"
	wholeDirectory  = "directory"
)

// storageCase is one cell of the matrix.
type storageCase struct {
	*cluster
	kind           string
	fault          storageFault
	victim, intact string
	versions       map[string][][]byte // the successive contents of the victim's files
	backup         *memdisk.Disk       // an older copy of the victim's disk
}

// TestStorageFaults_LoseNoWrite injects each fault into each kind of file on one node, for each timing and role.
func TestStorageFaults_LoseNoWrite(t *testing.T) {
	t.Parallel()
	kinds := []string{
		activeSegment, sealedSegment, preparedSegment, "maps/0/snapshot", wholeDirectory,
		"identity.json", "accepted.json", "monitors.json", "generation.json", "generation-2.json",
	}
	timings := []struct {
		name string
		run  func(*storageCase)
	}{
		{"running", (*storageCase).runOnline},
		{"stopped", (*storageCase).runOffline},
		{"all restart, victim first", func(s *storageCase) { s.runFullRestart(s.victim, s.intact) }},
		{"all restart, victim last", func(s *storageCase) { s.runFullRestart(s.intact, s.victim) }},
	}
	// The strides are primes, so a sample varies in every dimension.
	stride, count := testsize.Choose(499, 19), 0
	if os.Getenv(matrixVariable) != "" {
		stride = 1
	}
	for _, kind := range kinds {
		for _, fault := range storageFaults {
			for _, timing := range timings {
				for _, role := range []string{"primary", "standby"} {
					if kind == wholeDirectory && fault.name != olderCopy.name {
						continue
					}
					count++
					if (count-1)%stride != 0 {
						continue
					}
					t.Run(path.Join(path.Base(kind), fault.name, timing.name, role), func(t *testing.T) {
						t.Parallel()
						withCluster(t, withScrubInterval(scrubInterval), func(_ *testing.T, c *cluster) {
							s := &storageCase{cluster: c, kind: kind, fault: fault}
							s.prepare(role)
							timing.run(s)
							c.verify()
						})
					})
				}
			}
		}
	}
}

// withScrubInterval returns options for two nodes with small journal files and the given scrub interval.
func withScrubInterval(interval time.Duration) clusterOptions {
	return clusterOptions{nodes: 2, node: func(_ string, o *appnode.Options) {
		o.ScrubInterval, o.SegmentBytes, o.SnapshotBytes = interval, 16<<10, 64<<10
	}}
}

// prepare assigns the victim its role and creates files of every kind, most of them with an older version.
func (s *storageCase) prepare(role string) {
	primary, standby := s.roles()
	s.victim, s.intact = standby, primary // They swap roles below.
	if role == "standby" {
		s.victim, s.intact = primary, standby
	}
	s.versions = map[string][][]byte{}
	written := 0
	write := func(n, size int) {
		for range n {
			written++
			s.mustPut(fmt.Sprint("key-", written), strings.Repeat("v", size))
			s.recordVersions()
		}
	}
	write(1, 70<<10)
	time.Sleep(1100 * time.Millisecond) // Let a snapshot be written.
	s.backup = s.nodes[s.victim].mem.Copy()
	s.recordVersions()
	for _, name := range []string{standby, primary} {
		whileDown(func(*cluster, string) {})(s.cluster, name)
		time.Sleep(200 * time.Millisecond)
		s.waitReplicas()
	}
	require.Equal(s.t, standby, s.mapStatus().Primary)
	write(1, 150<<10)
	time.Sleep(1100 * time.Millisecond)
	write(7, 5<<10)
	write(2, 10)
}

func (s *storageCase) recordVersions() {
	mem := s.nodes[s.victim].mem
	for _, file := range listFiles(s.t, mem, "/data") {
		if path.Base(file) == "reserve" {
			continue
		}
		b, err := disk.ReadFile(mem, "record", file)
		if known := s.versions[file]; err == nil && (known == nil || !bytes.Equal(b, known[len(known)-1])) {
			s.versions[file] = append(known, b)
		}
	}
}

func (s *storageCase) inject() {
	mem := s.nodes[s.victim].mem
	s.recordVersions()
	if s.kind == wholeDirectory { // The files are overwritten in place, and newer ones remain.
		for _, file := range listFiles(s.t, s.backup, "/data") {
			older, err := disk.ReadFile(s.backup, "corrupt", file)
			require.NoError(s.t, err)
			_ = olderCopy.inject(mem, file, 0, append([]byte{}, older...)) // The file may have been trimmed.
		}
		return
	}
	file := filePath(s.cluster, s.victim, s.kind)
	versions := s.versions[file]
	var older []byte
	if len(versions) > 1 {
		older = versions[len(versions)-2]
	}
	used := len(bytes.TrimRight(versions[len(versions)-1], "\x00 "))
	at := used / 2
	if s.kind == activeSegment {
		at = used - 1 // Recovery cannot distinguish this from a torn write.
	}
	s.logs.logAction(fmt.Sprintf("%s: %s in %s at byte %d", s.victim, s.fault.name, file, at))
	require.NoError(s.t, s.fault.inject(mem, file, at, older))
}

// filePath returns the path of a node's file of the given kind.
func filePath(c *cluster, name, kind string) string {
	fromEnd := slices.Index([]string{preparedSegment, activeSegment, sealedSegment}, kind)
	if fromEnd < 0 {
		return "/data/" + kind
	}
	segments := slices.DeleteFunc(listFiles(c.t, c.nodes[name].mem, journalDir), func(file string) bool {
		return !strings.HasPrefix(path.Base(file), "segment-")
	})
	return segments[len(segments)-1-fromEnd]
}

// runOnline injects the fault into a running node. It asserts that the repair changes no roles, and that the
// victim's disk alone has every write afterwards.
func (s *storageCase) runOnline() {
	before := s.mapStatus()
	s.inject()
	time.Sleep(2 * scrubInterval)
	if !strings.HasPrefix(s.kind, "generation") { // The next generation overwrites these files.
		require.NotZero(s.t, s.logs.count("is corrupt, re"))
	}
	require.Empty(s.t, repairsAndFailures(s.cluster))
	require.Equal(s.t, before, s.mapStatus())
	verifyRestartWithoutPeer(s.cluster, s.victim, s.intact)
}

// verifyRestartWithoutPeer checks that one node's disk has every write, and then starts the other node again.
func verifyRestartWithoutPeer(c *cluster, name, other string) {
	c.crash(other)
	c.waitInSync(name)
	c.crash(name)
	c.start(name)
	c.checkServed()
	c.start(other)
}

// repairsAndFailures returns the status lines about disks that are being repaired or have failed.
func repairsAndFailures(c *cluster) []string {
	return slices.DeleteFunc(c.problems(), func(p string) bool { return !strings.Contains(p, "repair") })
}

func (s *storageCase) runOffline() {
	s.crash(s.victim)
	s.injectWhileStopped()
	s.startOrReplace(s.victim)
}

// runFullRestart injects the fault while all processes are down. The first node has enough time to be promoted before
// the second starts.
func (s *storageCase) runFullRestart(first, second string) {
	s.crashFirstMonitor()
	s.crash(first)
	s.crash(second)
	s.injectWhileStopped()
	s.startFirstMonitor()
	s.startOrReplace(first)
	time.Sleep(5 * time.Second)
	s.startOrReplace(second)
}

func (s *storageCase) injectWhileStopped() {
	if s.kind == wholeDirectory {
		s.restore(s.victim, s.backup)
	} else {
		s.inject()
	}
}

// startOrReplace starts a node, wiping it if it fails to start. Only a corrupt identity may cause that, and the error
// must name the remedy.
func (s *storageCase) startOrReplace(name string) {
	s.start(name)
	time.Sleep(200 * time.Millisecond)
	if n := s.nodes[name]; !n.running() {
		require.Equal(s.t, "identity.json", s.kind, "%v", n.err)
		require.ErrorContains(s.t, n.err, "start the node on an empty directory")
		s.crash(name)
		s.wipe(name)
		s.start(name)
	}
}

// corruptLastRecord flips a bit in the last record of a node's journal.
func corruptLastRecord(c *cluster, name string) {
	require.NoError(c.t, c.nodes[name].mem.Corrupt(filePath(c, name, activeSegment), func(b []byte) []byte {
		b[len(bytes.TrimRight(b, "\x00"))-1] ^= 1
		return b
	}))
}

// corruptAndBlockRepair corrupts a node's journal and makes its snapshots fail.
func corruptAndBlockRepair(c *cluster, name string) {
	c.nodes[name].disk.FailAlways("journal snapshot", syscall.ENOSPC)
	corruptLastRecord(c, name)
}

func scrapeMetrics(c *cluster, name string) string {
	return string(c.http.send(http.MethodGet, address(name)+"/metrics", "").body)
}

func TestRepair_IsReportedUntilItSucceeds(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, withScrubInterval(scrubInterval), func(t *testing.T, c *cluster) {
		primary, standby := c.roles()
		c.mustPut("before", "v")
		require.NotContains(t, scrapeMetrics(c, standby), "understudy_scrub_completed_timestamp_seconds{")
		corruptAndBlockRepair(c, standby)
		time.Sleep(2 * scrubInterval)
		count := len(listFiles(t, c.nodes[standby].mem, journalDir))
		time.Sleep(2 * scrubInterval)
		require.Len(t, listFiles(t, c.nodes[standby].mem, journalDir), count, "retries must not add segments")
		require.Contains(t, scrapeMetrics(c, standby), "understudy_disk_repairing 1")
		require.Len(t, repairsAndFailures(c), 1)
		report := health.Assess(c.http.cluster(), health.Process{}, nil)
		require.Equal(t, health.AtRisk, report.ExitCode)
		require.Contains(t, report.Summary, standby+" is repairing a corrupt file")
		require.True(t, c.mapStatus().Failover.Possible)
		c.mustPut("during", "v")

		c.nodes[standby].disk.Heal("journal snapshot")
		c.eventually("the repair succeeds", func() bool { return len(repairsAndFailures(c)) == 0 })
		require.Equal(t, health.Healthy, health.Assess(c.http.cluster(), health.Process{}, nil).ExitCode)
		require.Contains(t, scrapeMetrics(c, standby), "understudy_corruptions_total 1")
		require.Contains(t, scrapeMetrics(c, standby), "understudy_scrub_completed_timestamp_seconds{")
		verifyRestartWithoutPeer(c, standby, primary)
	})
}

// Scrubbing is disabled, so only the standby's catch-up read can detect the corruption.
func TestRepair_StartsWhenCatchUpReadFails(t *testing.T) {
	t.Parallel()
	withCluster(t, withScrubInterval(0), func(t *testing.T, c *cluster) {
		primary, standby := c.roles()
		c.crash(standby)
		c.mustPut("missed", "v")
		whileDown(func(*cluster, string) {})(c, primary) // Evicts the record from the primary's send buffer.
		c.checkServed()
		require.NoError(t, c.nodes[primary].mem.BreakSector(filePath(c, primary, activeSegment), 0))
		c.start(standby)
		c.waitReplicas()
		c.eventually("the journal is repaired", func() bool { return c.logs.count("journal repaired") == 1 })
		verifyRestartWithoutPeer(c, primary, standby)
	})
}

// A deposed primary must truncate an uncommitted record that it cannot read.
func TestRepair_ReplacesRecordsThatCannotBeTruncated(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, withScrubInterval(0), func(t *testing.T, c *cluster) {
		primary, standby := c.roles()
		require.Empty(t, c.put(address(primary), "before", "v")) // The first request to a process needs a round trip.
		c.net.CutBoth(primary, standby)
		c.net.CutBoth(primary, monitorName)
		c.http.sendWithin(100*time.Millisecond, http.MethodPut, address(primary)+"/v1/kv/uncommitted", "v")
		c.waitInSync(standby)
		hb, err := c.http.heartbeat(primary)
		require.NoError(t, err)
		require.Greater(t, hb.Maps[0].Position.Seq, hb.Maps[0].Commit.Seq)
		corruptLastRecord(c, primary)
		c.net.HealAll()
		c.waitReplicas()
		c.eventually("the journal is repaired", func() bool { return c.logs.count("journal repaired") == 1 })
		require.NotZero(t, c.logs.count("snapshot installed"))
		verifyRestartWithoutPeer(c, primary, standby)
	})
}

// The only replica of one map is unreadable for one start. The other map is served, and no data is discarded.
func TestStartup_ReadErrorAffectsOneMapAndOneStart(t *testing.T) {
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 1}, func(t *testing.T, c *cluster) {
		c.mustPut("before", "v")
		c.createMap("orders")
		serving := func(m wire.MapStatus) bool { return m.Serving }
		c.waitMaps("all maps are served", serving)
		for _, op := range []string{"journal open read", "journal segment read"} {
			c.crash("app1")
			c.nodes["app1"].disk.Fail(op, 1, syscall.EBADMSG)
			c.start("app1")
			time.Sleep(time.Second)
			all := c.allMaps()
			require.NotEqual(t, all["default"].Serving, all["orders"].Serving, op)
		}
		whileDown(func(*cluster, string) {})(c, "app1")
		c.checkServed()
		c.waitMaps("all maps are served", serving)
	})
}

func TestScrub_WritesNothingToHealthyDisk(t *testing.T) {
	t.Parallel()
	withCluster(t, withScrubInterval(time.Second), func(t *testing.T, c *cluster) {
		c.mustPut("big", strings.Repeat("v", 70<<10))
		time.Sleep(lastWriteDelay)
		n := c.nodes["app1"]
		steps, journalReads, fileReads := n.mem.Steps(), n.disk.Calls("journal scrub"), n.disk.Calls("datadir scrub")
		time.Sleep(2 * time.Second)
		require.Equal(t, steps, n.mem.Steps())
		require.Greater(t, n.disk.Calls("journal scrub"), journalReads)
		require.Greater(t, n.disk.Calls("datadir scrub"), fileReads)
	})
}
