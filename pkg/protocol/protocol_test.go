package protocol

import (
	"encoding/json"
	"math"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestPosition_RoundTrips(t *testing.T) {
	p := Position{Epoch: 3, Seq: 1042}
	require.Equal(t, "3.1042", p.String())
	b, err := json.Marshal(map[string]Position{"at": p})
	require.NoError(t, err)
	require.JSONEq(t, `{"at":"3.1042"}`, string(b))
	var decoded map[string]Position
	require.NoError(t, json.Unmarshal(b, &decoded))
	require.Equal(t, p, decoded["at"])
}

func TestParsePosition_RejectsInvalidInput(t *testing.T) {
	for _, s := range []string{"", ".", "3", "3.", ".4", "3.4.5", "-1.2", "+1.2", "1. 2", "0x1.2", "18446744073709551616.1", "a.b"} {
		_, err := ParsePosition(s)
		require.ErrorContains(t, err, "is not of the form epoch.seq", s)
	}
}

func TestPosition_OrdersByEpochFirst(t *testing.T) {
	want := []Position{{}, {0, 1}, {1, 0}, {1, 9}, {2, 1}, {2, 3}, {10, 2}}
	got := slices.Clone(want)
	slices.Reverse(got)
	slices.SortFunc(got, Position.Compare)
	require.Equal(t, want, got)
	require.Zero(t, Position{2, 3}.Compare(Position{2, 3}))
}

func FuzzParsePosition(f *testing.F) {
	for _, s := range []string{"0.0", "3.1042", "18446744073709551615.18446744073709551615", "1.", "..", "007.1"} {
		f.Add(s)
	}
	f.Fuzz(func(t *testing.T, s string) {
		p, err := ParsePosition(s)
		if err != nil {
			require.Zero(t, p)
			return
		}
		reparsed, err := ParsePosition(p.String())
		require.NoError(t, err)
		require.Equal(t, p, reparsed)
	})
}

func TestIncarnation_RoundTrips(t *testing.T) {
	for text, b := range map[string]Incarnation{"": {}, "4-91c2f07a": {4, "91c2f07a"}, "0-x": {0, "x"}, "1-a-b": {1, "a-b"}} {
		got, err := b.MarshalText()
		require.NoError(t, err)
		require.Equal(t, text, string(got))
		decoded := Incarnation{9, "old"}
		require.NoError(t, decoded.UnmarshalText([]byte(text)))
		require.Equal(t, b, decoded)
	}
	for _, text := range []string{"4", "4-", "-x", "x-4", "-1-x", "18446744073709551616-x"} {
		var b Incarnation
		require.ErrorContains(t, b.UnmarshalText([]byte(text)), "is not of the form count-nonce", text)
	}
}

func FuzzIncarnation(f *testing.F) {
	for _, s := range []string{"", "4-91c2f07a", "1-a-b", "00-x", "-"} {
		f.Add(s)
	}
	f.Fuzz(func(t *testing.T, s string) {
		var b, reparsed Incarnation
		if b.UnmarshalText([]byte(s)) != nil {
			return
		}
		text, err := b.MarshalText()
		require.NoError(t, err)
		require.NoError(t, reparsed.UnmarshalText(text))
		require.Equal(t, b, reparsed)
	})
}

func TestStates_AreUnique(t *testing.T) {
	states := States()
	require.Len(t, states, 12)
	slices.Sort(states)
	require.Len(t, slices.Compact(states), 12)
}

func TestIsPlausible_BoundsNumbersByClock(t *testing.T) {
	for _, now := range []time.Time{{}, time.Unix(0, 0), testTime, time.Unix(math.MaxInt32, 0)} {
		require.True(t, IsPlausible(Epoch(0), now))
		require.True(t, IsPlausible(Version(basePlausibleLimit), now), "a bad clock must not lock out a cluster")
		require.False(t, IsPlausible(Epoch(math.MaxUint64), now))
		require.False(t, IsPlausible(Epoch(1<<43), now))
		limit := Epoch(maxPlausible(now))
		require.True(t, IsPlausible(limit, now))
		require.False(t, IsPlausible(limit+1, now))
	}
}

var testTime = time.Date(2026, 3, 14, 15, 9, 26, 0, time.UTC)
