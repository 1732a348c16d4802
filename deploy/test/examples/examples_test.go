package examples

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/cookiejar"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/build"
	"understudy.example/deploy/internal/cluster"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/understudy"
)

// sources is the directory of the examples.
const sources = "../../../pkg/understudy/examples/"

func TestExamples_AreUnder100Lines(t *testing.T) {
	for _, file := range []string{"shop/main.go", "queue/main.go", "leader/main.go", "python/follow.py"} {
		text, err := os.ReadFile(sources + file)
		require.NoError(t, err)
		require.Less(t, strings.Count(string(text), "\n"), 100, file)
	}
}

// fixture is the cluster that all examples share.
type fixture struct {
	*cluster.Cluster
	bin, monitor, primary string
	store                 *understudy.Client
}

// An example starts a program and returns a function that checks it after the failover.
type example func(*testing.T, *fixture) (after func(*testing.T))

// All examples are running when the primary is killed.
func TestExamples_SurviveFailover(t *testing.T) {
	testsize.FullOnly(t)
	build.DependOnSources(t)
	bin, err := build.Programs(t.Context(), "./monitor", "./appnode", "./client", "./pkg/understudy/examples/shop",
		"./pkg/understudy/examples/queue", "./pkg/understudy/examples/leader")
	require.NoError(t, err)
	c, err := cluster.Start(t.Context(), cluster.Options{Binaries: cluster.BinariesIn(bin), Nodes: 2, Monitors: 1, Dir: t.TempDir()})
	require.NoError(t, err)
	t.Cleanup(c.Close)
	f := &fixture{Cluster: c, bin: bin, monitor: strings.TrimPrefix(c.MonitorURL(), "http://")}
	f.store, err = understudy.Open(understudy.Options{Monitors: []string{f.monitor}})
	require.NoError(t, err)
	t.Cleanup(f.store.Close)
	f.awaitStandby(t)

	checks := map[string]func(*testing.T){}
	for name, begin := range map[string]example{"shop": shop, "queue": queue, "config": config, "leader": leader} {
		checks[name] = begin(t, f)
	}
	f.awaitStandby(t)
	require.NoError(t, f.Kill(f.primary))
	_, err = f.store.Put(t.Context(), "failover", nil) // served by the new primary
	require.NoError(t, err)
	for name, check := range checks {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			check(t)
		})
	}
}

// awaitStandby waits until a failover is possible and records the primary.
func (f *fixture) awaitStandby(t *testing.T) {
	await(t, "a standby is in sync", func() bool {
		view, err := f.Status(t.Context())
		if err != nil || len(view.Maps) == 0 {
			return false
		}
		f.primary = view.Maps[0].Primary
		return view.Maps[0].Serving && view.Maps[0].Failover.Possible
	})
}

func (f *fixture) start(t *testing.T, name string, args ...string) *program {
	return start(t, filepath.Join(f.bin, name), append([]string{"-monitors", f.monitor}, args...)...)
}

func (f *fixture) list(t *testing.T, prefix string) map[string]string {
	entries, _, err := f.store.List(t.Context(), prefix, "", 0)
	require.NoError(t, err)
	values := map[string]string{}
	for _, e := range entries {
		values[e.Key] = string(e.Value)
	}
	return values
}

// repeat calls step in the background until it fails. The returned function stops the loop after a few more steps and
// returns the total.
func repeat(t *testing.T, step func(ctx context.Context, i int) error) (end func(*testing.T) int) {
	var steps, last atomic.Int64
	var failure error
	var running sync.WaitGroup
	running.Go(func() {
		for failure == nil && (last.Load() == 0 || steps.Load() < last.Load()) {
			failure = step(t.Context(), int(steps.Add(1)))
			time.Sleep(20 * time.Millisecond) // limits CPU usage
		}
	})
	t.Cleanup(running.Wait)
	return func(t *testing.T) int {
		last.Store(steps.Load() + 5)
		running.Wait()
		require.NoError(t, failure)
		return int(steps.Load())
	}
}

