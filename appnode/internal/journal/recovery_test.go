package journal

import (
	"bytes"
	"maps"
	"slices"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/testkit/memdisk"
)

// smallJournal writes several batches across two segments. It returns the files, the records' epochs, and the end
// offsets of the records and batches in the last segment.
func smallJournal(t *testing.T) (files map[string][]byte, want []protocol.Epoch, ends, batches []int64) {
	fs := memdisk.New()
	j, _ := reopen(t, fs)
	write(t, j, 1, 3, 4, 1)
	write(t, j, 2, 2, 1, 4)
	require.Len(t, j.segments, 2)
	s := j.segments[1]
	<-j.preparer.next.done
	require.NoError(t, j.Close())
	files = readFiles(t, fs)
	b := files[segmentName(1, 1)]
	for at := int64(segmentHeaderSize); ; {
		hdr, ok := parseBatchHeader(b[at:], s.seed, at)
		if !ok {
			break
		}
		at += BatchHeaderSize
		require.NoError(t, EachRecord(b[at:at+int64(hdr.length)], func(r Record, raw []byte) error {
			at += int64(len(raw))
			ends = append(ends, at)
			return nil
		}))
		batches = append(batches, at)
	}
	require.Len(t, ends, int(s.last-s.first+1))
	return files, []protocol.Epoch{1, 1, 1, 1, 1, 1, 1, 1, 2, 2, 2, 2, 2, 2, 2}, ends, batches
}

func cloneFiles(files map[string][]byte) map[string][]byte {
	c := map[string][]byte{}
	for name, b := range files {
		c[name] = bytes.Clone(b)
	}
	return c
}

func TestRecovery_StopsAtLastCompleteRecord(t *testing.T) {
	files, want, ends, batches := smallJournal(t)
	last, prepared := segmentName(1, 1), segmentName(1, 2)
	before := len(want) - len(ends)
	for k := range len(files[last]) {
		if isZero(files[last][k:]) && k%32 != 0 {
			continue // Only zeros remain.
		}
		complete := before
		for _, end := range ends {
			if end <= int64(k) {
				complete++
			}
		}
		zeroed, truncated := cloneFiles(files), cloneFiles(files)
		clear(zeroed[last][k:])
		truncated[last] = truncated[last][:k]
		if k%2 == 0 {
			delete(truncated, prepared)
		}
		for mode, corrupt := range map[string]map[string][]byte{"zeroed": zeroed, "shorter": truncated} {
			fs := diskWithFiles(t, corrupt)
			j, result, err := Open(options(fs))
			require.NoError(t, err)
			// A checksum may end in zeros, in which case the truncation is invisible.
			if header := corrupt[last][:min(segmentHeaderSize, len(corrupt[last]))]; !bytes.Equal(header, files[last][:segmentHeaderSize]) {
				require.NotEmpty(t, result.CorruptReason, "%s at %d", mode, k)
				require.Equal(t, corrupt, readFiles(t, fs), "the files must be unmodified")
				continue
			}
			require.Empty(t, result.CorruptReason, "%s at %d", mode, k)
			require.Equal(t, want[:complete], readEpochs(t, j, 1000), "%s at %d", mode, k)
			torn := !isZero(corrupt[last][tornStart(batches, k):])
			require.Equal(t, torn, result.Torn.Bytes > 0 && result.Torn.File != "", "%s at %d", mode, k)
			if k%3 != 0 {
				require.NoError(t, j.Close())
				continue
			}
			write(t, j, 3, 2, 1)
			require.NoError(t, j.Close())
			j, result = reopen(t, fs)
			require.Zero(t, result.Torn)
			require.Equal(t, append(want[:complete:complete], 3, 3, 3), readEpochs(t, j, 1000), "%s at %d", mode, k)
			require.NoError(t, j.Close())
		}
	}
}

// tornStart returns the offset of the batch that is torn by truncating at k.
func tornStart(batches []int64, k int) int64 {
	start := int64(segmentHeaderSize)
	for _, end := range batches {
		if end <= int64(k) {
			start = end
		}
	}
	return start
}

// A flipped bit must be harmless, truncate the last batch, or be reported as corruption.
func TestRecovery_NeverLosesSyncedBatchSilently(t *testing.T) {
	files, want, _, _ := smallJournal(t)
	synced := len(want) - 4 // The last batch may not have been synced.
	outcomes := map[string]int{}
	for _, name := range slices.Sorted(maps.Keys(files)) {
		for i := range files[name] {
			if isZero(files[name][i:]) && i%16 != 0 {
				continue // Unwritten bytes are all equivalent.
			}
			files[name][i] ^= 1 << (i % 8)
			outcomes[openCorrupt(t, files, want, synced)]++
			files[name][i] ^= 1 << (i % 8)
		}
	}
	require.Greater(t, outcomes["corrupt"], 500)
	require.Greater(t, outcomes["cut"], 150)
	require.Greater(t, outcomes["same"], 50)
}

