package datadir_test

import (
	"crypto/rand"
	"fmt"
	"hash/crc32"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/appnode/internal/datadir"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/testkit/memdisk"
)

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
	for _, name := range []string{"identity.json", "accepted.json", "monitors.json", "users.json", "stamp.json"} {
		fs := memdisk.New()
		require.NoError(t, open(t, fs).Close())
		require.NoError(t, disk.WriteFile(fs, "write", "/node/"+name, []byte(`{"format":2,"uuid":[],"epochs":[]}`)))
		before, err := disk.ReadFile(fs, "read", "/node/identity.json")
		require.NoError(t, err)
		_, err = datadir.Open(fs, "/node", rand.Reader)
		require.EqualError(t, err, "data directory /node: read "+name+": it is of format 2, and this program reads format 1: use the program that wrote it")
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
