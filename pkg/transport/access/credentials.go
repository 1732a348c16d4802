package access

import (
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"net/http"
	"strings"
)

// HeaderUser carries the user on whose behalf a member sends a request. Only members may set it.
const HeaderUser = "Understudy-User"

// headerClient carries the address of the client whose request a member forwards. It is used only in the audit log.
const headerClient = "Understudy-Client"

// passwordBytes is the number of random bytes in a password. It rules out both online and offline guessing, so neither
// a slow hash nor account lockout is needed.
const passwordBytes = 32

// NewPassword generates a password for the named user and returns it with its SHA-256 hash. The password is prefixed
// with the user name, so that it can be sent alone as a bearer token.
func NewPassword(name string) (password string, hash []byte) {
	b := make([]byte, passwordBytes)
	_, _ = rand.Read(b) // It never fails.
	password = name + "." + base64.RawURLEncoding.EncodeToString(b)
	return password, HashPassword(password)
}

// IsValidPassword reports whether text has the format that [NewPassword] produces for the user. It rejects a truncated
// password, such as one read from a partially written file.
func IsValidPassword(name, text string) bool {
	random, ok := strings.CutPrefix(text, name+".")
	b, err := base64.RawURLEncoding.DecodeString(random)
	return ok && err == nil && len(b) == passwordBytes && !strings.ContainsAny(random, "\r\n") // base64 skips those
}

// keyPrefix is the first byte of a public key credential, and distinguishes it from a password hash. A public key is not
// secret, so its bytes must not be usable as a password.
const keyPrefix = 1

// KeyCredential returns the credential the registry stores for certificate logins: a marker byte followed by the
// SHA-256 hash of the public key.
func KeyCredential(public []byte) []byte {
	sum := sha256.Sum256(public)
	return append([]byte{keyPrefix}, sum[:]...)
}

// IsKey reports whether credential is a public key credential.
func IsKey(credential []byte) bool {
	return len(credential) == 1+sha256.Size && credential[0] == keyPrefix
}

// HashPassword returns the credential that the registry stores for a password: its SHA-256 hash.
func HashPassword(password string) []byte {
	sum := sha256.Sum256([]byte(password))
	return sum[:]
}

// Authorization returns the Authorization header value for a user and password, or "" if name is empty.
func Authorization(name, password string) string {
	if name == "" {
		return ""
	}
	return "Basic " + base64.StdEncoding.EncodeToString([]byte(name+":"+password))
}

// authorizationHeader returns the Authorization header of r, or its WebSocket equivalent. Web pages cannot set headers on a
// WebSocket, so by etcd's convention they offer two subprotocols instead: "Bearer" and the token.
func authorizationHeader(r *http.Request) string {
	scheme, token, changes := strings.Cut(r.Header.Get("Sec-WebSocket-Protocol"), ",")
	if changes && scheme == "Bearer" && r.Header.Get("Authorization") == "" {
		return "Bearer " + strings.TrimSpace(token)
	}
	return r.Header.Get("Authorization")
}

// parseAuthorization extracts the user name and password from an Authorization header value. name is empty if the value
// contains none.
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
	if name, _, hasName := strings.CutLast(password, "."); hasName {
		return name, password
	}
	return "", password
}