func openCorrupt(t *testing.T, files map[string][]byte, want []protocol.Epoch, synced int) string {
	fs := diskWithFiles(t, files)
	j, result, err := Open(options(fs))
	require.NoError(t, err)
	if result.CorruptReason != "" {
		require.Equal(t, files, readFiles(t, fs), "the files must be unmodified")
		return "corrupt"
	}
	defer func() { require.NoError(t, j.Close()) }()
	got := readEpochs(t, j, 1000)
	require.GreaterOrEqual(t, len(got), synced)
	require.Equal(t, want[:len(got)], got)
	if len(got) == len(want) {
		return "same"
	}
	require.NotZero(t, result.Torn)
	return "cut"
}

func TestRecovery_ReportsMissingRecordsAsCorruption(t *testing.T) {
	files, _, _, _ := smallJournal(t)
	first, last := segmentName(1, 0), segmentName(1, 1)
	for name, corruption := range map[string]func(c map[string][]byte){
		"no first segment":          func(c map[string][]byte) { delete(c, first) },
		"first records gone":        func(c map[string][]byte) { clear(c[first][segmentHeaderSize:]) },
		"first header gone":         func(c map[string][]byte) { clear(c[first][:segmentHeaderSize]) },
		"segments exchanged":        func(c map[string][]byte) { c[first], c[last] = c[last], c[first] },
		"other generation":          func(c map[string][]byte) { c[segmentName(2, 0)] = c[first]; delete(c, first); delete(c, last) },
		"corrupt truncation intent": func(c map[string][]byte) { c["cut"] = make([]byte, intentSize) },
		"truncated snapshot":        func(c map[string][]byte) { c["snapshot"] = encodeSnapshotHeader(1) },
	} {
		if name == "other generation" {
			files = cloneFiles(files)
			delete(files, segmentName(1, 2))
		}
		c := cloneFiles(files)
		corruption(c)
		_, result, err := Open(options(diskWithFiles(t, c)))
		require.NoError(t, err, name)
		require.NotEmpty(t, result.CorruptReason, name)
	}
}

func TestRecovery_IgnoresBatchHeadersInPayload(t *testing.T) {
	fs := memdisk.New()
	j, _ := reopen(t, fs)
	write(t, j, 1, 1)
	s := j.active()
	// The payload contains batch headers for the next seqs. Each is valid except for the secret salt, or valid only at
	// another offset in the segment.
	var payload []byte
	for seq := protocol.Seq(2); seq < 10; seq++ {
		b := make([]byte, BatchHeaderSize)
		for _, seed := range []uint32{0, segmentHeader{}.seed(), s.seed + 1} {
			offset := s.end + BatchHeaderSize + RecordHeaderSize + int64(len(payload))
			batchHeader{first: seq, length: 50, count: 1}.encode(b, seed, offset)
			payload = append(payload, b...)
		}
		batchHeader{first: seq, length: 50, count: 1}.encode(b, s.seed, 7)
		payload = append(payload, b...)
	}
	at := s.end
	require.NoError(t, j.Write(AppendRecord(make([]byte, BatchHeaderSize), &Record{Epoch: 1, Seq: 2, Kind: Txn, Payload: payload}), nil))
	require.NoError(t, j.Close())
	files := readFiles(t, fs)
	files[segmentName(1, 0)][at+BatchHeaderSize+4]++ // Corrupt the record, but not its payload.
	j, result := reopen(t, diskWithFiles(t, files))
	require.NotZero(t, result.Torn)
	require.EqualValues(t, 1, j.Last().Seq)
}

func TestRecovery_ReportsTornCommittedBatchAsCorruption(t *testing.T) {
	fs := memdisk.New()
	j, _ := reopen(t, fs)
	write(t, j, 1, 1)
	at := j.active().end + BatchHeaderSize
	// A standby that is catching up receives records whose commit seq lies within their own batch.
	b := make([]byte, BatchHeaderSize)
	for seq := protocol.Seq(2); seq <= 5; seq++ {
		r := recordAt(protocol.Position{Epoch: 1, Seq: seq})
		b = AppendRecord(b, &r)
	}
	require.NoError(t, j.Write(b, nil))
	require.NoError(t, j.Close())
	files := readFiles(t, fs)
	files[segmentName(1, 0)][at+RecordHeaderSize] ^= 1
	_, result, err := Open(options(diskWithFiles(t, files)))
	require.NoError(t, err)
	require.Contains(t, result.CorruptReason, "shows that 4 was committed")
}

