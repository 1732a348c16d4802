package secure

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"fmt"
	"io"
	"math/big"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/transport/access"
)

// stranger returns how a client connects that trusts what client -ca prints.
func (s *scene) stranger(at *process, from string) Dial {
	authorities, err := ReadFile(at.file)
	require.NoError(s, err)
	roots := x509.NewCertPool()
	for _, a := range authorities {
		require.True(s, roots.AppendCertsFromPEM(a.PEM()))
	}
	return func(ctx context.Context, network, address string) (net.Conn, error) {
		raw, err := s.net.Host(from).Dial(ctx, network, address)
		if err != nil {
			return nil, err
		}
		host, _, _ := net.SplitHostPort(address)
		conn := tls.Client(raw, &tls.Config{RootCAs: roots, ServerName: host})
		if err := conn.HandshakeContext(ctx); err != nil {
			_ = raw.Close()
			return nil, err
		}
		return conn, nil
	}
}

func TestStrangersVerifyAndProveNothing(t *testing.T) {
	play(t, func(s *scene) {
		p := s.process("m1", []string{NewLine(), NewLine()}, func(o *Options) { o.Hosts = []string{"db.example.org", "192.0.2.7", "bücher.example"} })
		met := p.serves("m1")
		conn, err := s.stranger(p, "laptop")(s.Context(), "tcp", "m1:80")
		require.NoError(s, err)
		require.NoError(s, talk(conn))
		require.Equal(s, []access.Peer{{Encrypted: true}}, met.met())
		cert := conn.(*tls.Conn).ConnectionState().PeerCertificates[0]
		for _, host := range []string{"localhost", "127.0.0.1", "::1", "m1", "db.example.org", "192.0.2.7"} {
			require.NoError(s, cert.VerifyHostname(host))
		}
		require.Error(s, cert.VerifyHostname(memberName), "with this one it could pass for a member")
		require.NoError(s, conn.Close())
	})
}

func TestAnOperatorsCertificateIsForStrangers(t *testing.T) {
	play(t, func(s *scene) {
		dir := s.TempDir()
		cert, key := filepath.Join(dir, "cert.pem"), filepath.Join(dir, "key.pem")
		install := func(name string) {
			pair := selfSigned(name)
			require.NoError(s, os.WriteFile(cert, pair[0], 0o600))
			require.NoError(s, os.WriteFile(key, pair[1], 0o600))
		}
		install("first.example")
		secret := []string{NewLine()}
		p := s.process("m1", secret, func(o *Options) { o.CertFile, o.KeyFile = cert, key })
		p.serves("m1")
		shown := func() string {
			raw, err := s.net.Host("laptop").Dial(s.Context(), "tcp", "m1:80")
			require.NoError(s, err)
			defer raw.Close()
			conn := tls.Client(raw, &tls.Config{InsecureSkipVerify: true}) //nolint:gosec // it looks at the certificate itself
			require.NoError(s, conn.HandshakeContext(s.Context()))
			return conn.ConnectionState().PeerCertificates[0].Subject.CommonName
		}
		require.Equal(s, "first.example", shown())
		install("second.example")
		s.wait(readEvery)
		require.Equal(s, "second.example", shown())
		require.NoError(s, os.WriteFile(key, []byte("half a file"), 0o600))
		s.wait(readEvery)
		require.Equal(s, "second.example", shown())
		_, err := s.process("app1", secret).reaches("m1")
		require.NoError(s, err, "members never see it")
	})
}

// selfSigned returns a certificate for a name, and its key.
func selfSigned(name string) [2][]byte {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	must(err)
	t := &x509.Certificate{SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: name}, DNSNames: []string{name}}
	cert := sign(rand.Reader, t, t, key, key)
	raw, err := x509.MarshalPKCS8PrivateKey(key)
	must(err)
	return [2][]byte{
		pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: cert.Raw}),
		pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: raw}),
	}
}

