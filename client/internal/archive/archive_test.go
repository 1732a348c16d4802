package archive

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"testing/iotest"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/backup"
	"understudy.example/pkg/testkit/testenv"
)

func TestMain(m *testing.M) {
	testenv.Reset()
	os.Exit(m.Run())
}

const (
	ourCluster, otherCluster = "c1", "c2"

	day = 24 * time.Hour
)

func january(day int) time.Time { return time.Date(1999, 1, day, 0, 0, 0, 0, time.UTC) }

func withSum(text string) string {
	return fmt.Sprintf("%s"+`{"type":"sum","sha256":"%x"}`+"\n", text, sha256.Sum256([]byte(text)))
}

const header = `{"type":"understudy-backup","format":2,"maps":["orders"]}` + "\n"

// backupOf returns a backup with the given number of keys, some of which have a lease or a deadline.
func backupOf(keys, leased int) string {
	var text strings.Builder
	text.WriteString(withSum(withSum(header) + fmt.Sprintf(`{"type":"map","map":"orders","revision":"9","keys":%d}`+"\n", keys)))
	for i := range keys {
		fmt.Fprintf(&text, `{"type":"key","map":"orders","key":"%03d","value":"","create_revision":"2","mod_revision":"2","version":1`, i)
		if i < leased {
			text.WriteString(`,"lease":"5","ttl":60`)
		}
		if i < leased/2 {
			text.WriteString(`,"expires":"1999-01-01T00:01:00.000Z"`)
		}
		text.WriteString("}\n")
	}
	return withSum(text.String())
}

func testOptions() Options {
	return Options{Timeout: time.Minute, Notify: func(string) {}, Progress: func(_, _ int64) {}}
}

// fixture is an archive in a temporary directory.
type fixture struct {
	*Archive
	t   *testing.T
	dir string
	now time.Time
}

func newFixture(t *testing.T) *fixture {
	dir := t.TempDir()
	a, err := Open(t.Context(), dir, testOptions())
	require.NoError(t, err)
	return &fixture{Archive: a, t: t, dir: dir, now: january(100)}
}

// put creates a file and returns its name.
func (f *fixture) put(name, text string) string {
	require.NoError(f.t, os.WriteFile(filepath.Join(f.dir, name), []byte(text), 0o600))
	return name
}

// putDaily creates a backup for each text, on consecutive days, and returns their names.
func (f *fixture) putDaily(texts ...string) (names []string) {
	for i, text := range texts {
		names = append(names, f.put(formatName(ourCluster, january(1+i)), text))
	}
	return names
}

// save runs a backup that writes text and ends with result. It returns the new file's name.
func (f *fixture) save(keep int, text string, result error) (string, error) {
	f.now = f.now.Add(time.Millisecond)
	location, err := f.Save(f.t.Context(), SaveRequest{Cluster: ourCluster, Time: f.now, Keep: keep, Write: func(w io.Writer) error {
		_, err := io.WriteString(w, text)
		require.NoError(f.t, err)
		return result
	}})
	return filepath.Base(location), err
}

func (f *fixture) mustSave(keep int, text string) string {
	f.t.Helper()
	name, err := f.save(keep, text, nil)
	require.NoError(f.t, err)
	return name
}

// requireFiles checks that the directory contains exactly the given files.
func (f *fixture) requireFiles(names []string, more ...string) {
	f.t.Helper()
	var found []string
	require.NoError(f.t, f.storage.list(f.t.Context(), func(name string, _ int64) { found = append(found, name) }))
	require.ElementsMatch(f.t, slices.Concat(names, more), found)
}

