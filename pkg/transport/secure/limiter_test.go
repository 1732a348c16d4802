package secure

import (
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// A handshake that is waiting for its client does not hold a slot.
func TestLimiter_StalledHandshakesHoldNoSlot(t *testing.T) {
	withFixture(t, func(f *fixture) {
		secret := []string{GenerateSecret()}
		a, b := f.process("a", secret), f.process("b", secret)
		b.serveEcho("b")
		for i := range 300 {
			conn, err := f.net.Host(fmt.Sprint("anon", i%50)).Dial(f.Context(), "tcp", "b:80")
			require.NoError(f, err)
			defer conn.Close()
			_, err = conn.Write([]byte{tlsFirstByte, 3, 1, 2, 0, 1}[:i%7])
			require.NoError(f, err)
		}
		synctest.Wait()
		start := time.Now()
		_, err := a.connect("b")
		require.NoError(f, err)
		conn, err := f.anonymousDialer(b, "anon1")(f.Context(), "tcp", "b:80")
		require.NoError(f, err)
		require.NoError(f, roundTrip(conn))
		require.Zero(f, time.Since(start))
		f.wait(handshakeTimeout)
		require.EqualValues(f, 300, b.FailureCount(FailedOther), "the stalled handshakes timed out")
	})
}

func TestLimiter_QueuesAnonymousHandshakes(t *testing.T) {
	withFixture(t, func(f *fixture) {
		secret := []string{GenerateSecret()}
		a, b := f.process("a", secret), f.process("b", secret)
		var limiter *handshakeLimiter
		f.serveEcho("b", func(ln net.Listener) net.Listener {
			ln = b.Listen(ln, func(host string) bool { return host == "a" })
			limiter = ln.(*listener).limiter
			limiter.shared = make(chan struct{}, 1)
			return ln
		})
		limiter.shared <- struct{}{} // occupy the only slot for unauthenticated clients
		done := make(chan error, 5)
		for range cap(done) {
			dial := f.anonymousDialer(b, "c")
			go func() {
				conn, err := dial(f.Context(), "tcp", "b:80")
				if err == nil {
					err = roundTrip(conn)
				}
				done <- err
			}()
		}
		start := time.Now()
		_, err := a.connect("b")
		require.NoError(f, err)
		require.Zero(f, time.Since(start), "member hosts bypass the shared queue")
		f.wait(2 * handshakeTimeout)
		require.Empty(f, done)
		<-limiter.shared
		for range cap(done) {
			require.NoError(f, <-done, "queueing does not count toward the handshake timeout")
		}
		require.Empty(f, limiter.hosts)

		limiter.shared <- struct{}{}
		_, err = f.anonymousDialer(b, "c")(f.Context(), "tcp", "b:80")
		require.Error(f, err)
		synctest.Wait()
		require.EqualValues(f, 1, b.FailureCount(FailedBusy))
	})
}

func TestLimiter_BoundsHandshakeSize(t *testing.T) {
	withFixture(t, func(f *fixture) {
		b := f.process("b", []string{GenerateSecret()})
		b.serveEcho("b")
		pem := selfSigned("ann", time.Now().Add(time.Hour))
		for size, fits := range map[int]bool{maxHandshakeBytes - 4<<10: true, 3 * maxHandshakeBytes: false} {
			cert, err := tls.X509KeyPair(pem[0], pem[1])
			require.NoError(f, err)
			for (len(cert.Certificate)+1)*(len(cert.Certificate[0])+5) < size {
				cert.Certificate = append(cert.Certificate, cert.Certificate[0])
			}
			raw, err := f.net.Host("a").Dial(f.Context(), "tcp", "b:80")
			require.NoError(f, err)
			conn := tls.Client(raw, &tls.Config{
				InsecureSkipVerify: true, NextProtos: []string{http2}, Certificates: []tls.Certificate{cert},
			}) //nolint:gosec // it sends nothing secret
			require.Equal(f, fits, roundTrip(conn) == nil)
			if fits {
				go func() { _, _ = conn.Write(make([]byte, 4*maxHandshakeBytes)) }()
				_, err = io.ReadFull(conn, make([]byte, 4*maxHandshakeBytes))
				require.NoError(f, err, "application data is not limited")
			}
			require.NoError(f, raw.Close())
		}
		synctest.Wait()
		require.Contains(f, b.log.String(), "exceed 32 KiB")
	})
}
