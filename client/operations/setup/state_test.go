package setup

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestReadState_RejectsOtherFormats(t *testing.T) {
	for name, tt := range map[string]struct{ file, content, wantErr string }{
		"older node":   {"node/identity.json", `{"format": 1, "uuid": "u"}`, "restore a backup made by 0.9.0"},
		"current node": {"node/identity.json", `{"format": 2, "uuid": "u"}`, ""},
		"newer node":   {"node/identity.json", `{"format": 3, "uuid": "u"}`, "install the version that wrote it"},
	} {
		t.Run(name, func(t *testing.T) {
			root := t.TempDir()
			path := filepath.Join(root, "var/lib/understudy", tt.file)
			require.NoError(t, os.MkdirAll(filepath.Dir(path), 0o700))
			require.NoError(t, os.WriteFile(path, []byte(tt.content), 0o600))

			_, err := readState(root)
			if tt.wantErr == "" {
				require.NoError(t, err)
				return
			}
			require.ErrorContains(t, err, tt.wantErr)
		})
	}
}