func TestSave_KeepsLatestBackups(t *testing.T) {
	f := newFixture(t)
	valid := backupOf(1, 0)
	ours := f.putDaily(slices.Repeat([]string{valid}, 9)...)

	// These are neither deleted nor counted.
	foreign := formatName(otherCluster, january(1))
	others := []string{
		"mine.jsonl", "backup-mine.jsonl", "daily-19980101T000000Z.jsonl", ours[0] + ".xz", strings.Replace(ours[0], ".jsonl", "-keep.jsonl", 1),
		foreign, foreign + ".incomplete", foreign + ".1.tmp", formatName(otherCluster, january(20)), formatName(ourCluster, f.now.Add(day)),
	}
	for _, name := range others {
		f.put(name, valid)
	}

	// A failure deletes only what a killed run left behind.
	f.put(ours[0]+".123.tmp", "half")
	_, err := f.save(7, "half", io.ErrUnexpectedEOF)
	require.ErrorIs(t, err, io.ErrUnexpectedEOF)
	f.requireFiles(others, ours...)

	ours = append(ours, f.mustSave(0, valid))
	f.requireFiles(others, ours...)

	ours = append(ours, f.mustSave(7, valid))
	f.requireFiles(others, ours[4:]...)
}

func TestSave_PrunesIncompleteBackups(t *testing.T) {
	f := newFixture(t)
	valid := f.putDaily(slices.Repeat([]string{backupOf(0, 0)}, 9)...)
	var largest []string
	for d := 1; d <= 9; d++ {
		name := func(hour time.Duration) string {
			return formatName(ourCluster, january(10+d).Add(hour*time.Hour)) + ".gz.incomplete"
		}
		f.put(name(0), "keys")
		largest = append(largest, f.put(name(1), strings.Repeat("keys", 12-d)))
		f.put(name(2), "")
	}

	failed, err := f.save(7, "some", backup.ErrIncomplete)
	require.ErrorIs(t, err, backup.ErrIncomplete)
	require.Equal(t, ".incomplete", filepath.Ext(failed))
	f.requireFiles(slices.Concat(valid, largest[3:]), largest[0], failed)

	smaller, err := f.save(7, "", backup.ErrIncomplete)
	require.ErrorIs(t, err, backup.ErrIncomplete)
	f.requireFiles(slices.Concat(valid, largest[3:]), largest[0], failed, smaller)

	// A success deletes those that are over a week old.
	f.put(formatName(ourCluster, f.now.Add(-7*day-time.Hour))+".incomplete", "")
	recent := f.put(formatName(ourCluster, f.now.Add(-7*day+time.Hour))+".incomplete", "")
	added := f.mustSave(7, backupOf(0, 0))
	f.requireFiles(valid[3:], added, recent, failed, smaller)
}

func TestSave_PrunesCorruptBackups(t *testing.T) {
	corrupt := slices.Repeat([]string{"corrupt"}, 9)

	for keep, deleted := range map[int]int{1: 2, 7: 2, 8: 1} {
		t.Run(fmt.Sprint("keep ", keep), func(t *testing.T) {
			f := newFixture(t)
			names := f.putDaily(corrupt...)
			added := f.mustSave(keep, backupOf(0, 0))
			f.requireFiles(names[deleted:], added)
		})
	}

	t.Run("the new one is corrupt too", func(t *testing.T) {
		f := newFixture(t)
		names := f.putDaily(append(corrupt[:minInvalid-2], backupOf(0, 0))...)
		added, err := f.save(1, "corrupt", nil)
		require.ErrorContains(t, err, "verify the new backup")
		require.NotErrorIs(t, err, ErrNotPruned)
		f.requireFiles(names, added)

		// The verifier may be at fault, so retries neither displace earlier backups nor accumulate.
		_, err = f.save(1, "corrupt", nil)
		require.ErrorContains(t, err, "verify the new backup")
		f.requireFiles(names, added)
	})
}

func TestSave_CountsOnlyVerifiedBackups(t *testing.T) {
	f := newFixture(t)
	notRenamed := withSum(withSum(header) + `{"type":"missing","map":"orders","reason":"no primary"}` + "\n")
	names := f.putDaily(backupOf(1, 0), backupOf(1, 0), "corrupt", notRenamed)
	added := f.mustSave(2, backupOf(1, 0))
	f.requireFiles(names[1:], added)
}

