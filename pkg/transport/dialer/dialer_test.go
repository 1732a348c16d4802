package dialer

import (
	"context"
	"errors"
	"net"
	"strconv"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// fixture is a Dialer with a fake resolver and network.
type fixture struct {
	*Dialer
	addresses map[string][]string // DNS records; missing hosts fail to resolve
	delay     time.Duration       // lookup latency
	up        map[string]bool     // true accepts connections, false hangs, absent refuses
	dialed    []string
}

func newFixture() *fixture {
	f := &fixture{addresses: map[string][]string{}, up: map[string]bool{}}
	f.Dialer = New(f.lookup, f.dial)
	return f
}

func (f *fixture) lookup(ctx context.Context, host string) ([]string, error) {
	select {
	case <-time.After(f.delay):
	case <-ctx.Done():
		return nil, &net.DNSError{Err: "timeout", Name: host, IsTimeout: true}
	}
	if a := f.addresses[host]; a != nil {
		return a, nil
	}
	return nil, &net.DNSError{Err: "no such host", Name: host, IsNotFound: true}
}

func (f *fixture) dial(ctx context.Context, _, address string) (net.Conn, error) {
	f.dialed = append(f.dialed, address)
	accepts, known := f.up[address]
	switch {
	case accepts:
		a, b := net.Pipe()
		return a, b.Close()
	case known: // hang
		<-ctx.Done()
		return nil, ctx.Err()
	}
	return nil, &net.OpError{Op: "dial", Err: syscall.ECONNREFUSED}
}

// timedDial dials address with a one-second timeout and returns the elapsed time.
func (f *fixture) timedDial(t *testing.T, address string) (time.Duration, error) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), time.Second)
	defer cancel()
	start := time.Now()
	f.dialed = nil
	conn, err := f.Dial(ctx, "tcp", address)
	elapsed := time.Since(start)
	if err == nil {
		require.NoError(t, conn.Close())
	}
	synctest.Wait()
	return elapsed, err
}

func (f *fixture) requireDials(t *testing.T, address string, wantElapsed time.Duration, dialed ...string) {
	t.Helper()
	elapsed, err := f.timedDial(t, address)
	require.NoError(t, err)
	require.Equal(t, wantElapsed, elapsed)
	require.Equal(t, dialed, f.dialed)
}

func TestDial_UsesCacheIfResolverFails(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture()
		f.addresses["m1"], f.up["10.0.0.1:80"] = []string{"10.0.0.1"}, true
		f.requireDials(t, "m1:80", 0, "10.0.0.1:80")
		delete(f.addresses, "m1")
		f.requireDials(t, "m1:80", 0, "10.0.0.1:80")

		f.addresses["m1"], f.up["10.0.0.2:80"] = []string{"10.0.0.2"}, true
		f.requireDials(t, "m1:80", 0, "10.0.0.2:80")

		_, err := f.timedDial(t, "m2:80")
		op, ok := errors.AsType[*net.OpError](err)
		require.True(t, ok)
		require.Equal(t, "dial", op.Op)
		require.ErrorContains(t, err, "lookup m2: no such host")
	})
}

// A slow resolver delays a dial only briefly and only once, and an address change is still picked up.
func TestDial_UsesCacheIfResolverIsSlow(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture()
		f.delay = 100 * time.Millisecond
		f.addresses["m1"], f.up["10.0.0.1:80"], f.up["10.0.0.2:80"] = []string{"10.0.0.1"}, true, true
		f.requireDials(t, "m1:80", f.delay, "10.0.0.1:80")
		f.addresses["m1"] = []string{"10.0.0.2"}
		f.requireDials(t, "m1:80", fallbackDelay, "10.0.0.1:80")
		f.requireDials(t, "m1:80", 0, "10.0.0.1:80")
		time.Sleep(f.delay)
		f.requireDials(t, "m1:80", fallbackDelay, "10.0.0.2:80")
		time.Sleep(f.delay)
	})
}

func TestDial_TimesOutIfResolverHangs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture()
		f.delay = time.Hour
		elapsed, err := f.timedDial(t, "m1:80")
		require.Equal(t, time.Second, elapsed)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		f.delay, f.addresses["m1"], f.up["10.0.0.1:80"] = 0, []string{"10.0.0.1"}, true
		time.Sleep(lookupTimeout)
		f.requireDials(t, "m1:80", 0, "10.0.0.1:80")
	})
}

// With a silent first name server, the system's resolver responds after 5 s, which is longer than any one dial waits.
func TestDial_OutlastsSilentNameServer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture()
		f.delay = 5100 * time.Millisecond
		f.addresses["m1"], f.up["10.0.0.1:80"] = []string{"10.0.0.1"}, true

		for range 5 {
			_, err := f.timedDial(t, "m1:80")
			require.Error(t, err)
		}
		f.requireDials(t, "m1:80", 100*time.Millisecond, "10.0.0.1:80")
	})
}

// The last working address is tried first, and an unresponsive address leaves time for the others.
func TestDial_PrefersLastWorkingAddress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture()
		f.addresses["m1"] = []string{"::1", "10.0.0.1", "10.0.0.2"}
		f.up["10.0.0.1:80"] = false
		f.up["10.0.0.2:80"] = true
		f.requireDials(t, "m1:80", 500*time.Millisecond, "[::1]:80", "10.0.0.1:80", "10.0.0.2:80")
		f.requireDials(t, "m1:80", 0, "10.0.0.2:80")
		delete(f.up, "10.0.0.2:80")
		f.up["[::1]:80"] = true
		f.requireDials(t, "m1:80", 0, "10.0.0.2:80", "[::1]:80")
		delete(f.up, "[::1]:80")
		delete(f.up, "10.0.0.1:80")
		_, err := f.timedDial(t, "m1:80")
		require.ErrorIs(t, err, syscall.ECONNREFUSED)
	})
}

func TestPrefetch_PopulatesCache(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture()
		f.Prefetch("m1:80")
		synctest.Wait()
		f.addresses["m1"], f.up["10.0.0.1:80"] = []string{"10.0.0.1"}, true
		f.Prefetch("m1:80") // retried, because the first lookup failed
		synctest.Wait()
		delete(f.addresses, "m1")
		f.Prefetch("m1:80") // already cached
		synctest.Wait()
		f.requireDials(t, "m1:80", 0, "10.0.0.1:80")
		require.True(t, f.IsPrefetched("10.0.0.1"))
		require.False(t, f.IsPrefetched("10.0.0.2"))
		f.Prefetch("10.0.0.2:80")
		require.True(t, f.IsPrefetched("10.0.0.2"))
		f.Prefetch("nothing")
		require.Len(t, f.names, 2)
	})
}

func TestDial_SkipsResolverForIPAddresses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture()
		f.delay = time.Hour
		for _, a := range []string{"10.0.0.1:80", "[::1]:80", "[fe80::1%eth0]:80"} {
			f.up[a] = true
			f.requireDials(t, a, 0, a)
		}
	})
}

func TestPrefetch_BoundsCacheSize(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture()
		for i := range maxNames {
			f.names[strconv.Itoa(i)] = &hostState{}
		}
		f.Prefetch("a:80")
		require.Len(t, f.names, 1)
		synctest.Wait()
	})
}
