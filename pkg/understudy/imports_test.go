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

// The library shares its module with the daemons, so go.mod does not keep their dependencies out of applications.
func TestLibrary_LinksFewModules(t *testing.T) {
	const thirdParty = "{{with .Module}}{{if not .Main}}{{.Path}}{{end}}{{end}}"
	out, err := exec.CommandContext(t.Context(), "go", "list", "-deps", "-f", thirdParty, ".").Output()
	require.NoError(t, err)

	allowed := []string{
		"github.com/cespare/xxhash/v2",
		"github.com/mattn/go-colorable",
		"github.com/mattn/go-isatty",
		"github.com/rs/zerolog",
		"golang.org/x/sys",
		"golang.org/x/text", // for login files with a byte order mark
	}
	require.NotEmpty(t, out)
	require.Subset(t, allowed, strings.Fields(string(out)))
}