// A stale backup that was taken without a monitor must not displace a current one, even if it was not renamed.
func TestSave_DoesNotCountStaleBackups(t *testing.T) {
	fromNode := strings.Replace(header, `"maps"`, `"by_node":"app1","maps"`, 1)
	stale := withSum(withSum(withSum(fromNode) + `{"type":"map","map":"orders","revision":"9","keys":0,"may_be_old":true}` + "\n"))
	_, err := backup.Check(strings.NewReader(stale))
	require.ErrorIs(t, err, backup.ErrIncomplete)

	f := newFixture(t)
	names := f.putDaily(backupOf(0, 0), stale)
	f.requireFiles(names, f.mustSave(2, backupOf(0, 0)))
}

func TestSave_IgnoresExpiredLeases(t *testing.T) {
	f := newFixture(t)
	f.putDaily(backupOf(9, 8), backupOf(1, 0))
	f.requireFiles(nil, f.mustSave(1, backupOf(1, 0)))
}

func TestSave_DetectsLossAcrossCorruptBackup(t *testing.T) {
	f := newFixture(t)
	names := f.putDaily(backupOf(9, 0), backupOf(9, 0), "corrupt", backupOf(0, 0))
	for range 2 {
		f.requireFiles(names[1:], f.mustSave(1, backupOf(0, 0)))
	}
}

// brokenDownload is a storage in which the connection breaks while one file is read.
type brokenDownload struct {
	storage
	name string
}

func (b brokenDownload) open(ctx context.Context, name string) (io.ReadCloser, int64, error) {
	if name == b.name {
		return download{io.NopCloser(iotest.ErrReader(io.ErrUnexpectedEOF))}, 1, nil
	}
	return b.storage.open(ctx, name)
}

// The unreadable backup is the only one that shows the loss.
func TestSave_DeletesNothingIfDownloadBreaks(t *testing.T) {
	f := newFixture(t)
	names := f.putDaily(backupOf(9, 0), backupOf(0, 0))
	f.storage = brokenDownload{f.storage, names[1]}

	added, err := f.save(1, backupOf(9, 0), nil)
	require.ErrorIs(t, err, ErrNotPruned)
	f.requireFiles(names, added)
}

// faultyReads is a storage whose files open differently, unless open returns neither a reader nor an error.
type faultyReads struct {
	storage
	fault func(name string) (io.Reader, int64, error)
}

func (f faultyReads) open(ctx context.Context, name string) (io.ReadCloser, int64, error) {
	r, size, err := f.fault(name)
	if r == nil && err == nil {
		return f.storage.open(ctx, name)
	}
	return io.NopCloser(r), size, err
}

// However reads fail, and whether for all backups or only for the earlier ones, none of those is deleted as corrupt.
func TestSave_KeepsBackupsThatCannotBeRead(t *testing.T) {
	valid := backupOf(1, 0)
	for name, fault := range map[string]func() (io.Reader, int64, error){
		"denied":        func() (io.Reader, int64, error) { return nil, 0, os.ErrPermission },
		"unknown error": func() (io.Reader, int64, error) { return nil, 0, errors.New("401 Unauthorized") },
		"I/O error": func() (io.Reader, int64, error) {
			return io.MultiReader(strings.NewReader(valid[:len(valid)/2]), iotest.ErrReader(syscall.EIO)), int64(len(valid)), nil
		},
		"login page": func() (io.Reader, int64, error) { return strings.NewReader("<html>"), 6, nil },
		// Without Content-Length, only the listing shows that these are not the file.
		"login page of unknown length": func() (io.Reader, int64, error) { return strings.NewReader("<html>\n"), -1, nil },
		"cut short without an error":   func() (io.Reader, int64, error) { return strings.NewReader(valid[:len(valid)/2]), -1, nil },
	} {
		for _, affectsNew := range []bool{true, false} {
			t.Run(fmt.Sprint(name, " ", affectsNew), func(t *testing.T) {
				f := newFixture(t)
				names := f.putDaily(slices.Repeat([]string{valid}, minInvalid+2)...)
				f.storage = faultyReads{f.storage, func(name string) (io.Reader, int64, error) {
					if affectsNew || slices.Contains(names, name) {
						return fault()
					}
					return nil, 0, nil
				}}

				added, err := f.save(1, valid, nil)
				f.requireFiles(names, added)
				require.Equal(t, affectsNew || name != "denied", errors.Is(err, ErrUnreadable), err)
			})
		}
	}
}

