package rdb

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"runtime"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/redis/collection"
)

// The tests in deploy/test/redis exchange files and payloads with real servers.

var testOptions = Options{MaxBytes: 1 << 20, Now: 1000}

func seal(value string) string {
	data := binary.LittleEndian.AppendUint16([]byte(value), writtenVersion)
	return string(binary.LittleEndian.AppendUint64(data, updateChecksum(0, data)))
}

// describe returns what a payload's value has, given its bytes without the footer.
func describe(value string, o Options) (string, Summary, error) {
	var parts []string
	summary, err := ReadPayload(seal(value), o, Visitor{
		Element: func(e Element) error {
			text := string(bytes.Join(e.Parts, []byte("=")))
			if e.Score != 0 {
				text += fmt.Sprint(":", e.Score)
			}
			parts = append(parts, text)
			return nil
		},
		Group: func(g Group) error {
			parts = append(parts, fmt.Sprint(g))
			return nil
		},
	})
	return strings.Join(parts, " "), summary, err
}

// memorySource serves a collection that has no pages.
type memorySource struct{ collection.Source }

func (memorySource) Charge(int) {}
func (memorySource) Spend(int)  {}

func newStream(text string) collection.Value {
	s := collection.Stream{Collection: collection.New(collection.TypeStream).Open(memorySource{}, collection.DefaultGeometry)}
	first := collection.StreamID{Milliseconds: 1, Sequence: 300}
	s.Add(collection.StreamEntry{ID: first, Fields: []string{"a", text}})
	s.Add(collection.StreamEntry{ID: collection.StreamID{Milliseconds: 1 << 40}, Fields: []string{"b", "2", "c", ""}})

	g := collection.Group{Stream: s, Name: "g"}
	g.SetLastID(first)
	g.SetConsumer(collection.Consumer{Name: "c", SeenAt: 5})
	g.Deliver(collection.Delivery{ID: first, Consumer: "c", Time: 4, Count: 3})
	return collection.Value{Collection: s.Collection}
}

func encodeValue(t testing.TB, v collection.Value) string {
	var payload []byte
	require.NoError(t, WritePayload(v, func(chunk []byte) { payload = append(payload, chunk...) }))
	return string(payload[:len(payload)-versionBytes-checksumBytes])
}

// samples has encodings that current servers do not write by default, and a few that they do.
var samples = map[string]string{
	"\x00\xc1\x00\x80":                   "-32768",
	"\x00\xc3\x06\x0c\x01ab\xe0\x01\x01": "abababababab",
	"\x03\x02\x01a\x031.5\x01b\xff":      "a:1.5 b:-Inf",
	"\x0a\x10\x10\x00\x00\x00\x0d\x00\x00\x00\x02\x00\x00\x01a\x03\xf8\xff":              "a 7",
	"\x0b\x0c\x02\x00\x00\x00\x02\x00\x00\x00\xff\xff\x01\x00":                           "-1 1",
	"\x10\x0c\x0c\x00\x00\x00\x02\x00\x81a\x02\x05\x01\xff":                              "a=5",
	"\x12\x02\x01\x01a\x02\x0a\x0a\x00\x00\x00\x01\x00\xdf\xff\x02\xff":                  "a -1",
	"\x18\xe8\x03\x00\x00\x00\x00\x00\x00\x03\x00\x01a\x011\x01\x01b\x012\x02\x01c\x013": "a=1 c=3",
	"\x07\x81\x45\xe2\x52\x38\xdf\x91\x2c\x03\x02\x01\x05\x01a\x00":                      "",
}

func TestReadPayload_DecodesSamples(t *testing.T) {
	for value, want := range samples {
		got, summary, err := describe(value, testOptions)
		require.NoError(t, err, "%q", value)
		require.Equal(t, want, got)
		require.Equal(t, want == "", summary.Module == "ReJSON-RL")

		for size := range len(value) {
			_, _, err := describe(value[:size], testOptions)
			require.Error(t, err, "%q", value[:size])
		}
		_, _, err = describe(value+"\x00", testOptions)
		require.ErrorContains(t, err, "bytes follow")
	}
}

func TestWritePayload_KeepsStream(t *testing.T) {
	for _, size := range []int{0, 63, 64, 125, 126, 4095, 4096, 16377, 16379, 3 * chunkBytes} {
		text := strings.Repeat("x", size)
		got, summary, err := describe(encodeValue(t, newStream(text)), testOptions)
		require.NoError(t, err)
		require.Equal(t, "a="+text+" b=2=c= {g 1-300 [{c 5 5}] [{1-300 c 4 3}]}", got)
		require.Equal(t, Summary{
			Type: collection.TypeStream, Length: 2, LastID: collection.StreamID{Milliseconds: 1 << 40}, Additions: 2,
		}, summary)
	}

	for _, size := range []int{16378, 2_097_146} {
		err := WritePayload(newStream(strings.Repeat("x", size)), func([]byte) {})
		require.ErrorContains(t, err, "entry 1-300")
	}
}

