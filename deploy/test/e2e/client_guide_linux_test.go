package e2e

import (
	"encoding/binary"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/testsize"
)

// This file runs the code blocks in docs/clients.md that need a Go toolchain or Python.

// clientGuideBlock returns the first code block in the client guide that contains text.
func clientGuideBlock(t *testing.T, text string) string {
	t.Helper()
	for _, block := range anyBlock.FindAllStringSubmatch(document(t, "docs/clients.md"), -1) {
		if strings.Contains(block[2], text) {
			return block[2]
		}
	}
	require.FailNow(t, "the client guide has no block with "+text)
	return ""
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
	testsize.LongOnly(t) // it compiles everything again
	t.Parallel()
	requireProgram(t, "git")
	command, clone := clientGuideBlock(t, "git grep"), t.TempDir()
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
	workspace := regexp.MustCompile("`(go work use .*?)`").FindStringSubmatch(document(t, "docs/clients.md"))
	require.NotNil(t, workspace)
	const program = "package main\n\nimport _ \"understudy.example/pkg/understudy\"\n\nfunc main() {}\n"
	const env = "export GOWORK= GOSUMDB=off\n" // The checksum database would require network access.
	for _, command := range []string{clientGuideBlock(t, "go mod edit"), "go work init .\n" + workspace[1]} {
		dir := t.TempDir()
		require.NoError(t, os.WriteFile(filepath.Join(dir, "main.go"), []byte(program), 0o600))
		runScript(t, dir, env+"go mod init shop\n"+strings.ReplaceAll(command, "/path/to/understudy", "'"+repository+"'"))
		runScript(t, dir, env+"go build")
	}
}

// The guide shows the Python client in full, so that readers can copy it.
func TestClientGuide_ShowsPythonClient(t *testing.T) {
	t.Parallel()
	require.Equal(t, document(t, "pkg/understudy/examples/python/understudy.py"), clientGuideBlock(t, "class Client"))
}

// The login file lists a dead address, a hung one, and one that loses the response, before the cluster's own. The
// example's write must succeed and be applied exactly once.
func TestClientGuide_PythonClientRetriesSafely(t *testing.T) {
	testsize.FullOnly(t)
	requireProgram(t, "python3")
	f, dir := startCluster(t, encrypted), t.TempDir()
	write := func(name, text string) {
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600))
	}
	write("understudy.py", clientGuideBlock(t, "class Client"))
	write("example.py", clientGuideBlock(t, "from understudy import"))
	o := f.client("user", "add", "shop", "--can", "write", "--write-login", filepath.Join(dir, "shop.login"))
	require.Zero(t, o.code, o.stderr)
	login, err := os.ReadFile(filepath.Join(dir, "shop.login"))
	require.NoError(t, err)
	hung, lossy := listenLocally(t), listenLocally(t) // The kernel accepts connections to hung, but nothing serves them.
	faulty := freeAddress(t) + "," + hung.Addr().String() + "," + lossy.Addr().String() + ","
	write("shop.login", strings.Replace(string(login), "\nnodes=\"", "\nnodes=\""+faulty, 1))
	stored := func() string { // includes the key's ETag
		_, page := f.call(requestTimeout, http.MethodGet, f.MonitorURL()+"/v1/kv?prefix=name", "")
		return page
	}

	var stdout strings.Builder
	python := exec.CommandContext(t.Context(), "python3", "example.py")
	python.Dir, python.Stdout, python.Stderr = dir, &stdout, t.Output()
	require.NoError(t, python.Start())
	disconnect := forwardWithoutResponse(t, lossy, f.address("app1"))
	f.await("the first attempt is applied", func() bool { return strings.Contains(stored(), "Ada") })
	first := stored()
	disconnect()

	require.NoError(t, python.Wait())
	require.Equal(t, "204\nb'Ada' \"3\"\n", stdout.String())
	require.Equal(t, first, stored(), "the retry was applied again")
}

func listenLocally(t *testing.T) *net.TCPListener {
	t.Helper()
	listener, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	require.NoError(t, err)
	t.Cleanup(func() { _ = listener.Close() })
	return listener
}

// forwardWithoutResponse accepts one TLS 1.3 connection and forwards it to target, but discards everything that target
// sends after the handshake. The returned function closes the connection.
func forwardWithoutResponse(t *testing.T, listener *net.TCPListener, target string) (disconnect func()) {
	t.Helper()
	require.NoError(t, listener.SetDeadline(time.Now().Add(awaitTimeout)))
	client, err := listener.Accept()
	require.NoError(t, err)
	server, err := new(net.Dialer).DialContext(t.Context(), "tcp", target)
	require.NoError(t, err)
	var copying sync.WaitGroup
	copying.Go(func() { _, _ = io.Copy(client, server) })
	copying.Go(func() {
		const encryptedRecord = 23 // The client's first such record completes the handshake.
		for header := make([]byte, 5); ; {
			if _, err := io.ReadFull(client, header); err != nil {
				return
			}
			if header[0] == encryptedRecord {
				_ = client.SetWriteDeadline(time.Unix(1, 0)) // stops the other goroutine
			}
			_, _ = server.Write(header)
			_, _ = io.CopyN(server, client, int64(binary.BigEndian.Uint16(header[3:])))
		}
	})
	disconnect = func() {
		_, _ = client.Close(), server.Close()
		copying.Wait()
	}
	t.Cleanup(disconnect)
	return disconnect
}
