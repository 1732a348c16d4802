package build

import (
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestBuild_FindsWorkspaceAndLocks(t *testing.T) {
	root, err := workspace(t.Context())
	require.NoError(t, err)
	require.FileExists(t, filepath.Join(root, "go.work"))
	t.Setenv("GOWORK", "off")
	_, err = workspace(t.Context())
	require.EqualError(t, err, "go.work not found: run this inside the repository")

	file := filepath.Join(t.TempDir(), "lock")
	unlock, err := lock(file)
	require.NoError(t, err)
	second := make(chan struct{})
	go func() {
		defer close(second)
		unlock2, err := lock(file)
		if err == nil {
			unlock2()
		}
	}()
	select {
	case <-second:
		t.Fatal("lock acquired twice")
	case <-time.After(20 * time.Millisecond):
	}
	unlock()
	<-second
}
