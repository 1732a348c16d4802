package web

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

// dialScene is a resolver and a network.
type dialScene struct {
	*Dialer
	addresses map[string][]string // what the resolver answers; none: an error
	delay     time.Duration       // of its answers
	up        map[string]bool     // who accepts connections
	dialled   []string
}

func newDialScene() *dialScene {
	s := &dialScene{addresses: map[string][]string{}, up: map[string]bool{}}
	s.Dialer = NewDialer(s.lookup, s.dial)
	return s
}

func (s *dialScene) lookup(ctx context.Context, host string) ([]string, error) {
	select {
	case <-time.After(s.delay):
	case <-ctx.Done():
		return nil, &net.DNSError{Err: "timeout", Name: host, IsTimeout: true}
	}
	if a := s.addresses[host]; a != nil {
		return a, nil
	}
	return nil, &net.DNSError{Err: "no such host", Name: host, IsNotFound: true}
}

func (s *dialScene) dial(ctx context.Context, _, address string) (net.Conn, error) {
	s.dialled = append(s.dialled, address)
	accepts, known := s.up[address]
	switch {
	case accepts:
		a, b := net.Pipe()
		return a, b.Close()
	case known: // it is silent
		<-ctx.Done()
		return nil, ctx.Err()
	}
	return nil, &net.OpError{Op: "dial", Err: syscall.ECONNREFUSED}
}

// reach connects within a second, and returns how long that took.
func (s *dialScene) reach(t *testing.T, address string) (time.Duration, error) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), time.Second)
	defer cancel()
	began := time.Now()
	s.dialled = nil
	conn, err := s.Dial(ctx, "tcp", address)
	took := time.Since(began)
	if err == nil {
		require.NoError(t, conn.Close())
	}
	synctest.Wait()
	return took, err
}

func (s *dialScene) requireReached(t *testing.T, address string, within time.Duration, dialled ...string) {
	t.Helper()
	took, err := s.reach(t, address)
	require.NoError(t, err)
	require.Equal(t, within, took)
	require.Equal(t, dialled, s.dialled)
}

func TestTheResolverFails(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newDialScene()
		s.addresses["m1"], s.up["10.0.0.1:80"] = []string{"10.0.0.1"}, true
		s.requireReached(t, "m1:80", 0, "10.0.0.1:80")
		delete(s.addresses, "m1")
		s.requireReached(t, "m1:80", 0, "10.0.0.1:80")

		s.addresses["m1"], s.up["10.0.0.2:80"] = []string{"10.0.0.2"}, true
		s.requireReached(t, "m1:80", 0, "10.0.0.2:80")

		_, err := s.reach(t, "m2:80")
		op, ok := errors.AsType[*net.OpError](err)
		require.True(t, ok)
		require.Equal(t, "dial", op.Op)
		require.ErrorContains(t, err, "lookup m2: no such host")
	})
}

// A slow resolver costs a moment, and only once. A changed address is learnt all the same.
func TestTheResolverIsSlow(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newDialScene()
		s.delay = 100 * time.Millisecond
		s.addresses["m1"], s.up["10.0.0.1:80"], s.up["10.0.0.2:80"] = []string{"10.0.0.1"}, true, true
		s.requireReached(t, "m1:80", s.delay, "10.0.0.1:80")
		s.addresses["m1"] = []string{"10.0.0.2"}
		s.requireReached(t, "m1:80", resolverPatience, "10.0.0.1:80")
		s.requireReached(t, "m1:80", 0, "10.0.0.1:80")
		time.Sleep(s.delay)
		s.requireReached(t, "m1:80", resolverPatience, "10.0.0.2:80")
		time.Sleep(s.delay)
	})
}

func TestTheResolverIsSilent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newDialScene()
		s.delay = time.Hour
		took, err := s.reach(t, "m1:80")
		require.Equal(t, time.Second, took)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		s.delay, s.addresses["m1"], s.up["10.0.0.1:80"] = 0, []string{"10.0.0.1"}, true
		time.Sleep(lookupTimeout)
		s.requireReached(t, "m1:80", 0, "10.0.0.1:80")
	})
}

// Of several addresses the one that was reached last comes first, and a silent one leaves
// time for the others.
func TestSeveralAddresses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newDialScene()
		s.addresses["m1"] = []string{"::1", "10.0.0.1", "10.0.0.2"}
		s.up["10.0.0.1:80"] = false
		s.up["10.0.0.2:80"] = true
		s.requireReached(t, "m1:80", 500*time.Millisecond, "[::1]:80", "10.0.0.1:80", "10.0.0.2:80")
		s.requireReached(t, "m1:80", 0, "10.0.0.2:80")
		delete(s.up, "10.0.0.2:80")
		s.up["[::1]:80"] = true
		s.requireReached(t, "m1:80", 0, "10.0.0.2:80", "[::1]:80")
		delete(s.up, "[::1]:80")
		delete(s.up, "10.0.0.1:80")
		_, err := s.reach(t, "m1:80")
		require.ErrorIs(t, err, syscall.ECONNREFUSED)
	})
}

func TestLearn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newDialScene()
		s.Learn("m1:80")
		synctest.Wait()
		s.addresses["m1"], s.up["10.0.0.1:80"] = []string{"10.0.0.1"}, true
		s.Learn("m1:80") // again, because it failed
		synctest.Wait()
		delete(s.addresses, "m1")
		s.Learn("m1:80") // which is known well enough
		synctest.Wait()
		s.requireReached(t, "m1:80", 0, "10.0.0.1:80")
		require.True(t, s.Known("10.0.0.1"))
		require.False(t, s.Known("10.0.0.2"))
		s.Learn("10.0.0.2:80")
		require.True(t, s.Known("10.0.0.2"))
		s.Learn("nothing")
		require.Len(t, s.names, 2)
	})
}

func TestIPAddressesNeedNoResolver(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newDialScene()
		s.delay = time.Hour
		for _, a := range []string{"10.0.0.1:80", "[::1]:80", "[fe80::1%eth0]:80"} {
			s.up[a] = true
			s.requireReached(t, a, 0, a)
		}
	})
}

func TestTheNamesAreBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newDialScene()
		for i := range maxNames {
			s.names[strconv.Itoa(i)] = &hostState{}
		}
		s.Learn("a:80")
		require.Len(t, s.names, 1)
		synctest.Wait()
	})
}
