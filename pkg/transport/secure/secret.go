package secure

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/hkdf"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/base64"
	"encoding/hex"
	"encoding/pem"
	"fmt"
	"io"
	"math/big"
	"net"
	"strings"
	"time"
	"unicode"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/access"
)

const (
	// linePrefix begins a line, so that people and scanners recognize a secret.
	linePrefix = "understudy-secret-"
	keySize    = 32 // random bytes of a line
	checkSize  = 4  // bytes of the checksum behind them
	// maxLines bounds a secret file: one line is in use, and a second one replaces it. Each
	// line makes the handshake longer.
	maxLines = 8
	maxFile  = 64 << 10 // bytes
)

// NewLine returns a new line for a secret file, without a line end. Only such lines are
// accepted: the authority's public key is public, so a secret that a person made up could be
// guessed from it.
func NewLine() string {
	key := make([]byte, keySize)
	_, _ = rand.Read(key) // it never fails
	return linePrefix + base64.RawURLEncoding.EncodeToString(append(key, checksum(key)...))
}

func checksum(key []byte) []byte {
	sum := sha256.Sum256(key)
	return sum[:checkSize]
}

// ReadFile returns the authorities of a secret file, in the order of its lines.
func ReadFile(name string) ([]*Authority, error) {
	text, err := readSmall(name)
	if err != nil {
		return nil, err
	}
	return parse(name, text)
}

// parse returns the authorities of a secret file's lines. Its errors never show the secret.
func parse(name string, text []byte) ([]*Authority, error) {
	var all []*Authority
	seen := map[string]int{} // numbers of lines by their authority
	for i, line := range strings.Split(string(bytes.TrimSpace(text)), "\n") {
		key, err := parseLine(strings.TrimSpace(line))
		if err != nil {
			return nil, fmt.Errorf("%s, line %d: %w", name, i+1, err)
		}
		a := derive(key)
		if first := seen[a.ID]; first > 0 {
			return nil, fmt.Errorf("%s, line %d: this is line %d again: delete one of them", name, i+1, first)
		}
		if seen[a.ID] = i + 1; len(all) == maxLines {
			return nil, fmt.Errorf("%s has more than %d lines: delete old ones", name, maxLines)
		}
		all = append(all, a)
	}
	return all, nil
}

func parseLine(line string) ([]byte, error) {
	text, ok := strings.CutPrefix(line, linePrefix)
	if !ok {
		return nil, fmt.Errorf("a secret begins with %s: make one with client -new-secret", linePrefix)
	}
	both, err := base64.RawURLEncoding.DecodeString(text)
	if err != nil || len(both) != keySize+checkSize || !bytes.Equal(both[keySize:], checksum(both[:keySize])) {
		return nil, fmt.Errorf("the secret is damaged: copy the whole line again")
	}
	return both[:keySize], nil
}

// No certificate depends on a clock: a wrong one must not stop a cluster, and nothing is to be
// renewed. Members verify them at a fixed time.
var (
	validFrom  = time.Date(2000, 1, 1, 0, 0, 0, 0, time.UTC)
	validTo    = time.Date(9999, 12, 31, 23, 59, 59, 0, time.UTC)
	verifiedAt = time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)
)

// memberName is the host name in the certificates that members show each other. Their
// addresses say nothing: they come from others.
const memberName = "member.understudy.internal"

// Authority is the certificate authority of a line of the secret file. It is the same in every
// process.
type Authority struct {
	// ID tells the authorities apart. It is public.
	ID   string
	key  *ecdsa.PrivateKey
	cert *x509.Certificate
}