func TestSave_PrunesCorruptBackupsOfUnknownLength(t *testing.T) {
	f := newFixture(t)
	corrupt := strings.Repeat("corrupt\n", 1000)
	names := f.putDaily(slices.Repeat([]string{corrupt}, minInvalid+1)...)
	f.storage = faultyReads{f.storage, func(name string) (io.Reader, int64, error) {
		if slices.Contains(names, name) {
			return iotest.OneByteReader(strings.NewReader(corrupt)), -1, nil
		}
		return nil, 0, nil
	}}

	f.requireFiles(names[1:], f.mustSave(1, backupOf(1, 0)))
}

// immutableFile is a storage in which one file cannot be deleted.
type immutableFile struct {
	storage
	name string
}

func (i immutableFile) remove(ctx context.Context, name string) error {
	if name == i.name {
		return os.ErrPermission
	}
	return i.storage.remove(ctx, name)
}

func TestSave_PrunesPastImmutableBackup(t *testing.T) {
	f := newFixture(t)
	names := f.putDaily(backupOf(1, 0), backupOf(1, 0))
	f.storage = immutableFile{f.storage, names[0]}

	added, err := f.save(1, backupOf(1, 0), nil)
	require.ErrorIs(t, err, ErrNotPruned)
	f.requireFiles(names[:1], added)
}

func TestFind_SelectsLatestCompleteBackup(t *testing.T) {
	f := newFixture(t)
	f.put(formatName(ourCluster, january(8))+".incomplete", "")
	f.put(formatName(ourCluster, january(9))+".1.tmp", "")
	_, err := Find(t.Context(), f.dir, f.opts)
	require.ErrorContains(t, err, "no complete backup")

	names := f.putDaily("", "", "")
	file, err := Find(t.Context(), f.dir, f.opts)
	require.NoError(t, err)
	require.Equal(t, filepath.Join(f.dir, names[2]), file.Location)
	require.Equal(t, filepath.Join(f.dir, names[1]), file.Previous)

	for _, suffix := range []string{".incomplete", ""} {
		foreign := f.put(formatName(otherCluster, january(1))+suffix, "")
		_, err = Find(t.Context(), f.dir, f.opts)
		require.ErrorContains(t, err, "\n  "+filepath.Join(f.dir, foreign)+"\n  "+file.Location)
	}
}

func TestFind_StopsAtBackupFromFuture(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		f.putDaily("")
		plausible := f.put(formatName(ourCluster, time.Now().Add(maxClockSkew)), "")
		file, err := Find(t.Context(), f.dir, f.opts)
		require.NoError(t, err)
		require.Equal(t, plausible, file.name)

		for _, ahead := range []time.Duration{maxClockSkew + time.Second, 1000 * day} {
			latest := f.put(formatName(ourCluster, time.Now().Add(ahead)), "")
			_, err = Find(t.Context(), f.dir, f.opts)
			require.ErrorContains(t, err, "dated in the future")
			require.ErrorContains(t, err, "\n  "+filepath.Join(f.dir, latest)+"\n  "+file.Location)
		}
	})
}
