package archive

import (
	"bytes"
	"compress/gzip"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"testing/iotest"
	"testing/synctest"
	"time"

	"filippo.io/age"
	"github.com/minio/minio-go/v7"
	"github.com/stretchr/testify/require"
	"golang.org/x/text/encoding"
	"golang.org/x/text/encoding/charmap"
	"golang.org/x/text/encoding/unicode"

	"understudy.example/client/operations/backup"
	"understudy.example/pkg/kv"
)

func newKey(t *testing.T) *age.X25519Identity {
	key, err := age.GenerateX25519Identity() //nolint:staticcheck // most users have such a key
	require.NoError(t, err)
	return key
}

func keysOf(t *testing.T, lines ...fmt.Stringer) Keys {
	text := "# created: today\n"
	for _, line := range lines {
		text += line.String() + "\r\n\n"
	}
	keys, err := ReadKeys(tempFile(t, text))
	require.NoError(t, err)
	return keys
}

// encode returns text compressed, and encrypted if there are keys.
func encode(t *testing.T, keys Keys, text string) string {
	var out strings.Builder
	require.NoError(t, keys.Encode(&out, compressedSuffix, func(w io.Writer) error {
		_, err := io.WriteString(w, text)
		return err
	}))
	return out.String()
}

func decode(keys Keys, stored io.Reader) (string, error) {
	plain, err := keys.Decode(stored)
	if err != nil {
		return "", err
	}
	text, err := io.ReadAll(plain)
	return string(text), err
}

// randomText returns text that compresses no better than the values of a backup can.
func randomText(size int) string {
	data := make([]byte, size)
	_, _ = rand.NewChaCha8([32]byte{}).Read(data)
	return base64.StdEncoding.EncodeToString(data)[:size]
}

func TestReadKeys_RejectsFileWithoutQuotingIt(t *testing.T) {
	key := newKey(t).String()
	for want, path := range map[string]string{
		"contains no key":        tempFile(t, "# public key: age1\n"),
		"line 2 of":              tempFile(t, key+"\n"+key[:len(key)-1]),
		"is not a key":           tempFile(t, "key="+key),
		"name is a private key":  key,
		"save the file as UTF-8": tempFile(t, strings.Join(strings.Split(key, ""), "\x00")),
		"no such file":           filepath.Join(t.TempDir(), "missing"),
	} {
		_, err := ReadKeys(path)
		require.ErrorContains(t, err, want)
		require.NotContains(t, err.Error(), key[20:40])
	}
}

func TestReadKeys_AcceptsFileFromWindows(t *testing.T) {
	key := newKey(t)
	for _, saveAs := range []encoding.Encoding{unicode.UTF8BOM, unicode.UTF16(unicode.LittleEndian, unicode.UseBOM), charmap.Windows1252} {
		file, err := saveAs.NewEncoder().String("# Schlüssel\r\n" + key.String() + "\r\n")
		require.NoError(t, err)
		keys, err := ReadKeys(tempFile(t, file))
		require.NoError(t, err, saveAs)
		require.Equal(t, keysOf(t, key), keys)
	}
}

func TestKeys_EncryptWithFirstAndDecryptWithAny(t *testing.T) {
	old := newKey(t)
	current, err := age.GenerateHybridIdentity()
	require.NoError(t, err)
	both := keysOf(t, current, old)

	for _, keys := range []Keys{{}, keysOf(t, old), keysOf(t, old.Recipient()), keysOf(t, current.Recipient()), both} {
		for _, size := range []int{0, decodeChunkBytes - 1, decodeChunkBytes, decodeChunkBytes + 1} {
			text, err := decode(both, strings.NewReader(encode(t, keys, randomText(size))))
			require.NoError(t, err)
			require.Zero(t, strings.Compare(randomText(size), text))
		}
	}

	_, err = decode(keysOf(t, old), strings.NewReader(encode(t, both, "text")))
	require.ErrorIs(t, err, errWrongKey)
	for _, keys := range []Keys{{}, keysOf(t, old.Recipient())} {
		_, err = decode(keys, strings.NewReader(encode(t, both, "text")))
		require.ErrorIs(t, err, errNoKey)
	}
}