// A snapshot contains only committed records, so a journal that ends before its snapshot has lost committed records,
// even if its tail looks like a torn write.
func TestRecovery_ReportsEndBeforeSnapshotAsCorruption(t *testing.T) {
	fs := memdisk.New()
	j, _ := reopen(t, fs)
	write(t, j, 1, 5)
	end := j.active().end
	write(t, j, 1, 5)
	require.NoError(t, j.WriteSnapshot(meta(j.Last()), writeState(j.Last())))
	<-j.preparer.next.done
	require.NoError(t, j.Close())
	files := readFiles(t, fs)
	clear(files[segmentName(1, 0)][end:])
	_, result, err := Open(options(diskWithFiles(t, files)))
	require.NoError(t, err)
	require.Contains(t, result.CorruptReason, "ends at record 5, but the snapshot shows that 10 was committed")
}

func TestRecovery_KeepsCompleteRecordsOfTornBatch(t *testing.T) {
	fs := memdisk.New()
	j, _ := reopen(t, fs)
	write(t, j, 1, 1, 5)
	end := j.active().end
	require.NoError(t, j.Close())
	files := readFiles(t, fs)
	files[segmentName(1, 0)][end-1] ^= 1
	fs = diskWithFiles(t, files)
	j, result := reopen(t, fs)
	require.Len(t, readEpochs(t, j, 1000), 5)
	b, err := disk.ReadFile(fs, "test", result.Torn.File)
	require.NoError(t, err)
	require.Equal(t, files[segmentName(1, 0)][end-int64(len(b)):end], b, "the whole batch must be quarantined")
	require.EqualValues(t, len(b), result.Torn.Bytes)
}

func FuzzParseSegment(f *testing.F) {
	fs := memdisk.New()
	j, _, err := Open(options(fs))
	if err != nil {
		f.Fatal(err)
	}
	write(f, j, 1, 2, 1)
	write(f, j, 2, 1)
	if err := j.Close(); err != nil {
		f.Fatal(err)
	}
	b := readFiles(f, fs)[segmentName(1, 0)]
	f.Add(b, uint16(0), byte(0))
	f.Add(b, uint16(100), byte(1))
	f.Add(b[:200], uint16(70), byte(0x80))
	f.Fuzz(func(t *testing.T, b []byte, at uint16, flip byte) {
		b = bytes.Clone(b)
		if int(at) < len(b) {
			b[at] ^= flip
		}
		h, err := parseSegmentHeader("fuzzed", b)
		if err != nil {
			return
		}
		hist := history{}
		content := parseSegment(b, h.seed(), &hist)
		require.LessOrEqual(t, content.end, int64(len(b)))
		var count protocol.Seq
		for _, f := range content.batches {
			count += protocol.Seq(f.header.count)
		}
		count += protocol.Seq(content.validPrefix.count)
		if first := content.first(); first > 0 {
			require.Equal(t, first+count-1, hist.last.Seq)
		}
	})
}

func FuzzParseTruncateIntent(f *testing.F) {
	f.Add(truncateIntent{generation: 1, index: 2, offset: 300, headerOffset: 64}.encode())
	f.Add(truncateIntent{}.encode())
	f.Fuzz(func(t *testing.T, b []byte) {
		if intent, err := parseTruncateIntent("fuzzed", b); err == nil {
			decoded, err := parseTruncateIntent("fuzzed", intent.encode())
			require.NoError(t, err)
			require.Equal(t, intent, decoded)
		}
	})
}

// A record in a newer format could be mistaken for a torn write in the last batch, and for corruption in an earlier
// one.
func TestRecovery_LeavesNewerRecordFormatUntouched(t *testing.T) {
	fs := memdisk.New()
	j, _ := reopen(t, fs)
	write(t, j, 1, 1, 1)
	require.NoError(t, j.Close())
	for _, seq := range []protocol.Seq{1, 2} {
		for field, value := range map[int]byte{offVersion: recordVersion + 1, offKind: byte(lastKind + 1), offZero: 1} {
			files, record := readFiles(t, fs), encodeBatch(seq, 1)[BatchHeaderSize:]
			segment := files[segmentName(1, 0)]
			b := segment[bytes.Index(segment, record):][:len(record)]
			b[field] = value
			putChecksum(b[offLength:], b)
			newerDisk := diskWithFiles(t, files)
			_, _, err := Open(options(newerDisk))
			require.ErrorContains(t, err, "install the version that wrote it")
			require.Equal(t, files, readFiles(t, newerDisk))
		}
	}
}

func TestOpen_WaitsForScanSlot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := options(memdisk.New())
		o.ScanSlots = make(chan struct{}, 1)
		o.ScanSlots <- struct{}{}

		done := make(chan error, 1)
		go func() {
			j, _, err := Open(o)
			if err == nil {
				err = j.Close()
			}
			done <- err
		}()
		synctest.Wait()
		require.Empty(t, done)

		<-o.ScanSlots
		require.NoError(t, <-done)
		require.Empty(t, o.ScanSlots)
	})
}
