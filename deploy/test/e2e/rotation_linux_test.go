package e2e

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"math/big"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/pkg/understudy"
)

// TestCredentialRotation_FailsNoRequest rotates a server certificate and a password under load, following
// docs/security.md.
func TestCredentialRotation_FailsNoRequest(t *testing.T) {
	dir := t.TempDir()
	ca, cert, key := filepath.Join(dir, "ca.pem"), filepath.Join(dir, "cert.pem"), filepath.Join(dir, "key.pem")
	authority := newIssuer(t, ca)
	authority.issue(t, 1, cert, key)
	flags := []string{"-tls-cert", cert, "-tls-key", key}
	f := startCluster(t, encrypted, withFlags(flags, flags))
	password := f.addUser("shop", "write")
	file := f.tempFile("password", password)
	library := f.startCountersAs(understudy.Options{User: "shop", PasswordFile: file, CAFile: ca})
	login := []string{"--user", "shop", "--password-file", file, "--ca-file", ca}
	watch, events := f.background(nil, append(login, "watch", "marker")...), f.background(nil, append(login, "cluster", "events", "--follow")...)
	stopOld := f.startProbeClients("shop:"+password, ca)

	authority.issue(t, 2, cert, key)
	for _, p := range f.Processes() {
		f.await(p.Name+" shows the new certificate", func() bool { return certificateSerial(t, p) == 2 })
	}
	f.awaitCounterOps(library, 500)
	require.Zero(t, f.client("put", "marker", "before").code)
	watch.await("before")
	events.await("app1")

	o := f.client("user", "rotate", "shop")
	require.Zero(t, o.code, o.stderr)
	password = strings.TrimSpace(o.stdout)
	require.NoError(t, os.WriteFile(file, []byte(o.stdout), 0o600))
	stopNext := f.startProbeClients("shop:"+password, ca)
	stopOld()
	o = f.client("user", "rotate", "--finish", "shop")
	require.Zero(t, o.code, o.stderr)
	f.awaitCounterOps(library, 500)
	require.Zero(t, f.client("put", "marker", "after").code)
	watch.await("after")
	require.Zero(t, f.client("map", "create", "after-the-drop").code)
	events.await("after-the-drop")
	library.stop()
	stopNext()
}

// certificateSerial returns the serial number of the certificate that p presents to clients.
func certificateSerial(t *testing.T, p cluster.ProcessInfo) int64 {
	t.Helper()
	d := tls.Dialer{Config: &tls.Config{InsecureSkipVerify: true}} //nolint:gosec // it looks at the certificate itself
	conn, err := d.DialContext(t.Context(), "tcp", strings.TrimPrefix(p.URL, "http://"))
	require.NoError(t, err)
	defer conn.Close()
	return conn.(*tls.Conn).ConnectionState().PeerCertificates[0].SerialNumber.Int64()
}

// issuer is an operator's own certificate authority.
type issuer struct {
	key  *ecdsa.PrivateKey
	cert *x509.Certificate
}

// newIssuer returns an authority, and writes its certificate to a file.
func newIssuer(t *testing.T, file string) *issuer {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	require.NoError(t, err)
	ca := &issuer{key, &x509.Certificate{
		SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: "Example CA"}, NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour),
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign,
	}}
	ca.write(t, ca.cert, key, file)
	return ca
}

// issue writes a new certificate and key for localhost.
func (i *issuer) issue(t *testing.T, serial int64, certFile, keyFile string) {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	require.NoError(t, err)
	i.write(t, &x509.Certificate{
		SerialNumber: big.NewInt(serial), Subject: pkix.Name{CommonName: "localhost"}, NotBefore: i.cert.NotBefore, NotAfter: i.cert.NotAfter,
		DNSNames: []string{"localhost"}, IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)}, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
	}, key, certFile)
	raw, err := x509.MarshalPKCS8PrivateKey(key)
	require.NoError(t, err)
	writePEM(t, keyFile, "PRIVATE KEY", raw)
}

func (i *issuer) write(t *testing.T, cert *x509.Certificate, key *ecdsa.PrivateKey, file string) {
	t.Helper()
	raw, err := x509.CreateCertificate(rand.Reader, cert, i.cert, key.Public(), i.key)
	require.NoError(t, err)
	writePEM(t, file, "CERTIFICATE", raw)
}

func writePEM(t *testing.T, file, kind string, raw []byte) {
	t.Helper()
	require.NoError(t, os.WriteFile(file, pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: raw}), 0o600))
}