func TestKeys_CheckSave(t *testing.T) {
	key := newKey(t)
	require.NoError(t, keysOf(t, key).CheckSave("shop.age", 1))
	require.NoError(t, keysOf(t, key.Recipient()).CheckSave("s3://backups", 0))
	require.ErrorContains(t, keysOf(t, key.Recipient()).CheckSave("s3://backups", 1), "--keep 0")
	require.ErrorContains(t, Keys{}.CheckSave("shop.age", 0), "no key is set")
}

func TestEncode_FinishesOnlyUsableBackup(t *testing.T) {
	keys := keysOf(t, newKey(t))
	for _, result := range []error{backup.ErrIncomplete, io.ErrUnexpectedEOF} {
		var out bytes.Buffer
		require.ErrorIs(t, keys.Encode(&out, "-", func(w io.Writer) error {
			_, err := io.WriteString(w, "text")
			return errors.Join(err, result)
		}), result)

		_, err := decode(keys, &out)
		require.Equal(t, errors.Is(result, backup.ErrIncomplete), err == nil, err)
	}
}

// A backup that could not be stored must not pass for an incomplete one, which is kept.
func TestEncode_ReportsFailureOfLastWrite(t *testing.T) {
	r, w := io.Pipe()
	require.NoError(t, r.CloseWithError(syscall.ENOSPC))

	err := Keys{}.Encode(w, compressedSuffix, func(io.Writer) error { return backup.ErrIncomplete })
	require.ErrorIs(t, err, syscall.ENOSPC)
	require.NotErrorIs(t, err, backup.ErrIncomplete)
}

func TestCheck_ExplainsEveryTruncationAndChangedByte(t *testing.T) {
	for _, keys := range []Keys{{}, keysOf(t, newKey(t))} {
		stored := encode(t, keys, backupOf(3, 0))
		check := func(text string) error {
			return File{archive: &Archive{opts: Options{Keys: keys}}}.read(strings.NewReader(text), func(plain io.Reader) error {
				_, err := backup.Check(plain)
				return err
			})
		}
		require.NoError(t, check(stored))
		require.ErrorContains(t, check(stored+"more"), "the backup ")

		for i := range len(stored) {
			require.ErrorContains(t, check(stored[:i]), "truncated", i)

			changed := []byte(stored)
			changed[i] ^= 0x55
			if err := check(string(changed)); err != nil || keys.isSet() {
				require.Regexp(t, "corrupt|truncated", err, i)
				continue
			}
			text, err := decode(keys, bytes.NewReader(changed)) // Some bits of gzip, such as the time, mean nothing.
			require.NoError(t, err)
			require.Equal(t, backupOf(3, 0), text)
		}
	}
}

func TestDecode_DoesNotBlameContentsForFailedRead(t *testing.T) {
	for _, keys := range []Keys{{}, keysOf(t, newKey(t))} {
		stored := encode(t, keys, randomText(2*decodeChunkBytes))
		for _, length := range []int{0, 1, 30, decodeChunkBytes, len(stored) - 1} {
			_, err := decode(keys, io.MultiReader(strings.NewReader(stored[:length]), iotest.ErrReader(syscall.EIO)))
			require.ErrorIs(t, err, syscall.EIO, length)
		}
	}
}

// endless repeats a text, and counts the repetitions.
type endless struct {
	text  string
	count int
	rest  strings.Reader
}

func (e *endless) Read(b []byte) (int, error) {
	if e.rest.Len() == 0 {
		e.rest.Reset(e.text)
		e.count++
	}
	return e.rest.Read(b)
}

func TestCheck_StopsAtLineThatNeverEnds(t *testing.T) {
	var member strings.Builder
	w := gzip.NewWriter(&member)
	_, err := w.Write(make([]byte, 1<<20))
	require.NoError(t, errors.Join(err, w.Close()))

	megabytes := &endless{text: member.String()}
	stored := io.MultiReader(strings.NewReader(encode(t, Keys{}, withSum(header))), megabytes)
	err = File{archive: new(Archive)}.read(stored, func(plain io.Reader) error {
		_, err := backup.Check(plain)
		return err
	})
	require.ErrorContains(t, err, "line exceeds")
	require.Less(t, megabytes.count, 16)
}

