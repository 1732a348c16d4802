package datadir_test

import (
	"math/rand/v2"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/appnode/internal/datadir"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/testkit/memdisk"
	"understudy.example/pkg/testkit/testsize"
)

const generationPath, secondGenerationPath = "/node/generation.json", "/node/generation-2.json"

func generation(count uint64) protocol.Generation {
	return protocol.Generation{ID: "91c2f07a", Count: count}
}

func openGenerations(t *testing.T, d *datadir.Dir) *datadir.GenerationStore {
	t.Helper()
	s, err := d.OpenGenerations()
	require.NoError(t, err)
	return s
}

func readFile(t *testing.T, fs disk.FS, name string) []byte {
	t.Helper()
	b, err := disk.ReadFile(fs, "test", name)
	require.NoError(t, err)
	return b
}

func TestGenerationStore_SurvivesReopen(t *testing.T) {
	fs := memdisk.New()
	d := open(t, fs)
	require.Zero(t, openGenerations(t, d).Generation())
	require.NoError(t, openGenerations(t, d).Set(generation(71)))
	require.NoError(t, d.Close())
	d = open(t, fs)
	require.Equal(t, generation(71), openGenerations(t, d).Generation())
	require.NoError(t, disk.WriteFile(fs, "test", generationPath, []byte(`{"generation":{"id":"x","count":9}}`)))
	s, err := d.OpenGenerations()
	require.ErrorContains(t, err, "generation.json")
	require.Zero(t, s.Generation())

	// The last write wins even if its count is lower. The ID lengths make the content fill a sector exactly, and cross
	// its boundary.
	for n := 380; n < 420; n++ {
		next := protocol.Generation{ID: strings.Repeat("x", n), Count: uint64(1000 - n)}
		require.NoError(t, s.Set(next))
		require.Equal(t, next, openGenerations(t, d).Generation())
	}
	require.NoError(t, fs.Remove("test", generationPath))
	s = openGenerations(t, d)
	require.Zero(t, s.Generation(), "an operator removed the file")
	require.NoError(t, s.Set(generation(1)))
	require.Equal(t, generation(1), openGenerations(t, d).Generation())
}

// Each write is torn after every byte, and followed by either the old bytes or zeros.
func TestGenerationStore_ToleratesTornWrite(t *testing.T) {
	fs := memdisk.New()
	d := open(t, fs)
	s := openGenerations(t, d)
	require.NoError(t, s.Set(generation(97)))
	require.NoError(t, s.Set(generation(98)))
	for i, name := range []string{generationPath, secondGenerationPath} {
		before, old := s.Generation(), readFile(t, fs, name)
		require.NoError(t, s.Set(generation(99+uint64(i))))
		complete := readFile(t, fs, name)
		require.NotEqual(t, old, complete)
		for _, rest := range [][]byte{make([]byte, len(old)), old} {
			for n := range 160 {
				require.NoError(t, disk.WriteFile(fs, "test", name, append(complete[:n:n], rest[n:]...)))
				require.Contains(t, []protocol.Generation{before, s.Generation()}, openGenerations(t, d).Generation())
			}
		}
		require.Equal(t, s.Generation(), openGenerations(t, d).Generation())
	}
}

func TestGenerationStore_SurvivesPowerLoss(t *testing.T) {
	testsize.FullOnly(t)
	for steps := range 24 {
		fs := memdisk.New()
		s := openGenerations(t, open(t, fs))
		fs.StopAfter(steps)
		var stored uint64
		for s.Set(generation(stored+1)) == nil {
			stored++
		}
		after := fs.PowerLoss(rand.New(rand.NewPCG(uint64(steps), 0)))
		require.Contains(t, []uint64{stored, stored + 1}, openGenerations(t, open(t, after)).Generation().Count)
	}
}

func TestGenerationStore_PersistsAndReportsFullDisk(t *testing.T) {
	fs := memdisk.New()
	fs.CopyOnWrite()
	d := open(t, fs)
	s := openGenerations(t, d)
	for range 2 { // Create both files.
		require.NoError(t, s.Set(generation(1)))
	}
	fs.SetCapacity(fs.Used())
	require.ErrorIs(t, s.Set(generation(2)), syscall.ENOSPC)
	require.Equal(t, generation(2), openGenerations(t, d).Generation())
}
