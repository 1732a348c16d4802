package setup

import (
	"os"
	"path/filepath"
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

func TestReadState_RejectsFormerVariables(t *testing.T) {
	for _, c := range []struct{ kind, text, want string }{
		{kindNode, "UNDERSTUDY_FOLLOWER=true\n", "rename it to UNDERSTUDY_ASYNC in /etc/understudy/node.env"},
		{kindNode, "UNDERSTUDY_VIRTUAL_ADDRESS=10.0.0.100\n", "delete the setting in /etc/understudy/node.env"},
		{kindNode, "UNDERSTUDY_VIP=10.0.0.100\n", "docs/upgrading.md#replace-the-virtual-ip"},
		{kindMonitor, "UNDERSTUDY_HOLD='1s'\n", "rename it to UNDERSTUDY_REQUEST_TIMEOUT in /etc/understudy/monitor.env"},
		{kindNode, "#UNDERSTUDY_FOLLOWER=true\nUNDERSTUDY_VIRTUAL_ADDRESS=\n", ""},
	} {
		root := t.TempDir()
		file := filepath.Join(root, settingsFile(c.kind))
		require.NoError(t, os.MkdirAll(filepath.Dir(file), 0o700))
		require.NoError(t, os.WriteFile(file, []byte(c.text), 0o600))

		_, err := readState(root)
		if c.want == "" {
			require.NoError(t, err)
		} else {
			require.ErrorContains(t, err, c.want)
		}
	}
}
