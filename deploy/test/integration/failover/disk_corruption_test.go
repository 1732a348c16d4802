package failover

import (
	"bytes"
	"fmt"
	"net/http"
	"os"
	"path"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/client/operations/health"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/testkit/memdisk"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// matrixVariable, if set, makes TestStorageFaults_LoseNoWrite run every case instead of a sample.
const matrixVariable = "UNDERSTUDY_STORAGE_MATRIX"

// storageCase is one cell of the matrix.
type storageCase struct {
	*framework.Cluster
	kind           string
	fault          framework.StorageFault
	victim, intact string
	versions       map[string][][]byte // the successive contents of the victim's files
	backup         *memdisk.Disk       // an older copy of the victim's disk
}

// TestStorageFaults_LoseNoWrite injects each fault into each kind of file on one node, for each timing and role.
func TestStorageFaults_LoseNoWrite(t *testing.T) {
	t.Parallel()
	kinds := []string{
		framework.ActiveSegment, framework.SealedSegment, framework.PreparedSegment, "maps/0/snapshot", framework.WholeDirectory,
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
	stride, count := testsize.Choose(t, 499, 19), 0
	if os.Getenv(matrixVariable) != "" {
		stride = 1
	}
	for _, kind := range kinds {
		for _, fault := range framework.StorageFaults {
			for _, timing := range timings {
				for _, role := range []string{"primary", "standby"} {
					if kind == framework.WholeDirectory && fault.Name != framework.OlderCopy.Name {
						continue
					}
					count++
					if (count-1)%stride != 0 {
						continue
					}
					t.Run(path.Join(path.Base(kind), fault.Name, timing.name, role), func(t *testing.T) {
						t.Parallel()
						framework.WithCluster(t, withScrubInterval(framework.ScrubInterval), func(_ *testing.T, c *framework.Cluster) {
							s := &storageCase{Cluster: c, kind: kind, fault: fault}
							s.prepare(role)
							timing.run(s)
							c.Verify()
						})
					})
				}
			}
		}
	}
}

// withScrubInterval returns options for two nodes with small journal files and the given scrub interval.
func withScrubInterval(interval time.Duration) framework.Options {
	return framework.Options{Nodes: 2, Node: func(_ string, o *appnode.Options) {
		o.ScrubInterval, o.SegmentBytes, o.SnapshotBytes = interval, 16<<10, 64<<10
	}}
}

// prepare assigns the victim its role and creates files of every kind, most of them with an older version.
func (s *storageCase) prepare(role string) {
	primary, standby := s.Roles()
	s.victim, s.intact = standby, primary // They swap roles below.
	if role == "standby" {
		s.victim, s.intact = primary, standby
	}
	s.versions = map[string][][]byte{}
	written := 0
	write := func(n, size int) {
		for range n {
			written++
			s.Clients.MustPut(fmt.Sprint("key-", written), strings.Repeat("v", size))
			s.recordVersions()
		}
	}
	write(1, 70<<10)
	time.Sleep(1100 * time.Millisecond) // Let a snapshot be written.
	s.backup = s.Nodes.ByName[s.victim].Mem.Copy()
	s.recordVersions()
	for _, name := range []string{standby, primary} {
		framework.WhileDown(func(*framework.Cluster, string) {})(s.Cluster, name)
		time.Sleep(200 * time.Millisecond)
		s.WaitReplicas()
	}
	require.Equal(s.T, standby, s.MapStatus().Primary)
	write(1, 150<<10)
	time.Sleep(1100 * time.Millisecond)
	write(7, 5<<10)
	write(2, 10)
}

func (s *storageCase) recordVersions() {
	mem := s.Nodes.ByName[s.victim].Mem
	for _, file := range framework.ListFiles(s.T, mem, "/data") {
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
	mem := s.Nodes.ByName[s.victim].Mem
	s.recordVersions()
	if s.kind == framework.WholeDirectory { // The files are overwritten in place, and newer ones remain.
		for _, file := range framework.ListFiles(s.T, s.backup, "/data") {
			older, err := disk.ReadFile(s.backup, "corrupt", file)
			require.NoError(s.T, err)
			_ = framework.OlderCopy.Inject(mem, file, 0, append([]byte{}, older...)) // The file may have been trimmed.
		}
		return
	}
	file := s.Disks.FilePath(s.victim, s.kind)
	versions := s.versions[file]
	var older []byte
	if len(versions) > 1 {
		older = versions[len(versions)-2]
	}
	used := len(bytes.TrimRight(versions[len(versions)-1], "\x00 "))
	at := used / 2
	if s.kind == framework.ActiveSegment {
		at = used - 1 // Recovery cannot distinguish this from a torn write.
	}
	s.Logs.LogAction(fmt.Sprintf("%s: %s in %s at byte %d", s.victim, s.fault.Name, file, at))
	require.NoError(s.T, s.fault.Inject(mem, file, at, older))
}

// runOnline injects the fault into a running node. It asserts that the repair changes no roles, and that the
// victim's disk alone has every write afterwards.
func (s *storageCase) runOnline() {
	before := s.MapStatus()
	s.inject()
	time.Sleep(2 * framework.ScrubInterval)
	if !strings.HasPrefix(s.kind, "generation") { // The next generation overwrites these files.
		require.NotZero(s.T, s.Logs.Count("is corrupt, re"))
	}
	require.Empty(s.T, s.Disks.RepairsAndFailures())
	require.Equal(s.T, before, s.MapStatus())
	verifyRestartWithoutPeer(s.Cluster, s.victim, s.intact)
}

// verifyRestartWithoutPeer checks that one node's disk has every write, and then starts the other node again.
func verifyRestartWithoutPeer(c *framework.Cluster, name, other string) {
	c.Nodes.Crash(other)
	c.WaitInSync(name)
	c.Nodes.Crash(name)
	c.Nodes.Start(name)
	c.CheckServed()
	c.Nodes.Start(other)
}

func (s *storageCase) runOffline() {
	s.Nodes.Crash(s.victim)
	s.injectWhileStopped()
	s.startOrReplace(s.victim)
}

// runFullRestart injects the fault while all processes are down. The first node has enough time to be promoted before
// the second starts.
func (s *storageCase) runFullRestart(first, second string) {
	s.Monitors.CrashFirst()
	s.Nodes.Crash(first)
	s.Nodes.Crash(second)
	s.injectWhileStopped()
	s.Monitors.StartFirst()
	s.startOrReplace(first)
	time.Sleep(5 * time.Second)
	s.startOrReplace(second)
}

func (s *storageCase) injectWhileStopped() {
	if s.kind == framework.WholeDirectory {
		s.Nodes.Restore(s.victim, s.backup)
	} else {
		s.inject()
	}
}

// startOrReplace starts a node, wiping it if it fails to start. Only a corrupt identity may cause that, and the error
// must name the remedy.
func (s *storageCase) startOrReplace(name string) {
	s.Nodes.Start(name)
	time.Sleep(200 * time.Millisecond)
	if n := s.Nodes.ByName[name]; !n.Running() {
		require.Equal(s.T, "identity.json", s.kind, "%v", n.Err)
		require.ErrorContains(s.T, n.Err, "start the node on an empty directory")
		s.Nodes.Crash(name)
		s.Nodes.Wipe(name)
		s.Nodes.Start(name)
	}
}

func TestRepair_IsReportedUntilItSucceeds(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, withScrubInterval(framework.ScrubInterval), func(t *testing.T, c *framework.Cluster) {
		primary, standby := c.Roles()
		c.Clients.MustPut("before", "v")
		require.NotContains(t, c.ScrapeMetrics(standby), "understudy_scrub_completed_timestamp_seconds{")
		framework.CorruptAndBlockRepair(c, standby)
		time.Sleep(2 * framework.ScrubInterval)
		count := len(framework.ListFiles(t, c.Nodes.ByName[standby].Mem, framework.JournalDir))
		time.Sleep(2 * framework.ScrubInterval)
		require.Len(t, framework.ListFiles(t, c.Nodes.ByName[standby].Mem, framework.JournalDir), count, "retries must not add segments")
		require.Contains(t, c.ScrapeMetrics(standby), "understudy_disk_repairing 1")
		require.Len(t, c.Disks.RepairsAndFailures(), 1)
		report := health.Assess(c.HTTP.Cluster(), health.Process{}, nil)
		require.Equal(t, health.AtRisk, report.ExitCode)
		require.Contains(t, report.Summary, standby+" is repairing a corrupt file")
		require.True(t, c.MapStatus().Failover.Possible)
		c.Clients.MustPut("during", "v")

		c.Nodes.ByName[standby].Disk.Heal("journal snapshot")
		c.Eventually("the repair succeeds", func() bool { return len(c.Disks.RepairsAndFailures()) == 0 })
		require.Equal(t, health.Healthy, health.Assess(c.HTTP.Cluster(), health.Process{}, nil).ExitCode)
		require.Contains(t, c.ScrapeMetrics(standby), "understudy_corruptions_total 1")
		require.Contains(t, c.ScrapeMetrics(standby), "understudy_scrub_completed_timestamp_seconds{")
		verifyRestartWithoutPeer(c, standby, primary)
	})
}

// Scrubbing is disabled, so only the standby's catch-up read can detect the corruption.
func TestRepair_StartsWhenCatchUpReadFails(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, withScrubInterval(0), func(t *testing.T, c *framework.Cluster) {
		primary, standby := c.Roles()
		c.Nodes.Crash(standby)
		c.Clients.MustPut("missed", "v")
		framework.WhileDown(func(*framework.Cluster, string) {})(c, primary) // Evicts the record from the primary's send buffer.
		c.CheckServed()
		require.NoError(t, c.Nodes.ByName[primary].Mem.BreakSector(c.Disks.FilePath(primary, framework.ActiveSegment), 0))
		c.Nodes.Start(standby)
		c.WaitReplicas()
		c.Eventually("the journal is repaired", func() bool { return c.Logs.Count("journal repaired") == 1 })
		verifyRestartWithoutPeer(c, primary, standby)
	})
}

// A deposed primary must truncate an uncommitted record that it cannot read.
func TestRepair_ReplacesRecordsThatCannotBeTruncated(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, withScrubInterval(0), func(t *testing.T, c *framework.Cluster) {
		primary, standby := c.Roles()
		require.Empty(t, c.Clients.Put(framework.NodeAt(primary), "before", "v")) // The first request to a process needs a round trip.
		c.Net.CutBoth(primary, standby)
		c.Net.CutBoth(primary, framework.MonitorName)
		c.HTTP.SendWithin(100*time.Millisecond, http.MethodPut, framework.NodeAt(primary)+"/v1/kv/uncommitted", "v")
		c.WaitInSync(standby)
		hb, err := c.HTTP.Heartbeat(primary)
		require.NoError(t, err)
		require.Greater(t, hb.Maps[0].Position.Seq, hb.Maps[0].Commit.Seq)
		framework.CorruptLastRecord(c, primary)
		c.Net.HealAll()
		c.WaitReplicas()
		c.Eventually("the journal is repaired", func() bool { return c.Logs.Count("journal repaired") == 1 })
		require.NotZero(t, c.Logs.Count("snapshot installed"))
		verifyRestartWithoutPeer(c, primary, standby)
	})
}

