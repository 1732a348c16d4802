package understudy_test

import (
	"os/exec"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// The linter sees only direct imports.
func TestLibrary_DoesNotLinkRegistry(t *testing.T) {
	out, err := exec.CommandContext(t.Context(), "go", "list", "-deps", ".").Output()
	require.NoError(t, err)
	deps := strings.Fields(string(out))
	require.Contains(t, deps, "understudy.example/pkg/protocol")
	require.NotContains(t, deps, "understudy.example/pkg/protocol/registry")
}