func TestWhoIsWrongIsSaidAtBothEnds(t *testing.T) {
	play(t, func(s *scene) {
		a, b := s.process("a", []string{NewLine()}), s.process("b", []string{NewLine()})
		b.serves("b")
		_, err := a.reaches("b")
		require.ErrorContains(s, err, "it has another secret than this process, or is another program: copy the secret file")
		synctest.Wait()
		require.Contains(s, b.log.String(), "the other process has another secret: copy the secret file")
		require.EqualValues(s, 1, b.Failed(FailedSecret))

		log := new(logText)
		s.serves("plain", func(ln net.Listener) net.Listener { return refusing{ListenPlain(ln, zerolog.New(log))} })
		_, err = a.reaches("plain")
		require.ErrorContains(s, err, "it does not use encryption, and this process does: give it the same -secret-file")
		synctest.Wait()
		require.Contains(s, log.String(), "the other process uses encryption, and this one does not: give it the same -secret-file")
	})
}

func TestARequestWithoutEncryptionIsAnswered(t *testing.T) {
	play(t, func(s *scene) {
		b := s.process("b", []string{NewLine()})
		met := b.serves("b")
		client := &http.Client{Transport: &http.Transport{DialContext: s.net.Host("a").Dial, DisableKeepAlives: true}}
		for _, body := range []string{"", strings.Repeat("x", 10_000)} {
			req, err := http.NewRequestWithContext(s.Context(), http.MethodPut, "http://b:80/v1/kv/a", strings.NewReader(body))
			require.NoError(s, err)
			res, err := client.Do(req)
			require.NoError(s, err)
			text, err := io.ReadAll(res.Body)
			require.NoError(s, err)
			require.NoError(s, res.Body.Close())
			require.Equal(s, http.StatusBadRequest, res.StatusCode)
			require.Contains(s, string(text), "use https:// and the certificate that client -ca prints")
		}
		s.wait(answerWait)
		require.Empty(s, met.met())
		require.EqualValues(s, 2, b.Failed(FailedPlain))
		require.Equal(s, 1, strings.Count(b.log.String(), "refused"), "once a minute")
	})
}

// On the way to encryption, a process reaches those that have no secret yet, and is reached by
// them.
func TestWithAndWithoutEncryptionOnOnePort(t *testing.T) {
	play(t, func(s *scene) {
		secret := []string{NewLine()}
		both := func(o *Options) { o.Plain = true }
		a, b := s.process("a", secret, both), s.process("b", secret, both)
		met := b.serves("b")
		_, err := a.reaches("b")
		require.NoError(s, err)
		plain, err := s.net.Host("old").Dial(s.Context(), "tcp", "b:80")
		require.NoError(s, err)
		require.NoError(s, talk(plain))
		require.Equal(s, []access.Peer{node("a"), {}}, met.met())

		s.serves("old", func(ln net.Listener) net.Listener { return refusing{ListenPlain(ln, zerolog.Nop())} })
		conn, err := a.reaches("old")
		require.NoError(s, err)
		require.False(s, PeerOf(conn).Encrypted)

		c := s.process("c", []string{NewLine()}, both)
		_, err = c.reaches("b")
		require.ErrorIs(s, err, errNotOurs, "another secret is a mistake, not a process without one")

		time.Sleep(2 * plainFor)
		require.Equal(s, []string{"old"}, b.Status().Plain, "it is still connected")
		require.NoError(s, plain.Close())
		time.Sleep(plainFor / 2)
		require.Equal(s, []string{"old"}, b.Status().Plain)
		time.Sleep(plainFor)
		require.Empty(s, b.Status().Plain)
	})
}

// refusing answers a TLS handshake as HTTP does.
type refusing struct{ net.Listener }

func (r refusing) Accept() (net.Conn, error) {
	conn, err := r.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return refusingConn{conn}, nil
}

type refusingConn struct{ net.Conn }

