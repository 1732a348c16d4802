package libraries

import (
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/pkg/testkit/testsize"
)

// actionTimeout bounds each run of a [cacheApp]. In an outage, a page takes 12 s in Rails and 15 s in Laravel. It would
// take 90 s if Rails' cache had a timeout of 15 s, and 60 s with PHP's default.
const actionTimeout = 45 * time.Second

// Filling the cache evicts pages, but no locks or rate limits. In an outage, Rails renders a page without its cache, and
// Laravel fails it.
func TestCacheRecipes_SurviveEvictionAndOutage(t *testing.T) {
	testsize.FullOnly(t)
	requireInstalled(t, prepareLaravel(t, ""))
	requireInstalled(t, prepareRails(t))

	f := newCacheFixture(t)
	rails := f.newCacheApp(t, "rails", prepareRails(t), map[string]string{"app.rb": "Rack::Attack"})
	laravel := f.newCacheApp(t, "laravel", []string{"php", "-c", "php.ini", "app.php"}, map[string]string{
		"database.php": "env('REDIS_URL')",
		"cache.php":    "lock_connection",
		"php.ini":      "default_socket_timeout = ",
	})
	apps := []*cacheApp{rails, laravel}

	t.Log("filling the cache")
	laravel.expect(t, "lock", "acquired")
	laravel.expect(t, "schedule", "acquired")
	for _, app := range apps {
		app.expect(t, "hit", "1")
		app.expect(t, "page 1", "a1 b1 c1")
		app.expect(t, "page 2", "a1 b1 c1")

		// The page was written last, so it is evicted after any lock or counter that is in the cache.
		app.expect(t, "fill", "")
		await(t, "the page is evicted", func(context.Context) bool { return app.run(t, "page 2") == "a2 b2 c2" })
		app.expect(t, "hit", "2")
	}
	laravel.expect(t, "lock", "held")
	laravel.expect(t, "schedule", "held")

	t.Log("freezing all nodes")
	for _, node := range f.Nodes() {
		require.NoError(t, f.Suspend(node))
	}
	var requests sync.WaitGroup
	defer requests.Wait()
	requests.Go(func() { rails.expect(t, "page 3", "a3 b3 c3") })
	requests.Go(func() { laravel.expect(t, "page 3", "error") })
	requests.Wait()

	// A rate limit must wait out a pause that is longer than the cache's timeout, and count the request once.
	for _, app := range apps {
		requests.Go(func() { app.expect(t, "hit", "3") })
	}
	time.Sleep(4 * time.Second)
	for _, node := range f.Nodes() {
		require.NoError(t, f.Resume(node))
	}
	requests.Wait()
	laravel.expect(t, "page 4", "a2 b2 c2")
}

func prepareRails(t *testing.T) []string {
	if !succeeds(t, "ruby", "-e", "gem 'activesupport'; gem 'rack-attack'; gem 'redis'") {
		return nil
	}
	return []string{"ruby", "app.rb"}
}

// newCacheFixture returns a fixture whose proxy has a map of its own, in which database 1 is a cache of 1 MiB.
func newCacheFixture(t *testing.T) *fixture {
	const mapName = "shop"
	f := startCluster(t)
	require.NoError(t, f.CreateMap(t.Context(), mapName))

	binaries, err := cluster.Build(t.Context())
	require.NoError(t, err)
	declare := exec.CommandContext(t.Context(), binaries.Client,
		"redis", "cache", "--map", mapName, "--db", "1", "--size", "1MiB",
		"--monitor", strings.TrimPrefix(f.MonitorURL(), "http://"), "--secret-file", f.SecretFile())
	output, err := declare.CombinedOutput()
	require.NoError(t, err, "%s", output)

	f.proxy = f.startProxy(t, proxyName, []string{"--map", mapName})
	return f
}

// cacheApp is a configured copy of testdata/rails or testdata/laravel.
type cacheApp struct {
	name, dir, redisURL string
	command             []string
}

// newCacheApp copies a directory in testdata. blocks maps its files to text that identifies their blocks in the guide.
func (f *fixture) newCacheApp(t *testing.T, name string, command []string, blocks map[string]string) *cacheApp {
	dir := t.TempDir()
	require.NoError(t, os.CopyFS(dir, os.DirFS(filepath.Join("testdata", name))))
	for file, text := range blocks {
		f.insertGuideBlocks(t, filepath.Join(dir, file), text)
	}

	// The guide's URL has no user name.
	url := strings.Replace(proxyURL(t, f.proxy, "redis"), "//default:", "//:", 1)
	return &cacheApp{name: name, dir: dir, redisURL: url, command: command}
}

// run performs an action in a new process, and returns its output. It is safe for concurrent use.
func (a *cacheApp) run(t *testing.T, action string) string {
	ctx, cancel := context.WithTimeout(t.Context(), actionTimeout)
	defer cancel()

	cmd := exec.CommandContext(ctx, a.command[0], slices.Concat(a.command[1:], strings.Fields(action))...)
	cmd.Dir = a.dir
	cmd.Env = append(os.Environ(), "REDIS_URL="+a.redisURL)
	cmd.Stderr = t.Output()
	output, err := cmd.Output()
	if err != nil {
		t.Errorf("%s: %s: %v (timed out: %t)", a.name, action, err, ctx.Err() != nil)
	}
	return string(output)
}

func (a *cacheApp) expect(t *testing.T, action, want string) {
	t.Helper()
	if got := a.run(t, action); got != want {
		t.Errorf("%s: %s: got %q, want %q", a.name, action, got, want)
	}
}
