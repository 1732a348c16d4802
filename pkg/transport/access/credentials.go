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

// headerClient has the address of the client for which a member sends a request. It is only used in the audit log.
const headerClient = "Understudy-Client"

// passwordBytes is the number of random bytes in a password. So many cannot be guessed, neither by trying to log in
// nor from the hash. That is why there is no slow hash and no lock-out.
const passwordBytes = 32

// NewPassword returns a new password for a user, and its SHA-256. The password begins with the user's name, so that it
// can be sent alone, as a Bearer token.
func NewPassword(name string) (password string, hash []byte) {
	b := make([]byte, passwordBytes)
	_, _ = rand.Read(b) // It never fails.
	password = name + "." + base64.RawURLEncoding.EncodeToString(b)
	return password, hashOf(password)
}

// IsPasswordOf reports whether text has the form that [NewPassword] returns for a user. It is false for a truncated
// password, as in a file that is being written.
func IsPasswordOf(name, text string) bool {
	random, ok := strings.CutPrefix(text, name+".")
	b, err := base64.RawURLEncoding.DecodeString(random)
	return ok && err == nil && len(b) == passwordBytes
}

// keyMark is the first byte of a public key's credential, and tells it from the hash of a password. A public key is no
// secret, so its bytes must not work as a password.
const keyMark = 1

// KeyCredential returns what the registry stores for a user who logs in with a certificate: a marker byte, and the
// SHA-256 of the certificate's public key.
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

// Authorization returns the value of the header Authorization for a user's password. It returns "" if name is empty.
func Authorization(name, password string) string {
	if name == "" {
		return ""
	}
	return "Basic " + base64.StdEncoding.EncodeToString([]byte(name+":"+password))
}

// authorizationOf returns the header Authorization of a request, or its substitute. Web pages cannot set headers for a
// WebSocket. By etcd's convention they offer two subprotocols instead: "Bearer", and their token.
func authorizationOf(r *http.Request) string {
	scheme, token, found := strings.Cut(r.Header.Get("Sec-WebSocket-Protocol"), ",")
	if found && scheme == "Bearer" && r.Header.Get("Authorization") == "" {
		return "Bearer " + strings.TrimSpace(token)
	}
	return r.Header.Get("Authorization")
}

// parseAuthorization returns the name and password in the value of a header Authorization. The name is empty if the
// value has none.
func parseAuthorization(authorization string) (name, password string) {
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
