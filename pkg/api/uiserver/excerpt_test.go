package uiserver

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestExcerpt_EscapesMostlyPrintableValue(t *testing.T) {
	for value, want := range map[string]string{
		"\xff\x00a":                 "ff 00 61",
		"\xff\x00ab":                "ff 00 61 62",
		"\xff\x00abc":               `\xff\x00abc`,
		"\x80\x05\x8c\x06Жук\"":     `\x80\x05\x8c\x06Жук"`,
		"\xff" + `\xff`:             `\xff\\xff`,
		"\xff\u202eright to left\n": `\xff\xe2\x80\xaeright to left\x0a`,
	} {
		e := newExcerpt(value, 100, 100)
		require.Equal(t, want, e.Text)
		require.Equal(t, strings.HasPrefix(want, `\`), e.Escaped, want)
		require.True(t, e.Binary, "the editor must not save %s as text", want)
	}
}

func TestExcerpt_JudgesSampleOfFixedSize(t *testing.T) {
	value := strings.Repeat("\xff", sampleBytes/2-1) + strings.Repeat("a", 2*sampleBytes)
	require.True(t, newExcerpt(value, 10, 10).Escaped)
	require.False(t, newExcerpt("\xff"+value, maxValueBytes, 10).Escaped)
}

func TestExcerpt_ShowsBitmapAsHex(t *testing.T) {
	for value, want := range map[string]string{
		"\x00\x00\x01":      "00 00 01",
		"@\x00":             "40 00",
		"\n\n\t":            "\n\n\t",
		"\x1b[1mbold\x1b[m": "\x1b[1mbold\x1b[m",
	} {
		require.Equal(t, want, newExcerpt(value, 100, 100).Text)
	}
}

func TestUnescape_AcceptsDisplayedNames(t *testing.T) {
	for text, want := range map[string]string{
		`\xff"é'\n\\`: "\xff\"é'\n\\", `""`: "", `"a b"`: "a b", `'a'`: "'a'", `App\Job`: `App\Job`, `\u202e`: "\u202e",
	} {
		require.Equal(t, want, unescape(text))
	}
}
