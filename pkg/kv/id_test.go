package kv

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
)

var someID = ID{Session: SessionID{1, 2, 3, 0xff, 15: 9}, StartSeq: 1042, Serial: 17, Lowest: 12}

const someName = "AQID_wAAAAAAAAAAAAAACQ"

func TestKeyOfAnID(t *testing.T) {
	require.Equal(t, "us1."+someName+".1042.17", someID.AsKey())
	got, err := ParseKey(someID.AsKey())
	require.NoError(t, err)
	want := someID
	want.Lowest = 0
	require.Equal(t, want, got, "a key does not say what else is unanswered")

	widest := ID{Session: SessionID{15: 1}, StartSeq: 1<<64 - 1, Serial: 1<<64 - 1}
	got, err = ParseKey(widest.AsKey())
	require.NoError(t, err)
	require.Equal(t, widest, got)

	require.Empty(t, ID{}.AsKey())
	require.True(t, ID{}.IsZero())
	require.False(t, someID.IsZero())
	require.False(t, ID{Key: "mine"}.OfSession())
}

func TestParseKey(t *testing.T) {
	for _, text := range []string{"k", "8e03978e-40d5-43dd-bc93-6894a57f9324", `"quoted one"`, strings.Repeat("~", MaxIDKey), "us1", "us2.x"} {
		id, err := ParseKey(text)
		require.NoError(t, err, text)
		require.Equal(t, ID{Key: text}, id)
		require.Equal(t, text, id.AsKey())
	}
	const responses = "reserved for unmodified keys"
	for text, why := range map[string]string{
		"":                              "length 0: must be 1 to 64",
		strings.Repeat("k", MaxIDKey+1): "length 65",
		"é":                             `key "é": must be printable ASCII`,
		"a\tb":                          "printable ASCII",
		" a":                            "leading or trailing spaces",

		"us1.":                                                             responses,
		"us1.mine":                                                         responses,
		"us1." + strings.Repeat("A", 1<<20):                                "…",
		"us1." + someName + ".1042":                                        responses, // no serial
		"us1." + someName + ".1042.17.":                                    responses,
		"us1." + someName + ".1042.17.12":                                  responses,
		"us1." + someName + ".1042.0":                                      responses,
		"us1." + someName + ".+1042.17":                                    responses,
		"us1." + someName + ".01042.17":                                    responses,
		"us1." + someName + "..17":                                         responses,
		"us1." + someName + ".x.17":                                        responses,
		"us1." + someName + ".1042. 17":                                    responses,
		"us1." + someName + ".18446744073709551616.17":                     responses, // above 64 bits
		"us1.AAAAAAAAAAAAAAAAAAAAAA.1042.17":                               responses, // no session
		"us1." + someName[1:] + ".1042.17":                                 responses,
		"us1." + someName + "A.1042.17":                                    responses,
		"us1." + someName + "==.1042.17":                                   responses,
		"us1." + strings.Replace(someName, "_", "/", 1) + ".1042.17":       responses, // another alphabet
		"us1." + someName[:21] + "R.1042.17":                               responses, // bits that count for nothing
		"us1." + someName[:10] + "\n" + someName[11:] + ".1042.17":         responses,
		"us1." + someName[:10] + "\n" + someName[10:21] + "Q" + ".1042.17": responses,
	} {
		id, err := ParseKey(text)
		require.Equal(t, problem.BadRequest, problem.CodeOf(err), "%.80s", text)
		require.ErrorContains(t, err, why)
		require.Less(t, len(err.Error()), 400)
		require.True(t, id.IsZero())
	}
	require.Error(t, CheckIDKey("us1.mine"))
}

// Each id has only one key, so two keys are never the same id.
func FuzzParseKey(f *testing.F) {
	f.Add(someID.AsKey())
	f.Add("us1.")
	f.Add("mine")
	f.Fuzz(func(t *testing.T, text string) {
		if id, err := ParseKey(text); err == nil {
			require.False(t, id.IsZero())
			require.Equal(t, text, id.AsKey())
		}
	})
}