// A replica discards a backup's read view if no page is requested for 10 s.
func TestEncode_AcceptsPagesDuringSlowPart(t *testing.T) {
	text := randomText(3 * partBytes)
	for name, keys := range map[string]Keys{"compressed": {}, "encrypted": keysOf(t, newKey(t))} {
		for _, pageBytes := range []int{kv.PageBytes, 1 << 20} {
			t.Run(fmt.Sprint(name, " ", pageBytes), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					store := new(slowStore)
					s3, err := minio.NewCore("store", &minio.Options{Transport: store, Region: "eu-test-1"})
					require.NoError(t, err)

					writePages := func(w io.Writer) error {
						for page := range slices.Chunk([]byte(text), pageBytes) {
							start := time.Now()
							_, err := w.Write(page)
							require.NoError(t, err)
							require.Less(t, time.Since(start), 9*time.Second)
						}
						return nil
					}
					require.NoError(t, (&bucket{s3: s3, name: "backups"}).create(t.Context(), "name", func(w io.Writer) error {
						return keys.Encode(w, compressedSuffix, writePages)
					}))

					received, err := decode(keys, &store.received)
					require.NoError(t, err)
					require.Zero(t, strings.Compare(text, received))
				})
			})
		}
	}
}

func encryptedName(t time.Time) string {
	return formatName(ourCluster, t) + compressedSuffix + encryptedSuffix
}

func newFixtureWithKey(t *testing.T) *fixture {
	f := newFixture(t)
	f.opts.Keys = keysOf(t, newKey(t))
	return f
}

func TestSave_DeletesPlainBackupsOnceEnoughAreEncrypted(t *testing.T) {
	f := newFixtureWithKey(t)
	valid := backupOf(1, 0)
	plain := append(f.putDaily(valid, valid, valid, valid), f.put(formatName(ourCluster, january(9))+".gz", encode(t, Keys{}, valid)))

	encrypted := []string{f.mustSave(3, valid), f.mustSave(3, valid)}
	f.requireFiles(plain, encrypted...)
	f.requireFiles(encrypted, f.mustSave(3, valid))
}

func TestSave_RetainsLossBeforeFirstEncryptedBackup(t *testing.T) {
	f := newFixtureWithKey(t)
	plain := f.putDaily(backupOf(9, 0), backupOf(9, 0))
	emptied := f.mustSave(1, backupOf(0, 0))

	// This one poses as the last before the loss.
	plain = append(plain, f.put(formatName(ourCluster, january(3)), backupOf(5, 0)))
	for range 2 {
		f.requireFiles(plain, emptied, f.mustSave(1, backupOf(9, 0)))
	}
}

// Another machine lacks the key, and a queue is emptied between its backups and ours.
func TestSave_BoundsEncryptedBackupsThatPlainOnesRetain(t *testing.T) {
	f := newFixtureWithKey(t)
	for range maxLosses + 5 {
		f.now = f.now.Add(time.Hour)
		f.put(formatName(ourCluster, f.now), backupOf(9, 0))
		f.mustSave(2, backupOf(0, 0))
	}

	entries, err := f.list(t.Context())
	require.NoError(t, err)
	encrypted, _ := splitEncrypted(entries)
	require.Len(t, encrypted, maxLosses+2)
}

func TestSave_ComparesOnlyIncompleteBackupsOfSameKind(t *testing.T) {
	for _, f := range []*fixture{newFixture(t), newFixtureWithKey(t)} {
		f.put(formatName(ourCluster, f.now)+incompleteSuffix, backupOf(100, 0))
		f.put(encryptedName(f.now)+incompleteSuffix, encode(t, f.opts.Keys, "")+randomText(2*kv.PageBytes))

		largest, err := f.save(7, backupOf(900, 0), backup.ErrIncomplete)
		require.ErrorIs(t, err, backup.ErrIncomplete)
		_, err = f.save(7, backupOf(0, 0), backup.ErrIncomplete)
		require.ErrorIs(t, err, backup.ErrIncomplete)
		require.FileExists(t, filepath.Join(f.dir, largest))
	}
}

