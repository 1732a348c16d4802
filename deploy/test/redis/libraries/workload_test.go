package libraries

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"net/http/cookiejar"
	neturl "net/url"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// workload is a user's session or a shared counter.
type workload struct {
	name    string
	clients int              // goroutines that call step
	step    func() error     // sends one request
	finish  func(*testing.T) // runs the final checks
	steps   atomic.Int64     // completed so far
}

// post returns the body of a successful response. net/http does not retry a POST that may have been served.
func post(jar http.CookieJar, url string) (string, error) {
	req, err := http.NewRequestWithContext(context.Background(), http.MethodPost, url, nil)
	if err != nil {
		return "", err
	}
	req.Close = true // a server may close an idle connection just as it is reused

	res, err := (&http.Client{Jar: jar, Timeout: patience}).Do(req)
	if err != nil {
		return "", err
	}
	defer res.Body.Close()

	body, err := io.ReadAll(res.Body)
	if res.StatusCode != http.StatusOK {
		return "", fmt.Errorf("%s: %s: %s", url, res.Status, body)
	}
	return string(body), err
}

func expect(jar http.CookieJar, url, want string) error {
	got, err := post(jar, url)
	if err == nil && got != want {
		return fmt.Errorf("%s: got %q, want %q", url, got, want)
	}
	return err
}

// newSession logs a user in. Each visit must then find the session as the previous one left it.
func newSession(t *testing.T, app, url, user string) *workload {
	jar, err := cookiejar.New(nil)
	require.NoError(t, err)
	require.NoError(t, expect(jar, url+"/login?user="+user, "ok"))

	w := &workload{name: app + "/" + user, clients: 1}
	w.step = func() error { return expect(jar, url+"/visit", fmt.Sprint(user, " ", w.steps.Load()+1)) }
	w.finish = func(t *testing.T) {
		require.NoError(t, expect(keepCookies{jar}, url+"/logout", "ok"))
		require.NoError(t, expect(jar, url+"/visit", "anonymous"))
	}
	return w
}

// keepCookies ignores new cookies, so that a logout works only if it deletes the stored session.
type keepCookies struct{ http.CookieJar }

func (keepCookies) SetCookies(*neturl.URL, []*http.Cookie) {}

// newCounter increments a counter concurrently. A lost write repeats a number, and a duplicated one skips a number.
func newCounter(app, url, path string, clients int) *workload {
	var mu sync.Mutex
	var counts []int

	w := &workload{name: app + path, clients: clients}
	w.step = func() error {
		body, err := post(nil, url+path)
		if err != nil {
			return err
		}
		count, err := strconv.Atoi(body)

		mu.Lock()
		defer mu.Unlock()
		counts = append(counts, count)
		return err
	}
	w.finish = func(t *testing.T) {
		require.NoError(t, w.step()) // reveals whether the last concurrent request was applied once
		slices.Sort(counts)
		for i, count := range counts {
			require.Equal(t, i+1, count)
		}
	}
	return w
}

// underLoad calls fault while all workloads run. Each must make progress before and after it, without any error.
func underLoad(t *testing.T, workloads []*workload, fault func()) {
	var clients sync.WaitGroup
	var stopped atomic.Bool
	defer clients.Wait()
	defer stopped.Store(true)

	for _, w := range workloads {
		for range w.clients {
			clients.Go(func() {
				for !stopped.Load() {
					if err := w.step(); err != nil {
						t.Errorf("%s: %v", w.name, err)
						return
					}
					w.steps.Add(1)
					time.Sleep(10 * time.Millisecond) // lets other clients acquire a lock
				}
			})
		}
	}

	awaitProgress(t, workloads)
	fault()
	awaitProgress(t, workloads)
}

func awaitProgress(t *testing.T, workloads []*workload) {
	targets := make([]int64, len(workloads))
	for i, w := range workloads {
		targets[i] = w.steps.Load() + 20
	}
	for i, w := range workloads {
		await(t, w.name+" makes progress", func(context.Context) bool { return w.steps.Load() >= targets[i] })
	}
}