// One visitor fills a cart through two servers concurrently. Every request succeeds and is applied exactly once.
func shop(t *testing.T, f *fixture) func(*testing.T) {
	jar, err := cookiejar.New(nil)
	require.NoError(t, err)
	visitor := &http.Client{Jar: jar, Timeout: awaitTimeout}
	send := func(ctx context.Context, method, url string) (string, error) {
		request, _ := http.NewRequestWithContext(ctx, method, url, http.NoBody)
		response, err := visitor.Do(request)
		if err != nil {
			return "", err
		}
		defer response.Body.Close()
		body, err := io.ReadAll(response.Body)
		if response.StatusCode != http.StatusOK {
			err = fmt.Errorf("%s: %s", response.Status, body)
		}
		return string(body), err
	}
	var servers [2]*program
	var carts [2]string
	for i := range servers {
		free, err := net.Listen("tcp", "127.0.0.1:0")
		require.NoError(t, err)
		require.NoError(t, free.Close())
		servers[i], carts[i] = f.start(t, "shop", "-listen", free.Addr().String()), "http://"+free.Addr().String()+"/cart"
		await(t, "the shop answers", func() bool { cart, _ := send(t.Context(), "GET", carts[i]); return cart == "{}\n" })
	}
	_, err = send(t.Context(), "POST", carts[0]+"/pear")
	require.NoError(t, err)
	var ends [2]func(*testing.T) int
	for i := range ends {
		ends[i] = repeat(t, func(ctx context.Context, _ int) error { _, err := send(ctx, "POST", carts[i]+"/apple"); return err })
	}
	return func(t *testing.T) {
		apples := ends[0](t) + ends[1](t)
		servers[0].signal(os.Kill)
		_, err := send(t.Context(), "POST", carts[1]+"/"+strings.Repeat("x", 4<<10))
		require.ErrorContains(t, err, "the cart is full")
		cart, err := send(t.Context(), "GET", carts[1])
		require.NoError(t, err)
		require.JSONEq(t, fmt.Sprintf(`{"apple": %d, "pear": 1}`, apples), cart)
		require.Len(t, f.list(t, "sessions/"), 1)
	}
}

// Every job gets exactly one result, including the job whose worker is killed.
func queue(t *testing.T, f *fixture) func(*testing.T) {
	add := func(ctx context.Context, id, job string) error {
		_, err := f.store.Put(ctx, "jobs/"+id, []byte(job))
		return err
	}
	// This worker's command kills the worker.
	require.NoError(t, add(t.Context(), "orphan", "left"))
	crashing := f.start(t, "queue", "-limit", "3s", "sh", "-c", "kill -9 $PPID")
	require.ErrorContains(t, crashing.cmd.Wait(), "killed")
	var workers [2]*program
	for i := range workers {
		workers[i] = f.start(t, "queue", "sh", "-c", `read -r job; [ "$job" = endless ] && exec yes; [ "$job" != bad ] && printf %s "$job!"`)
	}
	require.NoError(t, add(t.Context(), "bad", "bad"))
	require.NoError(t, add(t.Context(), "endless", "endless"))
	end := repeat(t, func(ctx context.Context, i int) error { return add(ctx, strconv.Itoa(i), strconv.Itoa(i)) })
	await(t, "a job is done", func() bool { return len(f.list(t, "done/")) > 0 })
	return func(t *testing.T) {
		done := map[string]string{"done/orphan": "left!"}
		for i := range end(t) {
			done[fmt.Sprint("done/", i+1)] = fmt.Sprint(i+1, "!")
		}
		results := func() int { return len(workers[0].lines()) + len(workers[1].lines()) }
		await(t, "all jobs have a result", func() bool { return len(f.list(t, "jobs/")) == 0 && results() > len(done)+1 })
		require.Equal(t, len(done)+2, results())
		require.Equal(t, map[string]string{"fail/bad": "bad", "fail/endless": "endless"}, f.list(t, "fail/"))
		state, err := f.store.State(t.Context())
		require.NoError(t, err)
		require.Subset(t, state, done)
		require.Empty(t, f.list(t, "busy/"))
	}
}

