package datadir_test

import (
	"cmp"
	"crypto/rand"
	"errors"
	"fmt"
	"hash/crc32"
	mathrand "math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"testing/iotest"

	"github.com/stretchr/testify/require"

	"understudy.example/appnode/internal/datadir"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/testkit/largest"
	"understudy.example/pkg/testkit/memdisk"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

func open(t *testing.T, fs disk.FS) *datadir.Dir {
	t.Helper()
	d, err := datadir.Open(fs, "/node", rand.Reader)
	require.NoError(t, err)
	return d
}

func TestAnIdentityStaysAndBootsCountUp(t *testing.T) {
	fs := memdisk.New()
	d := open(t, fs)
	uuid, incarnation := d.UUID(), d.Incarnation()
	require.Regexp(t, "^[0-9a-f]{32}$", uuid)
	require.Regexp(t, "^[0-9a-f]{8}$", incarnation.Nonce)
	require.EqualValues(t, 1, incarnation.Count)
	require.Empty(t, d.Cluster())
	require.NoError(t, d.Close())

	for count := uint64(2); count < 5; count++ {
		d = open(t, fs)
		require.Equal(t, uuid, d.UUID())
		require.Equal(t, count, d.Incarnation().Count)
		require.NotEqual(t, incarnation.Nonce, d.Incarnation().Nonce)
		fs = fs.PowerLoss(mathrand.New(mathrand.NewPCG(count, 0)))
	}
}

func TestADirectoryHasOneUser(t *testing.T) {
	for name, fs := range map[string]disk.FS{"os": disk.OS(), "mem": memdisk.New()} {
		t.Run(name, func(t *testing.T) {
			dir := filepath.Join(t.TempDir(), "a", "b")
			d, err := datadir.Open(fs, dir, rand.Reader)
			require.NoError(t, err)
			_, err = datadir.Open(fs, dir, rand.Reader)
			require.ErrorIs(t, err, disk.ErrLocked)
			require.ErrorContains(t, err, "use a separate directory for this node")
			require.NoError(t, d.Close())
			d, err = datadir.Open(fs, dir, rand.Reader)
			require.NoError(t, err)
			require.EqualValues(t, 2, d.Incarnation().Count, "an attempt that was refused is no boot")
			require.NoError(t, d.Close())
		})
	}
}

// A process must not take another directory for the one that it has opened, nor write into it.
func TestADirectoryThatIsGone(t *testing.T) {
	for name, change := range map[string]func(dir string) error{
		"deleted":              os.RemoveAll,
		"its lock deleted":     func(dir string) error { return os.Remove(filepath.Join(dir, "lock")) },
		"its identity deleted": func(dir string) error { return os.Remove(filepath.Join(dir, "identity.json")) },
		"replaced by a copy": func(dir string) error {
			return errors.Join(os.Rename(dir, dir+"2"), os.CopyFS(dir, os.DirFS(dir+"2")))
		},
	} {
		t.Run(name, func(t *testing.T) {
			dir := filepath.Join(t.TempDir(), "data")
			d, err := datadir.Open(disk.OS(), dir, rand.Reader)
			require.NoError(t, err)
			require.NoError(t, d.SetCluster("one"))
			require.NoError(t, d.CheckPath(), "its own writes do not count")
			require.NoError(t, change(dir))
			require.ErrorIs(t, d.CheckPath(), disk.ErrGone)
			require.NoError(t, d.SetCluster("two"), "the process goes on")
			require.Equal(t, "two", d.Cluster())
			require.NoError(t, d.Close())
			if name == "replaced by a copy" {
				other, err := datadir.Open(disk.OS(), dir, rand.Reader)
				require.NoError(t, err)
				require.Equal(t, "one", other.Cluster(), "nothing was written there")
				require.NoError(t, other.Close())
			}
		})
	}
}

func TestEveryFlippedBitOfTheIdentityIsAnError(t *testing.T) {
	fs := memdisk.New()
	d := open(t, fs)
	require.NoError(t, d.SetCluster("c1"))
	uuid := d.UUID()
	require.NoError(t, d.Close())
	good, err := disk.ReadFile(fs, "read", "/node/identity.json")
	require.NoError(t, err)
	for i := range len(good) * 8 {
		bad := append([]byte(nil), good...)
		bad[i/8] ^= 1 << (i % 8)
		require.NoError(t, disk.WriteFile(fs, "write", "/node/identity.json", bad))
		d, err := datadir.Open(fs, "/node", rand.Reader)
		if err == nil {
			// This bit has no meaning: it is in white space or in the case of a field's
			// name.
			require.Equal(t, uuid, d.UUID(), "bit %d", i)
			require.Equal(t, "c1", d.Cluster(), "bit %d", i)
			require.EqualValues(t, 2, d.Incarnation().Count, "bit %d", i)
			require.NoError(t, d.Close())
		}
	}
}

func TestNoSilentNewIdentity(t *testing.T) {
	good := func(t *testing.T) *memdisk.Disk {
		fs := memdisk.New()
		require.NoError(t, open(t, fs).Close())
		return fs
	}
	for name, text := range map[string]string{
		"identity.json: invalid JSON": `{"format": 1, "uu`,
		"invalid JSON":                "",
		"unsupported format 2":        `{"format": 2, "uuid": "00112233445566778899aabbccddeeff"}`,
		"checksum mismatch":           `{"format": 1, "uuid": "00112233445566778899aabbccddeeff", "boots": 3}`,
	} {
		fs := good(t)
		require.NoError(t, disk.WriteFile(fs, "write", "/node/identity.json", []byte(text)))
		_, err := datadir.Open(fs, "/node", rand.Reader)
		require.ErrorContains(t, err, name)
		got, err := disk.ReadFile(fs, "read", "/node/identity.json")
		require.NoError(t, err)
		require.Equal(t, text, string(got), "the file stays as it is")
	}
	fs := good(t)
	require.NoError(t, fs.Remove("rm", "/node/identity.json"))
	_, err := datadir.Open(fs, "/node", rand.Reader)
	require.ErrorContains(t, err, "identity.json is missing")

	_, err = datadir.Open(memdisk.New(), "/node", iotest.ErrReader(errors.New("no randomness")))
	require.ErrorContains(t, err, "no randomness")
}

func TestAClusterIsForGood(t *testing.T) {
	fs := memdisk.New()
	d := open(t, fs)
	require.NoError(t, d.SetCluster("c1"))
	require.NoError(t, d.SetCluster("c1"))
	require.NoError(t, d.SetCluster("c2"), "there is no data yet")
	require.NoError(t, d.SetMap(0, "default"))
	require.ErrorIs(t, d.SetCluster("c1"), datadir.ErrOtherCluster)
	require.Equal(t, "c2", d.Cluster())
	d = open(t, fs.PowerLoss(mathrand.New(mathrand.NewPCG(1, 1))))
	require.Equal(t, "c2", d.Cluster())
}

func TestAcceptedEpochsNeverGoBack(t *testing.T) {
	fs := memdisk.New()
	d := open(t, fs)
	require.Zero(t, d.AcceptedEpoch(0))
	for e := protocol.Epoch(1); e <= 12; e++ {
		require.NoError(t, d.SetAcceptedEpoch(0, e))
		require.NoError(t, d.SetAcceptedEpoch(0, e))
		require.NoError(t, d.SetAcceptedEpoch(7, e*10))
		require.ErrorContains(t, d.SetAcceptedEpoch(0, e-1), "is stale")
		fs = fs.PowerLoss(mathrand.New(mathrand.NewPCG(uint64(e), 1)))
		d = open(t, fs)
		require.Equal(t, e, d.AcceptedEpoch(0))
		require.Equal(t, e*10, d.AcceptedEpoch(7))
	}
	f := memdisk.NewFaulty(fs.Kill())
	d = open(t, f)
	f.Fail("datadir", 2, syscall.EIO)
	require.ErrorIs(t, d.SetAcceptedEpoch(0, 99), syscall.EIO)
	require.EqualValues(t, 12, d.AcceptedEpoch(0), "what is not on the disk is not accepted")
}

func TestDamagedAcceptedEpochsAreCorruption(t *testing.T) {
	for name, corruption := range map[string]func(fs *memdisk.Disk){
		"changed": func(fs *memdisk.Disk) {
			b, err := disk.ReadFile(fs, "read", "/node/accepted.json")
			require.NoError(t, err)
			changed := strings.Replace(string(b), `"3": 5`, `"3": 4`, 1)
			require.NotEqual(t, string(b), changed)
			require.NoError(t, disk.WriteFile(fs, "write", "/node/accepted.json", []byte(changed)))
		},
		"lost": func(fs *memdisk.Disk) { require.NoError(t, fs.Remove("rm", "/node/accepted.json")) },
	} {
		t.Run(name, func(t *testing.T) {
			fs := memdisk.New()
			d := open(t, fs)
			require.NoError(t, d.SetMap(3, "orders"))
			require.NoError(t, d.Close())
			d = open(t, fs)
			_, ok := d.Failed(3)
			require.False(t, ok, "it had accepted none yet")
			require.NoError(t, d.SetAcceptedEpoch(3, 5))
			require.NoError(t, d.Close())
			corruption(fs)
			d = open(t, fs)
			reason, ok := d.Failed(3)
			require.True(t, ok)
			require.Contains(t, reason, "accepted.json")
			require.NoError(t, d.SetAcceptedEpoch(3, 9), "a corrupt replica still takes records")
			d = open(t, fs.PowerLoss(mathrand.New(mathrand.NewPCG(1, 1))))
			_, ok = d.Failed(3)
			require.True(t, ok, "until it is set aside")
		})
	}
}

func TestAFailureIsRememberedUntilTheDataIsSetAside(t *testing.T) {
	fs := memdisk.New()
	d := open(t, fs)
	_, ok := d.Failed(0)
	require.False(t, ok)
	require.NoError(t, d.MarkFailed(0, "sync records from 9: input/output error"))
	for range 2 {
		reason, ok := d.Failed(0)
		require.True(t, ok)
		require.Equal(t, "sync records from 9: input/output error", reason)
		_, ok = d.Failed(1)
		require.False(t, ok)
		fs = fs.PowerLoss(mathrand.New(mathrand.NewPCG(4, 4)))
		d = open(t, fs)
	}
	require.NoError(t, d.Quarantine(0, "corrupt", 0))
	_, ok = d.Failed(0)
	require.False(t, ok)
}

func TestAMarkThatCouldNotBeWrittenInFullStillCounts(t *testing.T) {
	mem := memdisk.New()
	f := memdisk.NewFaulty(mem)
	d := open(t, f)
	f.FailAlways("datadir write", syscall.EIO)
	require.ErrorIs(t, d.MarkFailed(0, "the disk is dying"), syscall.EIO)
	d = open(t, mem.PowerLoss(mathrand.New(mathrand.NewPCG(1, 2))))
	reason, ok := d.Failed(0)
	require.True(t, ok)
	require.Contains(t, reason, "reason not recorded")
}

func precious(t *testing.T, fs disk.FS, d *datadir.Dir) {
	t.Helper()
	require.NoError(t, d.SetCluster("c1"))
	for id, name := range map[protocol.MapID]string{0: "default", 7: "orders"} {
		require.NoError(t, d.SetMap(id, name))
		require.NoError(t, d.SetAcceptedEpoch(id, 5))
		require.NoError(t, disk.MakeDir(fs, "mkdir", d.MapDir(id)))
		require.NoError(t, disk.WriteFile(fs, "write", filepath.Join(d.MapDir(id), "data"), []byte("precious")))
	}
}

func TestSetAsideEmptiesOneMapAndKeepsTheOldData(t *testing.T) {
	fs := memdisk.New()
	d := open(t, fs)
	precious(t, fs, d)
	for i := range 2 {
		require.NoError(t, d.Quarantine(0, "record 7 is damaged", 0))
		require.EqualValues(t, 5, d.AcceptedEpoch(0), "it must not go back to an earlier primary")
		require.Equal(t, map[protocol.MapID]string{7: "orders"}, d.Maps())
		_, err := fs.Stat("stat", d.MapDir(0))
		require.ErrorIs(t, err, os.ErrNotExist)
		for name, text := range map[string]string{"data": "precious", "reason": "record 7 is damaged\n"} {
			b, err := disk.ReadFile(fs, "read", fmt.Sprintf("/node/aside/map-0-%d/%s", i+1, name))
			require.NoError(t, err)
			require.Equal(t, text, string(b))
		}
		b, err := disk.ReadFile(fs, "read", filepath.Join(d.MapDir(7), "data"))
		require.NoError(t, err)
		require.Equal(t, "precious", string(b), "other maps are as they were")
		precious(t, fs, d)
	}
}

// After a crash the data is still marked as failed, or set aside. It is never taken for
// good, nor for lost.
func TestSetAsideIsCompleteOrRepeated(t *testing.T) {
	outcomes := map[bool]int{}
	for n := 0; ; n++ {
		fs := memdisk.New()
		d := open(t, fs)
		precious(t, fs, d)
		fs.StopAfter(n)
		err := d.Quarantine(0, "why", 0)
		for seed := range uint64(8) {
			after := fs.PowerLoss(mathrand.New(mathrand.NewPCG(seed, uint64(n))))
			again := open(t, after)
			_, failed := again.Failed(0)
			_, there := again.Maps()[0]
			outcomes[failed]++
			if failed || there {
				if !failed { // it had not begun
					require.Error(t, err)
				}
				require.NoError(t, again.Quarantine(0, "why", 0))
			}
			_, there = again.Maps()[0]
			require.False(t, there)
			require.EqualValues(t, 5, again.AcceptedEpoch(0))
			b, rerr := disk.ReadFile(after, "read", "/node/aside/map-0-1/data")
			require.NoError(t, rerr, "after %d steps", n)
			require.Equal(t, "precious", string(b))
		}
		if err == nil {
			break
		}
	}
	require.Len(t, outcomes, 2)
}

// A dropped map's data is gone, whenever the process crashes.
func TestDropIsFinishedByTheNextStart(t *testing.T) {
	for n := 0; ; n++ {
		fs := memdisk.New()
		d := open(t, fs)
		precious(t, fs, d)
		fs.StopAfter(n)
		err := cmp.Or(d.SetDropped([]protocol.MapID{7}), d.Drop(7))
		after := fs.PowerLoss(mathrand.New(mathrand.NewPCG(1, uint64(n))))
		again := open(t, after)
		if len(again.Dropped()) == 0 {
			require.Error(t, err)
			require.NoError(t, again.SetDropped([]protocol.MapID{7}))
			require.NoError(t, again.Drop(7))
		}
		require.Equal(t, []protocol.MapID{7}, again.Dropped())
		require.Equal(t, map[protocol.MapID]string{0: "default"}, again.Maps())
		require.Zero(t, again.AcceptedEpoch(7))
		_, serr := after.Stat("stat", again.MapDir(7))
		require.ErrorIs(t, serr, os.ErrNotExist)
		b, rerr := disk.ReadFile(after, "read", filepath.Join(again.MapDir(0), "data"))
		require.NoError(t, rerr)
		require.Equal(t, "precious", string(b))
		if err == nil {
			return
		}
	}
}

func TestOpenSurvivesAPowerCutAtEveryStep(t *testing.T) {
	for n := 0; ; n++ {
		fs := memdisk.New()
		fs.StopAfter(n)
		d, err := datadir.Open(fs, "/node", rand.Reader)
		for seed := range uint64(4) {
			again := open(t, fs.PowerLoss(mathrand.New(mathrand.NewPCG(seed, uint64(n)))))
			if err == nil {
				require.Equal(t, d.UUID(), again.UUID())
				require.Greater(t, again.Incarnation().Count, d.Incarnation().Count, "no count is used twice")
			}
		}
		if err == nil {
			return
		}
	}
}

// A data directory on a full disk can be opened, and can store everything that must
// survive a restart.
func TestAFullDiskKeepsWhatMustNotBeForgotten(t *testing.T) {
	for name, copying := range map[string]bool{"in place": false, "copy on write": true} {
		t.Run(name, func(t *testing.T) {
			fs := memdisk.New()
			if copying {
				fs.CopyOnWrite()
			}
			d := open(t, fs)
			require.NoError(t, d.SetAcceptedEpoch(0, 1))
			fs.SetCapacity(fs.Used())
			require.NoError(t, d.SetCluster("c1"))
			require.NoError(t, d.SetMap(0, "default"))
			for e := protocol.Epoch(2); e < 50; e++ {
				require.NoError(t, d.SetAcceptedEpoch(0, e))
				if e%10 == 0 {
					fs = fs.PowerLoss(mathrand.New(mathrand.NewPCG(uint64(e), 0)))
					d = open(t, fs)
				}
				require.Equal(t, e, d.AcceptedEpoch(0))
			}
			require.EqualValues(t, 5, d.Incarnation().Count)
			require.NoError(t, d.MarkFailed(0, "its sync failed"))
			d = open(t, fs.Kill())
			reason, _ := d.Failed(0)
			require.Equal(t, "its sync failed", reason)
			require.NoError(t, d.Quarantine(0, reason, 0))
			require.Empty(t, d.Maps())
		})
	}
}

func TestMonitorsAreKept(t *testing.T) {
	fs := memdisk.New()
	d := open(t, fs)
	got, err := d.Monitors()
	require.NoError(t, err)
	require.Empty(t, got)
	require.NoError(t, d.SetMonitors([]string{"m1:80"}))
	require.NoError(t, d.SetMonitors([]string{"m1:80", "m2:80"}))
	require.NoError(t, d.Close())
	d = open(t, fs)
	got, err = d.Monitors()
	require.NoError(t, err)
	require.Equal(t, []string{"m1:80", "m2:80"}, got)
	require.NoError(t, disk.WriteFile(fs, "test", "/node/monitors.json", []byte(`{"monitors":["m3:80"]}`)))
	_, err = d.Monitors()
	require.ErrorContains(t, err, "monitors.json")
	require.NoError(t, d.Close())
}

func TestUsersAreKept(t *testing.T) {
	fs := memdisk.New()
	d := open(t, fs)
	none, err := d.Users()
	require.NoError(t, err)
	require.Empty(t, none)
	users := protocol.Users{Version: 3, List: []protocol.User{{Name: "ann", Can: protocol.MayRead, Map: new(protocol.MapID(7)), Passwords: [][]byte{{1, 2}}}}}
	require.NoError(t, d.SetUsers(users))
	require.NoError(t, d.Close())
	d = open(t, fs)
	got, err := d.Users()
	require.NoError(t, err)
	require.Equal(t, users, got)
	require.NoError(t, disk.WriteFile(fs, "test", "/node/users.json", []byte(`{"users":{"version":9}}`)))
	got, err = d.Users()
	require.ErrorContains(t, err, "users.json")
	require.Empty(t, got)
	require.NoError(t, d.Close())
}

// The accepted epochs are lost. The replica may be used again as an empty one, but has to
// refuse every primary that was replaced before.
func TestAReplicaWithoutItsAcceptedEpochsTakesThatOfTheConfiguration(t *testing.T) {
	fs := memdisk.New()
	d := open(t, fs)
	precious(t, fs, d)
	require.NoError(t, d.SetAcceptedEpoch(0, 5))
	require.NoError(t, d.Close())
	require.NoError(t, disk.WriteFile(fs, "damage", "/node/accepted.json", []byte("junk")))
	d = open(t, fs)
	_, failed := d.Failed(0)
	require.True(t, failed)
	require.NoError(t, d.Quarantine(0, "damaged", 6))
	require.NoError(t, d.Close())
	d = open(t, fs)
	_, failed = d.Failed(0)
	require.False(t, failed)
	require.EqualValues(t, 6, d.AcceptedEpoch(0))
}

// A released map leaves nothing behind but its accepted epoch. After a crash its data is
// marked as failed, or gone.
func TestReleaseLeavesNoData(t *testing.T) {
	for n := 0; ; n++ {
		fs := memdisk.New()
		d := open(t, fs)
		precious(t, fs, d)
		fs.StopAfter(n)
		err := d.Release(7, 3)
		after := fs.PowerLoss(mathrand.New(mathrand.NewPCG(1, uint64(n))))
		again := open(t, after)
		_, known := again.Maps()[7]
		_, failed := again.Failed(7)
		_, serr := after.Stat("stat", again.MapDir(7))
		require.True(t, known || errors.Is(serr, os.ErrNotExist))
		require.EqualValues(t, 5, again.AcceptedEpoch(7))
		if err == nil {
			require.False(t, known)
			require.False(t, failed)
			names, rerr := after.ReadDir("read", "/node/aside")
			require.NoError(t, rerr)
			require.Empty(t, names)
			return
		}
	}
}

func TestADroppedMapIsNotCreatedAgain(t *testing.T) {
	d := open(t, memdisk.New())
	require.NoError(t, d.SetDropped([]protocol.MapID{7, 8}))
	require.NoError(t, d.SetDropped([]protocol.MapID{8, 9}))
	require.Equal(t, []protocol.MapID{7, 8, 9}, d.Dropped())
	require.ErrorContains(t, d.SetMap(7, "orders"), "was deleted")
	require.NoError(t, d.SetMap(6, "orders"))
}

// A node names all its maps at each start. One that it releases later must not come back with
// the name of the next new map: its missing data would count as lost.
func TestAReleasedMapStaysForgotten(t *testing.T) {
	fs := memdisk.New()
	d := open(t, fs)
	require.NoError(t, d.SetMap(7, "shop"))
	require.NoError(t, d.Close())
	d = open(t, fs)
	require.NoError(t, d.SetMap(7, "shop"))
	require.NoError(t, d.Release(7, 3))
	require.NoError(t, d.SetMap(8, "blog"))
	require.Equal(t, map[protocol.MapID]string{8: "blog"}, d.Maps())
}

func TestAFieldOfALaterVersionIsNoDamage(t *testing.T) {
	fs := memdisk.New()
	d := open(t, fs)
	require.NoError(t, d.SetMap(0, "default"))
	require.NoError(t, d.Close())
	const text = `{"format":1,"checksum":"%s","later":["a b"],"epochs":{"0":7}}`
	sum := crc32.Checksum(fmt.Appendf(nil, text, ""), crc32.MakeTable(crc32.Castagnoli))
	require.NoError(t, disk.WriteFile(fs, "write", "/node/accepted.json", fmt.Appendf(nil, text, fmt.Sprintf("%08x", sum))))
	require.EqualValues(t, 7, open(t, fs).AcceptedEpoch(0))
}

func TestANewerFormatIsRefusedBeforeAnythingIsWritten(t *testing.T) {
	for _, name := range []string{
		"identity.json", "accepted.json", "monitors.json", "users.json", "stamp.json", "stamp-2.json", "level.json",
		"virtual-address.json", "memory.json",
	} {
		fs := memdisk.New()
		require.NoError(t, open(t, fs).Close())
		require.NoError(t, disk.WriteFile(fs, "write", "/node/"+name, []byte(`{"format":2,"uuid":[],"epochs":[]}`)))
		before, err := disk.ReadFile(fs, "read", "/node/identity.json")
		require.NoError(t, err)
		_, err = datadir.Open(fs, "/node", rand.Reader)
		require.EqualError(t, err, "data directory /node: read "+name+": unsupported format 2 (this binary reads format 1): use the version that wrote it")
		after, err := disk.ReadFile(fs, "read", "/node/identity.json")
		require.NoError(t, err)
		require.Equal(t, before, after)
	}
}

// One flipped bit turns format 1 into 0 or 3. The node can start without these files.
func TestADamagedFormatIsNoLaterVersion(t *testing.T) {
	const text = `{"format":%d,"checksum":"%s"}`
	sum := fmt.Sprintf("%08x", crc32.Checksum(fmt.Appendf(nil, text, 1, ""), crc32.MakeTable(crc32.Castagnoli)))
	for _, name := range []string{"accepted.json", "monitors.json", "users.json", "stamp.json"} {
		for _, flipped := range []int{0, 3} {
			fs := memdisk.New()
			require.NoError(t, open(t, fs).Close())
			require.NoError(t, disk.WriteFile(fs, "write", "/node/"+name, fmt.Appendf(nil, text, flipped, sum)))
			require.NoError(t, open(t, fs).Close())
		}
	}
}

// A file that the next start refuses would end the node for good.
func TestTheLargestFilesAreReadAgain(t *testing.T) {
	testsize.FullOnly(t)
	reg := largest.Registry(t)
	fs := memdisk.New()
	d := open(t, fs)
	require.NoError(t, d.SetCluster(reg.Cluster))
	names := map[protocol.MapID]string{}
	var together sync.WaitGroup // one write of a file serves all that wait for it
	failed := make(chan error, len(reg.Maps))
	for id, r := range reg.Maps {
		names[id] = r.Name
		together.Go(func() { failed <- errors.Join(d.SetMap(id, r.Name), d.SetAcceptedEpoch(id, r.Epoch)) })
	}
	together.Wait()
	for range reg.Maps {
		require.NoError(t, <-failed)
	}
	require.NoError(t, d.SetDropped(reg.Dropped))
	require.NoError(t, d.SetUsers(reg.Users))
	var monitors []string
	for i := range wire.MaxMonitors {
		monitors = append(monitors, largest.Address(i))
	}
	require.NoError(t, d.SetMonitors(monitors))
	require.NoError(t, d.Close())

	d = open(t, fs)
	require.Equal(t, names, d.Maps())
	require.Equal(t, reg.Dropped, d.Dropped())
	for id, r := range reg.Maps {
		require.Equal(t, r.Epoch, d.AcceptedEpoch(id))
	}
	users, err := d.Users()
	require.NoError(t, err)
	require.Equal(t, reg.Users, users)
	listed, err := d.Monitors()
	require.NoError(t, err)
	require.Equal(t, monitors, listed)
}
