package proxy

import (
	"os"
	"testing"

	"github.com/stretchr/testify/require"
)

// listingLogin is a login that lists one address.
type listingLogin struct {
	openLogin
	address string
}

func (l listingLogin) Addresses() []string { return []string{l.address} }

func TestKnownNodesFile_LoadsOnlyUsableHints(t *testing.T) {
	file := newKnownNodesFile(Options{StateDir: t.TempDir(), Login: listingLogin{address: "m1:8080"}})
	require.Empty(t, file.load(), "the file is missing")

	file.save([]string{"app3:8080", "no address", "app4:8080"})
	require.Equal(t, []string{"app3:8080", "app4:8080"}, file.load())

	moved := file
	moved.login = listingLogin{address: "elsewhere:8080"}
	require.Empty(t, moved.load(), "the nodes may belong to an abandoned cluster")

	require.NoError(t, os.Truncate(file.path, 40))
	require.Empty(t, file.load(), "the file is corrupt")
}
