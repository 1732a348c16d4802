package access

import (
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"net/http"
	"strings"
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
