package e2e

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"io"
	"math/big"
	mathrand "math/rand/v2"
	"net"
	"net/http"
	"strings"
	"time"
)

const (
	// firstRoundDuration is how long each attack runs in the first round. Its open connections outlive the turn.
	firstRoundDuration = 300 * time.Millisecond
	// laterRoundDuration is how long each attack runs in later rounds.
	laterRoundDuration = 3 * time.Second
)

// attackWorker runs one kind of attack.
type attackWorker struct {
	do    func()
	slots chan struct{} // semaphore that bounds concurrent attempts
}

// workers returns all attacks. The last ones exhaust the target's capacity, so the next round waits for the final one
// to drain.
func (s *anonymousScanner) workers() (all []attackWorker) {
	for _, w := range []struct {
		maxConcurrent int
		do            func()
	}{
		{4, s.anyRequest},
		{4, s.unencrypted},
		{4, s.garbageHandshake},
		{4, s.forgedMember},
		{4, s.largeBody},
		{3000, s.slowBytes},
		{3000, s.idle},
		{1000, s.halfHandshake},
	} {
		all = append(all, attackWorker{w.do, make(chan struct{}, w.maxConcurrent)})
	}
	return all
}

// runSequentially runs the attacks one after another, each at the maximum rate.
func runSequentially(workers []attackWorker, duration time.Duration) {
	for _, w := range workers {
		w.attack(time.After(duration))
	}
}

func (w attackWorker) attack(end <-chan time.Time) {
	for {
		select {
		case <-end:
			return
		case w.slots <- struct{}{}:
			go func() {
				w.do()
				<-w.slots
			}()
		}
	}
}

// drain waits until no attempt is in flight.
func (w attackWorker) drain() {
	for range cap(w.slots) {
		w.slots <- struct{}{}
	}
	for range cap(w.slots) {
		<-w.slots
	}
}

// anyRequest sends a random request on a new connection.
func (s *anonymousScanner) anyRequest() {
	if conn := s.encrypted(nil); conn != nil {
		s.request(conn, randomElement(s.paths), randomElement(methods), randomElement(pathSuffixes), randomElement(headers))
		_ = conn.Close()
	}
}

func randomElement[T any](all []T) T { return all[mathrand.IntN(len(all))] }

// unencrypted sends a request without encryption.
func (s *anonymousScanner) unencrypted() {
	if conn := s.connect(); conn != nil {
		if _, err := io.WriteString(conn, "GET /v1/state HTTP/1.1\r\nHost: localhost\r\n\r\n"); err == nil {
			s.checkResponse(conn, "without encryption", http.MethodGet, false)
		}
		_ = conn.Close()
	}
}

// garbageHandshake sends a malformed TLS handshake.
func (s *anonymousScanner) garbageHandshake() {
	if conn := s.connect(); conn != nil {
		text := make([]byte, 16<<10)
		_, _ = rand.Read(text)
		_, _ = conn.Write(append([]byte{0x16, 3, 1, 0x3f, 0xf0}, text...))
		s.awaitClose(conn, "nonsense")
	}
}

// awaitClose waits until the target closes conn. Anything it sends other than a TLS alert counts as a breach.
func (s *anonymousScanner) awaitClose(conn net.Conn, attackName string) {
	text, _ := io.ReadAll(io.LimitReader(conn, 1000))
	_ = conn.Close()
	s.record(attackName, "closed", len(text) > 0 && text[0] != 0x15)
}

// forgedMember impersonates a monitor, using a certificate from a fake CA with the real CA's name.
func (s *anonymousScanner) forgedMember() {
	conn := s.encrypted(nil)
	if conn == nil {
		return
	}
	authority := conn.ConnectionState().PeerCertificates[0].Issuer
	_ = conn.Close()
	conn = s.encrypted(&tls.Config{
		InsecureSkipVerify: true, //nolint:gosec // an attacker verifies nothing
		NextProtos:         []string{"http/1.1", "understudy/" + strings.TrimPrefix(authority.CommonName, "Understudy ")},
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			return forgeCertificate(authority), nil
		},
	})
	if conn == nil {
		return
	}
	// The server rejects the certificate only after the client has completed its side of the handshake.
	_, _ = io.WriteString(conn, "+GET /internal/raft HTTP/1.1\r\nHost: understudy.internal\r\n\r\n")
	text, _ := io.ReadAll(io.LimitReader(conn, 1000))
	_ = conn.Close()
	s.record("forged certificate", "closed", len(text) > 0)
}

// forgeCertificate returns the certificate of a monitor, signed by a made-up authority.
func forgeCertificate(issuer pkix.Name) *tls.Certificate {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		panic(err)
	}
	validFrom := time.Date(2000, 1, 1, 0, 0, 0, 0, time.UTC)
	t := &x509.Certificate{
		SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: "m1", OrganizationalUnit: []string{"monitor"}},
		NotBefore: validFrom, NotAfter: validFrom.AddDate(1000, 0, 0), ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
	}
	der, err := x509.CreateCertificate(rand.Reader, t, &x509.Certificate{Subject: issuer}, key.Public(), key)
	if err != nil {
		panic(err)
	}
	return &tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}
}

// largeBody streams a large body at the maximum rate.
func (s *anonymousScanner) largeBody() {
	conn := s.encrypted(nil)
	if conn == nil {
		return
	}
	_, err := io.WriteString(conn, "PUT /v1/kv/intruder HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1000000000\r\n\r\n")
	for text := make([]byte, 1<<20); err == nil; {
		_, err = conn.Write(text)
	}
	s.checkResponse(conn, "large body", http.MethodPut, false)
	_ = conn.Close()
}

// halfHandshake starts a TLS handshake and never completes it.
func (s *anonymousScanner) halfHandshake() {
	if conn := s.connect(); conn != nil {
		_, _ = conn.Write([]byte{0x16, 3, 1, 2, 0, 1}[:mathrand.IntN(7)])
		s.awaitClose(conn, "half a handshake")
	}
}

// slowBytes sends a request's header or body one byte at a time (Slowloris).
func (s *anonymousScanner) slowBytes() {
	conn := s.encrypted(nil)
	if conn == nil {
		return
	}
	header := "PUT /v1/kv/intruder HTTP/1.1\r\nHost: localhost\r\nContent-Length: 100000\r\n"
	if mathrand.IntN(2) == 0 {
		header += "\r\n"
	}
	_, err := io.WriteString(conn, header)
	for err == nil {
		time.Sleep(100 * time.Millisecond)
		_, err = io.WriteString(conn, "x")
	}
	_ = conn.Close()
	s.record("slow bytes", "closed", false)
}

// idle sends a permitted request and keeps the connection open.
func (s *anonymousScanner) idle() {
	conn := s.encrypted(nil)
	if conn == nil {
		return
	}
	_, _ = io.WriteString(conn, "GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n")
	_, _ = io.Copy(io.Discard, conn) // until the process closes it
	_ = conn.Close()
	s.record("idle", "closed", false)
}
