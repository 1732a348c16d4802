package offer

import (
	"math"
	"strings"
	"testing"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/resp"
)

const testRelease = "1.2.3"

var sampleOffer = Offer{
	Release: testRelease, Connection: math.MaxUint64, Serial: 7, IsSuccessor: true, ExpectsSuccessor: true,
	StaleSubscribers: 5, Scripts: []string{"return 1"},
	Programs: []Program{
		{Calls: []Call{{Database: 15, Args: []string{"LPUSH", "k", ""}}}},
		{
			IsTransaction: true,
			Watched:       executor.WatchSet{"k": {Version: executor.Version{Revision: 3, Deadline: 4}, Since: 5}},
			Calls:         []Call{{Reply: resp.ReplyOK}, {Args: []string{"GET", "k"}}},
		},
	},
}

var sampleResults = []Result{
	{},
	{
		Reply: []resp.Reply{
			nil,
			resp.NullArray{},
			int64(-1), resp.Double(math.Inf(-1)), "job", resp.ReplyOK, resp.Errorf("no"), resp.BigNumber("1"),
			resp.Verbatim{Format: "txt", Text: "t"},
			resp.MapReply{"k", "v"},
			resp.SetReply{"a"},
			resp.PairsReply{"a", "b"},
			resp.NestedMapReply{"k", int64(1)},
		},
		Lookups: executor.Lookups{Hits: 1, Misses: 2},
		Pops:    true,
		PutBack: &executor.PutBack{
			Args: []string{"lpush", "queue", "job"}, Database: 2, Expiry: executor.Expiry{TTL: 1, UnixMilli: 2, Deadline: 3}, PoppedAt: time.UnixMicro(9),
		},
		Wait:    &executor.Wait{Keys: []string{"k"}, Type: collection.TypeStream, Revision: 8, Timeout: time.Second, Args: []string{"a"}, Group: new("")},
		Polls:   []executor.Poll{{Database: 1, Key: "s", Group: "g", Consumer: "c"}},
		Logs:    []executor.LogLine{{Level: zerolog.WarnLevel, Text: "hello"}},
		Change:  executor.SizeChange{Removed: 1, Added: 2, ShortensList: true, StoresString: true},
		Elapsed: time.Millisecond,
		Slowest: 1,
	},
}

func encodeVerdict(t testing.TB, reason Reason, results ...Result) string {
	var b VerdictBuilder
	for _, result := range results {
		var ok bool
		b, ok = b.With(&result)
		require.True(t, ok)
	}
	return b.Finish(reason)
}

func TestOffer_RoundTrips(t *testing.T) {
	encoded := sampleOffer.Encode()
	decoded, err := Decode(encoded, testRelease)
	require.NoError(t, err)
	require.Equal(t, sampleOffer, decoded)

	_, err = Decode(encoded, "1.2.4")
	require.ErrorIs(t, err, ErrOtherRelease)
	for end := range len(encoded) {
		_, err = Decode(encoded[:end], testRelease)
		require.Error(t, err)
	}
}

func TestOffer_HasLimits(t *testing.T) {
	accepts := func(scripts []string, args ...string) bool {
		o := Offer{Scripts: scripts, Programs: []Program{{Calls: []Call{{Args: args}}}}}
		_, err := Decode(o.Encode(), "")
		return err == nil
	}

	for excess := -1; excess <= 1; excess++ {
		require.Equal(t, excess <= 0, accepts(nil, strings.Repeat("x", MaxBytes-3*itemBytes+excess)))
		require.Equal(t, excess <= 0, accepts([]string{"a", "b"}, make([]string, MaxBytes/itemBytes-2+excess)...))
		require.Equal(t, excess <= 0, accepts([]string{strings.Repeat("x", MaxScriptBytes+excess)}, "PING"))
	}
}

func TestVerdict_RoundTrips(t *testing.T) {
	encoded := encodeVerdict(t, MetIntent, sampleResults...)
	verdict, err := DecodeVerdict(encoded, 3)
	require.NoError(t, err)
	require.Equal(t, Verdict{Results: sampleResults, Reason: MetIntent}, verdict)
	require.Equal(t, 1, strings.Count(encoded, "job"), "a popped element is stored once")

	for _, programs := range []int{1, 2} {
		_, err = DecodeVerdict(encoded, programs)
		require.Error(t, err, "no program remains for the reason")
	}
}

func TestVerdict_OfAnotherReleaseDeclines(t *testing.T) {
	for _, encoded := range []string{"", "\x00", "\x7f"} {
		verdict, err := DecodeVerdict(encoded, 1)
		require.NoError(t, err)
		require.Equal(t, Verdict{Reason: Unavailable}, verdict)
	}
}

// A reply that the proxy cannot decode would be lost although its command has taken effect.
func TestVerdict_ContainsOnlyDecodableResults(t *testing.T) {
	var reply resp.Reply
	for depth := 1; depth <= maxReplyDepth+1; depth++ {
		b, ok := new(VerdictBuilder).With(&Result{Reply: reply})
		require.Equal(t, depth <= maxReplyDepth, ok)
		if ok {
			_, err := DecodeVerdict(b.Finish(Complete), 1)
			require.NoError(t, err)
		}
		reply = []resp.Reply{reply}
	}

	for _, result := range []executor.Result{{Reply: resp.Failure{}}, {Evictions: []executor.Eviction{{}}}} {
		_, ok := new(VerdictBuilder).With(&Result{Result: result})
		require.False(t, ok)
	}
}

func FuzzDecode(f *testing.F) {
	f.Add(sampleOffer.Encode())
	f.Fuzz(func(t *testing.T, text string) {
		o, err := Decode(text, testRelease)
		if err != nil {
			return
		}

		again, err := Decode(o.Encode(), testRelease)
		require.NoError(t, err)
		require.Equal(t, o.Header, again.Header)
		require.Equal(t, o.size(), again.size())
	})
}

func FuzzDecodeVerdict(f *testing.F) {
	f.Add(encodeVerdict(f, Complete, sampleResults...))
	f.Fuzz(func(t *testing.T, text string) {
		verdict, err := DecodeVerdict(text, 2)
		if err != nil {
			return
		}

		again, err := DecodeVerdict(encodeVerdict(t, verdict.Reason, verdict.Results...), 2)
		require.NoError(t, err)
		for i, result := range verdict.Results {
			require.Equal(t, resp.AppendReply(nil, result.Reply, true), resp.AppendReply(nil, again.Results[i].Reply, true))
		}
	})
}
