package kv

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
)

var testID = ID{Session: SessionID{1, 2, 3, 0xff, 15: 9}, StartSeq: 1042, Serial: 17, Lowest: 12}

const testSessionText = "AQID_wAAAAAAAAAAAAAACQ"

func TestID_AsKey(t *testing.T) {
	require.Equal(t, "us1."+testSessionText+".1042.17", testID.AsKey())
	got, err := ParseKey(testID.AsKey())
	require.NoError(t, err)
	want := testID
	want.Lowest = 0
	require.Equal(t, want, got, "the key does not encode Lowest")

	widest := ID{Session: SessionID{15: 1}, StartSeq: 1<<64 - 1, Serial: 1<<64 - 1}
	got, err = ParseKey(widest.AsKey())
	require.NoError(t, err)
	require.Equal(t, widest, got)

	require.Empty(t, ID{}.AsKey())
	require.True(t, ID{}.IsZero())
	require.False(t, testID.IsZero())
	require.False(t, ID{Key: "mine"}.HasSession())
}

func TestParseKey(t *testing.T) {
	for _, text := range []string{"k", "8e03978e-40d5-43dd-bc93-6894a57f9324", `"quoted one"`, strings.Repeat("~", MaxIDKey), "us1", "us2.x"} {
		id, err := ParseKey(text)
		require.NoError(t, err, text)
		require.Equal(t, ID{Key: text}, id)
		require.Equal(t, text, id.AsKey())
	}
	const reserved = "reserved for unmodified keys"
	for text, wantErr := range map[string]string{
		"":                              "length 0: must be 1 to 64",
		strings.Repeat("k", MaxIDKey+1): "length 65",
		"é":                             `key "é": must be printable ASCII`,
		"a\tb":                          "printable ASCII",
		" a":                            "leading or trailing spaces",

		"us1.":                                                                           reserved,
		"us1.mine":                                                                       reserved,
		"us1." + strings.Repeat("A", 1<<20):                                              "…",
		"us1." + testSessionText + ".1042":                                               reserved, // no serial
		"us1." + testSessionText + ".1042.17.":                                           reserved,
		"us1." + testSessionText + ".1042.17.12":                                         reserved,
		"us1." + testSessionText + ".1042.0":                                             reserved,
		"us1." + testSessionText + ".+1042.17":                                           reserved,
		"us1." + testSessionText + ".01042.17":                                           reserved,
		"us1." + testSessionText + "..17":                                                reserved,
		"us1." + testSessionText + ".x.17":                                               reserved,
		"us1." + testSessionText + ".1042. 17":                                           reserved,
		"us1." + testSessionText + ".18446744073709551616.17":                            reserved, // overflows uint64
		"us1.AAAAAAAAAAAAAAAAAAAAAA.1042.17":                                             reserved, // zero session
		"us1." + testSessionText[1:] + ".1042.17":                                        reserved,
		"us1." + testSessionText + "A.1042.17":                                           reserved,
		"us1." + testSessionText + "==.1042.17":                                          reserved,
		"us1." + strings.Replace(testSessionText, "_", "/", 1) + ".1042.17":              reserved, // standard base64 alphabet
		"us1." + testSessionText[:21] + "R.1042.17":                                      reserved, // nonzero padding bits
		"us1." + testSessionText[:10] + "\n" + testSessionText[11:] + ".1042.17":         reserved,
		"us1." + testSessionText[:10] + "\n" + testSessionText[10:21] + "Q" + ".1042.17": reserved,
	} {
		id, err := ParseKey(text)
		require.Equal(t, problem.BadRequest, problem.CodeOf(err), "%.80s", text)
		require.ErrorContains(t, err, wantErr)
		require.Less(t, len(err.Error()), 400)
		require.True(t, id.IsZero())
	}
	require.Error(t, CheckIDKey("us1.mine"))
}

// The encoding is canonical, so distinct keys never parse to the same ID.
func FuzzParseKey(f *testing.F) {
	f.Add(testID.AsKey())
	f.Add("us1.")
	f.Add("mine")
	f.Fuzz(func(t *testing.T, text string) {
		if id, err := ParseKey(text); err == nil {
			require.False(t, id.IsZero())
			require.Equal(t, text, id.AsKey())
		}
	})
}