// derive returns the authority of a secret. [ecdsa.GenerateKey] would make another key each
// time, whatever its source of random bytes is.
func derive(secret []byte) *Authority {
	var key *ecdsa.PrivateKey
	for i := 0; key == nil; i++ { // hardly ever a second time: few numbers are no key
		raw, err := hkdf.Key(sha256.New, secret, nil, fmt.Sprintf("understudy ca v1 %d", i), 32)
		must(err)
		key, _ = ecdsa.ParseRawPrivateKey(elliptic.P256(), raw)
	}
	public, err := key.PublicKey.Bytes()
	must(err)
	sum := sha256.Sum256(public)
	id := hex.EncodeToString(sum[:8])
	t := &x509.Certificate{
		SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: "Understudy " + id}, SubjectKeyId: sum[:20],
		IsCA: true, BasicConstraintsValid: true, MaxPathLenZero: true, KeyUsage: x509.KeyUsageCertSign,
	}
	// Without a source of random bytes the signature is the same everywhere as well.
	return &Authority{id, key, sign(nil, t, t, key, key)}
}

// PEM returns the authority's certificate, with which clients verify servers.
func (a *Authority) PEM() []byte {
	return pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: a.cert.Raw})
}

// forMembers returns the certificate that a process shows to other members.
func (a *Authority) forMembers(self access.Peer, key *ecdsa.PrivateKey) tls.Certificate {
	t := &x509.Certificate{Subject: subjectOf(self), ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}}
	if self.Role != access.RoleClient {
		t.ExtKeyUsage, t.DNSNames = append(t.ExtKeyUsage, x509.ExtKeyUsageServerAuth), []string{memberName}
	}
	return a.leaf(t, key)
}

// forStrangers returns the certificate that a process shows to all others, for these hosts.
func (a *Authority) forStrangers(hosts []string, key *ecdsa.PrivateKey) tls.Certificate {
	t := &x509.Certificate{Subject: pkix.Name{CommonName: "Understudy"}, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth}}
	for _, host := range hosts {
		if ip := net.ParseIP(host); ip != nil {
			t.IPAddresses = append(t.IPAddresses, ip)
		} else if !strings.ContainsFunc(host, func(r rune) bool { return r > unicode.MaxASCII }) { // others cannot be in a certificate
			t.DNSNames = append(t.DNSNames, host)
		}
	}
	return a.leaf(t, key)
}

func (a *Authority) leaf(t *x509.Certificate, key *ecdsa.PrivateKey) tls.Certificate {
	t.KeyUsage = x509.KeyUsageDigitalSignature
	cert := sign(rand.Reader, t, a.cert, key, a.key)
	return tls.Certificate{Certificate: [][]byte{cert.Raw}, PrivateKey: key, Leaf: cert}
}

// sign returns a certificate for a key.
func sign(random io.Reader, t, parent *x509.Certificate, key, by *ecdsa.PrivateKey) *x509.Certificate {
	t.NotBefore, t.NotAfter = validFrom, validTo
	der, err := x509.CreateCertificate(random, t, parent, key.Public(), by)
	must(err)
	cert, err := x509.ParseCertificate(der)
	must(err)
	return cert
}

// must panics if a function fails that cannot fail with the arguments used here.
func must(err error) {
	if err != nil {
		panic(fmt.Sprintf("make a certificate: %v", err))
	}
}

// subjectOf writes who a process is into its certificate.
func subjectOf(p access.Peer) pkix.Name {
	n := pkix.Name{CommonName: p.Name, OrganizationalUnit: []string{string(p.Role)}}
	if p.Role == access.RoleNode {
		n.SerialNumber = string(p.UUID) + " " + p.Boot.String()
	}
	return n
}

// peerOf reads it again. The certificate was verified.
func peerOf(cert *x509.Certificate) (access.Peer, error) {
	s := cert.Subject
	p := access.Peer{Encrypted: true, Name: s.CommonName}
	if len(s.OrganizationalUnit) == 1 {
		p.Role = access.Role(s.OrganizationalUnit[0])
	}
	switch p.Role {
	case access.RoleMonitor, access.RoleClient:
		return p, nil
	case access.RoleNode:
		uuid, boot, _ := strings.Cut(s.SerialNumber, " ")
		p.UUID = protocol.UUID(uuid)
		return p, p.Boot.UnmarshalText([]byte(boot))
	}
	return p, fmt.Errorf("the certificate is of an unknown kind, %q: run the same release everywhere", s.OrganizationalUnit)
}
