package backup

import (
	"bytes"
	"encoding/json"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// Every line must decode to the same key or error as with encoding/json.
func FuzzKeyDecoder(f *testing.F) {
	for line := range bytes.Lines(golden(f)) {
		f.Add(string(bytes.TrimSuffix(line, []byte("\n"))))
	}
	for name := range strings.FieldsSeq(`type map key value base64 create_revision mod_revision version lease ttl expires
		KEY Key k\u0065y other`) {
		for value := range strings.FieldsSeq(`"" "a" "7" "07" "+7" "-7" "\u0037" "null" "YQ==" "YQ" "Y\nQ==" "\"\\\/\b"
			"\x" "\ud83d\ude00" "\ud83d" "\ude00a" "18446744073709551615" "18446744073709551616" 0 7 07 -0 7.0 7e0
			18446744073709551616 null true [97] {} "a 7, 7} 7}x` + " \"\xff\" \"\x01\" \"\xed\xa0\x80\"") {
			f.Add(`{"key":"k","value":"v","base64":"Yg==","lease":"1","` + name + `":` + value + `}`)
		}
	}
	for _, line := range []string{"", "null", "[]", "{}", "{", ` { "ttl" : 1 , "key" : "k" }`, "{}\r", "{}{}", `{"key"}`} {
		f.Add(line)
	}
	f.Fuzz(func(t *testing.T, text string) {
		line := []byte(text + "\n")
		var want, got keyLine
		wantErr := json.Unmarshal(line, &want)
		var k keyDecoder
		require.NoError(t, k.decode([]byte(`{"key":"before","value":"v","ttl":1}`+"\n"), &got))
		require.Equal(t, wantErr, k.decode(line, &got))
		require.Equal(t, want, got)
	})
}

func TestDecodeFast_AcceptsWriterOutput(t *testing.T) {
	var k keyDecoder
	for line := range bytes.Lines(golden(t)) {
		if bytes.HasPrefix(line, []byte(`{"type":"key"`)) {
			require.NoError(t, k.decodeFast(line, new(keyLine)), "%s", line)
		}
	}
}
