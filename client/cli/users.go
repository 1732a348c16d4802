package cli

import (
	"cmp"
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

// requestedGrant returns the grant given by --can and --map. Without --map, it is for all maps.
func (a *arguments) requestedGrant() protocol.NamedGrant {
	return protocol.NamedGrant{Permission: a.permission, Map: cmp.Or(a.mapName, protocol.AllMaps)}
}

// checkUserAndMap validates both names. It rejects an empty --map, or an unset shell variable would select all maps.
func checkUserAndMap(args *arguments) error {
	if args.changedFlags["map"] {
		if err := protocol.CheckName("map", args.mapName); err != nil {
			return err
		}
	}
	return protocol.CheckUserName(args.operand)
}

func checkPermission(args *arguments) error {
	if args.permission == "" {
		return errors.New("the permission is missing: add --can read, --can write or --can admin")
	}
	return args.requestedGrant().Check()
}

func checkNewUser(args *arguments) error {
	switch {
	case args.changedFlags["new-password-file"] && args.newPasswordFile == "":
		return errors.New("--new-password-file requires a file name")
	case args.newPasswordFile != "" && args.certDir != "":
		return errors.New("--new-password-file and --cert are mutually exclusive")
	}
	return cmp.Or(checkUserAndMap(args), checkPermission(args))
}

func checkGrantScope(args *arguments) error {
	if args.changedFlags["map"] == args.allMaps {
		return errors.New("specify exactly one of --map NAME and --all-maps")
	}
	return checkUserAndMap(args)
}

func checkGrant(args *arguments) error {
	return cmp.Or(checkGrantScope(args), checkPermission(args))
}

func checkRotation(args *arguments) error {
	switch {
	case args.operand == "":
		return errors.New("the name is empty")
	case args.finish && (args.changedFlags["cert"] || args.changedFlags["write-login"]):
		return errors.New("--finish issues no credentials, so it cannot be combined with --cert or --write-login")
	}
	return nil
}

func (r runner) addUser(ctx context.Context) error {
	user := wire.UserRequest{Name: r.args.operand, Permission: r.args.permission, Map: r.args.mapName}
	password, err := r.readNewPassword(ctx)
	if err != nil {
		return err
	}

	body := func(login wire.Login) any {
		req := wire.NewUser{UserRequest: user, Login: login}
		if password != "" {
			req.PasswordHash = access.HashPassword(password)
		}
		return req
	}
	return r.changeUser(ctx, userChange{
		method: http.MethodPost, path: wire.PathUsers, outcome: "now has " + user.Grant().String(),
		body: body, password: password,
	})
}

// passwordCommand returns a shell command that prints a valid password for user.
func passwordCommand(user string) string {
	return `echo "` + user + `.$(openssl rand -base64 32 | tr +/ -_ | tr -d =)"`
}

// maxPasswordFileBytes exceeds the length of any valid password.
const maxPasswordFileBytes = 1024

// readNewPassword returns the password in --new-password-file, or "" without that flag. Only the generated form is
// valid, because a bearer token must name its user, and the fast hash would not protect a guessable password.
func (r runner) readNewPassword(ctx context.Context) (string, error) {
	if r.args.newPasswordFile == "" {
		return "", nil
	}

	in := r.Stdin
	if r.args.newPasswordFile != "-" {
		f, err := os.Open(r.args.newPasswordFile)
		if err != nil {
			return "", err
		}
		defer f.Close()
		in = f
	}
	text, err := readInput(ctx, in, maxPasswordFileBytes)
	if err != nil {
		return "", err
	}

	password := strings.TrimSpace(string(text))
	if !access.IsValidPassword(r.args.operand, password) {
		return "", usageError(fmt.Sprintf("the new password must be %q followed by 32 random bytes in base64url: "+
			"generate one with %s", r.args.operand+".", passwordCommand(r.args.operand)))
	}
	return password, nil
}

func (r runner) grant(ctx context.Context) error {
	return r.changeGrant(ctx, http.MethodPut, wire.GrantRequest{Permission: r.args.permission})
}

func (r runner) revoke(ctx context.Context) error { return r.changeGrant(ctx, http.MethodDelete, nil) }

// changeGrant sends an admin request for one grant, and prints the user's access before and after it.
func (r runner) changeGrant(ctx context.Context, method string, body any) error {
	path := r.operandPath(wire.PathUsers) + wire.PathGrants + "/" + r.args.requestedGrant().Map
	return sendRequest(ctx, r, method, path, body, func(changed wire.GrantResponse) string {
		r.warnUnconfirmed(changed.Unconfirmed)
		return "before: " + show.Access(changed.Before) + "\nafter:  " + show.Access(changed.After)
	})
}

func (r runner) warnUnconfirmed(nodes []string) {
	if len(nodes) > 0 {
		r.notify(strings.Join(nodes, ", ") + " did not confirm the change and may not apply it until a monitor is reachable")
	}
}

func (r runner) removeUser(ctx context.Context) error {
	return r.changeUser(ctx, userChange{
		method: http.MethodDelete, path: r.operandPath(wire.PathUsers), outcome: "was removed",
	})
}

func (r runner) rotatePassword(ctx context.Context) error {
	path := r.operandPath(wire.PathUsers) + wire.PathPassword
	if r.args.finish {
		return r.changeUser(ctx, userChange{
			method: http.MethodDelete, path: path, outcome: "now has only the newer credential",
		})
	}
	return r.changeUser(ctx, userChange{
		method: http.MethodPost, path: path, outcome: "now has a second credential",
		body: func(login wire.Login) any { return login },
	})
}

// userChange is an admin request for a user.
type userChange struct {
	method, path string
	outcome      string               // reported after the user's name
	body         func(wire.Login) any // builds the request from the new credential; may be nil
	password     string               // the user's password, if the caller chose it
}

// changeUser sends the request and reports its outcome. Standard output gets only a new password or login, so that it
// can be redirected to a file.
func (r runner) changeUser(ctx context.Context, change userChange) error {
	file, err := r.prepareLoginFile(ctx, r.args.newLoginFile, r.args.operand)
	if err != nil {
		return err
	}
	defer file.close()

	login, undo, err := r.args.createCertificate()
	if err != nil {
		return err
	}

	var req any
	if change.body != nil {
		req = change.body(login)
	}
	changed, err := admin.Send[wire.UserResponse](ctx, r.monitors, change.method, change.path, req)
	if err != nil {
		undo()
		return err
	}

	if file != nil {
		if err := file.finish(cmp.Or(changed.Password, change.password)); err != nil {
			return err
		}
		changed.Password = "" // only the file receives it
		defer r.describeLoginFile(file)
	}

	if r.args.json {
		return show.JSON(r.Stdout, changed)
	}

	text := changed.Name + " " + change.outcome
	if changed.Password != "" {
		text += "; its password is shown only once"
	}
	r.notify(text)
	r.warnUnconfirmed(changed.Unconfirmed)

	if changed.Password != "" {
		_, err = fmt.Fprintln(r.Stdout, changed.Password)
	}
	return err
}

// createCertificate generates a user's key and certificate and writes them to the --cert directory. The private key
// never leaves this machine; login is derived from the public key. undo removes both files. Without --cert it returns
// an empty login, and the monitors generate a password.
func (a *arguments) createCertificate() (login wire.Login, undo func(), err error) {
	if a.certDir == "" {
		return wire.Login{}, func() {}, nil
	}

	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return login, nil, fmt.Errorf("generate key: %w", err)
	}

	// Servers verify only the public key, so the certificate is self-signed and never expires.
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1),
		Subject:      pkix.Name{CommonName: a.operand},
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

	name := filepath.Join(a.certDir, a.operand)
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