func (c refusingConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if n > 0 && b[0] == firstByte {
		_, _ = io.WriteString(c.Conn, "HTTP/1.1 400 Bad Request\r\n\r\n")
		return 0, io.EOF
	}
	return n, err
}

// Strangers that send nothing take all places for strangers. Members come in at once, and the
// number of connections is bounded.
func TestAFloodOfStrangers(t *testing.T) {
	play(t, func(s *scene) {
		secret := []string{NewLine()}
		a, b := s.process("a", secret), s.process("b", secret)
		s.serves("b", func(ln net.Listener) net.Listener {
			return b.Listen(ln, func(host string) bool { return host == "a" }, maxStrangers)
		})
		var flood []net.Conn
		for i := range 3 * maxStrangers {
			conn, err := s.net.Host(fmt.Sprint("stranger", i%50)).Dial(s.Context(), "tcp", "b:80")
			require.NoError(s, err)
			flood = append(flood, conn)
		}
		synctest.Wait()
		began := time.Now()
		for range memberPlaces {
			_, err := a.reaches("b")
			require.NoError(s, err)
		}
		require.Zero(s, time.Since(began))
		require.EqualValues(s, 2*maxStrangers, b.Failed(FailedBusy), "the others were closed at once")

		time.Sleep(time.Minute)
		_, err := s.stranger(b, "friend")(s.Context(), "tcp", "b:80")
		require.NoError(s, err, "they have lost their places")
		for _, conn := range flood {
			_ = conn.Close()
		}
	})
}

// Many clients of one machine connect at the same time, as after a failover.
func TestManyClientsOfOneMachine(t *testing.T) {
	play(t, func(s *scene) {
		b := s.process("b", []string{NewLine()})
		b.serves("b")
		dial := s.stranger(b, "a")
		var running sync.WaitGroup
		for range maxStrangers / 4 {
			running.Go(func() {
				conn, err := dial(s.Context(), "tcp", "b:80")
				if err == nil {
					err = talk(conn)
					_ = conn.Close()
				}
				if err != nil {
					s.Error(err)
				}
			})
		}
		running.Wait()
		// One address must not keep others out.
		for range hostPlaces + 1 {
			conn, err := s.net.Host("a").Dial(s.Context(), "tcp", "b:80")
			require.NoError(s, err)
			defer conn.Close()
		}
		began := time.Now()
		_, err := s.stranger(b, "c")(s.Context(), "tcp", "b:80")
		require.NoError(s, err)
		require.Zero(s, time.Since(began))
	})
}

// Load balancers check ports so.
func TestAConnectionWithoutAByteIsNoFailure(t *testing.T) {
	play(t, func(s *scene) {
		b := s.process("b", []string{NewLine()})
		b.serves("b")
		conn, err := s.net.Host("a").Dial(s.Context(), "tcp", "b:80")
		require.NoError(s, err)
		require.NoError(s, conn.Close())
		synctest.Wait()
		require.Zero(s, b.Failed(FailedOther))
		require.Empty(s, b.log.String())
	})
}

// Browsers and curl offer both protocols, and clients of etcd only HTTP/2.
func TestStrangersGetHTTP2OnlyIfTheyOfferNothingElse(t *testing.T) {
	play(t, func(s *scene) {
		p := s.process("m1", []string{NewLine()}, func(*Options) {})
		p.serves("m1")
		for want, offered := range map[string][]string{"": nil, http1: {http2, http1}, http2: {http2}} {
			raw, err := s.net.Host("laptop").Dial(s.Context(), "tcp", "m1:80")
			require.NoError(s, err)
			conn := tls.Client(raw, &tls.Config{InsecureSkipVerify: true, NextProtos: offered}) //nolint:gosec // it looks at the protocol
			require.NoError(s, conn.HandshakeContext(s.Context()))
			require.Equal(s, want, conn.ConnectionState().NegotiatedProtocol)
			require.NoError(s, conn.Close())
		}
	})
}
