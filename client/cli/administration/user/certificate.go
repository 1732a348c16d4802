package user

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"math/big"
	"os"
	"path/filepath"
	"time"

	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/wire"
)

// createCertificate generates a user's key and certificate and writes them to dir. The private key never leaves this
// machine; login is derived from the public key. undo removes both files. If dir is empty, it returns an empty login,
// and the monitors generate a password.
func createCertificate(dir, user string) (login wire.Login, undo func(), err error) {
	if dir == "" {
		return wire.Login{}, func() {}, nil
	}

	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return login, nil, fmt.Errorf("generate key: %w", err)
	}

	// Servers verify only the public key, so the certificate is self-signed and never expires.
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1),
		Subject:      pkix.Name{CommonName: user},
		NotBefore:    time.Date(2000, 1, 1, 0, 0, 0, 0, time.UTC),
		NotAfter:     time.Date(9999, 12, 31, 23, 59, 59, 0, time.UTC),
		KeyUsage:     x509.KeyUsageDigitalSignature,
		ExtKeyUsage:  []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
	}
	cert, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		return login, nil, fmt.Errorf("create certificate: %w", err)
	}

	private, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return login, nil, fmt.Errorf("encode the key: %w", err)
	}
	public, err := x509.MarshalPKIXPublicKey(key.Public())
	if err != nil {
		return login, nil, fmt.Errorf("encode the public key: %w", err)
	}

	name := filepath.Join(dir, user)
	if err := writeNewPEM(name+".key", "PRIVATE KEY", private); err != nil {
		return login, nil, err
	}
	if err := writeNewPEM(name+".crt", "CERTIFICATE", cert); err != nil {
		return login, nil, errors.Join(err, os.Remove(name+".key"))
	}

	undo = func() {
		// The caller reports the failed request, which matters more.
		_ = os.Remove(name + ".key")
		_ = os.Remove(name + ".crt")
	}
	return wire.Login{Key: access.KeyCredential(public)}, undo, nil
}

// writeNewPEM writes one PEM block to a new file that only its owner can read. It fails if the file exists.
func writeNewPEM(name, kind string, data []byte) error {
	f, err := os.OpenFile(name, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return fmt.Errorf("--cert must be an existing directory with no files for this user: %w", err)
	}
	return errors.Join(pem.Encode(f, &pem.Block{Type: kind, Bytes: data}), f.Close())
}
