package main

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"math/big"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"time"

	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/show"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/wire"
)

func checkNewUser(in *invocation) error {
	if err := protocol.CheckUser(in.operand, in.can, in.mapName != ""); err != nil {
		return err
	}
	return nil
}

// changeUser changes a user. It prints a new password alone, so that it can be written to a file. The
// rest are messages.
func (a action) changeUser(ctx context.Context) error {
	login, undo, err := a.in.certificate()
	if err != nil {
		return err
	}
	method, path, did := http.MethodDelete, a.path(wire.PathUsers), "is removed"
	var message any
	switch a.in.command.name {
	case "add-user":
		method, path, did = http.MethodPost, wire.PathUsers, "has the right "+string(a.in.can)+" now"
		message = wire.NewUser{UserOrder: wire.UserOrder{Name: a.in.operand, Can: a.in.can, Map: a.in.mapName}, Login: login}
	case "new-password":
		method, path, did, message = http.MethodPost, path+wire.PathPassword, "can log in in a second way now", login
	case "drop-old-password":
		path, did = path+wire.PathPassword, "can log in only in the newer way now"
	}
	changed, err := admin.Order[wire.UserChanged](ctx, a.api, method, path, message)
	if err != nil {
		undo()
		return err
	}
	if a.in.json {
		return show.JSON(a.Stdout, changed)
	}
	text := changed.Name + " " + did
	if changed.Password != "" {
		text += "; its password is shown only this time"
	}
	fmt.Fprintln(a.Stderr, "client: "+text)
	if len(changed.Unconfirmed) > 0 {
		fmt.Fprintf(a.Stderr, "client: %s did not confirm that yet, and may go on as before until a monitor is reached\n", strings.Join(changed.Unconfirmed, ", "))
	}
	if changed.Password != "" {
		_, err = fmt.Fprintln(a.Stdout, changed.Password)
	}
	return err
}

// certificate makes a key and a certificate for a user, and writes them to the directory of -cert.
// The key stays there: the cluster learns only what belongs to the public one. undo removes the files
// again. Without -cert the user gets a password.
func (in *invocation) certificate() (login wire.Login, undo func(), err error) {
	if in.certTo == "" {
		return wire.Login{}, func() {}, nil
	}
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return login, nil, fmt.Errorf("make a key: %w", err)
	}
	// The servers verify the key alone. So the certificate is its own authority, and never ends.
	t := &x509.Certificate{
		SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: in.operand},
		NotBefore: time.Date(2000, 1, 1, 0, 0, 0, 0, time.UTC), NotAfter: time.Date(9999, 12, 31, 23, 59, 59, 0, time.UTC),
		KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
	}
	cert, err := x509.CreateCertificate(rand.Reader, t, t, key.Public(), key)
	if err != nil {
		return login, nil, fmt.Errorf("make a certificate: %w", err)
	}
	private, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return login, nil, fmt.Errorf("encode the key: %w", err)
	}
	public, err := x509.MarshalPKIXPublicKey(key.Public())
	if err != nil {
		return login, nil, fmt.Errorf("encode the public key: %w", err)
	}
	name := filepath.Join(in.certTo, in.operand)
	if err := writeNew(name+".key", "PRIVATE KEY", private); err != nil {
		return login, nil, err
	}
	if err := writeNew(name+".crt", "CERTIFICATE", cert); err != nil {
		return login, nil, errors.Join(err, os.Remove(name+".key"))
	}
	return wire.Login{Key: access.KeyCredential(public)}, func() {
		_, _ = os.Remove(name+".key"), os.Remove(name+".crt") // the order has failed, which counts more
	}, nil
}

// writeNew writes a file that its owner alone can read. It replaces none.
func writeNew(name, kind string, data []byte) error {
	f, err := os.OpenFile(name, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return fmt.Errorf("-cert names an existing directory, without files of the user: %w", err)
	}
	return errors.Join(pem.Encode(f, &pem.Block{Type: kind, Bytes: data}), f.Close())
}
