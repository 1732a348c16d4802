package e2e

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/understudy"
)

// encrypted gives the cluster a secret.
func encrypted(_ *story, o *cluster.Options) { o.Secure = true }

// unencrypted gives it none, also if all others have one.
func unencrypted(_ *story, o *cluster.Options) { o.Secure = false }

// noneFailed ends the load, and judges it.
func (s *story) noneFailed() {
	s.t.Helper()
	s.rest()
	counts := s.ledger.Counts()
	require.Zero(s.t, counts.Refused, "requests that were told that nothing was applied")
	require.Zero(s.t, counts.Unknown, "requests that were told nothing")
	s.settled()
	s.t.Logf("%d writes, the longest time without any %s", counts.Acknowledged, counts.LongestGap)
}

func TestAKillWithEncryptionFailsNoRequest(t *testing.T) {
	s := tell(t, encrypted)
	s.many()
	s.write()
	for range 3 {
		s.replace(func(p string) { s.kill(p) }, func(p string) { s.start(p) })
		s.awaitInSync("app1", "app2")
	}
	s.noneFailed()
}

// addUser returns the password of a new user.
func (s *story) addUser(name, right string) (password string) {
	s.t.Helper()
	o := s.client("-add-user", name, "-can", right)
	require.Zero(s.t, o.code, o.stderr)
	return strings.TrimSpace(o.stdout)
}

// curl verifies each process by what client -ca prints, and is no member.
func TestCurlVerifiesTheProcesses(t *testing.T) {
	s := tell(t, encrypted)
	o := s.client("-ca")
	require.Zero(t, o.code, o.stderr)
	ca := s.file("ca.pem", o.stdout)
	password := s.addUser("ann", "read")
	logins := map[string][]string{"401": {"--user", "ann:wrong"}, "200": {"--user", "ann:" + password}, "200 ": {"--oauth2-bearer", password}}
	for _, p := range s.Processes() {
		https := strings.Replace(p.URL, "http://", "https://", 1)
		for path, status := range map[string]string{"/livez": "200", "/v1/state": "401", "/internal/rpc": "401"} {
			o := s.run("curl", "--silent", "--show-error", "--cacert", ca, "--write-out", "%{http_code}", "--output", os.DevNull, https+path)
			require.Zero(t, o.code, o.stderr)
			require.Equal(t, status, o.stdout, path)
		}
		for status, login := range logins {
			o := s.run("curl", append(login, "--silent", "--show-error", "--cacert", ca, "--write-out", "%{http_code}", "--output", os.DevNull, https+"/v1/state")...)
			require.Equal(t, strings.TrimSpace(status), o.stdout, o.stderr)
		}
		require.NotZero(t, s.run("curl", "--silent", https+"/livez").code, "without the certificate curl refuses the connection")
		o := s.run("curl", "--silent", p.URL+"/livez")
		require.Contains(t, o.stdout, "use https://")
	}
}

func TestTheSecretIsReplacedUnderLoad(t *testing.T) {
	s := tell(t, encrypted)
	s.many()
	s.write()
	old, err := os.ReadFile(s.SecretFile())
	require.NoError(t, err)
	next := secure.NewLine() + "\n"
	library := s.counting(s.SecretFile())
	watch, events := s.background(nil, "-watch", "-prefix", "marker"), s.background(nil, "-events").await("app1")
	require.Zero(t, s.client("-put", "marker=before").code)
	watch.await("before")
	programs := s.programsAcross()
	for _, text := range []string{string(old) + next, next} {
		require.NoError(t, os.WriteFile(s.SecretFile(), []byte(text), 0o600))
		s.awaitLines(strings.Count(text, "\n"))
		s.moreAcknowledged(500)
	}
	time.Sleep(2 * time.Second) // the connections of the old line have ended
	s.moreAcknowledged(500)
	library.stop()
	s.noneFailed()
	programs()
	require.Zero(t, s.client("-put", "marker=after").code)
	watch.await("after")
	require.Zero(t, s.client("-create-map", "with-the-new-line").code)
	events.await("with-the-new-line")
}