func TestReadPayload_RejectsInconsistentStream(t *testing.T) {
	intact := encodeValue(t, newStream("1"))
	owned := len(intact) - rawIDBytes

	for fault, value := range map[string]string{
		"not pending":          intact[:len(intact)-1] + "\x01",
		"has no consumer":      intact[:owned-1] + "\x00",
		"is another's":         intact[:owned-1] + "\x02" + intact[owned:] + intact[owned:],
		"wrong length":         strings.Replace(intact, "\xff\x02\x81", "\xff\x03\x81", 1),
		"precedes an entry":    strings.Replace(intact, "\xff\x02\x81\x00\x00\x01", "\xff\x02\x81\x00\x00\x00", 1),
		"length of an item":    strings.Replace(intact, "\x81a\x02", "\x81a\x03", 1),
		"number of entries in": strings.Replace(intact, "\x00\x02\x01\x00\x01", "\x00\x03\x01\x00\x01", 1),
	} {
		_, _, err := describe(value, testOptions)
		require.ErrorContains(t, err, fault)
	}
}

func TestReadPayload_SkipsWhatExceedsLimit(t *testing.T) {
	for limit, want := range map[int]string{11: "a", 12: "a abababababab b", 13: "a abababababab b"} {
		got, summary, err := describe("\x01\x03\x01a\xc3\x06\x0c\x01ab\xe0\x01\x01\x01b", Options{MaxBytes: limit})
		require.NoError(t, err)
		require.Equal(t, want, got)
		require.Equal(t, want == "a", summary.IsTooLarge)
	}
}

func TestReadPayload_AllocatesNothingForDeclaredLengths(t *testing.T) {
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)

	for _, huge := range []string{"\x80\x03\x00\x00\x00", "\x81\xff\xff\xff\xff\xff\xff\xff\xff"} {
		values := []string{"\x00\xc3\x01" + huge + "a", "\x0f\x00\x00\x00\x00\x01\x01g\x00\x00" + huge}
		for code := range byte(codeStreamNACKs + 1) {
			values = append(values, string([]byte{code})+huge+"\x01a")
		}
		for _, value := range values {
			_, _, err := describe(value, Options{MaxBytes: 1 << 30})
			require.Error(t, err, "%q", value)
		}
	}

	runtime.ReadMemStats(&after)
	require.Less(t, after.TotalAlloc-before.TotalAlloc, uint64(1<<20))
}

func sampleFile(t testing.TB) (file []byte) {
	w := NewWriter(func(chunk []byte) { file = append(file, chunk...) })
	require.NoError(t, w.Add(0, "a", 0, collection.Value{Text: "1"}))
	require.NoError(t, w.Add(3, "s", 5000, newStream("1")))
	require.NoError(t, w.Add(3, "", 0, collection.Value{}))
	w.Finish()
	return file
}

// readKeys reads a file as an import does. Once that has been opened, nothing may fail.
func readKeys(t *testing.T, file []byte) (keys []Key, err error) {
	f, err := Open(bytes.NewReader(file), int64(len(file)), testOptions, func(k Key) error {
		keys = append(keys, k)
		return nil
	})
	if err != nil || len(keys) == 0 {
		return nil, err
	}

	var scanned []Key
	require.NoError(t, f.Scan(keys[0], keys[len(keys)-1], func(k Key) error {
		scanned = append(scanned, k)
		_, err := f.Read(k, Visitor{Element: func(Element) error { return nil }})
		return err
	}))
	require.Equal(t, keys, scanned)
	return keys, nil
}

func TestFile_RejectsEveryTruncationAndFlip(t *testing.T) {
	file := sampleFile(t)
	keys, err := readKeys(t, file)
	require.NoError(t, err)
	require.Len(t, keys, 3)
	require.Equal(t, Key{Database: 3, Name: "s", ExpiresAt: 5000, Offset: 30, code: codeStreamCounters}, keys[1])

	for i := range file {
		_, err := readKeys(t, file[:i])
		require.Error(t, err, "%d bytes", i)

		flipped := slices.Clone(file)
		flipped[i] ^= 1 << (i % 8)
		_, err = readKeys(t, flipped)
		require.Error(t, err, "byte %d", i)
	}
}

func FuzzFile(f *testing.F) {
	unchecked := string(make([]byte, checksumBytes))
	file := sampleFile(f)
	f.Add(string(file[:len(file)-checksumBytes]) + unchecked)
	for value := range samples {
		f.Add("REDIS0012\xfa\x01a\x01b\xf9\x01" + value[:1] + "\x01k" + value[1:] + "\xff" + unchecked)
	}

	f.Fuzz(func(t *testing.T, file string) { _, _ = readKeys(t, []byte(file)) })
}