// The script reads through a local proxy. It must print each complete state exactly once, in order.
func config(t *testing.T, f *fixture) func(*testing.T) {
	python, err := exec.LookPath("python3")
	if err != nil {
		require.NotEqual(t, "true", os.Getenv("CI"), "python3 is not installed")
		return func(t *testing.T) { t.Skip("python3 is not installed") }
	}
	set := func(ctx context.Context, i int) error { // the second key's name changes too
		n := strconv.Itoa(i)
		_, err := f.store.Update(ctx, map[string]*string{"config/n": &n, "config/" + n: new("é"), fmt.Sprint("config/", i-1): nil})
		return err
	}
	require.NoError(t, set(t.Context(), 0))
	file := filepath.Join(t.TempDir(), "config.json")
	free, err := cluster.FreeAddresses(t.Context(), 1)
	require.NoError(t, err)
	start(t, filepath.Join(f.bin, "client"), "proxy", "--monitor", f.monitor, "--listen", free[0])
	p := start(t, python, "-B", sources+"python/follow.py", "--proxy", free[0], file)
	await(t, "the first state is printed", func() bool { return len(p.lines()) > 0 })
	end := repeat(t, set)
	return func(t *testing.T) {
		writes := end(t)
		await(t, "all states are printed", func() bool { return len(p.lines()) > writes })
		for i, line := range p.lines() {
			require.JSONEq(t, fmt.Sprintf(`{"n": "%d", "%[1]d": "é"}`, i), line)
		}
		text, err := os.ReadFile(file)
		require.NoError(t, err)
		var settings map[string]string
		require.NoError(t, json.Unmarshal(text, &settings))
		require.Equal(t, strconv.Itoa(writes), settings["n"])
	}
}

// The checks continue after the failover and after the leader exits. Only the leader stores results.
func leader(t *testing.T, f *fixture) func(*testing.T) {
	site := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
	t.Cleanup(site.Close)
	began, all := f.store.Revision(), map[string]*program{}
	for _, name := range []string{"a", "b", "c"} {
		all[name] = f.start(t, "leader", "-name", name, "-every", "100ms", site.URL)
	}
	leading := func(t *testing.T) (name string) { // waits until a surviving leader stores a result
		before := map[string]int{}
		for name, p := range all {
			before[name] = len(p.lines())
		}
		await(t, "a leader checks", func() bool {
			var first understudy.Entry // head of the lock queue
			for e, err := range f.store.Scan(t.Context(), "leaders/") {
				require.NoError(t, err)
				if first.Key == "" || e.Revision < first.Revision {
					first = e
				}
			}
			name = string(first.Value)
			return all[name] != nil && len(all[name].lines()) > before[name]
		})
		return name
	}
	leading(t)
	return func(t *testing.T) {
		for _, end := range []os.Signal{os.Kill, syscall.SIGTERM, os.Kill} {
			name := leading(t)
			all[name].signal(end)
			delete(all, name)
		}
		var queue []understudy.Change
		results, authors := "", map[string]bool{}
		ctx, cancel := context.WithTimeout(t.Context(), awaitTimeout)
		defer cancel()
		for event, err := range f.store.Watch(ctx, "", understudy.Since(began)) {
			require.NoError(t, err)
			switch change := event.Changes[0]; {
			case change.Deleted:
				queue = slices.DeleteFunc(queue, func(c understudy.Change) bool { return c.Key == change.Key })
			case strings.HasPrefix(change.Key, "leaders/"):
				queue = append(queue, change)
			case change.Key == "checks/"+site.URL:
				require.NotEmpty(t, queue)
				holder := string(queue[0].Value)
				require.Contains(t, string(change.Value), " "+holder+": ")
				authors[holder], results = true, results+string(change.Value)
			}
			if len(authors) == 3 {
				break
			}
		}
		require.Contains(t, results, ": 200 OK")
	}
}