// awaitLines waits until every process has so many lines of the secret.
func (s *story) awaitLines(n int) {
	s.t.Helper()
	s.await(fmt.Sprintf("all processes have %d lines of the secret", n), func() bool {
		view, err := s.View(s.t.Context())
		for _, m := range view.Monitors {
			if m.Encryption == nil || len(m.Encryption.Lines) != n {
				return false
			}
		}
		for _, m := range view.Nodes {
			if m.Encryption == nil || len(m.Encryption.Lines) != n {
				return false
			}
		}
		return err == nil
	})
}

// A cluster gets its encryption without a pause: first every process accepts both, then the
// clients change, then every process accepts encryption alone.
func TestFromInsecureToSecureUnderLoad(t *testing.T) {
	s := tell(t, threeMonitors, unencrypted)
	plain := s.counting("")
	secret := s.file("secret", secure.NewLine())
	restart := func(flags ...string) {
		for _, p := range s.Processes() {
			require.NoError(t, s.Flags(p.Name, flags...))
			require.NoError(t, s.Terminate(p.Name))
			s.start(p.Name)
			s.awaitWhole()
		}
	}
	restart("-secret-file", secret, "-insecure")
	o := s.client("-status")
	require.Contains(t, o.stdout, "without encryption in the last ten minutes: 127.0.0.1 at ", o.stderr)
	encrypted := s.counting(secret)
	plain.stop()
	s.UseSecret(secret)
	restart("-insecure=false")
	encrypted.stop()
	o = s.client("-status")
	require.Zero(t, o.code, o.stderr)
	require.NotContains(t, o.stdout, "without encryption")
}

// awaitWhole waits until all nodes are in sync and all monitors are reached.
func (s *story) awaitWhole() {
	s.t.Helper()
	ctx, cancel := context.WithTimeout(s.t.Context(), soon)
	defer cancel()
	require.NoError(s.t, s.WaitWell(ctx))
}

// counters count up keys with the library. No request may fail.
type counters struct {
	t       *testing.T
	lib     *understudy.Client
	cancel  context.CancelFunc
	running sync.WaitGroup
	mu      sync.Mutex // guards the fields below
	done    int        // values that were written and read
	errs    []error
}

func (s *story) counting(secretFile string) *counters {
	s.t.Helper()
	return s.countingAs(understudy.Options{SecretFile: secretFile})
}

func (s *story) countingAs(o understudy.Options) *counters {
	s.t.Helper()
	for _, m := range s.Monitors() {
		o.Monitors = append(o.Monitors, strings.TrimPrefix(m, "http://"))
	}
	o.Hold = patience // package bubble tests how long a request takes
	lib, err := understudy.Open(o)
	require.NoError(s.t, err)
	ctx, cancel := context.WithCancel(s.t.Context())
	c := &counters{t: s.t, lib: lib, cancel: cancel}
	for i := range 8 {
		c.running.Go(func() { c.count(ctx, fmt.Sprintf("counters/%p/%d", c, i)) })
	}
	s.t.Cleanup(func() { cancel(); c.running.Wait(); lib.Close() })
	return c
}

func (c *counters) count(ctx context.Context, key string) {
	condition := understudy.IfAbsent()
	for n := 0; ctx.Err() == nil; n++ {
		at, err := c.lib.Put(context.WithoutCancel(ctx), key, []byte(fmt.Sprint(n)), condition)
		if err == nil {
			var e understudy.Entry
			if e, err = c.lib.Get(context.WithoutCancel(ctx), key); err == nil && e.Revision != at {
				err = errors.New("another value was read than written")
			}
		}
		if !c.note(err, key, n) {
			return
		}
		condition = understudy.IfRevision(at)
		time.Sleep(5 * time.Millisecond)
	}
}

// note counts a value, or keeps the error. Then it returns false.
func (c *counters) note(err error, key string, n int) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if err != nil {
		c.errs = append(c.errs, fmt.Errorf("%s, value %d: %w", key, n, err))
		return false
	}
	c.done++
	return true
}

// moreRequests waits until so many more values were written and read.
func (s *story) moreRequests(c *counters, n int) {
	s.t.Helper()
	count := func() int {
		c.mu.Lock()
		defer c.mu.Unlock()
		require.Empty(s.t, c.errs)
		return c.done
	}
	n += count()
	s.await("more values are written and read", func() bool { return count() >= n })
}

// stop ends the counting, and fails the test if a request has failed.
func (c *counters) stop() {
	c.t.Helper()
	c.cancel()
	c.running.Wait()
	require.Empty(c.t, slices.Clone(c.errs))
}
