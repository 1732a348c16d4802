package access

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"crypto/subtle"
	"encoding/base64"
	"net/http"
	"strings"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// HeaderUser names the user for whom a member sends a request. Only members may set it.
const HeaderUser = "Understudy-User"

// passwordBytes is how many random bytes a password has. So it cannot be guessed, neither here
// nor from its hash, and needs no slow hash and no lock-out.
const passwordBytes = 32

// NewPassword returns a password for a user, and its SHA-256. It begins with the name, so that it
// can be sent alone, as a Bearer token.
func NewPassword(name string) (password string, hash []byte) {
	b := make([]byte, passwordBytes)
	_, _ = rand.Read(b) // it never fails
	password = name + "." + base64.RawURLEncoding.EncodeToString(b)
	return password, hashOf(password)
}

// IsPasswordOf reports whether text has the form that [NewPassword] returns for a user. No beginning of
// a password has.
func IsPasswordOf(name, text string) bool {
	random, ok := strings.CutPrefix(text, name+".")
	b, err := base64.RawURLEncoding.DecodeString(random)
	return ok && err == nil && len(b) == passwordBytes
}

// keyMark tells the credentials of public keys from those of passwords. A public key is no secret, so
// its bytes must not be good as a password.
const keyMark = 1

// KeyCredential returns what is stored of a certificate with which a user logs in: the mark, and the
// SHA-256 of the public key.
func KeyCredential(public []byte) []byte {
	sum := sha256.Sum256(public)
	return append([]byte{keyMark}, sum[:]...)
}

// IsKey reports whether a credential is of a public key.
func IsKey(credential []byte) bool {
	return len(credential) == 1+sha256.Size && credential[0] == keyMark
}

func hashOf(password string) []byte {
	sum := sha256.Sum256([]byte(password))
	return sum[:]
}

// Authorization returns the value of the header with a user's password; "" without a user.
func Authorization(name, password string) string {
	if name == "" {
		return ""
	}
	return "Basic " + base64.StdEncoding.EncodeToString([]byte(name+":"+password))
}

// user is for whom a request is made. The zero value is for the member itself that sent it.
type user struct {
	name     string
	password []byte // the credential that was shown here; nil if another process has checked it
}

type userKey struct{}

func userOf(ctx context.Context) user {
	u, _ := ctx.Value(userKey{}).(user)
	return u
}

// UserOf returns the name of a request's user, to be passed on to the next process. It is empty
// if there is none, and in a client.
func UserOf(ctx context.Context) string { return userOf(ctx).name }

// Sender returns who sent a request, for logs and the history: the user, or the address if the
// connection is not encrypted.
func Sender(r *http.Request) string {
	if name := UserOf(r.Context()); name != "" && PeerOf(r.Context()).Encrypted {
		return name
	}
	return r.RemoteAddr
}

// For returns the context of a request that names its user. Members name the users whose requests
// they pass on. Nobody else may name one. Without encryption the name has no meaning.
func For(ctx context.Context, name string) (context.Context, error) {
	switch p := PeerOf(ctx); {
	case !p.Encrypted:
	case p.isMember():
		return context.WithValue(ctx, userKey{}, user{name: name}), nil
	case name != "":
		return ctx, problem.Errorf(problem.Forbidden, "only monitors and nodes may name the user of a request")
	}
	return ctx, nil
}

// Login adds the user to the context who has sent a password. authorization is the header of that
// name: Basic, Bearer, or a password alone, as clients of etcd send it.
func (u *Users) Login(ctx context.Context, authorization string) (context.Context, error) {
	name, password := credentials(authorization)
	if name == "" {
		return ctx, problem.Errorf(problem.Unauthenticated, "this process does not know who you are: send the name and password of a user, or use the cluster's secret file")
	}
	t := u.table.Load()
	if t == nil {
		return ctx, errNoList()
	}
	sent := user{name, hashOf(password)}
	if known := t.byName[name]; known == nil || !has(known, sent.password) {
		return ctx, errWrong()
	}
	return context.WithValue(ctx, userKey{}, sent), nil
}

// LoginByKey adds the user to the context whose certificate the peer has shown.
func (u *Users) LoginByKey(ctx context.Context) (context.Context, error) {
	t := u.table.Load()
	if t == nil {
		return ctx, errNoList()
	}
	key := PeerOf(ctx).Key
	name, ok := t.byKey[key]
	if !ok {
		return ctx, problem.Errorf(problem.Unauthenticated, "the certificate belongs to no user: client -add-user NAME -cert DIR makes one")
	}
	return context.WithValue(ctx, userKey{}, user{name, []byte(key)}), nil
}

// authorizationOf returns the credentials of a request. Web pages can set no header for a WebSocket.
// With etcd, they ask for the protocol Bearer instead, and for one that is their token.
func authorizationOf(r *http.Request) string {
	scheme, token, found := strings.Cut(r.Header.Get("Sec-WebSocket-Protocol"), ",")
	if found && scheme == "Bearer" && r.Header.Get("Authorization") == "" {
		return "Bearer " + strings.TrimSpace(token)
	}
	return r.Header.Get("Authorization")
}

// credentials reads a name and a password. The name is empty if there is none.
func credentials(authorization string) (name, password string) {
	scheme, rest, _ := strings.Cut(authorization, " ")
	switch {
	case strings.EqualFold(scheme, "Basic"):
		text, err := base64.StdEncoding.DecodeString(rest)
		if err != nil {
			return "", ""
		}
		name, password, _ = strings.Cut(string(text), ":")
		return name, password
	case strings.EqualFold(scheme, "Bearer"):
		password = strings.TrimSpace(rest)
	default:
		password = authorization
	}
	name = password[:max(0, strings.LastIndexByte(password, '.'))]
	return name, password
}

func has(u *protocol.User, password []byte) bool {
	for _, valid := range u.Passwords {
		if subtle.ConstantTimeCompare(valid, password) == 1 {
			return true
		}
	}
	return false
}

// errWrong does not tell whether there is such a user.
func errWrong() error {
	return problem.Errorf(problem.Unauthenticated, "the name or the password is wrong, or not valid any more")
}
