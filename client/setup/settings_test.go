package setup

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestSettings_ChangeOnlyOneLine(t *testing.T) {
	for before, after := range map[string]string{
		"":                      "A=new\n",
		"B=1":                   "B=1\nA=new\n",
		"# about\n#A=x\nAB=1\n": "# about\nA=new\nAB=1\n",
		"#A=x\nA=1\n A = '2'\n": "#A=x\nA=1\nA=new\n",
		"A=1,\\\n2\nB=1\n":      "A=new\nB=1\n",
		"B=1 \\\nA=2\n":         "B=1 \\\nA=2\nA=new\n",
		"# end\\\nA=2\n":        "# end\\\nA=new\n",
	} {
		got := settings{text: before}.with(setting{"A", "new"})
		require.Equal(t, after, got.text)
		require.Equal(t, "new", got.get("A"))
	}
	require.Equal(t, []string{"x:1", "y:2"}, settings{text: "A=1\nA=\"x:1, \\\ny:2\"\r\n#A=3"}.list("A"))
}

// Version 0.2.0 ignores the new names, so writing one would lose the setting in a downgrade.
func TestSettings_ReadBothNamesAndWriteLegacyName(t *testing.T) {
	for key, names := range map[string]*strings.Replacer{
		keyVIP:          strings.NewReplacer("OLD", "UNDERSTUDY_VIRTUAL_ADDRESS", "NEW", "UNDERSTUDY_VIP"),
		keyAsyncStandby: strings.NewReplacer("OLD", "UNDERSTUDY_FOLLOWER", "NEW", "UNDERSTUDY_ASYNC"),
	} {
		for _, c := range []struct{ before, value, after string }{
			{"", "", "OLD=b\n"},
			{"#NEW=\nB=1\n", "", "OLD=b\nB=1\n"},
			{"#NEW=\nOLD=a\n", "a", "#NEW=\nOLD=b\n"},
			{"NEW=a\n", "a", "OLD=b\n"},
			{"OLD=a\nNEW=\n", "a", "OLD=a\nOLD=b\n"},
			{"NEW=a\nOLD=a\n", "a", "OLD=a\nOLD=b\n"},
		} {
			s := settings{text: names.Replace(c.before)}
			require.Equal(t, c.value, s.get(key), s.text)
			require.Equal(t, names.Replace(c.after), s.with(setting{key, "b"}).text)
		}
	}
}
