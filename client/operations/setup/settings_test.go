package setup

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/host"
)

func TestSettings_ChangeOnlyOneLine(t *testing.T) {
	for before, after := range map[host.EnvFile]host.EnvFile{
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