func TestSave_IsNotSwayedByAddedFiles(t *testing.T) {
	f := newFixtureWithKey(t)
	good := []string{
		f.put(encryptedName(january(1)), encode(t, f.opts.Keys, backupOf(9, 0))), // the last before a loss
		f.put(encryptedName(january(3)), encode(t, f.opts.Keys, backupOf(0, 0))),
		f.put(encryptedName(january(4)), encode(t, f.opts.Keys, backupOf(0, 0))),
		f.put(encryptedName(january(5))+incompleteSuffix, encode(t, f.opts.Keys, "")),
	}
	f.put(formatName(ourCluster, january(2)), backupOf(9, 0))
	for i := range 3 * maxLosses {
		at := january(10 + i)
		f.put(formatName(ourCluster, at), backupOf(i%2*99, 0))
		f.put(encryptedName(at.Add(time.Hour)), backupOf(0, 0))
		f.put(formatName(ourCluster, at)+incompleteSuffix, randomText(1000))
		f.put(encryptedName(at)+incompleteSuffix, randomText(1000))
	}

	_, err := f.save(2, "", backup.ErrIncomplete)
	require.ErrorIs(t, err, backup.ErrIncomplete)
	require.FileExists(t, filepath.Join(f.dir, good[3]))

	f.mustSave(2, backupOf(0, 0))
	for _, name := range good[:3] {
		require.FileExists(t, filepath.Join(f.dir, name))
	}
}

func TestSave_KeepsBackupsThatItCannotDecrypt(t *testing.T) {
	for name, newFixture := range map[string]func(*testing.T) *fixture{"no key": newFixture, "a key": newFixtureWithKey} {
		t.Run(name, func(t *testing.T) {
			f := newFixture(t)
			if !f.opts.Keys.isSet() {
				f.opts.Keys = Unencrypted()
			}
			valid := backupOf(1, 0)
			foreign, ours := encode(t, keysOf(t, newKey(t)), valid), encode(t, f.opts.Keys, valid)

			var kept []string
			for i := range minInvalid + 1 {
				at := january(1 + i)
				kept = append(kept, f.put(encryptedName(at), foreign), f.put(encryptedName(at)+incompleteSuffix, foreign),
					f.put(encryptedName(at.Add(time.Hour)), ours[:len(ours)-1]))
			}

			f.mustSave(1, valid)
			f.requireFiles(kept, f.mustSave(1, valid))
		})
	}
}

func TestFind_WithKeySelectsOnlyEncryptedBackups(t *testing.T) {
	f := newFixtureWithKey(t)
	var notices []string
	f.opts.Notify = func(notice string) { notices = append(notices, notice) }
	valid := backupOf(1, 0)

	older := f.putDaily(valid)[0]
	_, err := Find(t.Context(), f.dir, f.opts)
	require.ErrorContains(t, err, "found no encrypted backup")
	require.ErrorContains(t, err, older)

	good := f.put(encryptedName(january(2)), encode(t, f.opts.Keys, valid))
	added := []string{f.put(formatName(otherCluster, january(3)), valid), f.put(formatName(ourCluster, time.Now().Add(day)), valid)}
	file, err := Find(t.Context(), f.dir, f.opts)
	require.NoError(t, err)
	require.Equal(t, good, file.name)
	require.Len(t, notices, 3)
	require.Contains(t, notices[0], added[0])
	require.Contains(t, notices[1], added[1])

	// A name does not make a file encrypted.
	f.put(encryptedName(january(4)), valid)
	file, err = Find(t.Context(), f.dir, f.opts)
	require.NoError(t, err)
	require.Equal(t, filepath.Join(f.dir, good), file.Previous)
	_, err = file.Check(t.Context())
	require.ErrorIs(t, err, errNotEncrypted)
	file, err = Find(t.Context(), file.Location, f.opts)
	require.NoError(t, err)
	_, err = file.Open(t.Context())
	require.ErrorIs(t, err, errNotEncrypted)

	// The operator can still name a plain one.
	file, err = Find(t.Context(), filepath.Join(f.dir, older), f.opts)
	require.NoError(t, err)
	require.True(t, file.IsIntact(t.Context()))
}
