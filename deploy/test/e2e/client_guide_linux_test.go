package e2e

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/markdown"
	"understudy.example/pkg/testkit/testsize"
)

// This file runs the code blocks in pkg/understudy/README.md that need a Go toolchain.

// libraryGuideBlock returns the first code block in the Go library's guide that contains text.
func libraryGuideBlock(t *testing.T, text string) string {
	t.Helper()
	return markdown.Containing(t, document(t, "pkg/understudy/README.md"), text)[0]
}

// runScript runs a shell script in dir, and returns its output. The script must succeed.
func runScript(t *testing.T, dir, script string) string {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), "sh", "-ec", script)
	cmd.Dir = dir
	out, err := cmd.CombinedOutput()
	require.NoError(t, err, "%s\n%s", script, out)
	return string(out)
}

// After the documented command, no file mentions the old module path and every import resolves. The test compiles only
// a small package, because a new path invalidates the build cache for the whole repository.
func TestClientGuide_ChangesModulePath(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	requireProgram(t, "git")
	command, clone := libraryGuideBlock(t, "git grep"), t.TempDir()
	const sources = "tar -c --exclude=./.git --exclude=./.understudy --exclude=./bin --exclude=./dist ."
	runScript(t, root, sources+" | tar -xC '"+clone+"'")
	runScript(t, clone, "git init -q && git add -N .")

	runScript(t, clone, command)

	const newPath = "github.com/OWNER/understudy"
	oldPath := strings.Fields(document(t, "go.mod"))[1]
	require.Empty(t, runScript(t, clone, "git grep -lF "+oldPath+" || [ $? = 1 ]"))
	require.Contains(t, runScript(t, clone, "go list -deps -test work"), newPath+"/pkg/understudy\n")
	runScript(t, clone, "go vet "+newPath+"/pkg/kv")
}

// Both documented ways to get the library work in a module outside the repository.
func TestClientGuide_ImportsLibrary(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	repository, err := filepath.Abs(root)
	require.NoError(t, err)
	workspace := regexp.MustCompile("`(go work use .*?)`").FindStringSubmatch(document(t, "pkg/understudy/README.md"))
	require.NotNil(t, workspace)
	const program = "package main\n\nimport _ \"understudy.example/pkg/understudy\"\n\nfunc main() {}\n"
	const env = "export GOWORK= GOSUMDB=off\n" // The checksum database would require network access.
	for _, command := range []string{libraryGuideBlock(t, "go mod edit"), "go work init .\n" + workspace[1]} {
		dir := t.TempDir()
		require.NoError(t, os.WriteFile(filepath.Join(dir, "main.go"), []byte(program), 0o600))
		runScript(t, dir, env+"go mod init shop\n"+strings.ReplaceAll(command, "/path/to/understudy", "'"+repository+"'"))
		runScript(t, dir, env+"go build")
	}
}