// The only replica of one map is unreadable for one start. The other map is served, and no data is discarded.
func TestStartup_ReadErrorAffectsOneMapAndOneStart(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 1}, func(t *testing.T, c *framework.Cluster) {
		c.Clients.MustPut("before", "v")
		c.Admin.CreateMap("orders")
		serving := func(m wire.MapStatus) bool { return m.Serving }
		c.WaitMaps("all maps are served", serving)
		for _, op := range []string{"journal open read", "journal segment read"} {
			c.Nodes.Crash("app1")
			c.Nodes.ByName["app1"].Disk.Fail(op, 1, syscall.EBADMSG)
			c.Nodes.Start("app1")
			time.Sleep(time.Second)
			all := c.AllMaps()
			require.NotEqual(t, all["default"].Serving, all["orders"].Serving, op)
		}
		framework.WhileDown(func(*framework.Cluster, string) {})(c, "app1")
		c.CheckServed()
		c.WaitMaps("all maps are served", serving)
	})
}

func TestScrub_WritesNothingToHealthyDisk(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, withScrubInterval(time.Second), func(t *testing.T, c *framework.Cluster) {
		c.Clients.MustPut("big", strings.Repeat("v", 70<<10))
		time.Sleep(framework.LastWriteDelay)
		n := c.Nodes.ByName["app1"]
		steps, journalReads, fileReads := n.Mem.Steps(), n.Disk.Calls("journal scrub"), n.Disk.Calls("datadir scrub")
		time.Sleep(2 * time.Second)
		require.Equal(t, steps, n.Mem.Steps())
		require.Greater(t, n.Disk.Calls("journal scrub"), journalReads)
		require.Greater(t, n.Disk.Calls("datadir scrub"), fileReads)
	})
}
