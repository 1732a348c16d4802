package journal_test

import (
	"bytes"
	"encoding/binary"
	"errors"
	"hash/crc32"
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/appnode/internal/journal"
	"understudy.example/pkg/protocol"
)

func sampleRecord() *journal.Record {
	return &journal.Record{
		Map: 3, Epoch: 7, Seq: 1042, Commit: 1040, Kind: journal.Txn,
		Payload: []byte("surname=Lovelace"),
	}
}

func TestParseRecord_RoundTrips(t *testing.T) {
	for name, r := range map[string]*journal.Record{
		"txn":         sampleRecord(),
		"epoch-start": {Epoch: 1, Seq: 1, Kind: journal.EpochStart, Payload: []byte{}},
		"profile":     {Epoch: 2, Seq: 9, Kind: journal.Profile, Payload: []byte("{}")},
		"largest": {
			Map: 1<<64 - 1, Epoch: 1<<64 - 1, Seq: 1<<64 - 1, Commit: 1<<64 - 2, Kind: journal.Txn,
			Payload: make([]byte, journal.MaxPayload),
		},
	} {
		t.Run(name, func(t *testing.T) {
			b := journal.AppendRecord([]byte("before"), r)
			require.True(t, bytes.HasPrefix(b, []byte("before")))
			b = b[len("before"):]
			require.Len(t, b, journal.RecordHeaderSize+len(r.Payload))
			got, n, err := journal.ParseRecord(append(b, "after"...))
			require.NoError(t, err)
			require.Equal(t, len(b), n)
			require.Equal(t, *r, got)
			size, err := journal.PeekRecord(b)
			require.NoError(t, err)
			require.Equal(t, n, size)
		})
	}
}

func TestParseRecord_ReportsShortInput(t *testing.T) {
	b := journal.AppendRecord(nil, sampleRecord())
	for n := range b {
		_, _, err := journal.ParseRecord(b[:n])
		require.ErrorIs(t, err, journal.ErrShortRecord, "%d bytes", n)
	}
}

func TestParseRecord_DetectsEveryFlippedBit(t *testing.T) {
	b := journal.AppendRecord(nil, sampleRecord())
	for i := range len(b) * 8 {
		b[i/8] ^= 1 << (i % 8)
		_, _, err := journal.ParseRecord(b)
		require.Error(t, err, "bit %d", i)
		b[i/8] ^= 1 << (i % 8)
	}
}

// tamperedRecord encodes a valid record, applies change and recomputes the checksum.
func tamperedRecord(change func(b []byte)) []byte {
	b := journal.AppendRecord(nil, sampleRecord())
	change(b)
	binary.LittleEndian.PutUint32(b, crc32.Checksum(b[4:], crc32.MakeTable(crc32.Castagnoli)))
	return b
}

func TestParseRecord_RejectsInvalidFields(t *testing.T) {
	for wantErr, b := range map[string][]byte{
		"with format 1,":      tamperedRecord(func(b []byte) { b[8] = 1 }),
		"kind 0":              tamperedRecord(func(b []byte) { b[9] = 0 }),
		"kind 8":              tamperedRecord(func(b []byte) { b[9] = 8 }),
		"with format 3,":      tamperedRecord(func(b []byte) { b[11] = 1 }), // must be zero
		"start at 1":          tamperedRecord(func(b []byte) { binary.LittleEndian.PutUint64(b[20:], 0) }),
		"must be below":       tamperedRecord(func(b []byte) { binary.LittleEndian.PutUint64(b[36:], 1042) }),
		"payload length 9437": tamperedRecord(func(b []byte) { binary.LittleEndian.PutUint32(b[4:], journal.MaxPayload+1) }),
	} {
		_, _, err := journal.ParseRecord(b)
		require.ErrorIs(t, err, journal.ErrCorrupt, wantErr)
		require.ErrorContains(t, err, wantErr)
	}
}

func TestAppendRecord_PanicsOnInvalidRecord(t *testing.T) {
	for _, change := range []func(*journal.Record){
		func(r *journal.Record) { r.Kind = 0 },
		func(r *journal.Record) { r.Epoch = 0 },
		func(r *journal.Record) { r.Seq = 0 },
		func(r *journal.Record) { r.Commit = r.Seq },
		func(r *journal.Record) { r.Payload = make([]byte, journal.MaxPayload+1) },
	} {
		r := sampleRecord()
		change(r)
		require.Panics(t, func() { journal.AppendRecord(nil, r) })
	}
}

func TestEachRecord_VisitsInOrderAndStopsOnError(t *testing.T) {
	var b []byte
	for seq := protocol.Seq(1); seq <= 5; seq++ {
		b = journal.AppendRecord(b, &journal.Record{Epoch: 1, Seq: seq, Kind: journal.Txn, Payload: make([]byte, seq)})
	}
	var seqs []protocol.Seq
	var raw []byte
	require.NoError(t, journal.EachRecord(b, func(r journal.Record, bytes []byte) error {
		seqs = append(seqs, r.Seq)
		raw = append(raw, bytes...)
		return nil
	}))
	require.Equal(t, []protocol.Seq{1, 2, 3, 4, 5}, seqs)
	require.Equal(t, b, raw)

	errStop := errors.New("enough")
	require.ErrorIs(t, journal.EachRecord(b, func(journal.Record, []byte) error { return errStop }), errStop)

	calls := 0
	count := func(journal.Record, []byte) error { calls++; return nil }
	require.ErrorIs(t, journal.EachRecord(b[:len(b)-1], count), journal.ErrShortRecord)
	require.Equal(t, 4, calls)
	b[len(b)-1] ^= 1
	require.ErrorIs(t, journal.EachRecord(b, count), journal.ErrCorrupt)
}

func TestKind_String(t *testing.T) {
	require.Equal(t, "epoch-start profile txn kind(9)", strings.Join([]string{
		journal.EpochStart.String(), journal.Profile.String(), journal.Txn.String(), journal.Kind(9).String(),
	}, " "))
}

func TestRecord_EncodesAndParsesWithoutAllocating(t *testing.T) {
	r, dst := sampleRecord(), make([]byte, 0, 4096)
	require.Zero(t, testing.AllocsPerRun(100, func() { dst = journal.AppendRecord(dst[:0], r) }))
	require.Zero(t, testing.AllocsPerRun(100, func() {
		if _, _, err := journal.ParseRecord(dst); err != nil {
			t.Fatal(err)
		}
	}))
}

func FuzzParseRecord(f *testing.F) {
	f.Add(journal.AppendRecord(nil, sampleRecord()))
	f.Add(journal.AppendRecord(journal.AppendRecord(nil, sampleRecord()), sampleRecord()))
	f.Add([]byte{})
	rng := rand.New(rand.NewPCG(1, 2))
	noise := make([]byte, 64)
	for i := range noise {
		noise[i] = byte(rng.Uint32())
	}
	f.Add(noise)
	f.Fuzz(func(t *testing.T, b []byte) {
		r, n, err := journal.ParseRecord(b)
		if err != nil {
			require.True(t, errors.Is(err, journal.ErrShortRecord) || errors.Is(err, journal.ErrCorrupt), "%v", err)
			return
		}
		require.Equal(t, b[:n], journal.AppendRecord(nil, &r), "a parsed record must encode to the same bytes")
	})
}
